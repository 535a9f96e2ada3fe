"""`--baseline` compares the attempt that made the result with a lone run of that attempt, and of no other."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.mirror.start_files import StartFiles
from p2pcodistill.assembly.state import read_state
from p2pcodistill.assembly.this_site import SIMULATION_VARIABLE, Simulation
from p2pcodistill.cli import main
from p2pcodistill.cli.baseline import ScriptBaseline
from p2pcodistill.core.config.site import parse_peer
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.node.process import Node, Outcome
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.node_events import GroupExited, GroupJoined, GroupStarted, NodeStopping
from p2pcodistill.core.telemetry.training_events import (
    AttemptBegun,
    Evaluated,
    TrainingEnded,
    TrainingRefused,
    TrainingStarted,
)
from p2pcodistill.own_model.events import HeldOutCounted, StartFingerprinted
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.site_baseline import compare_with_baseline

RUN = Path("runs/run-berlin")
EVENTS = RUN / "events.jsonl"
ANEW, RESUMED = AttemptBegun(1, False, ""), AttemptBegun(1, True, "")


@pytest.fixture(autouse=True)
def baseline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ScriptBaseline:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("")
    Identity.generate().save(Path("berlin.key"))
    peer = parse_peer(f"tokyo=tcp://127.0.0.1:1#{Identity.generate().public}")
    table = {"name": "berlin", "peers": [peer.model_dump()], "group": {"script": "train.py"}}
    return ScriptBaseline(parse_model(NodeConfig, table, source=""), tmp_path)


def log(*events: Event, folder: Path = RUN) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    with contextlib.closing(EventLog(folder / "events.jsonl")) as file:
        for event in events:
            file.write(event)


def launch(*events: Event, batch: str | None = "first", step: int = 0) -> list[Event]:
    """Without a `batch`, it lacks --baseline."""
    noted = [HeldOutCounted(50, "row", False), StartFingerprinted(step, "w", batch)] if batch else []
    begun = GroupStarted(0, 1, 1), GroupJoined(), *noted, TrainingStarted(step, 9, 9, 1, "cpu", "")
    return [*begun, *events, Evaluated(9, 0.5, 0, {}), TrainingEnded(9, True, 0, 1), GroupExited(0, None)]


def test_an_attempt_that_ran_on_after_a_stop_is_trained_again(baseline: ScriptBaseline) -> None:
    log(*launch(ANEW, NodeStopping("SIGINT")))
    assert not baseline.is_all_that_is_left()
    log(*launch(ANEW), NodeStopping("SIGINT"))  # only its waiting is stopped
    assert baseline.is_all_that_is_left()


@pytest.mark.parametrize(
    ("first", "second", "batch"),
    [
        (ANEW, launch(ANEW, batch="second"), "second"),
        (ANEW, launch(ANEW, batch=None), None),
        (ANEW, launch(RESUMED, batch="second", step=5), "first"),
        (GroupJoined(), launch(batch="second"), "first"),
    ],
    ids=["corrected", "without the flag", "resumed", "older release"],
)
def test_the_start_is_that_of_the_attempt_with_the_result(
    first: Event, second: list[Event], batch: str | None
) -> None:
    log(*launch(first), *second)
    history = SiteHistory.read(EVENTS)
    assert (history.start and history.start.batch, bool(history.held_out())) == (batch, bool(batch))


@pytest.fixture
def lone_runs(baseline: ScriptBaseline, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """The run has finished with a verdict. Lone runs only write their log."""
    made: list[Path] = []

    async def run_node(self: ScriptBaseline, _originals: object) -> int:
        log(*launch(ANEW), folder=self._folder)
        (self._folder / "group.log").touch()
        made.append(self._folder)
        return 0

    monkeypatch.setattr(ScriptBaseline, "_run_node", run_node)
    log(*launch(ANEW))
    (RUN / "group.log").touch()
    asyncio.run(baseline.conclude())
    baseline.was_tried = False
    assert has_verdict() == (True, True)
    return made


def has_verdict() -> tuple[bool, bool]:
    """On the last screen, and in `status`."""
    return bool(compare_with_baseline(RUN, SiteHistory.read(EVENTS))), bool(
        read_state(EVENTS).script_compared
    )


@pytest.mark.parametrize("begun", [[ANEW], [TrainingStarted(0, 9, 9, 1, "cpu", ""), ANEW]])
def test_a_new_attempt_gets_a_new_baseline_and_the_old_one_is_kept(
    baseline: ScriptBaseline, lone_runs: list[Path], begun: list[Event]
) -> None:
    old = (RUN / "baseline/events.jsonl").read_bytes()
    log(*launch(*begun))
    assert has_verdict() == (False, False) and baseline.is_all_that_is_left()
    asyncio.run(baseline.conclude())
    assert has_verdict() == (True, True) and len(lone_runs) == 2
    assert [path.read_bytes() for path in RUN.glob("earlier-results/*/baseline/events.jsonl")] == [old]


@pytest.mark.usefixtures("lone_runs")
@pytest.mark.parametrize("begun", [ANEW, RESUMED])
def test_without_the_flag_no_lone_model_of_an_earlier_attempt_stays_in_place(
    monkeypatch: pytest.MonkeyPatch, begun: AttemptBegun
) -> None:
    async def run(node: Node, _afterwards: None) -> Outcome:
        for opened in (node._store, node._events, node._folder):
            opened.close()
        log(*launch(begun, batch=None))
        return Outcome("finished", 0)

    monkeypatch.setattr(Node, "run", run)
    peer = f"tokyo=tcp://127.0.0.1:1#{Identity.generate().public}"
    assert main(["node", "--name", "berlin", "--peer", peer, "--script", "train.py"]) == 0
    assert (RUN / "baseline").exists() == begun.is_resumed
    assert any(RUN.glob("earlier-results/*/baseline")) != begun.is_resumed


@pytest.mark.usefixtures("lone_runs")
def test_a_refused_second_training_leaves_the_verdict() -> None:
    log(GroupStarted(0, 1, 1), ANEW, TrainingRefused(1), GroupExited(2, None))
    assert has_verdict() == (True, True)


def test_the_baselines_script_is_told_the_members(baseline: ScriptBaseline) -> None:
    variables = baseline._variables(SiteHistory.of([]), baseline._originals(), StartFiles(RUN))
    assert Simulation.model_validate_json(variables[SIMULATION_VARIABLE]).members == ("berlin", "tokyo")
