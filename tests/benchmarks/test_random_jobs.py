"""The benchmarks `random_jobs` and `architectures`, on the digits of scikit-learn."""

from __future__ import annotations

import itertools
import math
import runpy
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
import torch

from benchmarks.learning import architectures, random_jobs
from benchmarks.learning.random_draw import LOGIT_HABITS, LOSS_HABITS, Job, deal, draw
from benchmarks.learning.random_habits import SiteWithHabits
from benchmarks.learning.random_site import Site, train_alone
from benchmarks.origin import ROOT
from benchmarks.summary import Run
from tools import random_jobs as page

TINY = Job("digits", (60, 20), num_steps=12, architecture="mlp", norm="none", rate=0.02)


def test_drawn_jobs_can_be_dealt_and_trained() -> None:
    for seed in [seed for seed in range(60) if draw("short", seed).data == "digits"]:
        job = draw("short", seed)
        assert draw("long", seed) == replace(job, num_steps=5 * job.num_steps)
        hands = deal(replace(job, has_own_scales=False), Path(), seed)
        assert tuple(len(hand.train.targets) for hand in hands) == job.num_rows
        used = [row.numpy().tobytes() for hand in hands for part in hand[:2] for row in part.inputs]
        tested = {row.numpy().tobytes() for hand in hands for row in hand.test.inputs}
        assert len({*used} - tested) == len(used)
        site = Site(job, hands[0], seed, 0)
        assert site.update() and math.isfinite(site.held_out_loss())


def test_each_arm_learns() -> None:
    job = replace(TINY, dropout=0.1, has_equal_steps=True)
    given = job, deal(job, Path(), 0), 0
    found = random_jobs.baselines(*given) | random_jobs.together(*given)
    assert all(fmean(each["errors"][0]) < 0.6 for each in found.values())
    assert len({tuple(each["losses"]) for each in found.values()}) == 7
    assert found["codistilled"]["losses"][1] < found["alone"]["losses"][1]
    lone = found["alone"]["passes"]
    assert found["equal"]["passes"] == lone and found["tuned"]["passes"][0] > 1.5 * lone[0]
    assert found["averaged"]["passes"][0] > lone[0]


def test_each_habit_is_drawn_and_lets_a_lone_site_learn() -> None:
    jobs = [draw("habits", seed) for seed in range(3000, 3030)]
    assert {job.logit_habit for job in jobs[:10]} == {*LOGIT_HABITS}
    assert {job.loss_habit for job in jobs} == {*LOSS_HABITS, "absolute error"}
    hand, losses = deal(TINY, Path(), 0)[0], set()
    for loss_habit, logit_habit in zip(itertools.cycle(LOSS_HABITS), LOGIT_HABITS):
        job = replace(TINY, num_steps=30, loss_habit=loss_habit, logit_habit=logit_habit)
        site = train_alone(SiteWithHabits(job, hand, 0, 0))
        assert fmean(site.errors()) < 0.6, job
        losses.add(site.held_out_loss())
    assert len(losses) == len(LOGIT_HABITS)


def test_only_the_server_with_equal_epochs_stops_early_like_the_script() -> None:
    job = replace(TINY, num_steps=120, rate=0.1, keeps="stops")
    found = random_jobs.baselines(job, deal(job, Path(), 0), 0)
    assert found["equal"]["passes"][0] < 3 * job.num_epochs * job.num_rows[0] < found["tuned"]["passes"][0]


def test_missing_data_are_named_before_any_run(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="has no cifar"):
        random_jobs.main([str(tmp_path), "photos", "0", "1"])


def test_the_table_counts_clear_changes() -> None:
    def run(*num_wrong: int, losses: list[float], passes: int) -> dict[str, Any]:
        return {
            "errors": [[1] * each + [0] * (100 - each) for each in num_wrong],
            "losses": losses,
            "passes": [passes] * 4,
        }

    found, alone = (
        run(10, 22, 30, 50, losses=[1, 1, 1, 3], passes=90),
        run(20, 20, 20, 20, losses=[2] * 4, passes=60),
    )
    line = random_jobs.against(found, alone) | {"num_rows": [5, 9, 5, 5]}
    arms = ("reseeded", "tuned", "equal", "codistilled", "averaged", "global")
    figures = {f"random_jobs short-{arm} seed 0": line for arm in arms}
    rows = page.table([Run("", "", "", figures | {"random_jobs long-averaged seed 1": line})], "short")
    assert rows[0][0] == "1 short jobs, 4 sites"
    assert rows[-2] == ["`--average --wait`", "25%", "50%", "25%", "+8.0", "+2.0", "+30.0", "1.50"]
    only = {f"random_jobs habits-{arm} seed 0": line for arm in ("reseeded", "codistilled")}
    assert len(page.table([Run("", "", "", only)], "habits")) == 3


def test_a_small_site_gains_by_training_all_architectures() -> None:
    job = replace(TINY, num_rows=(120, 20), num_steps=120)
    alone, taught, averaged = (architectures.measure(job, Path(), 0, arm) for arm in architectures.ARMS)
    assert averaged["own"][1] < 0.8 * alone["own"][1] and taught["own"] != alone["own"]
    assert alone["work"] == [1, 1] and 1 < taught["work"][0] < 2 <= averaged["work"][0]


def test_the_example_trains_both_networks_and_saves_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    names = runpy.run_path(str(ROOT / "examples/architectures.py"))
    assert all(names["loss_of"](model, names["held_out"]) < 1.5 for model in names["models"].values())
    torch.testing.assert_close(torch.load("model.pt", weights_only=True), names["models"]["mlp"].state_dict())
