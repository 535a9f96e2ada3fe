"""Checks that cached batches still give the outputs that they gave in the loop. A script's `forward` may read the loop's
variables, such as a mask.

A teacher runs on each batch immediately, and again when the loop has moved on. Unlike the student, it does not change
meanwhile. A teacher whose weights are not allocated yet (`models.unallocated`) runs on the student's weights, so its
second run has to come before the next update.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, MutableMapping
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.losses.head_logits import graph_output
from p2pcodistill.core.models.batch import CachedBatch
from p2pcodistill.core.models.compilation import eagerly
from p2pcodistill.core.models.copying import same_random_numbers, sample_of
from p2pcodistill.core.models.forward import all_tensors
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.core.validation.predictions import ROUNDING


class ReplayResult(enum.IntEnum):
    """How a later run compares with the first. Of several results, the highest counts."""

    SAME = 0
    UNKNOWN = 1
    OTHER = 2


class ReplayCheck:
    """Runs the check. Call `note` and `compare` without gradients. Errors of `forward` propagate. `needs_copy` allocates
    the teacher's weights. Set it if the last check was inconclusive, as when a loop validates other weights than it
    trains."""

    def __init__(self, bank: TeacherBank, *, needs_copy: bool = False) -> None:
        self._bank = bank
        self._name = max(bank.versions or bank.teachers, key=lambda name: bank.teachers[name].is_allocated)
        if needs_copy:
            bank.borrow(self._name)
        self.needs_student = not bank.teachers[self._name].is_allocated
        """Whether the teacher runs on the student's weights, because its own are not allocated."""
        self._weights = self._identify_weights()
        self.seen: MutableMapping[CachedBatch, tuple[Tensor, Callable[[], None]]] = WeakKeyDictionary()

    def note(self, batch: CachedBatch) -> None:
        """Run the teacher on the loop's current batch, and store a sample of its logits."""
        with same_random_numbers(self._bank.device) as rewind:
            self.seen[batch] = self._some_logits(batch, follows=not self.seen), rewind

    def compare(self) -> ReplayResult:
        """Run the teacher again on the batches that are still cached, and compare the logits. The result is `UNKNOWN` if
        the weights have changed, or if all logits are 0, as with a zero-initialised last layer."""
        seen = [*self.seen.items()]
        if self._identify_weights() != self._weights:
            return ReplayResult.UNKNOWN
        differs = is_conclusive = False
        for batch, (before, rewind) in seen:
            with same_random_numbers(self._bank.device):
                rewind()
                now = self._some_logits(batch, follows=False)
            share = max(ROUNDING, 2 * torch.finfo(before.dtype).eps)
            noise = share * float(before.abs().median().clamp_max(1))
            differs |= now.shape != before.shape or not torch.allclose(now, before, share, noise)
            is_conclusive |= bool(before.any())
        return ReplayResult.OTHER if differs else ReplayResult.SAME if is_conclusive else ReplayResult.UNKNOWN

    def close(self) -> None:
        """End the check, and free the memory that it used."""
        self.seen.clear()
        self._bank.give_back(self._name)

    def _identify_weights(self) -> object:
        teacher = self._bank.teachers[self._name]
        if teacher.unallocated is None or teacher.is_allocated:
            return teacher.version
        samples = [
            sample_of(each).float().nan_to_num().sum() for each in teacher.unallocated.shared_tensors()
        ]
        return torch.stack([each.to(samples[0].device) for each in samples]).tolist() if samples else []

    def _some_logits(self, batch: CachedBatch, *, follows: bool) -> Tensor:
        # Run eagerly: compiled code could overwrite the logits that the script has just passed, and rounds differently.
        with batch.opened() as (inputs, _, _):
            logits = eagerly(lambda: self._bank.runner.dry_run(inputs, self._name, follows=follows))
        return sample_of(full_tensor(all_tensors(graph_output(logits))[0])).nan_to_num(0, 0, 0)
