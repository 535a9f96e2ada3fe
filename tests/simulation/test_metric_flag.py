"""`simulate --metric`, from the command line to the table and the plots, with made-up events in place of training."""

from __future__ import annotations

import csv
import io
from pathlib import Path

import pytest
from helpers.wording import Naming
from simulation.test_scripts import RUN, events, prepared, project, write_events  # noqa: F401

from p2pcodistill.assembly.simulation_events import RoundCompleted
from p2pcodistill.cli.commands import main
from p2pcodistill.core.telemetry.training_events import MetricsLogged
from p2pcodistill.errors import ConfigError
from p2pcodistill.own_model.events import ProgressTested
from p2pcodistill.results.events import OWN, ModelTested
from p2pcodistill.simulation.files import node_files
from p2pcodistill.simulation.jobs import make_jobs
from p2pcodistill.simulation.outcome import report
from p2pcodistill.simulation.scenario.loading import load_scenario


def trained(metric: str) -> None:
    """FedAvg has the lower validation loss and the higher test accuracy."""
    for job in make_jobs(prepared("--arms", "alone", "fedavg", "--metric", metric)):
        loss, accuracy = (1.0, 0.4) if job.arm.kind == "alone" else (0.5, 0.8)
        rounds = [RoundCompleted(50)] * (job.arm.kind != "alone")
        for place in node_files(job, RUN):
            *begun, final, exited = events(loss, batch=place.site)
            during = *rounds, ProgressTested(50, {"accuracy": 0.3}), MetricsLogged(50, {"val/f1": 0.2})
            tested = ModelTested(OWN, "", "d", 50, {"accuracy": accuracy})
            write_events(place, [*begun, *during, *rounds, final, tested, exited])


def resumed(metric: str) -> str:
    assert main(["simulate", "--resume", "latest", "--metric", metric]) == 0
    report(load_scenario(RUN / "scenario.toml"), RUN, stream := io.StringIO())
    return stream.getvalue()


def points(file: Path) -> list[tuple[str, float, float]]:
    return [
        (arm, float(x), float(y))
        for arm, x, y, *_ in [*csv.reader(file.read_text("utf-8-sig").splitlines())][1:]
    ]


@pytest.mark.slow
def test_an_unknown_metric_is_corrected_without_training_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pcodistill.report.html.document._pictures", lambda *_: {})
    monkeypatch.setattr("p2pcodistill.report.html.plots.to_svg", lambda *_: "")
    trained("acuracy")
    with pytest.raises(ConfigError, match=r"'acuracy'.* accuracy, val_loss, .*--resume"):
        report(load_scenario(RUN / "scenario.toml"), RUN, io.StringIO())
    output = resumed("accuracy")
    assert " ".join(output.split()) == Naming("fedavg 0.8000", "alone 0.4000", "recommends no deployment")
    assert "p2pcodistill node" not in output and "fedavg-seed0" in output and "alone-seed0" not in output
    assert points(RUN / "accuracy-over-rounds.csv") == [
        ("alone", 0, 0.4),
        ("fedavg", 1, 0.3),
        ("fedavg", 2, 0.8),
    ]
    assert "recommends no deployment" not in resumed("val/f1")
    assert points(RUN / "val-f1-over-steps.csv") == [("alone", 50, 0.2), ("fedavg", 50, 0.2)]


def test_a_built_in_task_is_refused_at_once(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", "pair", "--metric", "accuracy"]) == 2
    assert "is for a script" in capsys.readouterr().err and not RUN.exists()
