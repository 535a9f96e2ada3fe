"""A node ends with its result on one screen."""

from __future__ import annotations

import contextlib
import io
from pathlib import Path

import pytest
from helpers.archives import unpack
from helpers.wording import Naming
from rich.text import Text

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cli.node_result import show_result
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.node_events import (
    GroupExited,
    GroupJoined,
    GroupStarted,
    NodeStarted,
    NodeStopped,
    NodeStopping,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import (
    StateKept,
    TrainingEnded,
    TrainingStarted,
    WorkerWarned,
)
from p2pcodistill.federated.cross_site.events import ConsensusSaved
from p2pcodistill.federated.global_model.events import GlobalModelJoined
from p2pcodistill.report.terminal.last_screen import LastScreen
from p2pcodistill.report.terminal.plain import PlainView
from p2pcodistill.results.events import MEMBER, OWN, ModelNotSaved, ModelSaved, ModelTested, WeightsSetAside

SCRIPT = {"group": {"script": "train.py"}}


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True

    @property
    def lines(self) -> list[str]:
        return Text.from_ansi(self.getvalue()).plain.splitlines()


@pytest.fixture(autouse=True)
def runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In the working folder, those of `test_stored_runs_0_8_0`. `averaged` has ended worse than its baseline."""
    for name, value in {"COLUMNS": "80", "LINES": "24", "TERM": "xterm"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    unpack(Path(__file__).with_name("stored-runs-0.8.0.tar.xz"), tmp_path)


def log(folder: str, *events: Event) -> None:
    with contextlib.closing(EventLog(Path(folder, "events.jsonl"))) as file:
        for event in events:
            file.write(event)


def screen_of(folder: str, table: dict[str, object]) -> str:
    config = parse_model(
        NodeConfig, {"name": "berlin", "peers": [{"name": "tokyo"}]} | table, source="a test"
    )
    with contextlib.redirect_stdout(terminal := Terminal()), contextlib.redirect_stderr(terminal):
        show_result(config, Path(folder).absolute(), None)
    assert len(terminal.lines) < 24 and max(map(len, terminal.lines)) <= 80
    return "\n".join(terminal.lines)


def test_a_site_that_has_tied_is_told_why_and_how_to_load_the_lone_model() -> None:
    for folder in ("averaged", "averaged/baseline"):
        log(folder, ModelSaved(60, str(Path(folder, "kept-model.safetensors").absolute())))
    log("averaged", WorkerWarned("the labels differ"))
    *lines, last = screen_of("averaged", SCRIPT).splitlines()
    assert last == "run folder: averaged (for a report: p2pcodistill report averaged)"
    assert lines[12].startswith("Warning: the link to tokyo is too slow") and [
        *map(str.rstrip, lines[:12])
    ] == [
        "",
        "berlin: finished, step 60/60, val loss 0.398, sent 36.0 kB, received 34.5 kB",
        "berlin has averaged with tokyo (9 averaging steps).",
        "Final validation: val_loss 0.3983 (baseline 0.3660).",
        "Against the local-only baseline, site berlin remained inconclusive (too few",
        "validation examples).",
        "The validation set has 200 examples.",
        "The run's model is in averaged/kept-model.safetensors",
        "  p2pcodistill.load_weights(model, 'averaged')",
        "The local-only baseline is in averaged/baseline/kept-model.safetensors",
        "  p2pcodistill.load_weights(model, 'averaged', 'alone')",
        "Warning: the labels differ",
    ]


def test_the_table_of_all_models_shows_the_first_figure() -> None:
    figures = {"accuracy": 0.9, "auc": 0.8}
    tested = [ModelTested(kind, name, name, 100, figures) for kind, name in ((OWN, ""), (MEMBER, "tokyo"))]
    log(
        "codistilled",
        *tested,
        ConsensusSaved("d", ["berlin", "tokyo"], [], "codistilled/consensus.safetensors"),
    )
    shown = screen_of("codistilled", SCRIPT)
    assert shown == Naming("model of tokyo", "0.9000") and shown == Naming(
        "To measure the gain", "--baseline"
    )
    assert "  p2pcodistill.load_weights(model, 'codistilled', 'consensus')" in shown.splitlines()
    assert "auc" not in shown and "Warning" not in shown


def test_a_model_that_is_in_no_file_comes_first_unless_the_exit_has_written_it() -> None:
    path, why = Path("codistilled/kept-model.safetensors"), "the disk lacks room"
    tested = [ModelTested(kind, name, name, 9, {"auc": 0.8}) for kind, name in ((OWN, ""), (MEMBER, "tokyo"))]
    log("codistilled", WorkerWarned(why), ModelNotSaved(60, str(path), why, may_follow=True), *tested)
    path.with_name("earlier-model.safetensors").touch()
    shown = " ".join(screen_of("codistilled", SCRIPT).split())
    assert shown.startswith("The run folder has no file of the trained model") and shown.count(why) == 1
    assert shown == Naming("--run run-2", "earlier-model.safetensors") and "load_weights" not in shown
    path.touch()
    shown = screen_of("codistilled", SCRIPT)
    assert "load_weights(model, 'codistilled')" in shown and why not in shown


def test_figures_of_other_members_are_only_missed_where_they_were_asked_for() -> None:
    log("codistilled", ModelTested(OWN, "berlin", "d", 100, {"accuracy": 0.9}))
    assert "No test metrics" not in screen_of("codistilled", SCRIPT)
    assert "No test metrics" in screen_of("codistilled", SCRIPT | {"cross_site": True})


def test_a_built_in_task_names_its_model_and_the_line_that_loads_it() -> None:
    Path("codistilled/model").mkdir()
    assert "  p2pcodistill.load_model('codistilled/model')" in screen_of("codistilled", {}).splitlines()


def test_a_long_warning_keeps_its_advice() -> None:
    log("codistilled", WorkerWarned("the result lacks some rows, " * 15 + "so sum anew"))
    assert "so sum anew" in " ".join(screen_of("codistilled", SCRIPT).split())


def test_warnings_that_lack_room_stand_above_the_result_and_none_is_cut() -> None:
    warnings = [f"Warning {number}: {'very ' * 20}long" for number in range(20)]
    screen = LastScreen(["a table"], ["the verdict"], warnings, ["the folder"])
    screen.show(terminal := Terminal())
    assert {"a table", "the verdict", "Scroll up for 11 more warnings."} <= {*terminal.lines[-23:]}
    assert "Warning 0:" in " ".join(terminal.lines[-23:])
    assert all(warning in " ".join(terminal.lines) for warning in warnings)
    screen.show(pipe := io.StringIO())
    assert pipe.getvalue().splitlines()[-21:] == [*warnings, "the folder"]


BEGUN = (
    NodeStarted("berlin", "run", "tcp://127.0.0.1:1", 1, ["tokyo"], 1),
    GroupStarted(0, 1, 1),
    TrainingStarted(0, 60, 1000, 1, "cpu", "float32", is_counted=True),
)


@pytest.mark.parametrize(("saved", "told"), [([StateKept()], "resumes the run"), ([], "only resumes if")])
def test_a_stopped_site_is_told_what_the_same_command_does(saved: list[Event], told: str) -> None:
    Path("stopped").mkdir()
    log("stopped", *BEGUN, NodeStopping("SIGTERM"), *saved, TrainingEnded(20, False, 0.0, 1.0))
    log("stopped", GroupExited(0, None), NodeStopped("berlin", "stopped"))
    assert " ".join(screen_of("stopped", SCRIPT).split()) == Naming("step 20", "same command", told)


STOPPED = (GroupExited(0, None), NodeStopped("berlin", "stopped"))
INTERRUPTED = "stopped/interrupted-model.safetensors"


@pytest.mark.parametrize("last_step", [20, 50])
def test_the_weights_of_a_crash_are_not_offered_once_a_restart_has_trained_further(last_step: int) -> None:
    Path("stopped").mkdir()
    log("stopped", *BEGUN, StateKept(), WeightsSetAside(20, INTERRUPTED, "error", "MemoryError"))
    log("stopped", GroupExited(1, 1.0), GroupStarted(1, 1, 1), GroupJoined(), NodeStopping("SIGTERM"))
    log("stopped", TrainingEnded(last_step, False, 0.0, 1.0), *STOPPED)
    shown = " ".join(screen_of("stopped", SCRIPT).split())
    assert "resumes the run" in shown and INTERRUPTED in shown
    assert ("outdated" in shown, "load_weights" in shown) == (last_step > 20, last_step == 20)


@pytest.mark.parametrize("can_resume", [True, False])
@pytest.mark.parametrize(
    "saved", [WeightsSetAside(40, INTERRUPTED, "stop"), ModelSaved(60, "stopped/kept-model.safetensors")]
)
def test_local_weights_are_not_offered_as_the_global_model(
    saved: WeightsSetAside | ModelSaved, can_resume: bool
) -> None:
    Path("stopped").mkdir()
    log("stopped", *BEGUN, GlobalModelJoined(["tokyo"], 1.0, False), *[StateKept()] * can_resume)
    log("stopped", NodeStopping("SIGTERM"), saved, TrainingEnded(saved.step, False, 0.0, 1.0), *STOPPED)
    shown = " ".join(screen_of("stopped", SCRIPT).split())
    assert shown == Naming(saved.path, "not the final global model") and "The run's model" not in shown
    assert ("resume the run to" in shown, "load_weights" in shown) == (can_resume, not can_resume)


def test_a_site_that_is_stopped_while_it_only_serves_has_finished() -> None:
    Path("served").mkdir()
    log("served", *BEGUN, TrainingEnded(60, True, 0.0, 1.0), GroupExited(0, None))
    log("served", NodeStopping("SIGTERM"), NodeStopped("berlin", "stopped"))
    screen = screen_of("served", SCRIPT)
    assert "berlin: finished, step 60/60" in screen and "stopped" not in screen


@pytest.mark.parametrize("signal", ["SIGINT", "SIGTERM"])
def test_only_who_has_pressed_ctrl_c_is_told_of_a_second_one(signal: str) -> None:
    view = PlainView("title", stream := io.StringIO())
    for event in (*BEGUN, NodeStopping(signal)):
        view.update("run", "berlin", to_record(event))
    assert "state_dict()" in stream.getvalue() and ("Ctrl-C" in stream.getvalue()) == (signal == "SIGINT")
