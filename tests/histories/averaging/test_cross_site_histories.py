"""Sites with `--cross-site` abort in their ending: some random histories, and that each check can fail."""

import pytest
from histories.averaging import cross_site
from histories.averaging.drawing import Abort, History, Site

from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.federated.cross_site.standing import Standings

UNEQUAL = History(
    (Site(4, 0.1), Site(4, 0.1), Site(20, 1.0)), graph="full", wait_s=0.0, interval_steps=2, averages=False
)
"""The sites a and b spend long in their ending."""
CORRECTED = UNEQUAL._replace(aborts=(Abort("a", 4, 1, changes=True),))
ONE_LATE = UNEQUAL._replace(aborts=(*CORRECTED.aborts, Abort("b", 4, 12, changes=True)))


@pytest.mark.in_ci("history0", "history1", "history2")
@pytest.mark.parametrize("history", [CORRECTED, ONE_LATE, *map(cross_site.draw, range(4))])
def test_a_history(history: History) -> None:
    assert cross_site.broken(cross_site.Play(history)) == {}


def test_a_site_that_recalls_aborted_weights_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TrainingAttempt, "repeats_last", True)

    assert "recalled" in cross_site.broken(cross_site.Play(CORRECTED))


def test_a_site_that_tests_aborted_weights_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Standings, "is_proven", lambda *_: True)

    assert "aborted" in cross_site.broken(cross_site.Play(ONE_LATE))
