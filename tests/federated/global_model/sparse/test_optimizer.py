"""Sparse outer steps: what is sent, what stays in the error, and runs with them."""

from typing import Any

import pytest
import torch
from federated.global_model.labs import BUDGET, STEP_S, Run, train
from federated.global_model.test_outer_optimizer import saved_outer
from torch import Tensor, nn

from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import FlatLayout
from p2pcodistill.federated.global_model.history import ContributionHistory
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.sparse import steps
from p2pcodistill.federated.global_model.sparse.coding import UNIT, decode_body
from p2pcodistill.federated.global_model.sparse.optimizer import SparseOptimizer
from p2pcodistill.federated.global_model.sparse.total import SumShard, add
from p2pcodistill.federated.global_model.training_stats import TrainingStats

LAYOUT = FlatLayout(ModelPart(nn.Linear(100, 40)).read())
OWNERS = VectorShards(LAYOUT.fragment_sizes)
BIAS, MATRIX = LAYOUT.places.values()
KILL = [{"kind": "kill", "sites": ("c",), "at_step": 52}, {"kind": "restart", "sites": ("c",), "at_s": 6.0}]


def noise(seed: int, size: int = LAYOUT.num_weights) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def optimizer(name: Any = "nesterov") -> SparseOptimizer:
    return SparseOptimizer(
        GlobalModelConfig(outer_optimizer=name, density=0.03, outer_rate=4.0), LAYOUT, OWNERS
    )


def step_of(outer: SparseOptimizer, gradient_N: Tensor) -> Tensor:
    total = SumShard(LAYOUT, OWNERS)
    add(OWNERS, total, outer.step(gradient_N, [0], 0.5, 1.0, 1.0))
    return total.amounts().flat_N * UNIT


def sparse(**options: Any) -> Run:
    return train(**{"density": 0.03, "interval_steps": 5, "num_steps": 60} | options)


@pytest.fixture(scope="module")
def calm() -> Run:
    return sparse()


def test_the_largest_are_sent_as_signs_and_the_rest_waits() -> None:
    outer = optimizer()
    error_T = torch.zeros(4000)
    unsent_B = torch.zeros(40)
    for seed in range(3):
        step_N = step_of(outer, noise(seed))
        error_T = 0.95 * error_T + noise(seed)[MATRIX]
        sizes_K, places_K = error_T.abs().topk(120)
        sent_T = torch.zeros(4000).index_put((places_K,), error_T[places_K].sign() * sizes_K.mean())

        torch.testing.assert_close(step_N[MATRIX], 2 * sent_T, rtol=0.005, atol=0)
        unsent_B += noise(seed)[BIAS] - 2 * step_N[BIAS]
        assert unsent_B.abs().max() < 0.35, "biases go in full, and rounding does not add up"
        torch.testing.assert_close(outer.error()[MATRIX].float(), error_T - sent_T, rtol=0, atol=0.02)
        error_T = outer.error()[MATRIX].float()


@pytest.mark.parametrize("name", ["nesterov", "orthogonal"])
def test_weights_that_have_not_moved_stay(name: str) -> None:
    outer = optimizer(name)

    assert not step_of(outer, torch.zeros(LAYOUT.num_weights)).any()
    assert not outer.error().flat_N.any()


def test_a_sample_finds_the_density_of_a_large_matrix_with_unequal_rows() -> None:
    values_T = (noise(0, 1 << 20).view(4096, 256) / torch.arange(1, 4097)[:, None]).view(-1)
    layout = FlatLayout(ModelPart(nn.Linear(256, 4096, bias=False)).read())
    config = GlobalModelConfig(outer_optimizer="nesterov", density=0.03)
    [body] = (
        SparseOptimizer(config, layout, VectorShards(layout.fragment_sizes))
        .step(values_T, [0], 1, 1, 1)
        .values()
    )
    [change] = decode_body(body, [len(values_T)])

    assert len(change.multiples) / len(values_T) == pytest.approx(0.03, rel=0.1)


def test_what_was_sent_after_the_last_training_checkpoint_is_not_sent_again() -> None:
    alive = optimizer()
    step_of(alive, noise(0))
    resumed = optimizer()
    resumed.resume(alive.error(), 1)
    lost = alive.step(torch.zeros(LAYOUT.num_weights), [0], 0.5, 1.0, 1.0)
    total = SumShard(LAYOUT, OWNERS)
    add(OWNERS, total, lost)
    total.stage(lost)
    resumed.forget_staged(total)

    is_sent = total.amounts()[MATRIX] != 0
    assert is_sent.any() and not resumed.error()[MATRIX][is_sent].any()
    torch.testing.assert_close(resumed.error()[MATRIX][~is_sent], alive.error()[MATRIX][~is_sent])


def test_frames_are_smaller_and_all_end_with_one_model(calm: Run) -> None:
    dense = sparse(density=None)
    sizes = [sum(event.num_bytes for event in run.of(FramePublished, "a")) for run in (calm, dense)]
    num_bits = 8 * (sizes[1] - sizes[0]) / 12 / (16 * 64 + 64 * 64 + 64 * 8)

    assert num_bits > 1.2, "saved for each weight and exchange; the rest of such small frames is headers"
    assert calm.differ() == []


def test_the_metadata_of_many_members_grows_without_a_keyframe() -> None:
    run = sparse(
        names=[f"laboratory-of-the-city-{index}" for index in range(9)],
        num_steps=3,
        interval_steps=1,
        density=None,
    )

    assert {event.kind for event in run.of(FramePublished, "laboratory-of-the-city-0")[1:]} == {"delta"}


def test_a_site_pauses_rather_than_flood_its_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "MAX_BURST_FRAMES", 4)
    run = sparse(names="ab", num_steps=20, interval_steps=1, step_time_s={"a": 0.01, "b": 0.01})
    times_s = [at_s for at_s, _ in run.timed(FramePublished, "a")]

    assert 8 / (times_s[18] - times_s[10]) == pytest.approx(steps.MAX_FRAMES_PER_S, rel=0.15)
    assert run.differ() == [] and run.num_updates("a") == 20


def test_the_error_survives_a_kill(calm: Run) -> None:
    killed = sparse(faults=KILL)
    errors = [saved_outer(run, "c")["velocity"].float() for run in (killed, calm)]

    assert len(killed.launches["c"]) == 2
    assert killed.differ() == []
    assert (errors[0] - errors[1]).norm() < 0.25 * errors[1].norm()


def test_unequal_sites_with_fragments_and_a_budget_beat_averaging() -> None:
    with in_fragments(4200):
        run = sparse(
            num_tokens=BUDGET, interval_steps=8, late_steps=1, step_time_s={"b": 2 * STEP_S}, faults=KILL
        )

    assert run.differ() == []
    assert run.loss() < train(outer_optimizer="none", interval_steps=20).loss()


@pytest.mark.parametrize("table", [{"max_share": 0.4}, {"outer_momentum": 0.9}, {"outer_optimizer": "none"}])
def test_what_needs_dense_steps_is_refused(table: dict[str, Any]) -> None:
    with pytest.raises((ConfigError, ValueError), match=next(iter(table))):
        GlobalModelConfig(**{"outer_optimizer": "orthogonal", "density": 0.03} | table)


def test_the_metadata_reads_as_it_was_first_stored() -> None:
    assert TrainingStats.decode(b'{"outer_optimizer":"orthogonal","density":0.03}').density == 0.03
    assert ContributionHistory.decode(b'{"stage":1,"scales_rate":true}').scales_rate
