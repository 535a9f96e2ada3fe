"""How often a simulation gives a verdict on equal arms, and how often it finds a real gap.

To print the rates: pytest tests/report/test_calibration.py -s
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import fmean
from typing import Any

import numpy as np
import pytest

from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.ranking import rank_arms
from p2pcodistill.report.significance import Paired, site_verdicts


def rankings(
    losses: Sequence[Any], num_sites: int, own: float, shared: float, num_trials: int, num_seeds: int = 3
) -> Iterator[dict[str, Any]]:
    """Of arms with these true `losses`, for all sites or for each, against 1 in the baseline. In each run, every site has
    noise of its `own`, and noise that is `shared` by all. Sites differ in scale, and a seed shifts all arms alike."""
    rng, names = np.random.default_rng(0), [str(index) for index in range(len(losses))]
    true_AS = np.array([np.broadcast_to(each, num_sites) for each in (*losses, 1.0)])
    arms = [
        ArmResult(
            name, "codistilled", seed, {str(site): SiteHistory(finished=True) for site in range(num_sites)}
        )
        for seed in range(num_seeds)
        for name in (*names, "alone")
    ]
    histories = [history for arm in arms for history in arm.sites.values()]
    for _ in range(num_trials):
        noise_RAS = (
            rng.normal(0, own, (num_seeds, *true_AS.shape))
            + rng.normal(0, shared, (num_seeds, len(true_AS), 1))
            + rng.normal(0, 0.1, (num_seeds, 1, 1))
        )
        drawn_RAS = true_AS * rng.lognormal(0, 1, num_sites) * np.exp(noise_RAS)
        for history, loss in zip(histories, drawn_RAS.ravel().tolist(), strict=True):
            history.evaluations = [(100, loss)]
        ranking = rank_arms(arms, names, "alone")
        assert ranking is not None and not ranking["is_provisional"]
        yield ranking


def rate(happened: Iterator[bool], what: str) -> float:
    found = fmean(happened)
    print(f"{what}: {found:.1%}")
    return found


NOISE = [(0.03, 0.0), (0.0, 0.08), (0.04, 0.04)]


@pytest.mark.each_value_once
@pytest.mark.parametrize(("own", "shared"), NOISE)
@pytest.mark.parametrize(("num_arms", "num_sites", "num_trials"), [(2, 4, 1500), (8, 2, 300), (3, 16, 800)])
def test_equal_arms_seldom_get_a_verdict(
    num_arms: int, num_sites: int, num_trials: int, own: float, shared: float
) -> None:
    """One site is at the edge of being harmed in all arms, so the count of harmed sites varies, too."""
    losses = [[1.08, *[0.7] * (num_sites - 1)]] * num_arms
    verdicts = (
        any(row["against_best"] not in ("best", "tie") for row in ranking["arms"])
        for ranking in rankings(losses, num_sites, own, shared, num_trials)
    )
    assert rate(verdicts, f"{num_arms} arms, {num_sites} sites, noise {own} + {shared}: any verdict") < 0.05


@pytest.mark.parametrize(
    ("num_arms", "num_sites", "own", "shared"), [(1, 4, 0.03, 0.0), (2, 2, 0.0, 0.08), (3, 6, 0.04, 0.04)]
)
def test_arms_that_equal_the_baseline_seldom_get_any_verdict_in_a_simulation(
    num_arms: int, num_sites: int, own: float, shared: float
) -> None:
    verdicts = (
        any(
            row["against_best"] not in ("best", "tie")
            or row["against_alone"] != "tie"
            or row["improved_sites"]
            or row["harmed_sites"]
            for row in ranking["arms"]
        )
        for ranking in rankings([1.0] * num_arms, num_sites, own, shared, 1000)
    )
    assert rate(verdicts, f"{num_arms} arms, {num_sites} sites, noise {own} + {shared}: any verdict") < 0.05


@pytest.mark.parametrize(
    ("num_seeds", "noise", "least", "most"),
    [
        (3, 0.01, 0.95, 1),
        (3, 0.02, 0.7, 1),
        (3, 0.03, 0.35, 0.55),
        (3, 0.04, 0.15, 0.35),
        (6, 0.03, 0.9, 1),
        (6, 0.04, 0.75, 1),
    ],
)
def test_a_gap_of_ten_per_cent_takes_three_seeds_at_low_noise_and_six_at_higher(
    num_seeds: int, noise: float, least: float, most: float
) -> None:
    """These are the rates in the manual. `noise` is that of an arm's mean loss."""
    trials = rankings([0.77, 0.7, 0.7], 4, 0.0, noise, 300, num_seeds)
    found = (of["arms"][0]["against_best"] == "worse" for of in trials)
    assert least <= rate(found, f"{num_seeds} seeds, noise {noise}: found") <= most


def test_noisy_sites_among_many_quiet_ones_seldom_get_a_verdict() -> None:
    """A tenth of 256 sites are five times as noisy as the others, under six seeds."""
    rng, noise_S = np.random.default_rng(0), np.where(np.arange(256) % 10, 0.01, 0.05)

    def has_verdict() -> bool:
        losses_SR = np.exp(rng.normal(0, noise_S[:, None], (256, 6))).tolist()
        sites = {str(site): Paired([(loss, 1.0) for loss in of]) for site, of in enumerate(losses_SR)}
        return any(found.outcome != "tie" for found in site_verdicts({"arm": sites})["arm"].values())

    assert rate((has_verdict() for _ in range(150)), "256 sites of unequal noise: any verdict") < 0.05


def test_harm_to_one_site_is_found_although_the_means_are_equal() -> None:
    trials = rankings([[1.2, 0.6, 0.7, 0.7], [0.9, 0.9, 0.7, 0.7]], 4, 0.03, 0.015, 150)
    assert rate((of["arms"][0]["against_best"] in ("harms more", "worse") for of in trials), "found") > 0.8
