"""The global model as one site knows it: the start, and the sum of the contributions that it holds."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

import torch
from torch import Tensor

from p2pcodistill.checkpoint.codec.reference import raw_bytes
from p2pcodistill.strategies.global_model.contribution import Contribution, Note, rms
from p2pcodistill.strategies.global_model.shares import (
    MAX_PROGRESS_RATIO,
    find_diverged,
    largest_progress,
    usual_progress,
)


class Total:
    """Follows the contributions of all members. Taking one is one pass over the weights, however many members there are."""

    def __init__(self, start_N: Tensor) -> None:
        self._start_N, self._start_rms = start_N, rms(start_N)
        self.held: dict[str, Contribution] = {}
        self._progress: dict[str, tuple[Note, float]] = {}
        self.left_out: dict[str, str] = {}
        """The members whose training has diverged, each with the evidence."""
        self.counted: dict[str, Contribution] = {}
        """The contributions that are part of the global model, in the order of the members' names."""
        self.weights_N = start_N.clone()
        """The global model. Its last bits depend on the order of arrivals; those of `exact` do not."""

    def put(self, member: str, contribution: Contribution | None) -> bool:
        """Replace what is held of `member`; None takes it out. Returns whether the global model has changed."""
        before = self.counted
        if contribution is None:
            self.held.pop(member, None)
            self._progress.pop(member, None)
        else:
            self.held[member] = contribution
            self._progress[member] = contribution.note, largest_progress(contribution)
        # Comparing each member with all others takes the square of their number, and is rarely needed.
        moved = [largest for _, largest in self._progress.values() if largest > 0]
        are_alike = not moved or max(moved) <= MAX_PROGRESS_RATIO * min(moved)
        self.left_out = {} if are_alike else find_diverged(self._progress, start_rms=self._start_rms)
        after = self.counted = {
            name: self.held[name] for name in sorted(self.held) if name not in self.left_out
        }
        if before.keys() != after.keys():  # subtracting a huge contribution would leave its rounding errors
            self.weights_N = self.exact()
            return True
        if member not in after or torch.equal(before[member].amounts_N, after[member].amounts_N):
            return False
        self.weights_N += after[member].amounts_N.float() - before[member].amounts_N
        return True

    def usual_progress(self, member: str, num_exchanges: int) -> float:
        """How far the members other than `member` move in an interval; infinite if that is not known."""
        others = [known for name, known in self._progress.items() if name != member]
        return usual_progress(others, num_exchanges=num_exchanges, start_rms=self._start_rms)

    def exact(self) -> Tensor:
        """The global model, added up in one fixed order, so that it has the same bits on every machine."""
        total_N = torch.zeros_like(self._start_N)
        for contribution in self.counted.values():
            total_N += contribution.amounts_N.float()
        return total_N + self._start_N

    def buffers(self) -> dict[str, Tensor]:
        """The buffers of the global model: the members' mean by weight, or for whole numbers those of the first member."""
        counted = [*self.counted.values()]
        trained = [each for each in counted if each.note.num_exchanges] or counted
        total_weight = sum(each.note.weight for each in trained)
        means = {}
        for name, first in trained[0].buffers.items() if trained else ():
            if not first.is_floating_point() or all(
                torch.equal(first, each.buffers[name]) for each in trained
            ):
                means[name] = first
                continue
            mean = torch.zeros_like(first, dtype=torch.float64)
            for each in trained:
                mean += each.buffers[name].double() * (each.note.weight / total_weight)
            means[name] = mean.to(first.dtype)
        return means


def digest_of(weights_N: Tensor, buffers: Mapping[str, Tensor]) -> str:
    """The name of a global model: the beginning of the SHA-256 of its trained weights and its buffers."""
    digest = hashlib.sha256()
    for tensor in (weights_N, *(buffers[name] for name in sorted(buffers))):
        digest.update(raw_bytes(tensor).numpy().data)
    return digest.hexdigest()[:16]
