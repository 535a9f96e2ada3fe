"""A built-in task is started again after its data have changed."""

from __future__ import annotations

import gzip
import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from core.codistill.scripted import ScriptedExchange
from helpers.lone_sites import spec_of
from training.trainer.test_annealing import train

from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.gossip.provenance import Provenance
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.errors import GroupError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.results.weights import WeightsHeader
from p2pcodistill.training.data.inventory import Inventory, digest_of_data
from p2pcodistill.training.trainer.corrected_data import read_by
from p2pcodistill.training.trainer.loop import Training

ROWS = "age,died\n" + "".join(f"{20 + row % 7},{row % 2}\n" for row in range(60))
VERSIONS = {
    "same": ROWS,
    "grown": ROWS + "90,1\n",
    "changed": ROWS.replace(",0", ",x").replace(",1", ",0").replace("x", "1"),
}


def launch(folder: Path, rows: str, table: GlobalModelConfig | None, data: Path | None = None) -> Training:
    (file := (data or folder) / "rows.csv").write_text(rows)
    task = {"name": "table", "data": [str(data or file)], "label_column": "died", "classes": [0, 1]}
    spec = spec_of(task, folder, batch_size=4, num_steps=4)
    spec.training_folder.mkdir(exist_ok=True)

    def join(model: torch.nn.Module, **options: Any) -> Codistiller:
        options |= {"exchange": ScriptedExchange(), "teachers": [{}], "site": "berlin", "global_model": table}
        return make_codistiller(model, CodistillationConfig(), **options)

    return Training(spec.model_copy(update={"global_model": table}), torch.device("cpu"), None, join=join)


@pytest.mark.parametrize(
    ("is_member", "num_steps", "refused"),
    [(False, 4, {"grown", "changed"}), (False, 2, {"changed"}), (True, 2, {"changed"}), (True, 4, set())],
)
def test_no_checkpoint_goes_on_with_corrected_rows(
    tmp_path: Path, is_member: bool, num_steps: int, refused: set[str]
) -> None:
    table = GlobalModelConfig(wait_s=0.0) if is_member else None
    train(launch(tmp_path, ROWS, table), num_steps)
    for change, rows in VERSIONS.items():
        if change in refused:
            with pytest.raises(GroupError, match=f"has {change}.*another name"):
                launch(tmp_path, rows, table)
        else:
            codistiller = launch(tmp_path, rows, table).codistiller
            assert codistiller.exchanging is None or codistiller.exchanging.has_other_data == (
                change != "same"
            )
            codistiller.close()


@pytest.mark.parametrize(
    ("name", "content", "num_examples", "change"),
    [
        ("run/events.jsonl", "{}", 1, "same"),
        (".cache/tokens", "1", 1, "same"),
        ("cats/b.png", "meow", 2, "grown"),
        ("cats/a.png", "bow-wow", 1, "changed"),
        ("labels.csv", "a,1\nb,0\n", 2, "grown"),
        ("labels.csv", "a,0\n", 1, "changed"),
        ("labels.csv", "a,0\nb,0\n", 2, "changed"),
        ("rows.json", "[1, 2]", 2, "grown"),
        ("rows.json", "[2]", 1, "changed"),
    ],
)
def test_what_has_become_of_a_folder(
    tmp_path: Path, name: str, content: str, num_examples: int, change: str
) -> None:
    def write(name: str, content: str) -> None:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(content)

    for each in (("cats/a.png", "meow"), ("labels.csv", "a,1\n"), ("rows.json", "[1]")):
        write(*each)
    (tmp_path / "loop").symlink_to(tmp_path)
    saved = Inventory([tmp_path], 1, tmp_path / "run").state_dict()
    write(name, content)
    assert Inventory([tmp_path], num_examples, tmp_path / "run").compare(saved) == change


def test_a_change_at_the_end_of_a_large_table_is_seen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pcodistill.training.data.inventory._FIRST_BYTES", 64)
    (data := tmp_path / "data").mkdir(), (run := tmp_path / "run").mkdir()
    corrected = ROWS[:-2] + "10"[int(ROWS[-2])] + "\n"
    train(launch(run, ROWS, None, data), 4)
    with pytest.raises(GroupError, match="has changed"):
        launch(run, corrected, None, data)
    (file := tmp_path / "rows.csv").write_text(ROWS)
    beginning, digests = Inventory([file], 60, run, is_corpus=True).state_dict(), digest_of_data([file])
    assert Inventory([file], 60, run).compare(beginning) == "same", "as earlier releases have stored it"
    file.write_text(corrected)
    assert digest_of_data([file]) != digests
    assert digest_of_data([file], is_corpus=True) == (digests[0], "")


def test_a_log_beside_the_rows_is_no_reason_to_refuse(tmp_path: Path) -> None:
    (data := tmp_path / "data").mkdir(), (run := tmp_path / "run").mkdir()
    (data / "node.log").write_text("starting")
    train(launch(run, ROWS, None, data), 4)
    (data / "node.log").write_text("starting\nfinished")
    launch(run, ROWS, None, data).codistiller.close()
    with pytest.raises(GroupError, match="has changed"):
        launch(run, VERSIONS["changed"], None, data)


@pytest.mark.parametrize(
    ("task", "name"), [("chat", "a.jsonl"), ("token-classification", "a.conll"), ("images", "a.png")]
)
def test_only_the_files_count_that_a_task_reads(tmp_path: Path, task: str, name: str) -> None:
    inventory = partial(Inventory, [tmp_path], 1, tmp_path / "run", partial(read_by, task))
    for each in (name, "README.md", "~$open.xlsx"):
        (tmp_path / each).write_text("first")
    saved = inventory().state_dict()
    (tmp_path / "README.md").write_text("second"), (tmp_path / "~$open.xlsx").unlink()
    assert inventory().compare(saved) == "same"
    (tmp_path / name).write_text("second")
    assert inventory().compare(saved) == "changed"


@pytest.mark.parametrize(
    ("version", "change"),
    [(ROWS, "grown"), (VERSIONS["grown"], "grown"), (ROWS.replace(",1", ",0"), "changed")],
)
def test_a_folder_may_grow_past_the_tables_that_are_read(tmp_path: Path, version: str, change: str) -> None:
    inventory = partial(Inventory, [tmp_path], 1, tmp_path / "run")
    for number in range(1000):
        (tmp_path / f"{number}.csv").write_text(ROWS)
    saved = inventory().state_dict()
    (tmp_path / "1000.csv").write_text(ROWS), (tmp_path / "7.csv").write_text(version)
    assert inventory().compare(saved) == change
    assert inventory().compare(inventory().state_dict()) == "same"


def test_a_packed_table_in_a_folder_may_grow(tmp_path: Path) -> None:
    (file := tmp_path / "rows.csv.gz").write_bytes(gzip.compress(ROWS.encode()))
    saved = Inventory([tmp_path], 60, tmp_path / "run").state_dict()
    file.write_bytes(gzip.compress(VERSIONS["grown"].encode()))
    assert Inventory([tmp_path], 61, tmp_path / "run").compare(saved) == "grown"


def test_what_0_12_0_has_stored_of_an_attempt_and_its_data(tmp_path: Path) -> None:
    stored = json.loads(Path(__file__).with_name("stored-attempts.json").read_bytes())
    own, state = Provenance("berlin", ["berlin"], stored["attempts"]), CoreState()
    assert (
        own.last[:4] == (3, "script", True, False)
        and own.standing
        and own.standing.folders == {"berlin": "0123abcd"}
    )
    assert state.update(stored["event"]) and state.is_fixed
    assert WeightsHeader.model_validate(stored["header"]).attempt == 3
    (tmp_path / "rows.csv").write_text(ROWS)
    (tmp_path / "notes.md").write_text("none")
    saved = stored["data"] | {"marks": torch.tensor(stored["data"]["marks"])}
    assert Inventory([tmp_path], 60, tmp_path / "run").compare(saved) == "same"
