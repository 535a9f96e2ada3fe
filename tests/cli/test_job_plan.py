"""`p2pcodistill topology` plans a job: its figures match numbers calculated by hand."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from p2pcodistill.cli.model_sizes import read_tensor_sizes
from tests.cli.test_topology import WIDE_AREA, rows
from tests.cli.test_topology import show as show

EIGHT_BILLION = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "num_hidden_layers": 32,
    "vocab_size": 128256,
}
NUM_WEIGHTS, EMBEDDING_WEIGHTS = 8_030_261_248, 128256 * 4096


def written(folder: Path, text: str | dict[str, Any], encoding: str = "utf-8") -> Path:
    (folder / "config.json").write_text(text if isinstance(text, str) else json.dumps(text), encoding)
    return folder / "config.json"


def test_a_global_model_of_eight_billion_weights(show: Any, tmp_path: Path) -> None:
    written(tmp_path, EIGHT_BILLION)
    arguments = ("ring:3", "--global-model", "--model", tmp_path, "--ranks", "8,1", "--link-mbit", 1000)
    facts = json.loads(show(*arguments, "--json")[1])
    job = facts["job"]
    assert job["num_trained"] == NUM_WEIGHTS and job["largest_frame_bytes"] == 3 * EMBEDDING_WEIGHTS
    assert facts["download_bytes"]["most"] == 2 * NUM_WEIGHTS / 4  # two others, at two bits
    assert job["shortest_intervals"] == [
        {"link_mbit": 1000, "interval_s": pytest.approx(NUM_WEIGHTS * 40e-9 / 0.8), "limited_by": "ranks"}
    ]
    many = json.loads(show(*arguments, "--ranks", 32, "--link-mbit", 500, "--json")[1])["job"]
    assert many["shortest_intervals"] == [
        {"link_mbit": 500, "interval_s": pytest.approx(64.24 / 0.8, rel=1e-3), "limited_by": "link"}
    ]
    eight, one = job["memory"]
    assert (
        eight["ddp"]["device_training_bytes"]
        == 8 * eight["fsdp2"]["device_training_bytes"]
        == 16 * NUM_WEIGHTS
    )
    alone = one["ddp"]["host_fullest_rank_bytes"]
    assert eight["fsdp2"]["host_all_ranks_bytes"] == pytest.approx(alone, rel=0.1)
    assert alone / 8 <= eight["fsdp2"]["host_fullest_rank_bytes"] < alone / 7
    shown = rows(show(*arguments)[1])
    assert (
        "16.1 GB" in shown["8 ranks, FSDP2: each device"]
        and "4,016 steps" in shown["shortest interval at 1000 Mbit/s"]
    )
    assert "1 rank: host" in shown and "teachers' forward passes" not in shown


@pytest.mark.parametrize(
    ("link_mbit", "step_s", "advice"),
    [
        (1000, 1, "= 15 and no density"),
        (100, 1, "= 15 and density = 0.03"),
        (10, 1, "= 42 and density = 0.01"),  # three frames of 110 Mbit in four fifths of the interval
        (
            10_000,
            0.12,
            "= 23 and density = 0.03",
        ),  # a rank needs 2 s for its eighth of the weights, and not 5
    ],
)
def test_a_thinner_link_gets_sparser_steps(show: Any, link_mbit: int, step_s: float, advice: str) -> None:
    job = ("full:4", "--global-model", "--parameters", "1e9", "--ranks", 8)
    shown = rows(show(*job, "--link-mbit", link_mbit, "--step-s", step_s)[1])
    assert advice in shown[f"to pre-train at {link_mbit} Mbit/s"]
    assert ("8 ranks: host, with a density" in shown) == ("density =" in advice)


def test_further_members_cost_no_memory_with_sparse_steps(show: Any) -> None:
    job = ("--global-model", "--parameters", "1e9", "--ranks", 1, "--link-mbit", 10)
    few, many = (rows(show(graph, *job)[1]) for graph in ("full:4", "full:16"))
    assert few["1 rank: host, with a density"] == many["1 rank: host, with a density"]
    assert few["1 rank: host"] != many["1 rank: host"]


def test_ranks_that_codistil_keep_their_shards_of_small_teachers(show: Any) -> None:
    (memory,) = json.loads(show("ring:8", "--parameters", 4e7, "--ranks", 4, "--json")[1])["job"]["memory"]
    assert memory["ddp"]["host_all_ranks_bytes"] == (6 + 4 * 2 * 2) * 4e7
    assert memory["fsdp2"]["host_all_ranks_bytes"] == (6 + 2 * 2 + 3 * 2 * 2 / 4) * 4e7
    assert memory["fsdp2"]["device_teachers_bytes"] == 2 * 4 * 4e7 / 4


def test_ranks_that_codistil_share_the_fragments_of_large_teachers(show: Any) -> None:
    job = json.loads(show("ring:8", "--parameters", 4e9, "--ranks", 4, "--json")[1])["job"]
    assert job["num_fragments"] > 32 and job["largest_frame_bytes"] < 256e6
    for way in ("ddp", "fsdp2"):
        memory = job["memory"][0][way]
        assert memory["host_all_ranks_bytes"] == (6 + 2 * 2) * 4e9
        assert memory["host_fullest_rank_bytes"] < 0.27 * memory["host_all_ranks_bytes"]


def test_averaging_takes_larger_frames_and_the_slowest_stage_sets_the_interval(show: Any) -> None:
    def planned(*flags: Any, graph: str = "pair") -> dict[str, Any]:
        return json.loads(show(graph, "--parameters", 7e9, "--json", *flags)[1])

    plain, averaged = planned("--ranks", 8), planned("--ranks", 8, "--average")
    assert averaged["checkpoint_bytes"] == pytest.approx(7e9 / 8 * (13.8 + 39 * 3.4) / 40)
    (without,), (memory,) = plain["job"]["memory"], averaged["job"]["memory"]
    assert memory["ddp"]["device_teachers_bytes"] == 0 < without["ddp"]["device_teachers_bytes"]
    for way in ("ddp", "fsdp2"):
        more_bytes = memory[way]["host_all_ranks_bytes"] - without[way]["host_all_ranks_bytes"]
        assert more_bytes == (2 * 4 + 2) * 7e9
    (fast,) = planned("--average", "--ranks", 64, "--link-mbit", 10_000, graph="ring:4")["job"][
        "shortest_intervals"
    ]
    assert fast["limited_by"] == "node"
    for flags, limit in (
        (("--average", "--ranks", 8, "--link-mbit", 100), "link"),
        (("--average", "--ranks", 1, "--link-mbit", 1000), "ranks"),
        (("--ranks", 64, "--link-mbit", 10_000), "frames"),
    ):
        job = planned(*flags)["job"]
        assert [each["limited_by"] for each in job["shortest_intervals"]] == [limit]
    assert job["shortest_intervals"][0]["interval_s"] == pytest.approx((job["num_fragments"] + 1) / 8 / 0.8)
    shown = rows(show("pair", "--parameters", 7e9, "--average")[1])
    assert (
        "processor" in shown["shortest interval at 1000 Mbit/s"]
        and "8 a second" in shown["frames of an exchange"]
    )


def test_adapters_and_the_links_of_a_file(show: Any) -> None:
    job = json.loads(show(WIDE_AREA, "--parameters", 7e9, "--trained", 20e6, "--global-model", "--json")[1])[
        "job"
    ]
    assert (
        job["num_fragments"] == 1
        and job["memory"][0]["ddp"]["device_training_bytes"] == 16 * 20e6 + 2 * 6.98e9
    )
    (interval,) = job["shortest_intervals"]
    assert str(int(interval["link_mbit"])) in Path(WIDE_AREA).read_text()


def test_tied_weights_count_once_and_no_code_of_the_model_runs(tmp_path: Path) -> None:
    config = EIGHT_BILLION | {"num_hidden_layers": 0, "tie_word_embeddings": True, "architectures": ["Own"]}
    config |= {"auto_map": {"AutoModelForCausalLM": "own.Own"}, "_attn_implementation": "some/kernel"}
    (tmp_path / "own.py").write_text("raise SystemExit")
    assert sum(read_tensor_sizes(written(tmp_path, config, "utf-16")).values()) == EMBEDDING_WEIGHTS + 4096


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("{", "JSON"),
        pytest.param("[" * 100_000, "JSON", id="deep"),
        ("[]", "model_type"),
        ({"model_type": "new\x1b[2J"}, "new"),
        (EIGHT_BILLION | {"num_hidden_layers": 10**9}, "num_hidden_layers"),
        (EIGHT_BILLION | {"hidden_size": "wide"}, "hidden_size"),
    ],
)
def test_a_file_that_describes_no_model_is_refused_in_one_line(
    show: Any, tmp_path: Path, text: Any, named: str
) -> None:
    status, output, errors = show("pair", "--model", written(tmp_path, text))
    assert (status, output, errors.count("\n")) == (2, "", 1)
    assert named in errors and "config.json" in errors and "\x1b" not in errors


@pytest.mark.parametrize(
    "arguments",
    [
        ("--ranks", "0"),
        ("--ranks", "8,"),
        ("--link-mbit", "nan"),
        ("--model", "nowhere"),
        ("--trained", 1e9, "--ranks", 2),
    ],
)
def test_a_wrong_flag_is_named(show: Any, arguments: tuple[Any, ...]) -> None:
    status, _, errors = show("pair", *arguments)
    assert status == 2 and arguments[0] in errors
