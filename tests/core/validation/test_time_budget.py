"""All purposes of the validation share 3 % of the training time."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest
import torch

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.stopwatch import Activity, Stopwatch
from p2pcodistill.core.validation.time_budget import Purpose, TimeBudget

PASSES: dict[Purpose, int] = {"curve": 1, "score": 2, "mean": 2, "fit": 3}


class Run:
    """An update takes a second, and a pass over the validation `pass_s`."""

    def __init__(self, pass_s: float, **options: bool) -> None:
        self.now_s, self.pass_s, self.counts = 0.0, pass_s, Counter[str]()
        self.stopwatch = Stopwatch(lambda: self.now_s, torch.device("cpu"))
        self.budget = TimeBudget(self.stopwatch, Ranks(), **options)

    def train(
        self, num_steps: int, *purposes: Purpose, besides: Activity | None = None, extra_share: float = 0.0
    ) -> Run:
        for step in range(num_steps):
            self.now_s += 1
            self.stopwatch.switch("training")
            self.budget.note_update()
            if besides is not None:
                with self.stopwatch.doing(besides):
                    self.now_s += 9
            for purpose in purposes if step else ():
                if self.budget.allows(purpose, extra_share=extra_share):
                    self.spend(purpose, PASSES[purpose])
        return self

    def spend(self, purpose: Purpose | None, num_passes: int) -> None:
        with self.budget.spending(purpose):
            for _ in range(num_passes):
                with self.budget.one_pass():
                    self.now_s += self.pass_s
        self.counts[str(purpose)] += 1


def test_all_purposes_together_keep_to_the_share_and_none_starves() -> None:
    run = Run(30.0).train(20_000, "curve", "score", "mean")
    assert 0.025 < run.stopwatch.seconds("validation") / run.stopwatch.seconds("training") < 0.0301
    assert run.counts["mean"] >= 6 and run.counts["curve"] >= 3


def test_a_site_that_learns_from_nobody_has_all_of_it_for_its_curve() -> None:
    assert Run(1.0, is_learning=False).train(1010, "curve").counts["curve"] == 30
    assert Run(1.0).train(1010, "curve").counts["curve"] == 10


@pytest.mark.parametrize("besides", ["waiting", "teachers", "exchanges"])
def test_only_training_earns_time(besides: Activity) -> None:
    assert (
        Run(2.0).train(1010, "mean", besides=besides).counts
        == Run(2.0).train(1010, "mean").counts
        == {"mean": 7}
    )


def test_fits_have_fifteen_passes_more_which_cost_the_others_nothing() -> None:
    run = Run(10.0).train(50, "fit", extra_share=0.5)
    assert run.counts["fit"] == 1 + 2 and run.train(50, "fit", extra_share=1.0).counts["fit"] == 1 + 5
    assert run.train(3000, "mean").counts["mean"] == Run(10.0).train(3100, "mean").counts["mean"]


def test_what_is_never_cut_takes_no_time_from_the_rest() -> None:
    run = Run(1.0).train(2)
    run.spend(None, 1000)
    assert run.train(1008, "mean").counts["mean"] == 15


def test_batches_cost_what_their_size_says_whatever_the_clock_does() -> None:
    def num_fits(run: Run) -> int:
        for _ in range(1010):
            run.budget.note_batch(64)
            if run.train(1).budget.allows("fit"):
                with run.budget.spending("fit"):
                    run.now_s += run.pass_s
                    run.budget.note_batches(size=192, num_models=3)
                run.counts["fit"] += 1
        return run.counts["fit"]

    assert num_fits(Run(0.0)) == num_fits(Run(1000.0)) == 1 + 10


def test_batches_are_timed_if_no_training_batch_has_shown_what_an_update_costs() -> None:
    run = Run(0.0).train(10)
    with run.budget.spending("mean"):
        run.budget.note_batches(size=10**6, num_models=2)
    assert run.budget.allows("mean")


def test_mixing_predictions_is_no_pass() -> None:
    run = Run(1.0).train(110)
    run.spend("fit", 0)
    with run.budget.spending("fit"):
        run.now_s += 1
        with run.budget.mixing():
            run.now_s += 100
    assert run.budget.allows("fit") and run.stopwatch.seconds("validation") == 101


def test_a_resumed_run_has_no_new_extra_passes() -> None:
    resumed = Run(10.0)
    resumed.budget.load_state_dict(Run(10.0).train(100, "fit", extra_share=1.0).budget.state_dict())
    assert not resumed.train(100, "fit", extra_share=1.0).counts


def test_a_stored_budget_has_its_debts() -> None:
    run = Run(10.0)
    run.budget.load_state_dict(json.loads(Path(__file__).with_name("stored-budget.json").read_text()))
    assert not run.train(1000, "fit", extra_share=1.0).counts
    assert run.train(300, "fit", extra_share=1.0).counts == {"fit": 1}
