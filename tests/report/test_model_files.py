"""Which files a node names as the results."""

import contextlib
import json
import shutil
from pathlib import Path

import pytest

from p2pcodistill.assembly.exports import EXPORTS_FILE, note_export
from p2pcodistill.assembly.state import SiteState, read_state
from p2pcodistill.core.config.site import RUN_FOLDER_VARIABLE
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.federated.cross_site.events import ConsensusSaved
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.model_files import model_lines, task_model_lines
from p2pcodistill.report.terminal.status import SiteStatus
from p2pcodistill.results.events import ModelNotSaved, ModelSaved


@pytest.mark.parametrize(
    ("verdict", "count", "advised"),
    [
        ("better", 15, ["run/kept"]),
        ("probably worse", 1000, []),
        ("probably worse", 100_000, ["run/baseline/kept"]),
        ("diverged", 15, ["run/baseline/kept"]),
        ("unknown", 15, []),
    ],
)
def test_the_file_of_the_better_model_is_named(tmp_path, monkeypatch, verdict, count, advised):
    monkeypatch.chdir(tmp_path)
    for folder in (tmp_path / "run", tmp_path / "run/baseline"):
        folder.mkdir()
        with contextlib.closing(EventLog(folder / "events.jsonl")) as log:
            log.write(ModelSaved(5, str(folder / "kept"), has_changed=True))
    state = read_state(Path("run/events.jsonl"))
    losses = {"together": {"val_loss": 1.03}, "alone": {"val_loss": 1.0}}
    lines = [*model_lines(Path("run"), state, {"verdict": verdict, "sample": {"count": count}} | losses)]
    assert [line.partition(": ")[2] for line in lines if line.startswith("Use")] == advised
    assert "  p2pcodistill.load_weights(model, 'run')" in lines and "saved earlier" in " ".join(lines)
    assert ("  p2pcodistill.load_weights(model, 'run', 'alone')" in lines) == (verdict != "better")


@pytest.mark.parametrize("relocate", [shutil.move, shutil.copytree])
def test_a_moved_or_copied_folder_names_its_own_files(tmp_path, monkeypatch, relocate):
    monkeypatch.chdir(tmp_path)
    for folder in (tmp_path / "former", tmp_path / "former/baseline"):
        folder.mkdir()
        with contextlib.closing(EventLog(folder / "events.jsonl")) as log:
            log.write(ModelSaved(5, str(folder / "kept")))
            log.write(ConsensusSaved("d", ["a", "b"], [], str(folder / "mean")))
    relocate("former", folder := Path("january"))
    status = SiteStatus.read(folder)
    report = model_lines(folder, SiteHistory.read(folder / "events.jsonl").state, {"verdict": "unknown"})
    for told in (" ".join(report), str([*status.lines()]), json.dumps(status.as_json())):
        assert "january/kept" in told and "january/mean" in told and "former" not in told


@pytest.mark.parametrize("task", ["table", "custom"])
def test_no_line_is_offered_that_cannot_load_the_model(tmp_path, task):
    RunPaths(tmp_path).model.touch()
    told = " ".join(task_model_lines(tmp_path, SiteState(), task))
    assert RunPaths(tmp_path).model.name in told and ("load_model" in told) == (task != "custom")


def test_the_folders_of_a_trainer_are_named_while_they_are_those_of_the_run(tmp_path, monkeypatch):
    def named(step: int = 5) -> list[str]:
        state = SiteState(kept_model=ModelSaved(step, str(tmp_path / "run/kept")))
        return [line.partition(" in ")[2] for line in model_lines(tmp_path / "run", state, None)][2:]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(RUN_FOLDER_VARIABLE, "run")
    for name in ("run/out/checkpoint-5", "run/out/own-model", "shared"):
        Path(name).mkdir(parents=True)
    Path("shared/config.json").touch()
    stored = '{"version": 1, "step": 5, "paths": {"kept": "out/checkpoint-5", "own": "out/own-model"}}'
    Path("run", EXPORTS_FILE).write_text(stored)
    assert named() == ["run/out/checkpoint-5", "run/out/own-model"] and not named(step=9)
    diverged = SiteState(unsaved_model=ModelNotSaved(5, "kept", "", has_diverged=True), step=5)
    assert not [*model_lines(tmp_path / "run", diverged, None)]
    note_export("script", Path("shared"), 5)
    assert named() == ["shared (for from_pretrained)", "run/out/own-model"]
    shutil.rmtree("shared")
    assert named()[0] == "run/out/checkpoint-5"
    Path("run", EXPORTS_FILE).write_text(stored[:30])
    assert not named()
