"""Which files a node names as the results."""

import contextlib
from pathlib import Path

import pytest

from p2pcodistill.assembly.state import SiteState, read_state
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.federated.results.events import ModelSaved
from p2pcodistill.report.model_files import model_lines, task_model_lines


@pytest.mark.parametrize(
    ("verdict", "advised"),
    [
        ("better", ["run/kept"]),
        ("probably worse", ["run/baseline/kept"]),
        ("diverged", ["run/baseline/kept"]),
        ("unknown", []),
    ],
)
def test_the_file_of_the_better_model_is_named(tmp_path, monkeypatch, verdict, advised):
    monkeypatch.chdir(tmp_path)
    for folder in (tmp_path / "run", tmp_path / "run/baseline"):
        folder.mkdir()
        with contextlib.closing(EventLog(folder / "events.jsonl")) as log:
            log.write(ModelSaved(5, str(folder / "kept"), has_changed=True))
    state = read_state(Path("run/events.jsonl"))
    lines = [*model_lines(Path("run"), state, verdict)]
    assert [line.partition(": ")[2] for line in lines if line.startswith("Use")] == advised
    assert "  p2pcodistill.load_weights(model, 'run')" in lines and "saved before" in " ".join(lines)
    assert ("  p2pcodistill.load_weights(model, 'run', 'alone')" in lines) == (verdict != "better")


@pytest.mark.parametrize("task", ["table", "custom"])
def test_no_line_is_offered_that_cannot_load_the_model(tmp_path, task):
    RunPaths(tmp_path).model.touch()
    told = " ".join(task_model_lines(tmp_path, SiteState(), task))
    assert RunPaths(tmp_path).model.name in told and ("load_model" in told) == (task != "custom")
