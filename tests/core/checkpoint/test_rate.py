"""Rate control: the estimate is right, targets are met, and surprises correct the estimate."""

import io

import pytest
import torch

from p2pcodistill.core.checkpoint.codec.codes import Codes
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.quantize import ALPHABETS
from p2pcodistill.core.checkpoint.codec.rate import (
    MAX_LEFT_SHARE,
    DeltaSample,
    LinkBudget,
    RateControl,
    sample_differences,
)
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.config.codistillation import FramesConfig

NUM_ELEMENTS = 300_000


def sample_difference(weights: torch.Tensor, reference: torch.Tensor, num_samples: int) -> DeltaSample:
    return sample_differences(weights[None], reference[None], num_samples, [None])[0]


def make_pair(change, seed=0):
    generator = torch.Generator().manual_seed(seed)
    weights = torch.randn(NUM_ELEMENTS, generator=generator)
    return weights, (weights + change * torch.randn(NUM_ELEMENTS, generator=generator)).half()


def plan_for(weights, reference, **config):
    return RateControl(FramesConfig(**config)).plan([sample_difference(weights, reference, 1 << 15)], 0)


@pytest.mark.parametrize("name", ALPHABETS)
def test_the_sample_tells_what_will_be_left(name):
    weights, reference = make_pair(0.2)
    sample = sample_difference(weights, reference, 1 << 15)
    plan = RateControl(FramesConfig(delta=name, target_error=0.1)).plan([sample], 0)
    Codes([[reference]], plan.alphabet, CopyStream()).make([[weights]], [plan.step * sample.rms])
    error = torch.dist(weights, reference.float()) / torch.linalg.norm(weights)
    assert float(error) == pytest.approx(plan.error, rel=0.03)


@pytest.mark.parametrize("target_error", [0.15, 0.1, 0.05, 0.01, 0.002])
def test_a_stricter_target_is_met_by_more_bits(target_error):
    plan = plan_for(*make_pair(0.2), target_error=target_error)
    assert plan.error <= target_error
    looser = plan_for(*make_pair(0.2), target_error=target_error * 1.3)
    assert looser.num_bytes < plan.num_bytes


def test_frozen_weights_do_not_hide_how_far_the_others_are_behind():
    """For example, an adapter on a large frozen model."""
    moving = sample_difference(*make_pair(0.2), 1 << 15)
    weights, _ = make_pair(0.0, seed=1)
    frozen = sample_difference(10 * weights, (10 * weights).half(), 1 << 15)
    alone, beside = (RateControl(FramesConfig()).plan(samples, 0) for samples in ([moving], [moving, frozen]))
    assert (beside.alphabet, beside.step, beside.error) == (alone.alphabet, alone.step, alone.error)


@pytest.mark.parametrize("name", ["adaptive", "ternary", "3-bit", "4-bit"])
def test_no_frame_is_much_finer_than_its_target(name):
    plan = plan_for(*make_pair(0.2), delta=name, target_error=0.1)
    assert 0.097 < plan.error <= 0.1


def test_what_the_links_carry_bounds_a_frame_that_wants_more_and_no_other():
    sample = sample_difference(*make_pair(0.4), 1 << 15)
    rate = RateControl(FramesConfig(target_error=0.05))
    wanted = rate.plan([sample], 1000)
    rate.limit_bytes = int(wanted.num_bytes) + 2000
    assert rate.plan([sample], 1000) == wanted
    rate.limit_bytes = int(wanted.num_bytes / 2)
    limited = rate.plan([sample], 1000)
    assert 0.7 * rate.limit_bytes < limited.num_bytes + 1000 <= rate.limit_bytes
    assert limited.error > wanted.error
    budgeted = RateControl(FramesConfig(delta_budget_bytes=int(wanted.num_bytes)))
    budgeted.limit_bytes = rate.limit_bytes
    assert budgeted.plan([sample], 1000) == limited


@pytest.mark.parametrize("limit", [0, 1000, 16_500])
@pytest.mark.parametrize("delta", ["adaptive", "3-bit", "8-bit"])
def test_one_element_that_moves_far_beyond_all_levels_has_a_plan_under_any_limit(delta, limit):
    """No alphabet with several levels reaches it, and the exact tensors alone exceed the limit."""
    encoder = FrameEncoder(FramesConfig(delta=delta))
    generator = torch.Generator().manual_seed(0)
    weights, running_mean = torch.randn(1024, 1024, generator=generator), torch.randn(4000)
    buffers = frozenset({"mean"})
    encoder.encode(Snapshot(0, {"w": weights.clone(), "mean": running_mean}, {}, buffers), io.BytesIO())
    weights[0, 5] += 3.0
    encoder.limit(limit)
    frame = encoder.encode(Snapshot(1, {"w": weights, "mean": running_mean + 1}, {}, buffers), io.BytesIO())
    assert frame.base_step == 0
    assert frame.num_bytes < 20_000
    before = float(weights[0, 5]) - 3.0
    assert abs(float(encoder.reference.tensors["w"][0, 5]) - before) > 0.1, "it is on its way"


def test_the_only_element_that_moves_is_followed():
    reference = torch.zeros(256).half()
    weights = reference.float()
    weights[7] = 1.0
    sample = sample_difference(weights, reference, 1 << 15)
    plan = RateControl(FramesConfig()).plan([sample], 0)
    Codes([[reference]], plan.alphabet, CopyStream()).make([[weights]], [plan.step * sample.rms])
    assert reference[7] == pytest.approx(1.0, rel=MAX_LEFT_SHARE)


@pytest.mark.parametrize("exponent", range(-12, 0))
def test_a_tensor_that_hardly_moves_does_not_make_a_frame_look_perfect(exponent):
    moving = sample_difference(*make_pair(0.2), 1 << 15)
    reference = torch.full((1024,), 1e-3)
    weights = reference.clone()
    weights[7] += 10.0**exponent
    nearly_still = sample_difference(weights, reference, 1 << 15)
    alone, beside = (
        RateControl(FramesConfig(delta="ternary")).plan(samples, 0)
        for samples in ([moving], [moving, nearly_still])
    )
    assert beside.num_bytes == pytest.approx(alone.num_bytes, rel=0.1)


def test_a_small_change_is_followed_though_the_target_is_met_without():
    plan = plan_for(*make_pair(0.01), target_error=0.1)
    assert plan.left_share <= MAX_LEFT_SHARE
    assert plan.num_bytes > 0


def test_the_more_the_weights_move_the_more_bits_they_get():
    costs = [plan_for(*make_pair(change), target_error=0.1).num_bytes for change in (0.12, 0.2, 0.4, 0.8)]
    assert costs == sorted(costs)
    assert costs[-1] > 3 * costs[0]


@pytest.mark.parametrize("budget", [20_000, 60_000, 150_000])
def test_frames_come_to_the_budget(budget):
    """This holds from the third frame on. The first ones show how good the estimate is."""
    encoder = FrameEncoder(FramesConfig(delta_budget_bytes=budget))
    weights = torch.randn(500, 600, generator=torch.Generator().manual_seed(0))
    sizes = []
    for step in range(6):
        weights += 0.1 * torch.randn(500, 600, generator=torch.Generator().manual_seed(step))
        frame = encoder.encode(Snapshot(step, {"weight": weights.clone()}, {}), io.BytesIO())
        sizes.append(frame.num_bytes)
    assert all(0.75 * budget <= size <= 1.05 * budget for size in sizes[2:]), sizes


def test_a_budget_below_everything_sends_next_to_nothing():
    plan = plan_for(*make_pair(0.2), delta_budget_bytes=1)
    assert plan.num_bytes < NUM_ELEMENTS / 8 * 0.01


def test_exact_tensors_count_against_the_budget_only_when_they_travel():
    torch.manual_seed(0)
    encoder = FrameEncoder(FramesConfig(delta_budget_bytes=30_000))
    weights, mask = torch.randn(500, 600), torch.ones(1000, 1000, dtype=torch.bool)
    for step in range(6):
        weights += 0.1 * torch.randn(500, 600)
        tensors = {"w": weights.clone(), "mask": mask}
        frame = encoder.encode(Snapshot(step, tensors, {}, frozenset({"mask"})), io.BytesIO())
    assert 20_000 < frame.num_bytes < 33_000
    left = torch.dist(weights, encoder.reference.tensors["w"].float())
    assert float(left) < 0.15 * float(torch.linalg.norm(weights))


def test_exact_tensors_over_the_budget_do_not_stop_the_others():
    weights, reference = make_pair(0.2)
    sample = sample_difference(weights, reference, 1 << 15)
    plan = RateControl(FramesConfig(delta_budget_bytes=1000)).plan([sample], num_other_bytes=2000)
    assert plan.left_share <= MAX_LEFT_SHARE


@pytest.mark.parametrize("num_elements", [1, 100, 255, 256, 257, 3000])
@pytest.mark.parametrize("num_samples", [1, 64, 256, 1000])
def test_tensors_of_any_size_can_be_sampled(num_elements, num_samples):
    sample = sample_difference(torch.ones(num_elements), torch.zeros(num_elements).half(), num_samples)
    assert (sample.num_elements, sample.rms) == (num_elements, 1.0)


def test_what_is_only_rounded_away_has_not_moved():
    weights = torch.randn(10_000)
    assert sample_difference(weights, weights.half(), 1000).rms == 0


def test_nothing_has_moved():
    weights, _ = make_pair(0.0)
    plan = plan_for(weights.half().float(), weights.half())
    assert (plan.error, plan.num_bytes) == (0.0, 0.0)


def test_a_sample_of_a_long_tensor_is_spread_over_it():
    weights, reference = torch.arange(1_000_000.0), torch.zeros(1_000_000)
    sample = sample_difference(weights, reference, 10_000)
    assert len(sample.values) == pytest.approx(10_000, abs=256)
    assert sample.values.min() < 30_000
    assert sample.values.max() > 950_000
    assert sample.num_elements == 1_000_000


def test_a_frame_may_take_most_of_what_the_links_carry_between_two_snapshots():
    budget = LinkBudget()
    budget.publish(10.0)
    budget.rate_bytes_per_s = 1000.0
    assert budget.num_bytes is None, "nobody knows when the next one comes"
    budget.publish(15.0)
    assert budget.num_bytes == 4000
    budget.publish(16.0)
    assert budget.num_bytes == 2400, "the last one of a run may come early"
    budget.publish(16.5)
    assert budget.num_bytes == 800, "that of a second, at least"
