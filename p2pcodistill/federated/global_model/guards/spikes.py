"""Keeps one site's loss spike out of the global model: each pseudo-gradient is compared with the site's recent ones.

Scripts need not report their loss, so the guard uses two other signals. A learning rate that is too high increases the
pseudo-gradient's norm. Corrupt data do not, under Adam, but they turn the output layer's pseudo-gradient against its
weights, since the model learns to predict nothing.

An outlier never becomes the baseline by persisting, only if most other members change, too. Each sync slot of the
fragments has its own baseline.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from torch import Tensor

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.federated.global_model.contribution import ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum, ModelSum
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.training_stats import TrainingStats

CLIP_RATIO = 1.5
"""A pseudo-gradient is clipped to this many times the usual length."""
OUTLIER_RATIO = 2.0
"""A pseudo-gradient of over this many times the usual length is an outlier, unless most members have one like it, as after
a change of the learning rate."""
MAX_DROPPED = 4
"""Further outliers in a row may be a wanted change. They go in at `DAMPED_RATIO` of the usual length."""
DAMPED_RATIO = 0.2
_WARM_UP_INTERVALS = 5
_WARM_UP_RATIO = 4.0
"""In a site's first intervals, outliers up to this are only clipped: the schedule jumps as late members begin to count."""
_STEPS_EXPONENT = 0.75
"""A speed is a length (rms) over this power of its steps: noise adds up with 0.5, and a steady drift with 1."""
_MIN_COSINE_FALL = 0.25
_MAX_DEVIATIONS = 6
_MIN_COSINES = 5
_MIN_WATCHED_SHARE = 0.01
_MIN_WATCHED_WEIGHTS = 2048
"""The cosines of smaller matrices are mostly noise."""
_SAMPLE = 1 << 15
"""About so many numbers of a matrix go into its cosine. They come from all rows: the first ones of a wide
embedding may be a few rare tokens, whose weights do little but decay."""


class ClipDecision(NamedTuple):
    """The `factor` by which a pseudo-gradient is scaled, and `why` if it is an outlier. With 0, it is dropped."""

    factor: float = 1.0
    why: str = ""


@dataclass(slots=True)
class _Turn:
    speeds: deque[float] = field(default_factory=lambda: deque(maxlen=3))
    cosines: deque[list[float]] = field(default_factory=lambda: deque(maxlen=8))
    """Of its last sound intervals."""
    last_speed: float = 0.0
    num_steps: int = 0
    """Of its open interval."""
    num_outliers: int = 0
    """In a row."""
    floors: str = ""
    """For each watched matrix, by name: how many tenths below 0 its cosine may be, while a launch has no history."""
    suspect: str | None = None
    """The matrix that it was last found to unlearn, until it no longer does."""

    @property
    def usual_speed(self) -> float:
        """The median, or more after a steady rise, as in a warm-up; 0 if it is too early to estimate."""
        if len(self.speeds) < 2:
            return 0.0
        rising = min(self.speeds[-1], self.speeds[1] ** 2 / self.speeds[0])
        return max(statistics.median_high(self.speeds), rising)

    def unlearnt(self, cosines: Mapping[str, float]) -> str | None:
        """The first matrix whose cosine has fallen below its floor. With enough history, this renews the `floors`."""
        floors = [-int(digit, 16) / 10 for digit in self.floors if len(self.floors) == len(cosines)]
        if len(self.cosines) >= _MIN_COSINES:
            floors = [*map(_floor, zip(*self.cosines, strict=True))]
            self.floors = "".join(f"{min(10, math.ceil(-10 * floor)):x}" for floor in floors)
            if self.suspect and self.num_outliers < MAX_DROPPED:
                # The noise of a fresh optimizer dilutes the cosine, so garbage that goes on shows less.
                floors = [_floor(recent, 0.5) for recent in zip(*self.cosines, strict=True)]
        self.suspect = next(
            (name for name, floor in zip(cosines, floors, strict=False) if cosines[name] < floor), None
        )
        return self.suspect


class SpikeGuard:
    """Tracks the recent pseudo-gradients of a site whose copy of the global model is `known`, and whose ranks own the
    tensors in `held`."""

    def __init__(self, known: ContributionSum, held: FlatLayout, output_layer: str | None) -> None:
        self._known = known
        self._held = held
        self._output_layer = output_layer
        self._turns = [_Turn() for _ in range(known.owners.num_turns)]
        self._sound_surplus = 0  # sound exchanges less outliers

    @property
    def num_outliers(self) -> int:
        """How many of the last intervals in a row were outliers."""
        return max(turn.num_outliers for turn in self._turns)

    @property
    def has_recovered(self) -> bool:
        """Whether most intervals of this launch were sound, and no fault lasts."""
        return self._sound_surplus > 0 and self.num_outliers <= MAX_DROPPED

    def resume(self, told: TrainingStats) -> None:
        """Keep the norm that an earlier launch has `told`, since a restart may bring a wrong learning rate or wrong data."""
        for turn, floors in zip(self._turns, told.cosine_floors, strict=False):
            turn.floors = floors
        for turn, speed in zip(self._turns, told.usual_speeds, strict=False):
            turn.speeds.extend([speed] * 3 if speed else [])

    def forget(self) -> None:
        """The site goes on from a model of which its recent intervals say nothing."""
        self._turns = [_Turn() for _ in self._turns]

    def add_steps(self, num_steps: int) -> None:
        """The site has made so many steps since its last exchange."""
        for turn in self._turns:
            turn.num_steps += num_steps

    def judge(
        self,
        pseudo_gradient_N: Tensor,
        index: int,
        length: float,
        own: ContributionMetadata,
        others: Sequence[TrainingStats],
    ) -> ClipDecision:
        """The verdict on the turn with this `index`, whose pseudo-gradient has this `length`. The `others` train along."""
        turn = self._turns[index]
        if not (length and turn.num_steps):
            return ClipDecision()
        turn.last_speed = speed = _rounded(length / turn.num_steps**_STEPS_EXPONENT)
        is_lasting = turn.num_outliers >= MAX_DROPPED
        ratio = speed / (turn.usual_speed or speed)
        is_warming_up = own.num_exchanges < _WARM_UP_INTERVALS * len(self._turns) and ratio <= _WARM_UP_RATIO
        is_familiar = is_warming_up or length <= own.largest_progress  # as after a new warm-up
        is_too_fast = ratio > OUTLIER_RATIO and not _is_common(
            speed, index, others, with_outliers=is_lasting or is_familiar
        )
        too_far = f"its weights moved {ratio:.1f} times as far as in its recent intervals"
        if is_too_fast and not is_familiar:
            return ClipDecision(DAMPED_RATIO * is_lasting / ratio, too_far)
        owners = self._known.owners
        of_ranks = owners.each(
            _cosines, owners, self._held, self._known.sum(), pseudo_gradient_N, index, self._output_layer
        )
        cosines = dict(sorted(item for of_rank in of_ranks for item in of_rank.items()))
        if unlearnt := turn.unlearnt(cosines):
            if not (is_lasting and statistics.median_low([work.num_outliers for work in others] or [1])):
                why = f"it has begun to unlearn {unlearnt}, as on garbage data"
                return ClipDecision(DAMPED_RATIO * is_lasting / max(1.0, ratio), why)
            turn.cosines.clear()  # most members have gone on to other data
            turn.floors = ""
        if is_too_fast:
            return ClipDecision(1 / ratio, too_far)
        turn.cosines.append([*cosines.values()])
        turn.speeds.extend([speed] * (3 if ratio > OUTLIER_RATIO else 1))
        return ClipDecision(min(1.0, CLIP_RATIO / ratio))

    def close(self, turns: frozenset[int], verdict: ClipDecision, work: TrainingStats) -> TrainingStats:
        """End the interval of these `turns`. Returns `work` with what the site publishes of it."""
        self._sound_surplus += -1 if verdict.why else 1
        for index, turn in enumerate(self._turns):
            if index in turns:
                turn.num_outliers = turn.num_outliers + 1 if verdict.why else 0
            if index in turns or not verdict.factor:  # a drop resets all weights
                turn.num_steps = 0
        floors = tuple(turn.floors for turn in self._turns)
        return replace(
            work,
            num_outliers=self.num_outliers,
            last_speeds=_short([turn.last_speed for turn in self._turns]),
            usual_speeds=_short([turn.usual_speed for turn in self._turns]),
            cosine_floors=floors if any(floors) else (),
        )


def _is_common(speed: float, index: int, others: Sequence[TrainingStats], *, with_outliers: bool) -> bool:
    """Whether most `others` move about as fast. Unless `with_outliers`, that has to be usual for them."""
    told = [work.last_speeds if with_outliers else work.usual_speeds for work in others]
    speeds = [of_turns[index] for of_turns in told if index < len(of_turns)]
    return speed <= CLIP_RATIO * statistics.median_low(speeds) if speeds else with_outliers


def _floor(recent: Sequence[float], tolerance: float = 1.0) -> float:
    """The cosine below which sound training does not fall at once, although it can drift there."""
    usual = statistics.median_low(recent)
    # From successive differences, since the drift of early training is no noise.
    deviation = statistics.median(abs(b - a) for a, b in itertools.pairwise(recent)) / math.sqrt(2)
    return min(0.0, min(usual, recent[-1]) - tolerance * max(_MIN_COSINE_FALL, _MAX_DEVIATIONS * deviation))


def _rounded(speed: float) -> float:
    """The last digits of a length depend on the number of ranks."""
    return float(f"{speed:.2g}")


def _short(speeds: Sequence[float]) -> tuple[float, ...]:
    return tuple(map(_rounded, speeds)) if any(speeds) else ()


@remote
def _cosines(
    owners: VectorShards,
    held: FlatLayout,
    model: ModelSum,
    pseudo_gradient_N: Tensor,
    turn: int,
    output_layer: str | None,
) -> dict[str, float]:
    """At one rank: between the pseudo-gradient and the weights, for the output layer and each large matrix of this
    `turn`."""
    cosines = {}
    for name, place in held.places.items():
        least = max(_MIN_WATCHED_WEIGHTS, (name != output_layer) * _MIN_WATCHED_SHARE * owners.num_weights)
        is_watched = len(held.shapes[name]) > 1 and place.stop - place.start >= least
        if is_watched and owners.turns[turn].start <= place.start < owners.turns[turn].stop:
            sample = slice(None, None, (place.stop - place.start) // _SAMPLE | 1)  # odd, to vary the columns
            gradient_S, weights_S = (
                pseudo_gradient_N[place][sample].double(),
                model.at(place, sample).double(),
            )
            product = float(gradient_S.dot(weights_S))
            cosines[name] = product and product / float(gradient_S.norm() * weights_S.norm())
    return cosines
