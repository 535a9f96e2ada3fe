"""The command `own-model`, and the flag `--recommended`."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from cards.test_training import write_rows
from federated.privacy.clinics import site_table
from helpers.wording import Naming
from training.trainer.test_at_home import run, site, weights

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cli.commands import main
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.runfolder import lock_folder
from p2pcodistill.federated.privacy.rules import privacy_spec_of


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Of a run that has made no own model."""
    spec = site(tmp_path / "run", has_baseline=True)
    table = json.loads(spec.model_dump_json()) | {"global_model": {"own_model_share": 0}}
    (tmp_path / "run/group.json").write_text(json.dumps(table))
    run(spec, share=0.0)
    return tmp_path / "run"


def test_an_own_model_is_made_later_and_compared_with_the_baseline(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before, told = weights(folder / "model"), json.loads((folder / "recommendation.json").read_text())
    assert main(["own-model", str(folder), "--steps", "40"]) == 0
    assert capsys.readouterr().out == Naming("use the personalised model", "(own-model)")
    assert "predict own-model " in (folder / "own-model/README.md").read_text()
    later = json.loads((folder / "recommendation.json").read_text())
    assert later["losses"] == told["losses"] | {"own": later["losses"]["own"]}
    assert later["global_model_digest"] == told["global_model_digest"] and weights(folder / "model") == before


def test_only_the_flag_makes_a_run_folder_stand_for_the_recommended_model(
    folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def predict(model: Path, *flags: str) -> str:
        assert (
            main(
                ["predict", str(model), str(folder / "berlin-held.csv"), "--out", f"{tmp_path}/p.csv", *flags]
            )
            == 0
        )
        return (tmp_path / "p.csv").read_text()

    assert main(["own-model", str(folder), "--steps", "40"]) == 0
    assert predict(folder, "--recommended") == predict(folder / "own-model") != predict(folder)
    assert predict(folder) == predict(folder / "model")
    assert main(["evaluate", str(folder / "model"), str(folder / "berlin-held.csv"), "--recommended"]) == 2
    assert "has no recommendation.json" in capsys.readouterr().err


def test_a_site_that_has_only_received_the_model_makes_its_own_from_its_present_data(
    folder: Path, tmp_path: Path
) -> None:
    received, ours = shutil.move(folder / "model", tmp_path / "received"), tmp_path / "ours"
    shutil.rmtree(folder)
    made = []
    for classes in ("ab", "bc"):
        data = write_rows(tmp_path / "lima.csv", 200, classes)
        assert main(["own-model", str(received), data, "--out", str(ours)]) == 0
        losses = json.loads((ours / "recommendation.json").read_text())["losses"]
        assert losses["own"] < 0.8 * losses["global"]
        made.append(weights(ours / "own-model"))
    assert made[0] != made[1]


def test_a_received_model_cannot_have_its_code_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (received := Path("received")).mkdir()
    (received / "theirs.py").write_text("open('imported', 'w').close()\n")
    task = {"name": "custom", "task": "received.theirs:Task"}
    (received / "p2pcodistill.json").write_text(json.dumps({"version": 1, "task": task}))

    status = main(["own-model", "received", write_rows(tmp_path / "lima.csv", 90), "--out", "ours"])

    assert not Path("imported").exists() and not Path("ours").exists()
    assert status == 2 and "built-in tasks" in capsys.readouterr().err


def test_what_cannot_work_is_refused_in_a_line(
    folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    other = tmp_path / "other.csv"
    other.write_text(Path(write_rows(tmp_path / "lima.csv", 90)).read_text().replace("x,y", "x,z"))
    refusals = {
        "DATA and --out go together": [folder, other],
        "the model's folder": [folder, other, "--out", folder],
        "other columns": [folder, other, "--out", tmp_path / "ours"],
        "only keys of": [folder, "--set", "name=x"],
        "another node or command": [folder],
    }
    with lock_folder(folder, "node"):
        for told, arguments in refusals.items():
            assert main(["own-model", *map(str, arguments)]) != 0
            assert told in capsys.readouterr().err
    (folder / "model/model.safetensors").write_bytes(b"broken")
    assert main(["own-model", str(folder)]) == 2 and "corrupted" in capsys.readouterr().err


def rewrite_spec(folder: Path, **tables: Any) -> None:
    table = json.loads((folder / "group.json").read_text())
    changed = {name: (table[name] or {}) | keys for name, keys in tables.items()}
    (folder / "group.json").write_text(json.dumps(table | changed))


def test_a_run_whose_length_followed_from_its_rows_is_taken_at_that_length(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def made() -> tuple[bytes, dict[str, float]]:
        shutil.rmtree(folder / "training/own-model", ignore_errors=True)
        assert main(["own-model", str(folder)]) == 0
        return weights(folder / "own-model"), json.loads((folder / "recommendation.json").read_text())[
            "losses"
        ]

    of_20_steps = made()
    rewrite_spec(folder, training={"num_steps": 5, "num_passes": 10.0})  # as the node writes it
    assert made() == of_20_steps and "lone" in of_20_steps[1]
    assert "against training alone: " in capsys.readouterr().out

    shutil.rmtree(folder / "training")
    assert main(["own-model", str(folder)]) == 2 and "--steps" in capsys.readouterr().err
    assert main(["own-model", str(folder), "--steps", "3"]) == 0


def test_a_baseline_is_only_compared_on_the_rows_that_it_was_measured_on(folder: Path) -> None:
    def compared(*flags: str) -> set[str]:
        assert main(["own-model", str(folder), *flags]) == 0
        return {*json.loads((folder / "recommendation.json").read_text())["losses"]}

    assert compared("--set", "training.learning_rate=0.01") == {"own", "global", "lone"}
    write_rows(folder / "berlin-held.csv", 77)
    assert compared() == {"own", "global"}


def test_an_own_model_from_a_private_sites_run_says_that_it_must_stay_wherever_it_is_put(
    folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = parse_model(NodeConfig, site_table(tmp_path, "north", seed=1), source="north.toml")
    rewrite_spec(folder, privacy=privacy_spec_of(config, tmp_path / "north.key").model_dump(mode="json"))
    ours = tmp_path / "ours"
    for place, flags in ((folder, []), (ours, [str(folder / "berlin-held.csv"), "--out", str(ours)])):
        assert main(["own-model", str(folder), *flags, "--steps", "3"]) == 0
        assert "must not leave the site" in capsys.readouterr().out
        assert (place / "own-model/DO-NOT-SHARE.txt").exists()


def test_neither_an_own_model_nor_a_run_without_steps_is_taken_for_more(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["own-model", str(folder)]) == 0
    before = weights(folder / "own-model")
    assert main(["own-model", str(folder / "own-model")]) == 2
    assert "is not the global model" in capsys.readouterr().err
    rewrite_spec(folder, training={"num_steps": 0})
    assert main(["own-model", str(folder)]) == 2 and "--steps" in capsys.readouterr().err
    assert weights(folder / "own-model") == before
