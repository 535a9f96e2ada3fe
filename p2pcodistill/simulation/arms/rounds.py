"""The loop of all arms that average models: rounds of local steps at every site, each followed by an exchange of weights."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from torch import nn

from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.simulation.arms.learner import ArmLearner
from p2pcodistill.simulation.arms.run import ArmRun
from p2pcodistill.simulation.arms.weights import put, weights_of
from p2pcodistill.simulation.lockstep_sums import sum_in_lockstep
from p2pcodistill.training.config.sums import takes_head
from p2pcodistill.training.trainer.from_sums.head import HeadStart


def start_learners(arm: ArmRun) -> list[ArmLearner]:
    """One learner for each site, whose training has begun."""
    learners = [arm.learner(site) for site in arm.sites]
    for learner in learners:
        learner.training.begin()
    if arm.scenario.sums is not None and takes_head(arm.scenario.task) and arm.config.of_kind.starts_alike:
        _give_pooled_head(learners, arm.scenario.sums)
    return learners


def _give_pooled_head(learners: Sequence[ArmLearner], config: SumsConfig) -> None:
    """The head that the sites would get from sums, so that all arms have the same start. This counts no traffic."""
    starts = [HeadStart(learner.training.learner) for learner in learners]
    sum_in_lockstep({str(index): (config, start.fit) for index, start in enumerate(starts)})
    for learner in learners:
        learner.training.state.note_replacement()


def train_in_rounds(
    arm: ArmRun,
    learners: Sequence[ArmLearner],
    exchange: Callable[[int], None],
    *,
    before_update: Callable[[ArmLearner], None] | None = None,
) -> None:
    """Train what `start_learners` returned in lockstep. `exchange` is called with its index when one is due and at the end.

    `before_update` may change a learner's gradient.

    Evaluations that are due at the same step come after the exchange. After a long interval, a mean can be worse than its
    parts, and no steps follow the last exchange to correct that. In this case, sites keep the models that they had before
    it.
    """
    # A moving average over fewer steps than an interval would hardly notice the exchange.
    has_short_average = arm.interval_steps * (1 - arm.training.average_decay) > 1
    index = 0
    for step in range(1, arm.training.num_steps + 1):
        for learner in learners:
            learner.compute_gradient()
            if before_update is not None:
                before_update(learner)
            learner.training.update()
        is_last = step == arm.training.num_steps
        if is_last or arm.exchange_is_due(step):
            before = None
            if is_last and not arm.exchange_is_due(step - 1):
                before = ModelsBefore(learners, have_average=has_short_average)
            exchange(index)
            index += 1
            is_replaced = before is None or not before.return_if_better()
            if is_replaced and has_short_average:
                for learner in learners:
                    learner.training.state.note_replacement()
        for learner in learners:
            learner.training.conclude_step()
    for learner in learners:
        learner.training.end()


class ModelsBefore:
    """A copy of the models of `learners`, with their loss on held-out data. If they `have_average`, this is the loss of the
    moving averages, which an exchange would end."""

    def __init__(self, learners: Sequence[ArmLearner], *, have_average: bool = False) -> None:
        self._learners = learners
        self._kept = [[tensor.clone() for tensor in weights_of(learner.model)] for learner in learners]
        self._loss = self._measure(
            [learner.training.state.kept_model if have_average else learner.model for learner in learners]
        )

    def return_if_better(self) -> bool:
        """Restore the copies, unless the mean loss has improved since. Returns whether it did."""
        if (
            not math.isfinite(self._loss)
            or self._measure([learner.model for learner in self._learners]) <= self._loss
        ):
            return False
        for kept, learner in zip(self._kept, self._learners, strict=True):
            put(kept, weights_of(learner.model))
        return True

    def _measure(self, models: Sequence[nn.Module]) -> float:
        pairs = zip(self._learners, models, strict=True)
        return math.fsum(learner.training.learner.evaluate(model).loss for learner, model in pairs)
