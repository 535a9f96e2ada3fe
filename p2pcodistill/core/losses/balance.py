"""Rescales the distillation gradient relative to the gradient that the script's own loss sends to the same logits.

A fitted distillation weight assumes a plain mean loss on the labels. A script may divide its loss, or use another kind.
So in the backward pass, where autograd sums the two gradients, the teachers' gradient is multiplied by

    min(1,  |own| / (|plain| × the script's factor on the term),  MAX_RATIO × |own| / |teachers'|)

`own` is the script's gradient, and `plain` that of the plain mean loss. The second bound keeps a new teacher from
destabilising a student that has memorised its examples, and whose optimizer has adapted to tiny gradients. A gradient
that is never summed with the script's is left unchanged. Nothing here synchronises with the device.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, TypeAlias, cast

import torch
from torch import Tensor

from p2pcodistill.core.losses.criterion import have_labels
from p2pcodistill.core.losses.distillation import by_position, in_parts
from p2pcodistill.core.losses.fusion import can_fuse, fused
from p2pcodistill.core.losses.head_logits import HeadLogits, as_head_logits, chunks_of, materialize
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.models.gradient_hooks import watch_gradient
from p2pcodistill.core.models.logit_transforms import BackwardNode, backward_path

MAX_RATIO = 1.5
"""Of the norm of the teachers' gradient to that of the script's."""
_HEAD_INTERVAL_BATCHES = 7
"""The plain gradient of `HeadLogits` takes two more passes through the head, so it only comes in one of so many batches."""

_Gradients: TypeAlias = tuple[Tensor | None, ...]


class GradientBalancer:
    """Rescales the distillation gradients of one rank. Each batch has a `GradientJunction`."""

    def __init__(self, *, compares_probabilities: bool = True) -> None:
        self._compares_probabilities = compares_probabilities
        self.lowering: Tensor | None = None
        """The first two bounds, as last measured."""
        self.scale: Tensor | None = None
        """All three in the last backward pass; None if that has not shown the script's gradient."""
        self._num_heads = 0

    def meeting(self, outputs: OutputSpec, logits: Tensor, labels: Tensor | None) -> GradientJunction | None:
        """For these `comparable` logits and what `OutputSpec.labels` makes of the targets. None if they need no gradient."""
        head = as_head_logits(logits)
        if not logits.requires_grad:
            return None
        is_due = head is None or self._num_heads % _HEAD_INTERVAL_BATCHES == 0
        self._num_heads += head is not None
        if labels is None:
            self.lowering = None
        plain = plain_norm(outputs, logits, labels) if labels is not None and is_due else None
        return GradientJunction(self, plain, is_softmax=outputs.are_classes and self._compares_probabilities)

    def state_dict(self) -> dict[str, Any]:
        """What `HeadLogits` take from earlier batches, as plain data. This waits for the device."""
        measured = [None if each is None else float(each) for each in (self.lowering, self.scale)]
        return {"num_heads": self._num_heads, "measured": measured}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`."""
        self._num_heads = state["num_heads"]
        self.lowering, self.scale = (
            None if each is None else torch.tensor(each, dtype=torch.float32, device="cpu")
            for each in state["measured"]
        )


class GradientJunction:
    """Follows the distillation gradient of one batch back through slices, casts and factors, to the tensor at which it is
    summed with the script's.

    Autograd adds the two up by itself, and the script's is their difference. In 16 bits, a small one would be lost in
    that sum, so zeros are sent in the place of the teachers'. `autograd.grad` may take the gradient of any tensor on the
    way: it runs no hook of a node that it does not need, and takes the gradient before all hooks of one that it needs. So
    the two are combined in a hook of the tensor, which changes the gradient in place.
    """

    def __init__(self, balance: GradientBalancer, plain: Tensor | None, *, is_softmax: bool) -> None:
        self._balance, self._plain, self._is_softmax = balance, plain, is_softmax
        self._factor: Tensor | None = None
        self._ours: Tensor | None = None
        self._sent: Tensor | None = None
        self._gain: Tensor | float = 1.0  # of the stages that it has passed
        self._has_company = False
        self._put_off: Tensor | None = None
        self._pass = -1

    @property
    def _is_under_way(self) -> bool:
        """Whether the teachers' gradient has come in this backward pass. An earlier one may have ended half way."""
        return self._ours is not None and self._pass == torch._C._current_graph_task_id()

    def apart(self, logits: Tensor) -> Tensor:
        """The `logits` from which to compute the term, and nothing else."""
        if (head := as_head_logits(logits)) is not None:
            bias = None if head.bias is None else self._lagging(head.bias)
            apart = replace(
                head, hidden=self.apart(head.hidden), weight=self._lagging(head.weight), bias=bias
            )
            return cast("Tensor", apart)
        view = logits.view_as(logits)
        for position, stage in enumerate(backward_path(view)):
            # What a hook holds must not lead back to its node.
            input_, is_first = stage.input, not position
            if position:
                is_put_off = self._is_softmax and stage.name == "LogSoftmax" and input_ is not None
                self._hook(stage, is_put_off)
                if is_put_off:
                    stage.node.register_prehook(self._without_ours)
            if input_ is not None:
                stage.node.register_hook(functools.partial(self._follow, input_, is_first, stage.keeps_size))
        return view

    def _hook(self, stage: BackwardNode, is_put_off: bool) -> None:
        meet, is_last = weakref.WeakMethod(self._meet), stage.input is None

        def hook(gradient: Tensor | None) -> None:
            if (method := meet()) is not None:  # a leaf may outlast the batch
                method(is_last, is_put_off, gradient)

        weakref.finalize(self, watch_gradient(stage.node, stage.output, hook))

    def watch(self, term: Tensor) -> Tensor:
        """The `term` for the script, which may multiply it."""
        if term.requires_grad:
            term.register_hook(self._note_factor)  # type: ignore[no-untyped-call]
        return term

    def _lagging(self, parameter: Tensor) -> Tensor:
        """A head gets its gradient before the script's has reached the hidden states, so the last batch's scale counts."""
        view, scale = parameter.view_as(parameter), self._balance.scale
        if view.requires_grad and scale is not None:
            view.register_hook(lambda gradient: gradient.mul_(scale.to(gradient.device)))  # type: ignore[no-untyped-call]
        return view

    def _note_factor(self, gradient: Tensor | None) -> None:
        self._factor = gradient

    def _follow(
        self, index: int, is_first: bool, keeps_size: bool, passed_on: _Gradients, _: _Gradients
    ) -> _Gradients | None:
        if is_first:
            self._gain, self._has_company, self._pass = 1.0, False, torch._C._current_graph_task_id()
        elif not self._is_under_way or self._has_company:
            return None
        before, ours = self._ours, passed_on[index]
        self._ours = self._sent = ours
        if before is not None and ours is not None and not keeps_size:
            self._gain = self._gain * _norm(ours) / _norm(before)
        if ours is None or ours.itemsize > 2:
            return None
        # With `create_graph`, the zeros carry the graph of what they stand for.
        self._sent = ours - ours.detach() if ours.requires_grad else ours.new_zeros(()).expand_as(ours)
        return _with(passed_on, index, self._sent)

    def _meet(self, is_last: bool, is_put_off: bool, whole: Tensor | None) -> None:
        """At log-probabilities, the script's gradient is large even for a row that the student knows. So the two are
        compared before the `log_softmax`, which leaves the teachers' gradient as it is."""
        ours, sent = self._ours, self._sent
        if ours is None or sent is None or whole is None or not self._is_under_way:
            return
        if whole is sent:
            if is_last:
                self._ours = self._sent = self._balance.scale = self._balance.lowering = None
            whole.data = ours.data
            return
        if sent is not ours and sent.requires_grad:
            whole.sub_(sent)  # takes that graph out again
            self._sent = sent.detach()
        if is_put_off:
            self._has_company = True
            if sent is not ours:
                self._put_off = whole.clone()
                whole.add_(ours)
        else:
            self._ours = self._sent = None
            own = whole.sub_(sent) if sent is ours else whole
            _add_scaled(own, ours, self._scale(own, ours))

    def _without_ours(self, _: _Gradients) -> _Gradients | None:
        """What goes on through the `log_softmax`, in 16 bits."""
        own, self._put_off = self._put_off, None
        return (own,) if own is not None and self._is_under_way else None

    @torch.no_grad()
    def _scale(self, own: Tensor, ours: Tensor) -> Tensor:
        """`fmin` passes over NaN, which stands for what is not known."""
        balance, own_norm = self._balance, _norm(own)
        is_seen, one = own_norm > 0, torch.ones_like(own_norm)
        if self._plain is not None and self._factor is not None:
            plain, factor = self._plain.to(own.device) * self._gain, self._factor.to(own.device)
            balance.lowering = one.fmin(own_norm / (plain * factor.abs())).where(plain.isfinite(), one)
            is_seen |= plain.isfinite()  # a student may know its labels so well
        lowering = one if balance.lowering is None else balance.lowering.to(own.device)
        scale = lowering.fmin(MAX_RATIO * own_norm / _norm(ours)).where(is_seen, one)
        balance.scale = scale.nan_to_num(1.0)
        return scale


def _with(gradients: _Gradients, index: int, gradient: Tensor) -> _Gradients:
    return *gradients[:index], gradient, *gradients[index + 1 :]


def _add_scaled(own: Tensor, ours: Tensor, scale: Tensor) -> None:
    """Add to `own` in place."""
    are_rows = can_fuse(_add_to, own) and own.ndim > 1 and own.is_contiguous() and ours.is_contiguous()
    if not are_rows or fused(_add_to, own.flatten(0, -2), ours.flatten(0, -2), scale) is None:
        _add_to(own, ours, scale)


def _add_to(own: Tensor, ours: Tensor, scale: Tensor) -> tuple[()]:
    own.addcmul_(ours, scale)
    return ()


def _norm(gradient: Tensor) -> Tensor:
    """In float32, of which a CPU would make a whole copy."""
    if gradient.is_cpu and gradient.itemsize < 4 and gradient.ndim > 1 and gradient.is_contiguous():
        return _norm(torch.stack([_norm(part.float()) for (part,) in in_parts(gradient.flatten(0, -2))]))
    wide = torch.promote_types(gradient.dtype, torch.float32)
    norm: Tensor = torch.linalg.vector_norm(gradient, dtype=wide)
    return norm.float()


@torch.no_grad()
def plain_norm(outputs: OutputSpec, logits: Tensor, labels: Tensor) -> Tensor:
    """The norm of the gradient of `OutputSpec.label_loss` at the logits, or at the hidden states of `HeadLogits`. It is NaN
    without any labels."""
    if not outputs.are_classes:
        errors = 2 * (logits - labels) if outputs.kind == "numbers" else logits.float().sigmoid() - labels
        is_given = ~labels.isnan()
        return _norm(errors.where(is_given, 0.0)) / is_given.sum()
    logits_C = outputs.classes_last(logits)
    is_given_P = have_labels(labels, logits_C).flatten()
    logits_PC = logits_C.flatten(0, -2)
    labels_P = labels.flatten(0, -2) if labels.is_floating_point() else labels.flatten().long() * is_given_P
    if (head := as_head_logits(logits_PC)) is not None:
        norms = [_at_hidden(head[chunk], labels_P[chunk]) for chunk in chunks_of(head)]
    else:
        norms = [*by_position(_at_logits, logits_PC, labels_P)]
    return _norm(torch.cat(norms).where(is_given_P, 0.0)) / is_given_P.sum()


def _errors(logits_PC: Tensor, labels_P: Tensor) -> Tensor:
    """The gradient of each position's cross-entropy."""
    errors_PC = logits_PC.softmax(-1, dtype=torch.float32)
    if labels_P.is_floating_point():
        return errors_PC.sub_(labels_P)
    if torch.compiler.is_compiling():  # to scatter, it would have to write out all of them
        is_label_PC = torch.arange(logits_PC.shape[1], device=labels_P.device) == labels_P[:, None]
        return errors_PC - is_label_PC.float()
    return errors_PC.scatter_add_(1, labels_P[:, None], errors_PC.new_full((len(labels_P), 1), -1.0))


def _at_logits(logits_PC: Tensor, labels_P: Tensor) -> tuple[Tensor]:
    """The norm of that gradient at each position."""
    return (torch.linalg.vector_norm(_errors(logits_PC, labels_P), dim=-1),)


def _at_hidden(head_PC: HeadLogits, labels_P: Tensor) -> Tensor:
    """The norm of that gradient at each position's hidden state."""
    head_PC = head_PC.detach().requires_grad_()
    with torch.enable_grad():
        logits_PC = materialize(head_PC)
    errors_PC = _errors(logits_PC, labels_P).to(logits_PC.dtype)
    (gradient_PH,) = torch.autograd.grad(logits_PC, head_PC.hidden, errors_PC)
    norms_P: Tensor = torch.linalg.vector_norm(gradient_PH.float(), dim=-1)
    return norms_P
