"""Tests on the first batch whether distillation will work, so that errors do not wait for a neighbour's first checkpoint.

It runs a teacher on the batch, compares its prediction with the student's, and computes the loss by which the gate will
evaluate teachers. It also detects several mistakes that raise no error, but would make the soft targets meaningless.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.checks.output_kind import WHERE
from p2pcodistill.core.config.losses import LOSSES
from p2pcodistill.core.losses.head_logits import HeadLogits, graph_output
from p2pcodistill.core.losses.outputs import OutputSpec, are_probabilities
from p2pcodistill.core.models.forward import all_tensors
from p2pcodistill.core.models.trial_runs import autograd_nodes_between, in_one_line, is_transient_error
from p2pcodistill.core.strategies.base import Batch, Context
from p2pcodistill.core.strategies.distillation.comparison import TeacherComparison
from p2pcodistill.core.strategies.distillation.layout import suggested_forward
from p2pcodistill.core.strategies.distillation.strategy import Distillation
from p2pcodistill.core.strategies.distillation.teacher_batch import BATCH_NOT_FIRST, TeacherBatch
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.errors import ConfigError

_REARRANGING = ("Alias", "View", "Squeeze", "Select", "Slice", "Permute", "MaskedFill", "ToCopy")


class ClassAxisCheck(Check):
    """Refuses a class axis that the first logits lack, or that `teacher_batch_share` would slice as the batch axis."""

    def __init__(self, context: Context) -> None:
        self._gate, self._share = context.gate, context.config.teacher_batch_share

    def before_loss(self, batch: Batch) -> Batch:
        if self._gate.has_batches:
            return batch
        axis, logits = self._gate.outputs.class_axis, batch.logits
        if axis != -1 and not -logits.ndim <= axis < logits.ndim:
            raise ConfigError(
                f"class_axis={axis} is no axis of outputs of the shape {tuple(logits.shape)}: correct it"
            )
        if self._share < 1 and logits.ndim > 1 and axis % logits.ndim == 0:
            raise ConfigError(BATCH_NOT_FIRST)
        return batch


class DryRunCheck(Check):
    """Runs one teacher of each architecture on the first examples that `distillation` would give it, whatever its weights
    are."""

    def __init__(self, context: Context, distillation: Distillation) -> None:
        self._context, self._distillation = context, distillation

    def before_loss(self, batch: Batch) -> Batch:
        context = self._context
        if not context.gate.has_batches:
            batch_of_teachers = self._distillation.teacher_batch_for(batch)
            _dry_run(context, self._distillation.comparison, batch_of_teachers)
            context.gate.has_batches = True
            if self._distillation.fit is not None:
                context.validator.check_forward(batch_of_teachers.inputs)
        return batch


def _dry_run(context: Context, comparison: TeacherComparison, batch: TeacherBatch) -> None:
    logits, inputs, targets = batch[:3]
    student, bank, gate, config = context.model, context.teachers, context.gate, context.config
    # Between its two passes, a sharded student has other parameters than its own, and its state must not be read.
    is_sharded = bank.student.is_sharded
    if not is_sharded:
        bank.check_student()
    if not gate.outputs.are_numbers(config.loss):
        _require_logits(gate.outputs, logits)
    own = {id(parameter) for parameter in student.parameters()}
    behind = _weights_behind(logits, all_tensors(inputs))
    if not is_sharded and behind and not behind & own:  # working copies of the weights would explain it, too
        context.warn(
            "the logits given to loss do not depend on the weights given to p2pcodistill.join, which peers learn from: if "
            "the model was replaced since, for example by loading it, call join after that"
        )
    for name in bank.kinds:
        _run_teacher(context, comparison, name, batch, own)
    try:
        gate.measure(logits, targets)
    except Exception as error:
        if is_transient_error(error):
            raise
        raise ConfigError(
            f"the gate cannot compute a loss from the logits and targets ({in_one_line(error)}): pass the outputs= that "
            f"they mean, or a criterion= that takes exactly these two, {WHERE}"
        ) from error


def _run_teacher(
    context: Context, comparison: TeacherComparison, name: str, batch: TeacherBatch, own: set[int]
) -> None:
    """Run the teacher `name`. `own` are the ids of the student's parameters."""
    bank, config, outputs = context.teachers, context.config, context.gate.outputs
    logits, inputs = batch[:2]
    given = all_tensors(inputs)
    versions = [_version_of(tensor) for tensor in given]
    example = ""
    try:
        with torch.no_grad():
            theirs = comparison.align(name, bank.runner.prepare(inputs, name), batch)
        if theirs.shape != logits.shape:
            example = suggested_forward(theirs.shape, logits.shape)
            raise ValueError(
                f"its outputs have the shape {tuple(theirs.shape)}, the student's {tuple(logits.shape)}"
            )
    except Exception as error:  # whatever it is, the message quotes it
        if is_transient_error(error) or isinstance(error, ConfigError):
            raise
        if not bank.is_like_student(name):
            raise ConfigError(
                f"the model given for {name} cannot teach this one on this batch ({in_one_line(error)}): it has to take "
                "the same inputs, and to know the same classes"
            ) from error
        raise ConfigError(
            f"the model cannot be run as a teacher on this batch ({in_one_line(error)}): give p2pcodistill.join a forward= "
            f"that gets the student's logits from the inputs given to loss{example and ', such as '}{example}"
        ) from error
    if outputs.kind != "none":
        comparison.dry_run(batch, theirs)
    if LOSSES[config.loss].needs_classes and not any(
        isinstance(each, HeadLogits) for each in (logits, theirs)
    ):
        _refuse_probabilities(outputs, logits.detach(), theirs, is_copy=bank.is_like_student(name))
    if [_version_of(tensor) for tensor in given] != versions:
        raise ConfigError(
            "the model changes its inputs in place, and its teachers would change them again: let it work on a copy, for "
            "example with inplace=False in its first layer"
        )
    foreign = _foreign_weights(bank, name, inputs)
    if foreign & own:
        raise ConfigError(
            "a copy of the model computes with the weights of the original, and so would its teachers: do not store "
            "functions in the model that refer to its modules, such as a lambda; methods are fine, also compiled ones"
        )
    if foreign:
        raise ConfigError(
            "the forward= given to p2pcodistill.join also computes with weights outside of the model, and teachers would "
            "use yours: join an nn.ModuleDict with all modules that take part"
        )


def _version_of(tensor: Tensor) -> int:
    """How often the tensor has been changed in place, as far as PyTorch counts it."""
    return 0 if tensor.is_inference() else tensor._version


def _require_logits(outputs: OutputSpec, logits: Tensor) -> None:
    """Raise ConfigError if the outputs cannot be what they are said to be."""
    if outputs.kind == "classes" and (logits.ndim < 2 or logits.shape[outputs.class_axis] < 2):
        raise ConfigError(
            f"outputs of the shape {tuple(logits.shape)} have no two classes on axis {outputs.class_axis}: correct "
            'class_axis=, or pass outputs="multi-label" for a single logit with a sigmoid'
        )
    function = logits.grad_fn
    while function is not None and function.name().startswith(_REARRANGING):
        function = function.next_functions[0][0]
    if outputs.kind == "multi-label" and function is not None and function.name().startswith("Sigmoid"):
        raise ConfigError(
            'outputs="multi-label" are logits, but these have been through a sigmoid: take it out of the model, and train '
            "with BCEWithLogitsLoss"
        )


def _refuse_probabilities(outputs: OutputSpec, own: Tensor, theirs: Tensor, *, is_copy: bool) -> None:
    """Raise ConfigError if the student's or a teacher's logits are none. A fresh copy shows a sigmoid by comparison."""
    of_student = of_teacher = False
    if outputs.are_classes:
        of_student, of_teacher = (are_probabilities(outputs.classes_last(each)) for each in (own, theirs))
    elif outputs.kind == "multi-label" and is_copy:
        of_student, of_teacher = _is_sigmoid_of(own, theirs), _is_sigmoid_of(theirs, own)
    if of_teacher:
        raise ConfigError(
            "teachers run in eval mode, in which the model returns probabilities: let it return logits, or give "
            "p2pcodistill.join a forward= that does, and pass logits to loss, too"
        )
    if of_student:
        raise ConfigError(
            "loss got probabilities, but the teachers return logits: pass it the student's logits, too, such as "
            f"output.{'log' if outputs.are_classes else 'logit'}()"
        )


def _is_sigmoid_of(probabilities: Tensor, logits: Tensor) -> bool:
    """Dropout may keep the two from being equal. Logits near 0.5 beside others near 0 only match by chance, and
    not row by row."""
    near, far = ((probabilities - each).float().abs().mean() for each in (logits.sigmoid(), logits))
    spread = logits.float().sigmoid().std(correction=0)
    return bool(
        near < 0.2 * far and near < 1e-3 + spread and probabilities.min() > 0 and probabilities.max() <= 1
    )


def _foreign_weights(bank: TeacherBank, name: str, inputs: Any) -> set[int]:
    """The ids of the parameters into which a gradient would flow from a teacher's logits. Its own need none."""
    try:
        with torch.enable_grad():
            logits = bank.runner.dry_run(inputs, name)
    except Exception as error:  # it did run without gradients, as teachers do
        if bank.student.is_sharded and is_transient_error(
            error
        ):  # the other ranks may go on gathering the teacher
            raise
        return set()
    outputs = all_tensors(graph_output(logits))
    return {weight for each in outputs for weight in _weights_behind(each, all_tensors(inputs))}


def _weights_behind(logits: Tensor, given: list[Tensor]) -> set[int]:
    """The ids of the parameters into which a gradient would flow from `logits`, other than through the `given` inputs."""
    leaves = (getattr(function, "variable", None) for function in autograd_nodes_between(logits, given))
    # Reentrant checkpointing also passes dummies.
    return {id(leaf) for leaf in leaves if isinstance(leaf, nn.Parameter)} - {id(tensor) for tensor in given}
