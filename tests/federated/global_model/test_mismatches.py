"""Mistakes that no refusal catches are told at both sites, and sites that merely differ are left alone."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from benchmarks.board import MemoryBoard
from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.global_model.training_stats import FirstUpdates, TrainingStats
from tests.federated.global_model.language_sites import (
    FREQUENCIES_V,
    INTERVAL_STEPS,
    NUM_IDS,
    Script,
    Site,
    sgd_and_adam,
    trained_together,
)

OUTER = {"outer_optimizer": "orthogonal"}
BUDGET = OUTER | {"num_tokens": 10**6}
TELLS = {"tells_batch_size": True}


@pytest.mark.parametrize(
    ("tokyo", "table", "advice"),
    [
        (Script(1, options={"weight": 700}), {}, "data_seed"),
        (Script(1), OUTER, "data_seed"),
        (Script(1), BUDGET, "data_seed"),
        (Script(2, loss_factor=32), {}, "tokyo sums"),
        (Script(2, loss_factor=1 / 32), {}, "berlin sums"),
        (Script(2, batch_size=64), TELLS, "batches of tokyo"),
        (Script(2, batch_size=64, loss_factor=3), TELLS, "batches of tokyo"),  # no importance is lost
        (Script(2, make_optimizers=sgd_and_adam), {}, "berlin outweighs tokyo"),
        (Script(2, counts_tokens=False), OUTER, "num_tokens="),
    ],
)
def test_both_sites_are_told_of_a_mistake_once(tokyo: Script, table: dict[str, Any], advice: str) -> None:
    for site in trained_together(Script(1), tokyo, num_steps=3 * INTERVAL_STEPS, **table):
        (warning,) = site.warnings
        assert advice in warning


@pytest.mark.parametrize(
    ("tokyo", "table"),
    [
        (Script(2, batch_size=16, loss_factor=3), TELLS),
        (Script(2, batch_size=64, options={"weight": 800}), TELLS),
        (Script(2, frequencies_V=FREQUENCIES_V * torch.linspace(0.1, 3, NUM_IDS)), {}),
        (Script(2, frequencies_V=torch.eye(NUM_IDS)[FREQUENCIES_V.argmax()]), {}),
        (Script(2, batch_size=64, loss_factor=256), OUTER),
        (Script(2, batch_size=1), BUDGET),
        (Script(2, batch_size=6), OUTER),
        (Script(2, batch_size=10), BUDGET),
        (Script(2, batch_size=64, loss_factor=256), {"uses_importance": False}),
    ],
)
def test_sites_that_merely_differ_hear_nothing(tokyo: Script, table: dict[str, Any]) -> None:
    assert [site.warnings for site in trained_together(Script(1), tokyo, **table)] == [[], []]


@pytest.mark.parametrize(
    "both",
    [
        {"frequencies_V": torch.ones(NUM_IDS)},
        {"batch_size": 256},
        {"make_optimizers": sgd_and_adam},
    ],
)
def test_like_sites_with_other_batches_hear_nothing(both: dict[str, Any]) -> None:
    sites = trained_together(Script(1, **both), Script(2, **both), num_steps=INTERVAL_STEPS + 1)
    assert [site.warnings for site in sites] == [[], []]


@in_fragments(100)
@pytest.mark.parametrize("seed", [1, 2])
def test_equal_batches_are_also_noticed_in_fragments(seed: int) -> None:
    for site in trained_together(Script(1), Script(seed), **OUTER):
        assert ["data_seed" in warning for warning in site.warnings] == [True] * (seed == 1)


def test_sites_that_come_late_are_not_taken_for_copies_of_each_other() -> None:
    board, names = MemoryBoard(), ["berlin", "lima", "tokyo"]
    berlin = Site("berlin", names, board, Script(1), **BUDGET)
    for _ in range(10 * INTERVAL_STEPS):
        berlin.update()
    late = [Site(name, names, board, Script(len(name)), **BUDGET) for name in names[1:]]
    for _ in range(2 * INTERVAL_STEPS):
        for site in (berlin, *late):
            site.update()
    assert [site.warnings for site in (berlin, *late)] == [[], [], []]


@pytest.mark.parametrize(
    ("table", "batch_tokens"), [({}, 0), (TELLS, 128), (TELLS | {"uses_importance": False}, 0)]
)
def test_a_site_only_tells_the_size_of_its_batches_if_its_file_says_so(
    table: dict[str, Any], batch_tokens: int
) -> None:
    berlin, _ = trained_together(Script(1, batch_size=7), Script(2), num_steps=INTERVAL_STEPS, **table)
    assert berlin.metadata.work.first.batch_tokens == batch_tokens


@pytest.mark.parametrize(("telling", "silent"), [("berlin", "tokyo"), ("tokyo", "berlin")])
def test_batches_are_only_compared_if_both_sites_tell_their_size(telling: str, silent: str) -> None:
    board, scripts = MemoryBoard(), {"berlin": Script(1), "tokyo": Script(2, batch_size=64)}
    sites = {
        name: Site(name, [*scripts], board, script, tells_batch_size=name == telling)
        for name, script in scripts.items()
    }
    for _ in range(3 * INTERVAL_STEPS):
        for site in sites.values():
            site.update()
    assert not sites[telling].warnings and not sites[silent].warnings


def test_first_updates_that_cannot_be_read_are_refused() -> None:
    with pytest.raises(MalformedError):
        TrainingStats.decode(TrainingStats(first=FirstUpdates(4, "7f")).encode())


def test_first_updates_read_as_they_were_first_stored() -> None:
    stored = (
        b'{"first":{"num_steps":4,"direction":"'
        + b"7f" * 31
        + b'","token_levels":"GxsA","batch_tokens":256}}'
    )
    assert TrainingStats.decode(stored) == TrainingStats(first=FirstUpdates(4, "7f" * 31, 256))
