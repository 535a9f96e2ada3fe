"""`simulate --arms`, the default arms, and the advice that follows from their results."""

from __future__ import annotations

import io
import shlex
from pathlib import Path
from typing import Any

import pytest
from simulation.test_graphs import RUN, names, prepared, project  # noqa: F401 - a fixture
from simulation.test_scripts import events, spent, taught, write_events

from p2pcodistill.cli.commands import main
from p2pcodistill.core.telemetry.node_events import PeerDisconnected
from p2pcodistill.core.telemetry.training_events import TeachersAwaited, WaitEnded
from p2pcodistill.simulation.files import node_files
from p2pcodistill.simulation.jobs import make_jobs
from p2pcodistill.simulation.outcome import read_results, report
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.ways import with_plain_global_model


def finished(command: str, losses: dict[str, float], *further: Any) -> ScenarioConfig:
    """The scenario of `command`, whose arms have ended with these losses, by default 1."""
    scenario = prepared(command)
    for job in make_jobs(scenario):
        for place in node_files(job, RUN):
            logged = [*taught(1, last_version=90), *further] if job.arm.kind == "codistilled" else []
            write_events(
                place, [spent(10), *logged, *events(losses.get(job.arm.name, 1.0), batch=place.site)]
            )
    return scenario


def screen(command: str, losses: dict[str, float], *further: Any) -> str:
    report(finished(command, losses, *further), RUN, stream := io.StringIO())
    return " ".join(stream.getvalue().split())


def test_only_the_named_arms_run_and_those_without_a_graph_once() -> None:
    scenario = prepared("train.py --sites 6 --topology ring full --arms gossip-averaging fedavg synchronous")
    assert names(scenario) == ["ring-gossip-averaging", "full-gossip-averaging", "fedavg", "synchronous"]
    assert [len(job.sites) for job in make_jobs(scenario)] == [6] * 4
    assert names(prepared("train.py --topology ring full --arms alone fedavg")) == ["alone", "fedavg"]
    pairs = prepared("train.py --sites 4 --topology pair --arms gossip-averaging fedavg")
    assert [len(job.sites) for job in make_jobs(pairs)] == [2, 2, 4]


def test_the_mode_of_a_sites_file_only_reaches_the_arms_of_that_mode() -> None:
    Path("site.toml").write_text('name = "a"\nglobal_model.outer_optimizer = "nesterov"')
    scenario = prepared("site.toml train.py --arms codistilled global-model fedavg")
    tables = [scenario.of_arm(arm).global_model for arm in scenario.arms]
    assert [table and table.outer_optimizer for table in tables] == [None, "nesterov", None]


@pytest.mark.parametrize(
    ("command", "named"),
    [
        ("train.py --arms fedavg --average", "leave out --average"),
        ("train.py --arms fedavg --real-nodes", "neither --real-nodes"),
        ("train.py --arms synchronous --ranks 2", "one rank per site"),
        ("train.py --arms codistilled --set global_model.wait_s=3", "would replace the training modes"),
        (
            """train.py --arms fedavg --set 'faults=[{kind="partition", sites=["0"], at_s=1}]'""",
            "'partition'",
        ),
        ("""train.py --set 'arms=[{name="a", kind="fedavg", precision="4-bit"}]'""", "built-in tasks"),
        ("""small.toml --set 'arms=[{name="a", kind="fedavg", faults=[]}]'""", "remove its faults"),
        ("small.toml --arms fedavg", "[[arms]]"),
    ],
)
def test_what_cannot_run_is_refused_at_once(
    command: str, named: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["simulate", *shlex.split(command)]) == 2
    assert named in capsys.readouterr().err and not RUN.exists()


@pytest.mark.parametrize("loss", [1.3, 0.7])
def test_the_plain_global_model_is_added_once_if_the_default_one_loses(loss: float) -> None:
    scenario = finished("train.py", {"global-orthogonal": loss})
    extended = with_plain_global_model(scenario, lambda: read_results(scenario, RUN))
    assert (extended is not None) == (loss > 1)
    if extended is not None:
        assert names(extended)[2:] == ["global-orthogonal", "global-model", "alone"]
        assert not extended.of_arm(extended.arms[3]).global_model.has_outer_optimizer
        assert with_plain_global_model(extended, list) is None


@pytest.mark.parametrize(
    ("flags", "losses", "named"),
    [
        ("--average", {"averaged": 1.2}, "averaged was worse"),
        ("--sites 4 --topology ring star", {"ring": 1.2, "star": 1.3}, "no deployment is suggested"),
        (
            "--arms alone averaged fedavg",
            {"averaged": 0.9, "fedavg": 0.5},
            "nearest training mode is a global",
        ),
        ("--arms alone gossip-averaging", {"gossip-averaging": 0.5}, "nearest training mode is averaging"),
    ],
)
def test_a_losing_arm_and_a_baseline_get_no_flags(flags: str, losses: dict[str, float], named: str) -> None:
    shown = screen(f"train.py {flags}", losses)
    assert named in shown and "p2pcodistill node" not in shown


def test_the_advice_names_the_sites_file_and_only_adds_what_that_lacks() -> None:
    Path("site.toml").write_text(
        'name = "a"\ntopology = "ring"\ncodistillation = { averaging_share = "auto", exchange_interval_steps = 7 }'
    )
    shown = screen("site.toml train.py --sites 4 --set frames.delta=8-bit", {"averaged": 0.5})
    assert """node site.toml --wait 600 --set 'frames.delta="8-bit"' """ in shown
    assert "exchange_interval_steps" not in shown and "--topology" not in shown
    assert "add seeds (after an edit of the script's code, this runs everything again)" in shown


def test_a_stall_is_shown() -> None:
    waits = TeachersAwaited(6, ["2"], "pace", 600), WaitEnded(6, 600, ["2"]), spent(1, waiting_s=600)
    assert "stalled" not in screen("train.py --average", {"averaged": 0.5}, *waits)
    shown = screen("train.py --average", {"averaged": 0.5}, PeerDisconnected("2", "reset"), *waits)
    assert "averaged stalled: sites 0 and 1 waited for up to 600 s" in shown
