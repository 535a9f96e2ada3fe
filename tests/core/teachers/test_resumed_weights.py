"""The distillation weights of teachers whose weights are averaged in, too, keep their limit after a resume."""

from __future__ import annotations

from core.strategies.test_auto_averaging import Site, network, train

from benchmarks.board import MemoryBoard
from p2pcodistill.core.telemetry.training_events import TeachersWeighed, WeightsAveraged
from p2pcodistill.core.validation.teacher_weights import MAX_AVERAGING_WEIGHT


def test_a_version_that_was_averaged_before_the_restart_keeps_the_limit() -> None:
    board = MemoryBoard()
    options = {"weight": "fitted", "length": 1000}
    site, other = Site(board, "a", "b", **options), Site(board, "b", "a", **options)
    train(60, site, other)
    train(3, site)
    # With the first weights, the student is far worse than its teacher, which would then earn the highest weight.
    resumed = Site(board, "a", "b", model=network(), **options)
    resumed.optimizer.param_groups[0]["lr"] = 0.0
    resumed.codistiller.load_state_dict(site.codistiller.state_dict())
    train(100, resumed)
    assert not resumed.told(WeightsAveraged), "no newer version has come"
    assert {fit.weights["b"] for fit in resumed.told(TeachersWeighed)} == {MAX_AVERAGING_WEIGHT}
