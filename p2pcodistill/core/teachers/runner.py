"""Runs the forward passes of teachers.

A teacher runs in eval mode and without gradients: if it updated its batch norm statistics, or kept its own, it would not
be the model that the neighbour has saved. It is compiled like the student (`models.compilation`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.models.compilation import CompiledCalls, allow_more_graphs, compile_parts_like
from p2pcodistill.core.models.copying import same_random_numbers
from p2pcodistill.core.models.device_memory import HalfPrecisionBudget
from p2pcodistill.core.models.forward import Forward, State, own_containers
from p2pcodistill.core.models.half_precision import Autocast, autocast_of
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.teachers.slot import Teacher, TeacherArchitecture


class TeacherRunner:
    """Calls the script's `forward` on the models in `slots`, and keeps the recurrent state of each between batches.

    `architecture` is that of the `student`, and `device` is where the teachers are. `budget` limits the memory of matrices
    that turn out to need full precision.
    """

    def __init__(
        self,
        slots: Mapping[str, Teacher],
        forward: Forward,
        student: ModelPart,
        architecture: TeacherArchitecture | None,
        device: torch.device,
        budget: HalfPrecisionBudget,
    ) -> None:
        self._slots, self._forward, self._budget = slots, forward, budget
        self._student, self._architecture, self._device = student, architecture, device
        self.carries_state = False
        """Whether any model has returned a state in its `dry_run`."""
        self._compiled = CompiledCalls()
        self._autocasts: dict[int, Autocast] = {}
        """By the id of an architecture: the autocast under which its half-precision weights have been tested."""

    def prepare(self, inputs: Any, name: str) -> Tensor:
        """Make the first `dry_run` for this teacher's architecture, on a training batch and without gradients. It
        determines which matrices can stay in half precision, and compiles the modules that are compiled in the student.
        Raises TeachersTooLargeError if the other matrices do not fit into memory."""
        teacher, student = self._slots[name], self._student.module
        alike = [each for each in self._slots.values() if each.kind is teacher.kind]
        allow_more_graphs()
        state: State = None

        def run() -> Tensor:
            nonlocal state
            with same_random_numbers(self._device):
                logits, state = self._from_no_state(teacher, teacher.part.module, inputs)
            return logits

        def run_with_state() -> None:
            """Run the batch again with the recurrent state, since some matrices are only used then. Errors are ignored,
            because a batch need not be a valid continuation of itself."""
            if state is not None:
                with same_random_numbers(self._device), contextlib.suppress(Exception):
                    self._forward(teacher.part.module, own_containers(inputs), state)

        logits, halved = teacher.halves.try_out(run, run_with_state)
        self._autocasts[id(teacher.kind)] = autocast_of(self._device)
        self._budget.keep_only([each.halves for each in alike], halved)
        teacher.rest()
        is_compiled = self._compiled.follow(student)
        for each in (
            alike if teacher.kind is self._architecture else ()
        ):  # the script may have compiled blocks since `join`
            is_compiled |= compile_parts_like(student, each.part.module)
        if is_compiled and teacher.is_allocated:
            del logits
            return teacher.halves.run(lambda: self._compiled.run(teacher.part.module, run))
        return run() if logits is None else logits

    def dry_run(self, inputs: Any, name: str, *, follows: bool = True) -> Tensor:
        """Return a teacher's logits without a recurrent state, whether or not a checkpoint is loaded. Its carried state
        is left unchanged. `follows` is passed to `UnallocatedCopy.runnable`."""
        teacher = self._slots[name]
        module = self._runnable(teacher)
        return teacher.halves.run(lambda: self._from_no_state(teacher, module, inputs, follows=follows))[0]

    def _from_no_state(
        self, teacher: Teacher, module: nn.Module, inputs: Any, *, follows: bool = True
    ) -> tuple[Tensor, State]:
        with (
            contextlib.nullcontext()
            if teacher.unallocated is None
            else teacher.unallocated.runnable(follows=follows)
        ):
            logits, state = self._forward(module, own_containers(inputs), None)
        self.carries_state |= state is not None
        return full_tensor(logits), state

    def _runnable(self, teacher: Teacher) -> nn.Module:
        """Return the teacher's model. It stays in half precision only if the current autocast is the one under which that
        was tested."""
        key = id(teacher.kind)
        is_as_tried = key in self._autocasts and self._autocasts[key] == autocast_of(self._device)
        return teacher.rest() if is_as_tried else teacher.module

    def predict(self, inputs: Any, names: Collection[str]) -> dict[str, Tensor]:
        """The logits of the copies with these names, which must have their weights. Advances their carried states.

        The carried states of the others are dropped, as they would not fit the next batch.
        """
        logits = {}
        for name, teacher in self._slots.items():
            if name in names:
                logits[name] = self._advance(teacher, inputs)
            else:
                teacher.state = None
        return logits

    @torch.no_grad()
    def _advance(self, teacher: Teacher, inputs: Any) -> Tensor:
        module = self._runnable(teacher)

        def run() -> tuple[Tensor, State]:
            return self._forward(module, own_containers(inputs), teacher.state)

        logits, teacher.state = teacher.halves.run(lambda: self._compiled.run(module, run))
        return full_tensor(logits)

    @torch.no_grad()
    def predict_stateless(self, name: str, inputs: Any, forward: Forward) -> Tensor:
        """The logits of a teacher on other inputs than the training batch. Its carried state is neither used nor changed."""
        teacher = self._slots[name]
        module = self._runnable(teacher)
        return full_tensor(teacher.halves.run(lambda: forward(module, own_containers(inputs), None))[0])

    def forget_state(self, name: str) -> None:
        """Reset a teacher's recurrent state, which broken weights may have corrupted."""
        self._slots[name].state = None
