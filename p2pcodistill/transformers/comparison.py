"""What a trainer's student and its teachers are compared by.

The first batch settles it, from what the script has said or the model knows, never from the values in the batch.

| the script or the model says | compared |
|---|---|
| classes, with a label for each position | the logits at the labels |
| other outputs | all logits, but for padding |
| a `forward` | what that returns for the batch |
| nothing to compare | no outputs; the gate judges weights by the trainer's own loss |
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeAlias, cast

import torch
from torch import Tensor, nn

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.snapshot import unwrap
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.losses.criterion import IGNORED_CLASS
from p2pcodistill.core.losses.outputs import CHOICES, OutputKind, OutputSpec
from p2pcodistill.core.models.copying import in_eval_mode
from p2pcodistill.core.models.forward import State
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.errors import ConfigError
from p2pcodistill.transformers.fused import has_plain_head, teach
from p2pcodistill.transformers.logits import (
    Call,
    LogitsRecorder,
    TeacherInputs,
    depends_on,
    fit_to_copy,
    head_of,
    inner_model,
    select,
)

_Observe: TypeAlias = Callable[[], tuple[Tensor, TeacherInputs]]
_PROBLEM_TYPES: dict[str | None, OutputKind] = {
    "single_label_classification": "classes",
    "multi_label_classification": "multi-label",
    "regression": "numbers",
}


class Step(NamedTuple):
    """What a trainer has done with a batch. `compute_loss` does it again, and leaves no traces in the trainer."""

    batch: Mapping[str, Any]
    labels: Any
    calls: list[Call]
    loss: Tensor
    compute_loss: Callable[[], Tensor]


class OwnLoss(NamedTuple):
    """Asks for the trainer's loss with another model's weights, once for each row of the batch."""

    student: nn.Module
    compute_loss: Callable[[], Tensor]
    num_rows: int

    def of(self, model: nn.Module) -> Tensor:
        """The weights are lent to the student: trainers reach for `self.model`, and bind a `forward` of their own to it."""
        own = {id(tensor) for tensor in (*self.student.parameters(), *self.student.buffers())}
        theirs = {
            f"student.{name}": tensor.detach()
            for name, tensor in (*model.named_parameters(), *model.named_buffers())
            if id(tensor) not in own
        }
        with in_eval_mode(self.student):
            loss: Tensor = torch.func.functional_call(_Borrower(self.student), theirs, (self.compute_loss,))
        return loss.mean().expand(self.num_rows)


class _Borrower(nn.Module):
    def __init__(self, student: nn.Module) -> None:
        super().__init__()
        self.student = student

    def forward(self, compute: Callable[[], Tensor]) -> Tensor:
        return compute()


def answer(model: nn.Module, asked: Any, state: State) -> tuple[Tensor, State]:
    """The `Forward` of teachers, for an `OwnLoss`, a `logits.TeacherInputs`, or the keywords of some shared examples."""
    if isinstance(asked, OwnLoss):
        return asked.of(model), None
    if isinstance(asked, Mapping):
        return model(**asked)["logits"], None
    with fit_to_copy(model):  # the student is asked, too
        if asked.is_fused and has_plain_head(inner := inner_model(model)):
            logits = cast("Tensor", teach(model, inner, asked.arguments, asked.keywords))
            return select(logits, asked.positions_P), None
        return select(model(*asked.arguments, **asked.keywords)["logits"], asked.positions_P), None


class TrainerDistillation:
    """Computes the distillation loss of a trainer's `model`. `options` are the script's keywords for `join`."""

    def __init__(self, model: nn.Module, options: Mapping[str, Any]) -> None:
        self.student = LogitsRecorder(model)
        self._model, self._config = unwrap(model), getattr(inner_model(model), "config", None)
        self._forward, self._criterion = options.get("forward"), options.get("criterion")
        self._has_strategies = bool(options.get("strategies"))
        self._is_shared = options.get("shared") is not None
        self._outputs = OutputSpec.of(options.get("outputs"), options.get("class_axis", -1))
        # A model that is given labels fills this in by itself, whatever loss the trainer goes on to use.
        self._is_problem_declared = getattr(self._config, "problem_type", None) is not None
        self.is_settled = False
        """Whether there has been a batch."""
        self.is_idle = False
        """Whether batches are of no use: nothing is compared, and the trainer's loss cannot be had for other weights."""

    @property
    def uses_own_loss(self) -> bool:
        """Whether the gate judges by the trainer's loss."""
        return self._outputs.kind == "none" and self._forward is None and self._criterion is None

    def loss(self, codistiller: Codistiller, step: Step) -> tuple[Tensor, Tensor | int | None]:
        """The term of `Codistiller.loss`, and the number of labels in the batch as the trainer counts them, if it has any.

        Raises ConfigError if it is not certain what to compare.
        """
        labels = step.labels if isinstance(step.labels, Tensor) else None
        num_labels = None if labels is None else (labels != IGNORED_CLASS).sum()
        is_first, self.is_settled = not self.is_settled, True
        if self._is_shared:
            if is_first and self._outputs.kind is None:
                codistiller.batches.set_outputs(self._kind_of_problem(step))  # which refuses all but classes
            return codistiller.loss(step.loss, None), num_labels
        if self._forward is not None:
            logits, _ = self._forward(self._model, dict(step.batch), None)
            return codistiller.loss(logits, step.batch, step.labels if self._criterion else None), num_labels
        observe = functools.cache(lambda: self.student.observe(step.calls[0]))  # it may run the model
        if is_first:
            self._settle(codistiller, step, observe)
        if self.uses_own_loss:
            return self._show_own_loss(codistiller, step, is_first=is_first), num_labels
        if not step.calls:
            raise ConfigError("compute_loss does not call the model that it is given: let it do so")
        logits, question = observe()
        if self._outputs.are_classes and self._outputs.class_axis == -1 and labels is not None:
            aligned = self.student.align(step.calls[0], logits, labels)
            if aligned is not None:
                logits, question, targets, num_found = question.at_labels(logits, aligned)
                loss = codistiller.loss(logits, question, targets)
                # Sharded ranks have to take the same way back, also from a batch without labels.
                return loss if num_found else 0.0 * loss, num_found
        return codistiller.loss(
            logits, question, self._targets(logits, step), mask=self._mask(logits, step)
        ), num_labels

    def _settle(self, codistiller: Codistiller, step: Step, observe: _Observe) -> None:
        if self._outputs.kind != "none":
            known = self._ask_model(step, observe)
            axis = known.class_axis if self._outputs.class_axis == -1 else self._outputs.class_axis
            self._outputs = OutputSpec(self._outputs.kind or known.kind, axis)
        if self._outputs.kind is None and codistiller.has_global_model:
            warn(
                "it is not certain what the model's outputs mean, so the global model may forget members that finish "
                f"long before this site: to distil from them, or to silence this, pass codistil {CHOICES}"
            )
        if self._outputs.kind is None and (codistiller.has_global_model or not codistiller.distils):
            self._outputs = OutputSpec("none")
        is_float = isinstance(step.labels, Tensor) and step.labels.is_floating_point()
        if self._outputs.kind is None and not is_float:  # floats may still turn out to be distributions
            why = f"the batches ({', '.join(step.batch)}) have no labels that tell what the model's outputs mean"
            advice = f"pass codistil {CHOICES}, and a forward= if the model returns no logits"
            if codistiller.context.config.averaging_share != "auto":
                raise ConfigError(
                    f'{why}: to only average weights, add --average (codistillation.averaging_share = "auto"); '
                    f"otherwise, {advice}"
                )
            warn(f"{why}, so this site only averages weights. To distil as well, {advice}")
            self._outputs = OutputSpec("none")
        criterion = (lambda losses, _: losses.mean()) if self.uses_own_loss else None
        codistiller.batches.set_outputs(
            self._outputs.kind, class_axis=self._outputs.class_axis, criterion=criterion
        )

    def _ask_model(self, step: Step, observe: _Observe) -> OutputSpec:
        """What the model knows of its outputs, or what the type and shape of the labels make certain."""
        if not step.calls or not isinstance(step.labels, Tensor):
            return OutputSpec()
        call = step.calls[0]
        if head_of(self._model).endswith("ForSemanticSegmentation"):
            return OutputSpec("classes" if getattr(self._config, "num_labels", 2) > 1 else "multi-label", 1)
        if (kind := self._kind_of_problem(step)) is not None:
            return OutputSpec(kind)
        has_classes = self.student.has_logits(call) and (
            self.student.align(call, observe()[0], step.labels) is not None
        )
        return OutputSpec("classes" if has_classes else None)

    def _kind_of_problem(self, step: Step) -> OutputKind | None:
        """The model's `problem_type`, if the script has declared it, or if the trainer uses the loss that it has chosen."""
        output = step.calls[0].output if step.calls else None
        own_loss = output.get("loss") if isinstance(output, Mapping) else None
        if self._is_problem_declared or (isinstance(own_loss, Tensor) and depends_on(step.loss, own_loss)):
            return _PROBLEM_TYPES.get(getattr(self._config, "problem_type", None))
        return None

    def _targets(self, logits: Tensor, step: Step) -> Any:
        """The labels as the gate's criterion takes them; None if the default one cannot."""
        labels = step.labels
        if self._criterion is not None or not isinstance(labels, Tensor):
            return labels if self._criterion is not None else None
        if self._outputs.class_axis == 1 and logits.ndim == 4 and labels.ndim == 3:
            # Such models predict at a lower resolution.
            labels = nn.functional.interpolate(
                labels[:, None].float(), logits.shape[2:], mode="nearest-exact"
            )
        if self._outputs.kind is not None and labels.numel() not in (
            logits.numel(),
            self._outputs.positions(logits).numel(),
        ):
            return None
        return labels

    def _mask(self, logits: Tensor, step: Step) -> Tensor | None:
        """The tokens that are no padding, if there are outputs for each token."""
        mask = step.batch.get("attention_mask")
        if not isinstance(mask, Tensor) or getattr(self._config, "is_encoder_decoder", False):
            return None
        is_by_token = logits.ndim == 3 and self._outputs.class_axis == -1 and mask.shape == logits.shape[:2]
        return mask if is_by_token else None

    def _show_own_loss(self, codistiller: Codistiller, step: Step, *, is_first: bool) -> Tensor:
        num_rows = next(
            (len(value) for value in step.batch.values() if isinstance(value, Tensor) and value.ndim), 1
        )
        try:
            if is_first and has_shards(self._model):
                raise ConfigError("the model is sharded")
            asked = OwnLoss(self._model, step.compute_loss, num_rows)
            return codistiller.loss(step.loss.mean().expand(num_rows), asked, num_rows)
        except ConfigError as error:
            if not is_first or self._has_strategies:
                raise
            warn(
                "the neighbours' weights are taken without a trial, as the trainer's loss cannot be computed with them "
                f"({error.__cause__ or error}): to have them judged, pass codistil a forward= and a criterion="
            )
            self.is_idle = True
            return step.loss.new_zeros(())
