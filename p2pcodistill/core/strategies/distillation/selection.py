"""Selects the teachers of each update, and their weights.

A teacher takes part if all of these hold:

1. The topology's schedule lists it for this interval (`teachers.schedule`), and its checkpoint is loaded.
2. That checkpoint is within the limits on staleness and age (`teachers.staleness`).
3. Its fitted distillation weight is above 0, unless the configuration fixes the weight (`validation.fit`).
4. The gate has not excluded it for a high loss (`teachers.gate`).

The teachers then run round-robin, one in each update, if that leaves the expected gradient unchanged. Every result is the
same on all ranks, and every `step` is the number of completed updates.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.teachers.schedule import distillation_weight, round_robin_teacher, teachers_due
from p2pcodistill.core.teachers.staleness import weigh_by_age
from p2pcodistill.core.validation.fit import TeacherWeightFit


class TeacherWeights(NamedTuple):
    """The `weight` of the distillation loss, and the teachers' `shares` of its target, which add up to 1."""

    weight: float
    shares: dict[str, float]


class TeacherSelection:
    """The selection for one student. `fit` is None if the weights are fixed, and `admits` is a further filter."""

    def __init__(
        self,
        context: Context,
        fit: TeacherWeightFit | None,
        *,
        admits: Callable[[str], bool],
        has_custom_loss: bool,
    ) -> None:
        self._context, self._fit = context, fit
        self._config, self._bank, self._gate = context.config, context.teachers, context.gate
        self._admits, self._has_custom_loss = admits, has_custom_loss

    def weights(self, step: int) -> TeacherWeights:
        """The teachers that the next update distils from. There are none during burn-in."""
        if (weight := self._ramped_weight(step)) <= 0 or self._is_deferred:
            return TeacherWeights(0.0, {})
        factor, shares = self._weigh(self._eligible(step))
        shares = round_robin_teacher(shares, step) if self._is_round_robin else shares
        return TeacherWeights(weight * factor, shares)

    def shares(self, step: int) -> dict[str, float]:
        """Return the teachers' shares of the target, averaged over the round-robin and ignoring burn-in."""
        return self._weigh(self._eligible(step)).shares

    def coefficients(self, step: int) -> dict[str, float]:
        """Return each teacher's coefficient in the loss, averaged over the round-robin."""
        factor, shares = self._weigh(self._eligible(step))
        return {name: self._ramped_weight(step) * factor * share for name, share in shares.items()}

    def running(self, step: int) -> set[str]:
        """The models that run on a batch: the selected teachers, those that the gate or the fit is probing, and any
        averaged weights that the gate is evaluating."""
        gate, probed = self._gate, () if self._fit is None else self._fit.probed
        if (self._is_deferred and not (probed or gate.evaluates_all)) or self._ramped_weight(step) <= 0:
            return set(gate.on_trial)
        eligible = self._eligible(step)
        active = {*(eligible if gate.evaluates_all else self._fitted(eligible))}
        if active and self._is_round_robin:
            active &= {*round_robin_teacher(self._weigh(eligible).shares, step), *gate.probed}
        return {*(active - (gate.gated - gate.probed)), *probed, *gate.on_trial}

    def is_past_burn_in(self, step: int) -> bool:
        """Whether the next update may have a distillation loss."""
        return self._ramped_weight(step) > 0

    def burn_in_steps(self, step: int) -> int:
        """The number of steps before distillation begins. With a clearly better teacher, distillation may begin before
        the site's first exchange."""
        planned = self._context.burn_in_steps(step)
        first_step = None if self._fit is None else self._fit.student.first_step
        return planned if first_step is None else min(first_step, planned)

    def _ramped_weight(self, step: int) -> float:
        if self._gate.outputs.kind == "none":
            return 0.0
        return distillation_weight(self._config, step, self.burn_in_steps(step))

    @property
    def _is_deferred(self) -> bool:
        """Whether distillation is deferred for all teachers, because the student does not overfit yet."""
        return self._fit is not None and self._fit.student.is_waiting

    @property
    def _is_round_robin(self) -> bool:
        """Whether one teacher per step is enough. A teacher with a recurrent state has to run on every batch."""
        if self._bank.runner.carries_state or self._gate.evaluates_all:
            return False
        is_linear = not self._has_custom_loss and self._gate.outputs.is_linear_in_teachers(self._config)
        return self._config.averaging_share == "auto" or (self._fit is not None and is_linear)

    def _eligible(self, step: int) -> dict[str, float]:
        """The teachers that meet conditions 1 and 2, with their weights in the schedule."""
        expired, teachers = self._context.limits.expired, self._bank.teachers
        return {
            name: weight
            for name, weight in teachers_due(self._config, self._context.schedule, step).items()
            if teachers[name].version is not None
            and teachers[name].teaches
            and name not in expired
            and self._admits(name)
        }

    def _fitted(self, eligible: Mapping[str, float]) -> Mapping[str, float]:
        """Return the `eligible` teachers whose fitted weight is above 0, with those weights. Without fitted weights,
        return `eligible` itself."""
        if self._is_deferred:
            return {}
        if self._fit is None or not self._fit.weights:
            return eligible
        return {name: weight for name in eligible if (weight := self._fit.weights.get(name))}

    def _weigh(self, eligible: Mapping[str, float]) -> TeacherWeights:
        """The teachers that also meet conditions 3 and 4, before the ramp and the round-robin.

        Each fitted weight is multiplied by the teacher's weight by schedule and age, relative to the largest of those.
        """
        fitted, gated = self._fitted(eligible), self._gate.gated
        ages_s = {name: self._context.limits.age_s(name) for name in fitted if name not in gated}
        shares = weigh_by_age(eligible, ages_s, self._config.age_half_life_s)
        if fitted is eligible:
            return TeacherWeights(1.0, shares)
        weights = {name: fitted[name] * share / max(shares.values()) for name, share in shares.items()}
        total = sum(weights.values())
        return TeacherWeights(total, {name: weight / total for name, weight in weights.items()})
