"""Routes the batches that a script passes to `Codistiller.loss`: training batches to the strategies, and validation
batches to the `Validator`."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Sequence
from typing import Any, cast

import torch
from torch import Tensor

from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.model_inputs import needs_targets
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.losses.criterion import Criterion
from p2pcodistill.core.losses.head_logits import HeadLogits, gather_logits
from p2pcodistill.core.losses.outputs import OutputKind, OutputSpec
from p2pcodistill.core.models.stopwatch import Stopwatch
from p2pcodistill.core.models.subclasses import call_and_strip_metadata, strip_metadata
from p2pcodistill.core.strategies.base import Batch, Context, Strategy, TeachingStrategy
from p2pcodistill.core.strategies.model_protocols import is_sliceable
from p2pcodistill.errors import ConfigError


class BatchRouter:
    """Routes the batches of one rank. Every `step` is the number of completed updates."""

    def __init__(
        self,
        context: Context,
        strategies: Sequence[Strategy],
        teaching: TeachingStrategy,
        collaboration: Collaboration,
        checks: Sequence[Check],
        progress: TrainingProgress,
        stopwatch: Stopwatch,
        *,
        has_own_strategies: bool,
        has_forward: bool,
    ) -> None:
        self._context, self._strategies, self._teaching = context, strategies, teaching
        self._collaboration, self._checks = collaboration, checks
        self._progress, self._stopwatch = progress, stopwatch
        self._has_teachers, self._has_own_strategies = bool(context.teachers.teachers), has_own_strategies
        self._exchanges_weights = all(each.stand_in is None for each in strategies)
        self._skips_gathering_logits = self._exchanges_weights and all(
            each.gathers_logits or type(each).loss is Strategy.loss for each in strategies
        )
        self._passes_targets = None if self._exchanges_weights and not has_forward else False

    def set_outputs(
        self, outputs: OutputKind | None, *, class_axis: int = -1, criterion: Criterion | None = None
    ) -> None:
        """Set these arguments of `join` if they are only known at the first batch. Call it before `loss`.

        Args:
            outputs: What the model predicts.
            class_axis: The axis of the logits that has the classes.
            criterion: The gate's loss; None keeps the present one.

        Raises:
            ConfigError: No way of learning is left with such outputs.
        """
        spec = OutputSpec.of(outputs, class_axis)
        if not self._exchanges_weights:
            if not spec.are_classes or class_axis not in (-1, 1):
                raise ConfigError(
                    "shared= is for classifiers, with one class for each example: exchange weights instead"
                )
            spec = OutputSpec("classes")
        only_distils = (
            self._has_teachers and self._context.config.fixed_weight > 0 and len(self._strategies) == 1
        )
        if spec.kind == "none" and only_distils:
            raise ConfigError(
                'with outputs="none", no predictions are compared, so this site would learn nothing from its teachers: set '
                "averaging_share under [codistillation], or add the table [global_model]"
            )
        gate = self._context.gate
        gate.outputs = spec
        gate.criterion = (
            functools.partial(call_and_strip_metadata, criterion) if criterion else gate.criterion
        )

    @functools.cached_property
    def needs_validator(self) -> bool:
        """Whether any strategy uses the site's validation. Read it only after the strategies have been set up."""
        validates = self._teaching.fit or any(each.tries_weights for each in self._strategies)
        return self._has_teachers and self._exchanges_weights and bool(validates or self._has_own_strategies)

    def num_running_teachers(self, step: int) -> int:
        """How many teachers' forward passes the next update computes; the same on every rank."""
        return sum(len(each.running(step)) for each in self._strategies if isinstance(each, TeachingStrategy))

    def are_wanted(self, step: int) -> bool:
        """Whether `loss` would use the next batch; the same on every rank."""
        return self.num_running_teachers(step) > 0 or any(each.wants_batch(step) for each in self._strategies)

    def loss(
        self, logits: Tensor | HeadLogits | None, inputs: Any, targets: Any, mask: Tensor | None, step: int
    ) -> Tensor:
        """See `Codistiller.loss`."""
        needs_logits = self._has_teachers or self._has_own_strategies
        gate = self._context.gate
        has_logits = isinstance(logits, Tensor | HeadLogits)
        if gate.outputs.kind == "none" and gate.criterion is None and not has_logits:
            logits, mask = (
                torch.zeros((), device=self._context.teachers.device) if needs_logits else None,
                None,
            )
        if logits is None and needs_logits:
            raise ConfigError(
                "loss got None instead of logits, but this site learns from the predictions of others: let the model "
                "return its logits, or add the table [global_model] to the files of all sites"
            )
        if not isinstance(logits, Tensor | HeadLogits | None):
            raise ConfigError(
                f"loss got a {type(logits).__name__} instead of logits: pass the tensor alone, such as output.logits"
            )
        # From here on, `HeadLogits` are typed as a tensor.
        logits = cast("Tensor | None", strip_metadata(logits))
        labels = targets if gate.criterion else strip_metadata(targets)
        terms: list[Tensor | None] = []
        if torch.is_grad_enabled():
            self._progress.note_batch(
                logits if has_logits else None, strip_metadata(targets), gate.outputs.class_axis
            )
            is_compared = needs_logits or self._collaboration.distils
            if logits is not None and (needs_logits or self._collaboration.takes_batches):
                if self._passes_targets is None:
                    self._passes_targets = is_compared and needs_targets(
                        self._context.model, logits, inputs, targets
                    )
                if self._passes_targets:
                    inputs = (inputs, targets)
                given = logits if self._skips_gathering_logits else gather_logits(logits, keeps_head=False)
                terms = self._terms(Batch(given, inputs, labels, strip_metadata(mask)), step)
        elif self.needs_validator and logits is not None:
            inputs = (inputs, targets) if self._passes_targets else inputs
            batch = Batch(logits, inputs, labels, strip_metadata(mask))
            self._context.validator.show(batch, step, is_trainers=is_sliceable(inputs))
        if found := [term for term in terms if term is not None]:
            return sum(found[1:], found[0])
        return torch.zeros(
            (), dtype=torch.float32, device=self._context.teachers.device if logits is None else logits.device
        )

    def _terms(self, batch: Batch, step: int) -> list[Tensor | None]:
        self._context.validator.shown.note_training()
        self._context.validator.time.note_batch(math.prod(batch.logits.shape))
        checked = batch
        for check in self._checks:
            checked = check.before_loss(checked)
        with self._stopwatch.teaching() if self.num_running_teachers(step) else contextlib.nullcontext():
            terms = {each.name: each.loss(checked, step) for each in self._strategies}
        for check in self._checks:
            check.after_loss(batch, terms.get(self._teaching.name))
        return [*terms.values()]
