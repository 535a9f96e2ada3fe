"""The last validation in the log is that of the model which the script keeps."""

from __future__ import annotations

import atexit
import copy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from core.validation import test_fit
from core.validation.test_fit import Site, model
from core.validation.test_own_validation import LOSSES

from p2pcodistill.assembly.simulated import SimulatedCodistiller
from p2pcodistill.assembly.this_site import Simulation
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, MetricsLogged
from p2pcodistill.own_model.events import RESTORED_LATE_CODE
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.fairness import obstacles
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.terminal.progress import describe


def loss_of(skill: float) -> Any:
    return pytest.approx(LOSSES["classes"](model(skill)).item())


def history_of(site: Site) -> SiteHistory:
    return SiteHistory.of(map(to_record, site.all(Evaluated | MetricsLogged)))


def trained(**options: Any) -> Site:
    """Its second epoch is the best."""
    site = Site(model(1), {"a": model(3)}, **options)
    for skill in (1, 3, 9):
        site.student.load_state_dict(model(skill).state_dict())
        site.train(2, validates=False).codistiller.log(val_loss=LOSSES["classes"](site.student), skill=skill)
    return site


@pytest.mark.parametrize("validate", [None, LOSSES["classes"]])
@pytest.mark.parametrize("calls", ["restore finish", "finish restore close", "restore close_at_exit"])
def test_a_restored_epoch_has_its_own_figures(calls: str, validate: Any) -> None:
    site = trained(validate=validate)
    for call in calls.split():
        if call == "restore":
            site.student.load_state_dict(model(3).state_dict())
        else:
            getattr(site.codistiller, call)()
    last = site.all(Evaluated)[-1]
    assert (last.step, last.val_loss, last.metrics, last.is_outdated) == (6, loss_of(3), {"skill": 3}, False)


@pytest.mark.parametrize(
    ("calls", "expected"),
    [
        ("finish log", {"accuracy": 0.5}),
        ("log finish", {"accuracy": 0.5}),
        ("log other finish", {"accuracy": 0.5, "f1": 0.25}),
        ("log finish other", {"accuracy": 0.5, "f1": 0.25}),
        ("log change finish", {}),
        ("finish change log", {}),
    ],
)
def test_metrics_without_a_loss_join_the_validation_of_the_same_weights(calls: str, expected: Any) -> None:
    site = Site(model(1), {"a": model(3)}, validate=LOSSES["classes"]).train(2, validates=False)
    actions = {
        "finish": site.codistiller.finish,
        "log": partial(site.codistiller.log, accuracy=0.5),
        "other": partial(site.codistiller.log, f1=0.25),
        "change": partial(site.student.load_state_dict, model(4).state_dict()),
    }
    site.codistiller.ending._is_compared = True
    for call in calls.split():
        actions[call]()
    assert history_of(site).final_metrics == expected


def test_metrics_without_a_loss_stay_off_the_card_and_leave_its_curve() -> None:
    site = Site(model(1), {"a": model(3)})
    for skill in (1, 3, 9):
        site.student.load_state_dict(model(skill).state_dict())
        site.train(2, validates=False).codistiller.log(val_loss=1 / skill, num_rows=500)
        site.codistiller.log(accuracy=skill / 10)
    scores = history_of(site).state.scores
    assert (scores.figures, scores.curve) == ({"loss": 1 / 9}, [(2, 1), (4, 1 / 3), (6, 1 / 9)])
    site.student.load_state_dict(model(3).state_dict())
    site.codistiller.finish()
    assert history_of(site).final_metrics == {"num_rows": 500, "accuracy": 0.3}, "those of the restored epoch"


def test_metrics_are_shown_for_a_script_that_has_no_validation_loss() -> None:
    site = Site(model(1), {"a": model(3)}).train(2, validates=False)
    site.codistiller.log(accuracy=0.5)
    history = SiteHistory.of(map(to_record, site.all(MetricsLogged)))
    assert not site.all(Evaluated) and history.final_metrics == {"accuracy": 0.5}
    assert "accuracy 0.5" in describe(history.state)


def test_a_model_that_has_only_been_cast_or_has_trained_on_adds_nothing() -> None:
    cast, later = trained(), trained().train(1, validates=False)
    cast.student.half()
    later.student.load_state_dict(model(10).state_dict())
    for site in (cast, later):
        before = copy.deepcopy(site.all(Evaluated))
        site.codistiller.finish()
        assert site.all(Evaluated) == before


@pytest.mark.parametrize("validate", [None, LOSSES["classes"]])
def test_unknown_weights_are_validated_or_get_no_verdict(validate: Any) -> None:
    site = trained(validate=validate)
    site.student.load_state_dict(model(4).state_dict())
    site.codistiller.finish()
    site.codistiller.close()
    history = SiteHistory.of(map(to_record, site.all(Evaluated)))
    arm = ArmResult("a", "codistilled", 0, {"site": history})
    assert ["other weights" in why for why in obstacles("site", arm, arm, "tie")] == [True] * (not validate)
    assert history.final_val_loss == loss_of(4 if validate else 9)


@pytest.mark.parametrize("skill", [3, 9])
def test_a_simulation_hears_of_an_epoch_that_is_restored_after_the_end(
    skill: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(test_fit, "Codistiller", partial(SimulatedCodistiller, Simulation(start_file=Path())))
    site, at_exit = trained(), []
    monkeypatch.setattr(atexit, "register", lambda *call: at_exit.append(partial(*call)))
    site.codistiller.close()
    site.student.load_state_dict(model(skill).state_dict())
    at_exit[0]()
    assert (RESTORED_LATE_CODE in caplog.text) == (skill == 3)
