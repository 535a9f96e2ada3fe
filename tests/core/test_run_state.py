"""The states of a run, and what the folder and the site's log make of them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from p2pcodistill.core.run_state import RunState, after_exit, after_loop, after_step
from p2pcodistill.core.runfolder import RunFolder, fixed_weight_of, guards_privacy
from p2pcodistill.core.telemetry import node_events, training_events
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.state.saving import read_state_of
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.errors import RunFolderError

NEW, BEGUN, TRAINED, FINISHED = RunState
FIRST = {"run": "trial", "name": "berlin", "group": {"num_ranks": 2}, "codistillation": {"weight": 1.0}}
CORRECTED = FIRST | {"group": {"num_ranks": 1}}


@pytest.mark.parametrize(
    ("share", "state"),
    [
        (0, BEGUN),
        (0.8, BEGUN),
        (0.95, BEGUN),
        (1, TRAINED),
        (1.01, TRAINED),
        (2, BEGUN),
        (None, BEGUN),
    ],
)
def test_steps_lead_to_a_trained_run_only_if_the_plan_holds(share: float | None, state: RunState) -> None:
    assert after_step(share) is state
    assert after_step(share, is_last=True) is TRAINED


def test_only_a_script_that_ends_by_its_own_choice_is_trained_early() -> None:
    assert after_loop(BEGUN, is_stopped=False) is TRAINED
    assert after_loop(BEGUN, is_stopped=True) is BEGUN
    assert after_loop(BEGUN, is_stopped=False, has_failed=True) is BEGUN
    assert after_loop(TRAINED, is_stopped=True, has_failed=True) is TRAINED


def test_a_status_of_0_does_not_finish_a_run_that_has_only_begun() -> None:
    exits = [after_exit(state, 0, is_stopped=False, would_repeat=False) for state in RunState]
    assert exits == ["unfinished", "unfinished", "finished", "finished"]
    assert after_exit(BEGUN, 0, is_stopped=True, would_repeat=False) == "stopped"
    assert after_exit(BEGUN, 1, is_stopped=False, would_repeat=False) == "crashed"
    assert after_exit(BEGUN, 1, is_stopped=True, would_repeat=True) == "failed"


def test_no_error_after_finish_leads_to_a_restart() -> None:
    assert after_loop(FINISHED, is_stopped=False, has_failed=True) is FINISHED
    assert after_exit(TRAINED, 1, is_stopped=False, would_repeat=False) == "crashed"
    assert after_exit(FINISHED, 1, is_stopped=False, would_repeat=False) == "failed late"
    assert after_exit(FINISHED, 137, is_stopped=True, would_repeat=False) == "stopped"


def started(path: Path, *events: Event, description: dict[str, Any] = FIRST) -> None:
    """Workers have joined, have heard of a neighbour's step, and have failed before their first."""
    RunFolder(path, description).close()
    log = EventLog(path / "events.jsonl")
    for event in (
        node_events.GroupJoined(),
        training_events.TrainingStarted(0, 300, 10, 1, "cpu", "float32"),
        training_events.Evaluated(0, 2.3, 0.0),
        training_events.TeacherSwapped(0, "lagos", 1, 50),
        training_events.StepsCounted(0, 0.0, 0.0, 0.0),
        *events,
        node_events.GroupExited(1, None),
    ):
        log.write(event)
    log.close()


def correct(path: Path, description: dict[str, Any] = CORRECTED) -> None:
    RunFolder(path, description, may_be_corrected=True).close()


def test_a_new_run_takes_a_correction_and_sets_aside_what_the_mistake_has_left(tmp_path: Path) -> None:
    started(tmp_path)
    for name in ("training/step-00000000/shared.pt", "vocabulary.json", "store/site.json", "notes.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    assert fixed_weight_of(tmp_path) is None
    with pytest.raises(RunFolderError, match="num_ranks"):  # as in a study
        RunFolder(tmp_path, CORRECTED)
    correct(tmp_path)
    assert json.loads((tmp_path / "config.json").read_text()) == CORRECTED

    def aside() -> set[str]:
        return {each.read_text() for each in (tmp_path / "training/set-aside").rglob("*") if each.is_file()}

    assert aside() == {"training/step-00000000/shared.pt", "vocabulary.json"}
    correct(tmp_path, CORRECTED | {"run": "another"})
    assert "store/site.json" in aside() and len(aside()) == 3 and (tmp_path / "notes.txt").exists()


@pytest.mark.parametrize(
    "trace",
    [
        training_events.StepsCounted(1, 0.0, 0.0, 0.0),
        {"event": "frame-published", "step": 0},
        {"event": "part-published"},
        {"event": "privacy-spent", "num_charged": 1},
        "training/step-00000010",
        "training/added-table.rows",
        "kept-model.safetensors",
        None,
    ],
)
def test_a_step_or_anything_sent_binds_the_folder_and_so_does_a_lost_log(tmp_path: Path, trace: Any) -> None:
    started(tmp_path, *[trace] * isinstance(trace, Event))
    if isinstance(trace, dict):
        with (tmp_path / "events.jsonl").open("a") as log:
            print(json.dumps(trace), file=log)
    elif isinstance(trace, str):
        (tmp_path / trace).touch()
    elif trace is None:
        (tmp_path / "events.jsonl").unlink()
    with pytest.raises(RunFolderError, match="num_ranks was 2"):
        correct(tmp_path)
    assert fixed_weight_of(tmp_path) == 1.0 and guards_privacy(tmp_path)


def test_a_new_run_may_become_private_but_then_stays_with_its_ledger(tmp_path: Path) -> None:
    started(tmp_path, description=FIRST | {"privacy": False})
    assert not guards_privacy(tmp_path)
    correct(tmp_path, FIRST | {"privacy": True})
    assert guards_privacy(tmp_path)
    correct(tmp_path, CORRECTED | {"privacy": True})
    for change in ({"privacy": False}, {"privacy": True, "run": "another"}):
        with pytest.raises(RunFolderError, match="another configuration"):
            correct(tmp_path, CORRECTED | change)


def test_the_stored_log_of_an_unfinished_script_shows_no_finished_run() -> None:
    state = read_state_of(Path(__file__).with_name("stored-unfinished.jsonl"), CoreState)
    assert (state.state, state.step, state.has_finished) == (
        "failed",
        3,
        False,
    ) and "no result" in state.failure


def test_a_correction_names_the_folder_if_it_sets_aside_more_than_the_store(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    started(tmp_path)
    (tmp_path / "training/notes.txt").touch()
    correct(tmp_path)
    (moved,) = tmp_path.glob("training/set-aside/*/training/notes.txt")
    (line,) = capsys.readouterr().err.splitlines()
    assert str(moved.parents[1]) in line
    (tmp_path / "store").mkdir()
    correct(tmp_path, FIRST)
    correct(tmp_path, FIRST | {"run": "another"})
    assert not (tmp_path / "store").exists() and not capsys.readouterr().err
