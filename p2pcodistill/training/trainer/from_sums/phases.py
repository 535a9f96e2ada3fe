"""The phases of the reference loop that take sums across members. Without `[sums]`, neither is ever due."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from p2pcodistill.core.telemetry.training_events import (
    TaskDescribed,
)
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.sums.head import Head
from p2pcodistill.federated.sums.summing import Steps
from p2pcodistill.training.config.length import budget_of
from p2pcodistill.training.trainer.from_sums.class_counts import (
    counts_to_add,
    enter_class_sum,
    pool_class_counts,
    tell_pooled_counts,
)
from p2pcodistill.training.trainer.from_sums.convergence import Convergence
from p2pcodistill.training.trainer.from_sums.fallback import Fallback
from p2pcodistill.training.trainer.from_sums.head import HeadStart
from p2pcodistill.training.trainer.from_sums.length import choose_length, offer_rows, rows_and_batch
from p2pcodistill.training.trainer.phases import Phase

if TYPE_CHECKING:
    from p2pcodistill.training.trainer.loop import Training


class _Summing(Phase):
    """A phase that runs a generator of sums to its end."""

    _steps: Steps[None] | None = None

    def _run(self, steps: Steps[None]) -> None:
        self._steps, self.is_due = steps, True

    def advance(self) -> None:
        """Go on until the next sum has to be waited for."""
        assert self._steps is not None, "the phase is due"
        if next(self._steps, True):
            self._steps, self.is_due = None, False


class OpeningSums(_Summing):
    """The sums before the first update: a classifier's `head`, the length of the run, and the class counts.

    `saved` is the shared part of the training checkpoint; None if there is nothing to resume."""

    def __init__(
        self,
        training: Training,
        head: HeadStart | None,
        fallback: Fallback | None,
        saved: Mapping[str, Any] | None,
    ) -> None:
        super().__init__(training)
        self._offers, self._fallback = training.learner.offers, fallback
        self.pooled_counts: list[float] | None = None if saved is None else saved["pooled_counts"]
        """The class counts of all members, for which this site stands; None if it tells its own."""
        self._tell_pooled_counts()
        sums_classes = self._summed_counts is not None and saved is None
        if head is not None or training.spec.training.num_passes or sums_classes:
            self._run(self._sum(head, sums_classes))

    def excuse_site(self) -> None:
        """A site that needs no total says so, so that the other members do not wait for it."""
        self._offer_rows()
        if (counts := self._summed_counts) is not None:
            enter_class_sum(self._codistiller, counts, adds=False)

    def _sum(self, head: HeadStart | None, sums_classes: bool) -> Steps[None]:
        """The head comes first, because its sums bring the members together."""
        training, codistiller, has_company = self._training, self._codistiller, True
        if head is not None:
            self._take_head((yield from head.take(codistiller)))
        if training.spec.training.num_passes:
            num_steps, has_company = yield from choose_length(
                codistiller, training.spec, self._rows_and_batch
            )
            training.learner.take_length(num_steps)
            if codistiller.exchanging is not None:
                codistiller.exchanging.plan.describe(num_steps=num_steps)
        else:
            self._offer_rows()
        if sums_classes and (counts := self._summed_counts) is not None:
            if self._tells_classes and has_company:
                self.pooled_counts = yield from pool_class_counts(codistiller, counts)
                self._tell_pooled_counts()
            else:
                enter_class_sum(codistiller, counts, adds=head is not None and not self._tells_classes)
        training.reporter.restart_meter()

    def _take_head(self, head: Head) -> None:
        training = self._training
        has_steps = training.spec.training.num_steps > 0
        if not head.members and not has_steps:
            raise ConfigError(f"without a step, there is no model: {head.in_words}")
        training.report(TaskDescribed([*self._offers.description_lines, head.in_words]))
        if self._fallback is not None:
            self._fallback.keep_start(has_head=bool(head.members))
        training.state.note_replacement()
        training.reporter.evaluation()
        if not has_steps:
            training.ending.save_head(training.state.kept_model, head)

    @property
    def _has_sums_and_steps(self) -> bool:
        return self._codistiller.sums.config is not None and self._training.spec.training.num_steps > 0

    @property
    def _rows_and_batch(self) -> tuple[int, int]:
        return rows_and_batch(
            self._training.spec, self._training.learner.offers.num_examples, self._training.num_workers
        )

    def _offer_rows(self) -> None:
        if self._has_sums_and_steps:
            offer_rows(self._codistiller, self._rows_and_batch)

    @functools.cached_property
    def _summed_counts(self) -> Sequence[float] | None:
        """The site's class counts, if the members sum their counts."""
        has_sum = self._has_sums_and_steps and self._codistiller.has_global_model
        return counts_to_add(self._training.learner) if has_sum else None

    @property
    def _tells_classes(self) -> bool:
        exchanging, task = self._codistiller.exchanging, self._training.spec.task
        return exchanging is not None and exchanging.plan.wants_class_counts and not task.is_balanced

    def _tell_pooled_counts(self) -> None:
        own, pooled = self._offers.class_counts, self.pooled_counts
        if own is not None and pooled is not None and self._tells_classes:
            tell_pooled_counts(self._codistiller, own, pooled)


class ClosingSums(_Summing):
    """Judges the run by validation losses: whether it has converged, and whether its steps have improved on the head, which
    the `fallback` keeps. The members of a global model sum their losses for this; any other site judges alone."""

    def __init__(self, training: Training, fallback: Fallback | None) -> None:
        super().__init__(training)
        self._fallback = fallback

    @functools.cached_property
    def _convergence(self) -> Convergence | None:
        """Only with `[sums]`, and if the steps are planned. It is first needed once the length is known."""
        if self._codistiller.sums.config is None or budget_of(self._training.spec.global_model):
            return None
        return Convergence(self._training.learner, self._codistiller)

    def before_update(self) -> None:
        """Measure the model if a point of the curve is due."""
        if self._convergence is not None:
            self._convergence.before_step(self._training.num_steps, self._training.state.kept_model)

    def judge_alone(self) -> None:
        """After the last update of a site without a global model."""
        if self._convergence is not None:
            self._convergence.judge_alone(self._training.state.kept_model)

    def judge_together(self) -> None:
        """Once the site has the global model, if it trains one: become due."""
        codistiller = self._codistiller
        if codistiller.has_global_model and self._convergence is not None and not codistiller.stop_requested:
            self._run(self._sum(self._convergence))

    def _sum(self, convergence: Convergence) -> Steps[None]:
        yield from convergence.judge_together(self._training.model)
        if self._fallback is not None:
            yield from self._fallback.judge_together()

    def restore_head(self) -> bool:
        """At the end: give the model its head from sums back, if the steps have not improved on it. Returns whether so."""
        if self._fallback is None:
            return False
        if not self._codistiller.has_global_model:
            self._fallback.judge_alone(self._training.state.kept_model)
        return self._fallback.conclude()
