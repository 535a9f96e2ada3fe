"""Ranks that own fragments: `spread_site` has the launches."""

from pathlib import Path
from typing import Any

import msgpack
import pytest
import torch
from federated.global_model import spread_site
from federated.global_model.labs import held_out_loss, make_model
from federated.global_model.spread_site import LAUNCHES, NUM_STEPS
from helpers.ranks import run_ranks

from p2pcodistill.core.distributed import calls
from p2pcodistill.errors import ChecksumError
from p2pcodistill.federated.global_model.contribution_sum import ContributionTerm
from p2pcodistill.federated.global_model.vectors import WeightDeltas
from p2pcodistill.federated.global_model.windows import VectorWindow


@pytest.fixture(scope="module")
def ends(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[dict[str, Any]]]:
    folder = tmp_path_factory.mktemp("owners")
    run_ranks(Path(spread_site.__file__), folder)
    return {name: [*map(torch.load, sorted(folder.glob(f"{name}-?.pt")))] for name in LAUNCHES}


@pytest.mark.parametrize("name", LAUNCHES)
def test_all_ranks_end_with_the_bits_of_a_member_that_has_one(ends: dict, name: str) -> None:
    rank_0, model = ends[name][0], make_model()
    assert len(ends[name]) == LAUNCHES[name][1] and rank_0["steps"] == {"a": NUM_STEPS, "b": NUM_STEPS}
    assert all(torch.equal(rank["weights"], rank_0["other"]) for rank in ends[name])
    assert len({*rank_0["digests"]}) == 1
    untrained = held_out_loss(model)
    torch.nn.utils.vector_to_parameters(rank_0["weights"], model.parameters())
    assert held_out_loss(model) < 0.85 * untrained


@pytest.mark.parametrize(
    ("one", "many"),
    [
        ("one", "sharded"),
        ("one", "unlike"),
        ("one-again", "three"),
        ("one-sparse", "sharded-sparse"),
        ("one-sparse-again", "three-sparse"),
        ("one-by-importance", "sharded-by-importance"),
    ],
)
def test_the_number_of_ranks_changes_nothing_also_when_it_changes_at_a_checkpoint(
    ends: dict, one: str, many: str
) -> None:
    assert torch.equal(ends[one][0]["weights"], ends[many][0]["weights"])
    assert ends[one][0]["checkpoint"] == ends[many][0]["checkpoint"]


def test_sharded_ranks_rebalance_as_one_rank_does(ends: dict) -> None:
    one, many = ends["one-aged"][0], ends["sharded-aged"][0]
    assert many["rebalanced"]["b"] == pytest.approx(one["rebalanced"]["b"], rel=1e-3)
    torch.testing.assert_close(many["weights"], one["weights"], atol=1e-3, rtol=0)


def test_sharded_ranks_go_back_to_a_checkpoint_that_they_have_written(ends: dict) -> None:
    assert all(torch.equal(rank["rolled back"], rank["weights"]) for rank in ends["sharded"])


def test_a_sharded_rank_only_gets_its_shard_of_a_correction(ends: dict) -> None:
    assert [rank["broadcasts"] for rank in ends["sharded"]] == [0] * 4 and ends["three"][1]["broadcasts"] > 0


def test_a_call_arrives_with_the_ranks_own_counterpart_in_place_of_a_vector() -> None:
    own, counterpart = WeightDeltas(torch.ones(2).half()), WeightDeltas(torch.full((3,), 2.0).half())
    term = calls.decode(calls.encode(ContributionTerm(own, 0.5), {id(own): 7}), {7: counterpart})
    assert term.of(VectorWindow(slice(0, 3))).tolist() == [1.0] * 3
    plain = {"sum": 1 << 80, "turns": frozenset({1}), "place": slice(2, 5), 3: (b"frame", None, [0.5])}
    assert calls.decode(calls.encode(plain, {}), {}) == plain
    assert type(calls.decode(calls.encode(ChecksumError("why"), {}), {})) is ChecksumError
    with pytest.raises(TypeError, match="Tensor"):
        calls.encode(ContributionTerm(own, 0.5), {})


@pytest.mark.parametrize(
    "message",
    [
        ["marked", "os.getcwd"],
        ["method", ["counterpart", 1], "__class__"],
        ["method", "text", "upper"],
        ["fields", "dict", ["dict"]],
    ],
)
def test_a_message_can_name_nothing_that_is_not_marked(message: list[Any]) -> None:
    with pytest.raises((TypeError, KeyError)):
        calls.decode([msgpack.packb(message)], {1: WeightDeltas()})
