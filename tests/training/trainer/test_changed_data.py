"""A built-in task is started again after its data have changed."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from core.codistill.scripted import ScriptedExchange
from helpers.lone_sites import spec_of
from training.trainer.test_annealing import train

from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.gossip.provenance import Provenance
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.errors import GroupError
from p2pcodistill.federated.codistiller import Codistiller
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.results.weights import Header
from p2pcodistill.training.data.inventory import Inventory
from p2pcodistill.training.trainer.loop import Training

ROWS = "age,died\n" + "".join(f"{20 + row % 7},{row % 2}\n" for row in range(60))
VERSIONS = {
    "same": ROWS,
    "grown": ROWS + "90,1\n",
    "changed": ROWS.replace(",0", ",x").replace(",1", ",0").replace("x", "1"),
}


def launch(folder: Path, rows: str, table: GlobalModelConfig | None) -> Training:
    (file := folder / "rows.csv").write_text(rows)
    task = {"name": "table", "data": [str(file)], "label_column": "died", "classes": [0, 1]}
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


def test_what_0_12_0_has_stored_of_an_attempt_and_its_data(tmp_path: Path) -> None:
    stored = json.loads(Path(__file__).with_name("stored-attempts.json").read_bytes())
    own, state = Provenance("berlin", ["berlin"], stored["attempts"]), CoreState()
    assert own.last == (3, "script", True) and own.standing and own.standing.folders == {"berlin": "0123abcd"}
    assert state.update(stored["event"]) and state.is_fixed
    assert Header.model_validate(stored["header"]).attempt == 3
    (tmp_path / "rows.csv").write_text(ROWS)
    (tmp_path / "notes.md").write_text("none")
    saved = stored["data"] | {"marks": torch.tensor(stored["data"]["marks"])}
    assert Inventory([tmp_path], 60, tmp_path / "run").compare(saved) == "same"
