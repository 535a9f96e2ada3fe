"""The contributions of a long run stop growing, and their sum is what it would have been."""

from collections.abc import Callable
from dataclasses import replace

import pytest
import torch
from federated.global_model.labs import BUDGET, STEP_S, train
from torch import Tensor

from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.federated.global_model import rebalancing
from p2pcodistill.federated.global_model.aggregation_weights import AggregationWeights
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.dense import with_step
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.training_stats import TrainingStats
from p2pcodistill.federated.global_model.vectors import WeightDeltas, rms

SIZE = 256
STEP = 0.01


def tug(num_rounds: int, takes_part: Callable[[int], bool]) -> tuple[float, float]:
    """Two members pull against each other with all of their steps, and b only moves towards a in the rounds in which it
    `takes_part`. Returns the size of a's contribution and that of the sum, in steps."""
    owners, layout = VectorShards([SIZE]), FlatLayout(Snapshot(0, {"weight": torch.zeros(SIZE)}, {}))
    pull_N = STEP * torch.randn(SIZE, generator=torch.Generator().manual_seed(0)).sign()
    held = dict.fromkeys(
        "ab",
        Contribution(
            ContributionMetadata(work=TrainingStats(outer_optimizer="nesterov")),
            WeightDeltas(torch.zeros(SIZE).half()),
            Tensor(),
            {},
        ),
    )
    for index in range(num_rounds):
        before = dict(held)
        for name, other, sign in (("a", "b", 1), ("b", "a", -1)):
            own = before[name]
            others = {other: before[other]} if name == "a" or takes_part(index) else {}
            moves, ledger = rebalancing.plan(name, own, others, {0: 3 * STEP}, owners)
            metadata = replace(own.metadata, num_exchanges=index + 1).with_history(rebalanced=ledger)
            whole = AggregationWeights(own, [], [], None, owners)
            amounts = with_step(
                owners,
                layout,
                own.amounts,
                whole,
                pull_N,
                [0],
                share=1,
                factor=sign,
                moves=moves,
                num_intervals=index,
            )
            held[name] = replace(own, metadata=metadata, amounts=amounts)
    a_N, b_N = (each.amounts.flat_N.float() for each in held.values())
    return rms(a_N) / STEP, rms(a_N + b_N) / STEP


@pytest.mark.parametrize("num_rounds", [1000, pytest.param(20_000, marks=pytest.mark.soak)])
def test_contributions_stop_growing(num_rounds: int) -> None:
    size, error = tug(num_rounds, lambda _: True)

    assert size < 1.05 * rebalancing.HORIZON_INTERVALS
    assert error < 0.1


@pytest.mark.parametrize("takes_part", [lambda index: index < 200, lambda _: False], ids=["stops", "never"])
def test_a_member_that_does_not_take_part_costs_one_step_once(takes_part: Callable[[int], bool]) -> None:
    assert tug(400, takes_part)[1] < 1.5


@pytest.mark.parametrize(("num_steps", "warns"), [(rebalancing.HORIZON_INTERVALS, False), (2000, True)])
def test_a_site_says_how_to_fold_a_contribution_that_has_grown_coarse(num_steps: int, warns: bool) -> None:
    metadata = ContributionMetadata(num_exchanges=20 * rebalancing.HORIZON_INTERVALS, largest_progress=STEP)
    own = Contribution(metadata, WeightDeltas(torch.full([SIZE], num_steps * STEP).half()), Tensor(), {})

    assert ("--from" in (rebalancing.age_warning(own, VectorShards([SIZE])) or "")) == warns


def test_unequal_sites_train_as_well_through_a_kill(monkeypatch: pytest.MonkeyPatch) -> None:
    faults = [
        {"kind": "kill", "sites": ("c",), "at_s": 5.0},
        {"kind": "restart", "sites": ("c",), "at_s": 8.0},
    ]
    options = {"num_tokens": BUDGET // 2, "late_steps": 1, "step_time_s": {"b": 2 * STEP_S}, "faults": faults}
    with in_fragments(4200):
        young = train(**options)
        monkeypatch.setattr(rebalancing, "HORIZON_INTERVALS", 4)
        old = train(**options)

    assert old.differ() == []
    assert old.loss() != young.loss()
    assert old.loss() < 1.03 * young.loss()


def test_sites_without_an_outer_optimizer_begin_later(monkeypatch: pytest.MonkeyPatch) -> None:
    losses = []
    for horizon in (128, 4, 2):  # the run has 15 intervals
        monkeypatch.setattr(rebalancing, "HORIZON_INTERVALS", horizon)
        run = train(outer_optimizer="none", num_steps=75, interval_steps=5, late_steps=1)
        assert run.differ() == []
        losses.append(run.loss())

    assert losses[0] == losses[1] != losses[2]
    assert losses[2] < 1.01 * losses[0]
