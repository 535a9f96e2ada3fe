"""Finds the rearrangement that the training loop applies to the model's outputs, such as `.view(-1, classes)` or
`.transpose(0, 1)`, so that the teachers' outputs get the same.

The rearrangement is the *tail* of the student's autograd graph: its last operations, from a tensor with the shape of the
teacher's outputs onwards (`models.rearrangement`). If two axes have the same size, several tails may match, since the
model may have transposed these axes itself. To see which permutations belong to the model, the student then runs an extra
forward pass. A student that cannot run between its forward and backward pass, such as a sharded one, gets a forward hook
for its next pass instead.

`checks.same_batch` stops the run if the values show a transposition that this module has missed.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from p2pcodistill.core.models.compilation import compiler_stance
from p2pcodistill.core.models.copying import isolated_eval, same_random_numbers
from p2pcodistill.core.models.forward import all_tensors, forward_stateless, own_containers
from p2pcodistill.core.models.hooks import add_forward_hook
from p2pcodistill.core.models.rearrangement import Permute, Rearrangement, rearrangements_of
from p2pcodistill.core.strategies.base import Batch, Context


class LoopLayout:
    """Finds the rearrangements in one rank's training batches."""

    def __init__(self, context: Context) -> None:
        self._context = context
        # For each kind of graph, how many of its permutations belong to the training loop.
        self._num_permutations: dict[Hashable, int] = {}
        # The forward hook, and the logits of the batch at which it was registered.
        self._hook: tuple[RemovableHandle, weakref.ref[Tensor]] | None = None

    def find(self, theirs: Tensor, batch: Batch, *, is_cut: bool) -> Rearrangement | None:
        """Return the rearrangement for a teacher's outputs `theirs` on the `batch`, or on its first examples if it
        `is_cut`. The result is the identity if no tail matches, and None if it is only known after the student's next
        forward pass."""
        tails = [*rearrangements_of(batch.logits)]
        fitting = {
            len(tail.permutations): tail  # the shortest, since further reshapes would change nothing
            for tail in reversed(tails)
            if len(tail.start) == theirs.ndim and tail.start[is_cut:] == theirs.shape[is_cut:]
        }
        if not fitting:
            return Rearrangement()
        permutations = tails[-1].permutations
        kind = permutations, theirs.ndim
        if len(fitting) == 1:
            return self._settle(kind, fitting, min(fitting))
        if kind in self._num_permutations:
            return self._settle(kind, fitting, self._num_permutations[kind])
        if (outputs := self._run_student(batch)) is not None:
            return self._settle(kind, fitting, _count_loop_permutations(permutations, outputs))
        if self._hook is None and self._can_hook:
            self._hook_next_pass(kind, fitting, permutations, batch.logits)
        if self._hook is not None and self._hook[1]() is batch.logits:
            return None
        self._remove_hook()  # the hook was never called, which happens in compiled code
        return self._settle(kind, fitting, min(fitting))

    def _settle(self, kind: Hashable, fitting: Mapping[int, Rearrangement], count: int) -> Rearrangement:
        found = self._context.gate.rearrangement = fitting.get(count, fitting[min(fitting)])
        self._num_permutations[kind] = len(found.permutations)
        return found

    def _run_student(self, batch: Batch) -> Tensor | None:
        """Run `forward` on the student, and return its outputs with their autograd graph, or None if that is not
        possible. It runs in eval mode, in which an unsharded model makes no collective calls."""
        context, outputs = self._context, None
        if context.teachers.student.can_run_before_backward:
            with (
                contextlib.suppress(Exception),  # the script's `forward` may fail on the student
                same_random_numbers(context.teachers.device),
                compiler_stance("force_eager"),
                isolated_eval(context.model, keeps_hooks=False),
                torch.enable_grad(),
            ):
                outputs, _ = context.forward(context.model, own_containers(batch.inputs), None)
        return outputs if isinstance(outputs, Tensor) else None

    @property
    def _can_hook(self) -> bool:
        """Whether a forward hook can be used. It would miss what a custom `forward=` does to the outputs, and TorchScript
        modules do not support hooks."""
        context = self._context
        return context.forward is forward_stateless and not isinstance(context.model, torch.jit.ScriptModule)

    def _hook_next_pass(
        self,
        kind: Hashable,
        fitting: Mapping[int, Rearrangement],
        permutations: Sequence[Permute],
        logits: Tensor,
    ) -> None:
        num_axes = len(fitting[min(fitting)].start)

        def hook(_model: nn.Module, _inputs: Any, returned: Any) -> None:
            if torch.compiler.is_compiling() or not torch.is_grad_enabled():
                return
            parts = returned.get("logits", returned) if isinstance(returned, Mapping) else returned
            if outputs := [each for each in all_tensors(parts) if each.ndim == num_axes]:
                self._remove_hook()
                self._settle(kind, fitting, _count_loop_permutations(permutations, outputs[0]))

        self._hook = add_forward_hook(self._context.model, hook), weakref.ref(logits)

    def _remove_hook(self) -> None:
        if self._hook is not None:
            self._hook[0].remove()
        self._hook = None


def _count_loop_permutations(permutations: Sequence[Permute], outputs: Tensor) -> int:
    """Return how many of the `permutations` in the logits' graph come after the model's `outputs`, and so belong to the
    training loop. Compiled code may hide the model's first permutations from that graph."""
    *_, of_model = (tail.permutations for tail in rearrangements_of(outputs))
    shown = (of_model[start:] for start in range(len(of_model) + 1))
    return len(permutations) - next(len(own) for own in shown if own == tuple(permutations[: len(own)]))


def suggested_forward(theirs: torch.Size, own: torch.Size) -> str:
    """Return the code of a `forward=` that turns outputs of the shape `theirs` into logits of the shape `own`, for use in
    an error message. It is empty if there is no obvious conversion."""
    if sorted(theirs) == sorted(own):
        left = [*range(len(theirs))]
        axes = [left.pop([theirs[axis] for axis in left].index(length)) for length in own]
        return forward_with(f".permute({', '.join(map(str, axes))})")
    if theirs.numel() == own.numel() and len(own) in (1, 2):
        return forward_with(f".reshape(-1, {own[1]})" if len(own) == 2 else ".flatten()")
    return ""


def forward_with(change: str) -> str:
    """Return the code of a `forward=` that appends the method calls in `change` to the model's outputs, for a message."""
    return f"forward=lambda model, inputs, state: (model(inputs){change}, None)"
