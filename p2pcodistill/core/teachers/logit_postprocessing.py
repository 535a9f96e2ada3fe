"""Applies the training loop's post-processing of the student's logits to the teachers' logits, too: a temperature, a
margin, a soft cap or a mask.

    teacher's logits = steps(teacher's outputs) + (student's logits - steps(student's outputs))

The steps are read from the autograd graph of each batch (`models.logit_transforms`), so they may be learnt, or differ
between examples. A forward hook marks where the model ends and the loop's operations begin. It is only registered if the
logits may have been post-processed, and takes effect from the next batch on. This needs no extra forward pass, and
nothing synchronises with the device.
"""

from __future__ import annotations

import collections
import contextlib
import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree
from torch.utils.hooks import RemovableHandle

from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.losses.head_logits import HeadLogits, gather_like
from p2pcodistill.core.losses.masks import are_masked, masked_like
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.models.compilation import compiler_stance
from p2pcodistill.core.models.copying import same_random_numbers
from p2pcodistill.core.models.forward import Forward, forward_stateless, own_containers
from p2pcodistill.core.models.hooks import add_attribute, add_forward_hook, remove_attribute
from p2pcodistill.core.models.logit_transforms import (
    COMPILED,
    Edge,
    ElementwiseOp,
    apply_ops,
    edge_of,
    is_compiled,
    is_from_layer,
    last_operations,
    origin_of,
    trace_transform,
)
from p2pcodistill.core.models.rearrangement import Rearrangement, argument_mover
from p2pcodistill.core.models.subclasses import strip_metadata

_NUM_CALLS = 4
"""The number of recent model calls to remember. A loop may call its model on several augmented views of a batch before it
passes the logits of one."""
_NUM_RATIOS = 4096
_CHANGED = -1
"""A value that `Tensor._version` never has. It marks a tensor as modified in place."""


class TraceState(enum.Enum):
    """What has been traced of the path from the model's outputs to the logits of a batch."""

    UNCHANGED = enum.auto()
    FOLLOWED = enum.auto()
    NEXT_TIME = enum.auto()
    HIDDEN = enum.auto()


@dataclass(frozen=True, slots=True)
class BatchPostprocessing:
    """The post-processing by which the loop has computed the student's `logits` in one batch. The default is the
    identity."""

    logits: Tensor | HeadLogits | None = None
    sight: TraceState = TraceState.UNCHANGED
    may_mask: bool = False
    steps: tuple[ElementwiseOp, ...] = ()
    outputs: Tensor | None = None
    """The model's outputs before the post-processing, if they are known."""
    is_shifted: bool = False
    """Whether the logits differ from the result of applying the `steps` to the `outputs`."""

    def lasting_steps(self, outputs: OutputSpec) -> tuple[ElementwiseOp, ...]:
        """Return the operations that also apply to other batches, such as validation batches. Per-example margins and
        additive priors are left out, but the mean shift of regression outputs is included."""
        if not isinstance(self.logits, Tensor):
            return ()
        is_flat = self.logits.ndim < 2
        shapes = [each.shape for step in self.steps for each in step.tensors]
        if any(shape.numel() > (1 if is_flat else shape[-1:].numel()) for shape in shapes):
            return ()
        if outputs.kind != "numbers" or not self.is_shifted or self.outputs is None:
            return self.steps
        with torch.no_grad():
            shifts = self.logits - apply_ops(self.steps, self.outputs)
        return *self.steps, ElementwiseOp(
            torch.add, (shifts.mean() if is_flat else shifts.flatten(0, -2).mean(0),)
        )

    def of(self, theirs: Any, own: Tensor, *, is_copy: bool = True) -> Any:
        """Apply this post-processing to another model's outputs `theirs`. The result has the form of `own`, which is the
        student's gathered logits, or their first rows."""
        if self.logits is None:
            return gather_like(theirs, own)
        with torch.no_grad():
            if isinstance(self.logits, HeadLogits):
                return gather_like(_with_head_of(self.logits, theirs, is_copy=is_copy), own)
            theirs = gather_like(theirs, own)
            if theirs.shape != own.shape:
                return theirs  # the loss function raises an error for this
            theirs = apply_ops(self.steps, theirs.to(own.dtype))
            if self.is_shifted and self.outputs is not None:
                before = apply_ops(self.steps, full_tensor(self.outputs)[: len(own)].to(own.dtype))
                # Where the model itself masks a class, the difference is NaN. It is set to 0, since teachers mask that
                # class themselves.
                theirs = (own - before).nan_to_num_(0.0, 0.0, -torch.inf).add_(theirs)
            return masked_like(own, theirs) if self.may_mask else theirs


def _with_head_of(own: HeadLogits, theirs: Any, *, is_copy: bool) -> Any:
    """Apply the mask in the student's bias, and its `transform`, to a teacher's `HeadLogits`. The `transform` is only
    applied to a copy of the student, since it may not suit another architecture."""
    if not isinstance(theirs, HeadLogits):
        return theirs
    theirs = theirs.gathered()
    if own.bias is not None:
        own_bias = full_tensor(own.bias.detach()).to(theirs.weight)
        bias = torch.zeros_like(own_bias) if theirs.bias is None else theirs.bias
        theirs = replace(theirs, bias=masked_like(own_bias, bias))
    return replace(theirs, transform=own.transform) if is_copy and theirs.transform is None else theirs


def _factor_between(before: Tensor, after: Tensor) -> ElementwiseOp:
    """Estimate the scale factor from `before` to `after` as the median of their ratios. Elements that were overwritten
    are treated as a shift later."""
    own, theirs = (each.reshape(-1)[:: 1 + each.numel() // _NUM_RATIOS].float() for each in (after, before))
    ratios = (own / theirs).masked_fill(are_masked(own) | (theirs == 0), torch.nan)
    return ElementwiseOp(torch.mul, (ratios.nanmedian().nan_to_num(1.0),))


class _Call(NamedTuple):
    """The output of one model call, and the autograd edge and version counter that each of its tensors had at that
    time."""

    output: Any
    tensors: list[tuple[Tensor, Edge, int]]

    @classmethod
    def of(cls, output: Any) -> _Call:
        return cls(output, [(leaf, edge_of(leaf), leaf._version) for leaf in _trained_in(output)])

    @classmethod
    def of_compiled(cls, output: Any, given: Any) -> _Call:
        """Reconstruct a call after it has run, since no autograd graph is visible inside compiled code. `given` is what
        the loop received: the output, or a copy of it."""
        tensors = []
        for (tensor, edge, version), its in zip(cls.of(output).tensors, _trained_in(given), strict=True):
            if its is tensor:
                tensors.append((tensor, edge, version if last_operations(its) == (COMPILED,) else _CHANGED))
            else:
                tensors.append((tensor, origin_of(its, is_compiled) or edge, version))
        return cls(output, tensors)

    @property
    def is_overwritten(self) -> bool:
        return any(tensor._version != version for tensor, _, version in self.tensors)


def _is_trained(leaf: Any) -> bool:
    return isinstance(leaf, Tensor) and leaf.requires_grad and leaf.ndim > 0


def _trained_in(output: Any) -> list[Tensor]:
    return [leaf for leaf in pytree.tree_leaves(output) if _is_trained(leaf)]


class _Hook:
    """A forward hook that records the model's latest outputs."""

    def __init__(self) -> None:
        self.gives_copies = False
        """Whether the hook returns clones of the outputs, which is needed if the loop modifies them in place."""
        self._calls: collections.deque[_Call] = collections.deque(maxlen=_NUM_CALLS)
        self._compiled: tuple[Any, Any] | None = None

    def __call__(self, model: nn.Module, inputs: Any, output: Any) -> Any:
        if not torch.is_grad_enabled():
            return None
        given = pytree.tree_map_only(_is_trained, torch.clone, output) if self.gives_copies else output
        if torch.compiler.is_compiling():  # anything more would cause a graph break
            self._compiled = output, given
        else:
            self._calls.append(_Call.of(output))
        return given if self.gives_copies else None

    def take(self) -> list[_Call]:
        calls = [*self._calls, *([_Call.of_compiled(*self._compiled)] if self._compiled else ())]
        self._calls.clear()
        self._compiled = None
        return calls


class _ModelStub:
    """A stub that replaces the model in the script's `forward`. It can be called once, and returns a recorded output. The
    model's methods and submodules cannot be called through it."""

    def __init__(self, model: nn.Module, output: Any) -> None:
        self._model, self._outputs = model, [output]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._outputs.pop()

    def __getattr__(self, name: str) -> Any:
        if callable(value := getattr(self._model, name)):
            raise TypeError(f"{name} cannot be called here")
        return value


class PostprocessingTracker:
    """Traces the post-processing in one rank's training batches. It only adds a hook to the `model` once the logits of a
    batch may have been post-processed."""

    def __init__(self, model: nn.Module, forward: Forward) -> None:
        self._model, self._forward = model, forward
        self._hook = _Hook()
        self._handle: RemovableHandle | None = None
        # The results for graphs that need no further tracing, keyed by their last operations.
        self._settled: dict[tuple[str, ...], TraceState] = {}
        self._has_traced = self._has_stub_worked = False
        self._has_given_up = False

    def follow(
        self, logits: Any, inputs: Any, outputs: OutputSpec, layout: Rearrangement
    ) -> BatchPostprocessing:
        """Trace the post-processing that produced the `logits` of a training batch. The loop's rearrangement, `layout`,
        is not part of the result."""
        calls = self._hook.take()
        if outputs.kind == "none" or not logits.ndim:
            return BatchPostprocessing()
        if isinstance(logits, HeadLogits):
            return BatchPostprocessing(logits, TraceState.HIDDEN)
        if is_from_layer(logits):
            return BatchPostprocessing()
        change = BatchPostprocessing(logits, TraceState.HIDDEN, may_mask=outputs.kind != "numbers")
        operations = last_operations(logits)
        if operations in ((), (COMPILED,)):
            return replace(change, sight=TraceState.UNCHANGED)
        if self._has_given_up or operations in self._settled:
            return replace(change, sight=self._settled.get(operations, TraceState.HIDDEN))
        if self._needs_hook(calls, operations):
            return replace(change, sight=TraceState.NEXT_TIME)
        change = self._trace(change, logits, inputs, calls, layout)
        self._has_traced |= change.sight is TraceState.FOLLOWED
        if not self._has_traced:
            self._settled[operations] = change.sight
            self.close()
        return change

    def _needs_hook(self, calls: list[_Call], operations: tuple[str, ...]) -> bool:
        """Register or adjust the hook if it cannot record this model's outputs yet. Returns whether it did, in which case
        tracing has to wait for the next batch."""
        if self._sets_hook():
            return True
        if not calls and operations[-1] == COMPILED and self._handle and "forward" not in vars(self._model):
            # Compiled code that has inlined the model's call ignores a hook that is added later. Setting `forward` on the
            # instance forces a recompilation.
            add_attribute(self._model, "forward", self._model.forward)
            return True
        if not self._hook.gives_copies and any(call.is_overwritten for call in calls):
            self._hook.gives_copies = True
            return True
        return False

    def _sets_hook(self) -> bool:
        if self._handle is not None or isinstance(self._model, torch.jit.ScriptModule):  # no hook support
            return False
        self._handle = add_forward_hook(self._model, self._hook)
        return True

    def _trace(
        self,
        hidden: BatchPostprocessing,
        logits: Tensor,
        inputs: Any,
        calls: list[_Call],
        layout: Rearrangement,
    ) -> BatchPostprocessing:
        starts = {edge: (call, tensor) for call in calls for tensor, edge, _ in call.tensors}
        if (route := trace_transform(logits, starts.__contains__, argument_mover(logits))) is None:
            return hidden
        if not (route.steps or route.is_shifted or route.lacks_factor):
            return replace(hidden, sight=TraceState.UNCHANGED)
        result, start = self._as_teacher(*starts[route.start], inputs)
        if result is None or (of_forward := trace_transform(result, lambda edge: edge == start)) is None:
            return hidden
        # The script's `forward` already post-processes the teachers' outputs.
        if num_own := len(of_forward.steps) + of_forward.lacks_factor:
            has_more = len(route.steps) + route.lacks_factor > num_own
            return hidden if has_more else replace(hidden, sight=TraceState.UNCHANGED)
        result = layout.to_shape(result, logits.shape)
        is_aligned = result.shape == logits.shape and of_forward.is_picked == route.is_picked
        steps = route.steps
        if route.lacks_factor:
            if not is_aligned:
                return hidden
            steps += (_factor_between(apply_ops(steps, result.detach()), logits.detach()),)
        return replace(
            hidden,
            sight=TraceState.FOLLOWED,
            steps=steps,
            outputs=result.detach() if is_aligned else None,
            is_shifted=route.is_shifted or route.lacks_factor,
        )

    def _as_teacher(self, call: _Call, tensor: Tensor, inputs: Any) -> tuple[Tensor | None, Edge]:
        """Pass the recorded output of a `call` through the script's `forward`, as happens to a teacher's output. Returns
        the result, or None on failure, and the autograd edge of `tensor` in the new graph.

        The first time, `forward` gets clones, since it might modify its tensors in place."""
        keep: Callable[[Tensor], Tensor] = (
            Tensor.detach if self._has_stub_worked else lambda each: each.detach().clone()
        )
        apart = {id(each): keep(strip_metadata(each)).requires_grad_() for each, _, _ in call.tensors}
        output = pytree.tree_map(lambda leaf: apart.get(id(leaf), leaf), call.output)
        start, result = edge_of(apart[id(tensor)]), None
        versions = [each._version for each in apart.values()]
        # `forward` may call submodules, which the stub refuses.
        with contextlib.suppress(Exception), contextlib.ExitStack() as stack:
            if self._forward is not forward_stateless:
                stack.enter_context(same_random_numbers(tensor.device))
                stack.enter_context(compiler_stance("force_eager"))
            stub: Any = _ModelStub(self._model, output)
            result = self._forward(stub, own_containers(inputs), None)[0]
        is_intact = versions == [each._version for each in apart.values()]
        self._has_stub_worked = is_intact and isinstance(result, Tensor)
        return result if self._has_stub_worked else None, start

    def end_update(self) -> None:
        """Release the recorded outputs that `follow` has not consumed."""
        self._hook.take()

    def give_up(self) -> None:
        """Stop tracing. From now on, only the loop's masks are applied to teachers."""
        self._has_given_up = True
        self.close()

    def state_dict(self) -> dict[str, bool]:
        """Return the state of the hook, so that the first batch after a restart can be traced like any other."""
        return {
            "has_hook": self._handle is not None,
            "gives_copies": self._hook.gives_copies,
            "has_given_up": self._has_given_up,
        }

    def load_state_dict(self, state: Mapping[str, bool]) -> None:
        """Restore the state that `state_dict` returned."""
        self._hook.gives_copies, self._has_given_up = state["gives_copies"], state["has_given_up"]
        if state["has_hook"]:
            self._sets_hook()

    def close(self) -> None:
        """Remove the hook from the model. A later batch may register it again."""
        if self._handle is not None:
            self._handle.remove()
        remove_attribute(self._model, "forward")
        self._handle = None
        self._hook.take()
