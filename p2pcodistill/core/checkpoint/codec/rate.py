"""Rate control, as in a video encoder: chooses how coarsely the next weight difference (*delta frame*) is quantised.

Before a frame is encoded, a sample of the differences shows, for every number of quantisation levels (*alphabet*) and
step size, what error would remain and how many bytes it would take. The encoder chooses the cheapest plan that reaches
the target quality, or the best one that fits the byte budget or the links' bandwidth. The real sizes of frames correct
later estimates.
"""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.quantize import ALPHABETS, DEAD_ZONE, Alphabet
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.shards import queued_to

MAX_LEFT_SHARE = 0.88
"""With constant quality: the largest share of a change (rms) that a frame may leave to later ones, however small the change
is."""
NUM_SAMPLES = 1 << 14
MIN_SAMPLES = 256
"""Of each tensor. They are spread over all of its rows and columns, which may differ a lot."""
_GOLDEN_RATIO = 0.6180339887498949
_STEP_RATIO = 1.15
# Finer ratios, tried around each alphabet's best step: a finer step than necessary costs bytes.
_FINER_RATIOS = [_STEP_RATIO ** (index / 6) for index in (-5, -4, -3, -2, -1, 1, 2, 3, 4, 5)]
# In units of rms. At the coarsest step, an alphabet sends next to nothing, or a coarser alphabet does as well. At the
# finest, its levels only just reach the largest differences.
_COARSEST_STEPS = {1: 16.0, 3: 4.0, 7: 3.0, 127: 0.6}
_FINEST_STEPS = {1: 0.3, 3: 0.7, 7: 0.3, 127: 0.016}
_CORRECTION_WEIGHT = 0.5  # weight of the newest frame in the running correction
_MAX_CORRECTION = 4.0
_MIN_INTERVAL_S = 1.0
"""Shorter intervals between snapshots count as this long: small transfers only show the latency of a link."""
_LINK_SHARE = 0.8
"""The share of the links' capacity for delta frames. The rest is for control messages, and for keyframes to students that
have fallen behind."""
_MAX_BLIND_FRAMES, _STEPS_PER_BLIND_FRAME = 4, 25
"""So many frames after a start stay small while the links' rate is unknown. A fast link may never show its rate.
A mean with such a frame undoes steps, so a short run has fewer."""
_MIN_BLIND_BYTES, _MAX_AWAITED_BYTES = 1 << 16, 1 << 20


class LinkBudget:
    """The largest size at which a delta frame arrives before the next one is sent."""

    def __init__(self) -> None:
        self.rate_bytes_per_s: float | None = None
        """The capacity of the links to the students; None while it is unknown."""
        self.allowance: tuple[float, int] | None = None
        """If snapshots wait for the links: the seconds that a frame may take, and the bytes that it may have in any case."""
        self._published_s: float | None = None
        self._intervals_s: list[float] = []
        self._blind_bytes: list[int] = []

    def begin_blind(self, num_weights: int, run_steps: float) -> None:
        """No keyframe will measure the links, so the next frames get half a bit a weight. Sites stand still for the
        first, which has a single update."""
        num_bytes = max(num_weights // 16, _MIN_BLIND_BYTES)
        num_frames = int(min(_MAX_BLIND_FRAMES, run_steps / _STEPS_PER_BLIND_FRAME))
        self._blind_bytes = [
            min(num_bytes, _MAX_AWAITED_BYTES),
            *[num_bytes] * (num_frames - 1),
            sys.maxsize,
        ]

    def take(self, *, is_last: bool) -> int | None:
        """The budget for the next frame; None leaves it as it was. No later frame makes up for the last of training."""
        blind_bytes = self._blind_bytes.pop(0) if self._blind_bytes else None
        if (num_bytes := self.num_bytes) is not None or blind_bytes is None:
            return num_bytes
        return sys.maxsize if is_last else blind_bytes

    def publish(self, now_s: float) -> None:
        """Note that a snapshot has been handed over."""
        if self._published_s is not None:
            self._intervals_s = [*self._intervals_s[-1:], now_s - self._published_s]
        self._published_s = now_s

    @property
    def num_bytes(self) -> int | None:
        """The budget for a frame; None while it is unknown."""
        if self.rate_bytes_per_s is None or not self._intervals_s:
            return None
        # The mean of the last two: the last frame of a run may come early, and no other follows it.
        interval_s, min_bytes = self.allowance or (sum(self._intervals_s) / len(self._intervals_s), 0)
        return max(min_bytes, int(_LINK_SHARE * self.rate_bytes_per_s * max(interval_s, _MIN_INTERVAL_S)))


class DeltaSample(NamedTuple):
    """A sample of one tensor's differences and their `rms`, the rms of the weights at the same indices, and the tensor's
    number of elements. `tolerance` further limits the receivers' rms error; None: no limit."""

    values: NDArray[np.float32]
    rms: float
    weights_rms: float
    num_elements: int
    tolerance: float | None = None


@dataclass(frozen=True, slots=True)
class QuantizationPlan:
    """How to quantise: `step` is the step size in units of each tensor's rms. The other fields are predictions from the
    sample."""

    alphabet: Alphabet
    step: float
    error: float
    """The rms of the remaining difference, relative to that of the weights."""
    left_share: float
    """The rms of the remaining difference, relative to that of the whole difference."""
    tolerance_ratio: float
    """The rms of the remaining difference, relative to what receivers tolerate; 0 if they tolerate any."""
    num_bytes: float


@functools.lru_cache(maxsize=64)
def sample_places(num_elements: int, num_samples: int) -> Tensor:
    """Where to sample a flat tensor: `num_samples` indices that are always the same, or all if there are no more.
    Callers share the result, and must not change it."""
    if num_elements <= num_samples:
        return torch.arange(num_elements, device="cpu")
    # Multiples of the golden ratio, modulo 1: evenly spread, and in step with no width of a matrix.
    multiples = np.arange(num_samples) * _GOLDEN_RATIO
    return torch.from_numpy(((multiples - np.floor(multiples)) * num_elements).astype(np.int64))


def sample_rows(values_TN: Tensor, num_samples: int) -> Tensor:
    """The numbers at the `sample_places` of each row. They must not be changed."""
    if values_TN.shape[1] <= num_samples:
        return values_TN
    return values_TN.index_select(
        1, queued_to(values_TN.device, sample_places(values_TN.shape[1], num_samples))
    )


def sample_differences(
    weights_TN: Tensor, reference_TN: Tensor, num_samples: int, tolerances: Sequence[float | None]
) -> list[DeltaSample]:
    """For each row, which is a tensor with elements: `num_samples` of weights - reference, or `MIN_SAMPLES` if that is more,
    or all."""
    weights_TS, held_TS = (
        sample_rows(each, max(num_samples, MIN_SAMPLES)) for each in (weights_TN, reference_TN)
    )
    # Rounded as receivers would hold them: a difference that only comes from rounding is no movement.
    weights_TS = weights_TS.to(held_TS.dtype).float()
    values_TS = weights_TS - held_TS.float()
    rms, weights_rms = torch.stack([values_TS, weights_TS]).square().mean(2).sqrt().tolist()
    sizes = [weights_TN.shape[1]] * len(weights_TN)
    return [*map(DeltaSample, values_TS.cpu().numpy(), rms, weights_rms, sizes, tolerances, strict=True)]


class RateControl:
    """Chooses the `QuantizationPlan` of each delta frame. `config` sets the alphabets, and the quality or budget."""

    def __init__(self, config: FramesConfig) -> None:
        names = tuple(ALPHABETS) if config.delta == "adaptive" else (config.delta,)
        self._alphabets = [ALPHABETS[name] for name in names]
        self._target_error = config.target_error
        self._budget_bytes = config.delta_budget_bytes
        self.limit_bytes: int | None = None
        """What the links can carry for one frame. If a frame would need more, its quality is reduced."""
        self._correction = 1.0

    def plan(self, samples: Sequence[DeltaSample], num_other_bytes: int) -> QuantizationPlan:
        """How to encode the sampled tensors, given that about `num_other_bytes` of the frame belong to other tensors.

        Budgets and limits are kept as far as the estimates are right. The estimate of the other bytes is never corrected.
        """
        pool = _Pool(samples)
        plans = []
        for alphabet in self._alphabets:
            best = self._choose(pool.predict(alphabet, _steps(alphabet)), num_other_bytes)
            plans += [best, *pool.predict(alphabet, [best.step * ratio for ratio in _FINER_RATIOS])]
        return self._choose(plans, num_other_bytes)

    def _choose(self, plans: Sequence[QuantizationPlan], num_other_bytes: int) -> QuantizationPlan:
        limit = math.inf if self.limit_bytes is None else self.limit_bytes
        if self._budget_bytes is None:
            good = [plan for plan in plans if self._is_good(plan)]
            best = min(good, key=_cost) if good else min(plans, key=_error)
            if best.num_bytes * self._correction + num_other_bytes <= limit:
                return best
        else:
            limit = min(limit, self._budget_bytes)
        budget = (limit - num_other_bytes) / self._correction
        good = [plan for plan in plans if plan.num_bytes <= budget]
        if good:
            return min(good, key=_error)
        # The exact tensors alone exceed the budget. At least the other tensors must not be left behind for ever, and if
        # levels do not reach the few elements that have moved far, these should follow as fast as they can.
        following = [plan for plan in plans if plan.left_share <= MAX_LEFT_SHARE]
        return min(following, key=_cost) if following else min(plans, key=_error)

    def learn(self, plan: QuantizationPlan, num_bytes: int) -> None:
        """Correct later estimates, given what the codes and scales of `plan` really took."""
        if plan.num_bytes > 0:
            seen = min(max(num_bytes / plan.num_bytes, 1 / _MAX_CORRECTION), _MAX_CORRECTION)
            self._correction += _CORRECTION_WEIGHT * (seen - self._correction)

    def _is_good(self, plan: QuantizationPlan) -> bool:
        return (
            plan.error <= self._target_error
            and plan.left_share <= MAX_LEFT_SHARE
            and plan.tolerance_ratio <= 1
        )


def _steps(alphabet: Alphabet) -> list[float]:
    """The steps to choose from, coarsest first."""
    coarsest, finest = _COARSEST_STEPS[alphabet.num_levels], _FINEST_STEPS[alphabet.num_levels]
    num_steps = math.ceil(math.log(coarsest / finest) / math.log(_STEP_RATIO)) + 1
    return [coarsest / _STEP_RATIO**index for index in range(num_steps)]


def _cost(plan: QuantizationPlan) -> tuple[float, float]:
    return plan.num_bytes, plan.error


def _error(plan: QuantizationPlan) -> tuple[float, float]:
    return plan.error, plan.num_bytes


class _Pool:
    """The samples of all tensors, each divided by its tensor's rms and weighted by the number of elements it represents.

    They are sorted by magnitude, and summed from each place to the end. So what a step makes of them is found by looking up
    where each of its levels begins. (Sums from the beginning would lose the few largest differences to rounding.)
    """

    def __init__(self, samples: Sequence[DeltaSample]) -> None:
        # Only weights that move count: frozen ones would hide how far behind the others are.
        moving = [(sample, rms) for sample in samples if (rms := sample.rms) > 0]
        self._weights_energy = sum(sample.num_elements * sample.weights_rms**2 for sample, _ in moving)
        self._tolerated_energy = sum(
            math.inf if sample.tolerance is None else sample.num_elements * sample.tolerance**2
            for sample, _ in moving
        )
        self._magnitudes = np.zeros(0)
        if not moving:
            return
        # NumPy takes a fraction of PyTorch's time for arrays of this size.
        sizes = [len(sample.values) for sample, _ in moving]
        scales = np.repeat([rms for _, rms in moving], sizes)
        shares = np.repeat([sample.num_elements / len(sample.values) for sample, _ in moving], sizes)
        magnitudes = np.abs(np.concatenate([sample.values for sample, _ in moving])) / scales
        order = magnitudes.argsort()
        self._magnitudes, elements = magnitudes[order], shares[order]
        energies = elements * scales[order] ** 2
        # Elements, energy, and the latter's first and second moment.
        moments = np.stack([elements, energies, energies * self._magnitudes, energies * self._magnitudes**2])
        self._sums = np.zeros((len(moments), len(order) + 1))
        np.cumsum(moments[:, ::-1], axis=1, out=self._sums[:, -2::-1])

    def predict(self, alphabet: Alphabet, steps: Sequence[float]) -> list[QuantizationPlan]:
        """Predict the remaining error and the size for each step (in units of each tensor's rms)."""
        if not len(self._magnitudes):
            return [QuantizationPlan(alphabet, step, 0.0, 0.0, 0.0, 0.0) for step in steps]
        is_ternary = alphabet.num_levels == 1
        levels = np.arange(alphabet.num_levels + 1.0)
        distances = np.array(steps)[:, None]
        begin = distances if is_ternary else (levels[1:] - 1 + DEAD_ZONE) * distances
        places = np.zeros((len(steps), len(levels) + 1), np.int64)
        # The side is as the quantiser treats equality.
        places[:, 1:-1] = self._magnitudes.searchsorted(begin, "right" if is_ternary else "left")
        places[:, -1] = len(self._magnitudes)
        sums = self._sums.take(places, axis=1)
        elements, energies, firsts, seconds = sums[..., :-1] - sums[..., 1:]
        if is_ternary:  # what is sent has one size: the mean
            distances = firsts[:, 1:] / np.maximum(energies[:, 1:], 1e-30)
        decoded = levels * distances
        left = np.maximum((seconds - 2 * decoded * firsts + decoded**2 * energies).sum(1), 0.0)
        num_elements = elements.sum(1, keepdims=True)
        shares = elements / num_elements
        # The entropy of the codes, and a sign for each that is not zero.
        num_bits = shares[:, 1:].sum(1) - (shares * np.log2(np.maximum(shares, 1e-30))).sum(1)
        errors = np.sqrt(left / max(self._weights_energy, 1e-30))
        left_shares = np.sqrt(left / self._sums[3, 0])
        tolerance_ratios = np.sqrt(left / max(self._tolerated_energy, 1e-30))
        num_bytes = num_bits / 8 * num_elements[:, 0]
        predicted = np.stack([errors, left_shares, tolerance_ratios, num_bytes], axis=1).tolist()
        return [
            QuantizationPlan(alphabet, step, *values) for step, values in zip(steps, predicted, strict=True)
        ]
