"""The statistics by which the gate evaluates each teacher. They are summed on the device, and copied to the host without
synchronising.

The tensor of sums (*tally*) has a row for each teacher: the `GateCounts` of the version in use, then those of earlier
versions that were never evaluated.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from p2pcodistill.core.distributed.devices import has_arrived


class GateCounts(NamedTuple):
    """One teacher's statistics over some batches."""

    num_run: float
    """Batches that are evidence about it. Those that are not among `num_measured` had no targets."""
    num_broken: float
    """Batches on which its predictions were not finite."""
    num_measured: float
    """Batches on which its loss was compared with the student's."""
    num_predictions: float
    """The predictions in those."""
    sum_loss: float
    sum_student_loss: float

    @property
    def loss(self) -> float:
        """Its mean loss, if any was measured."""
        return self.sum_loss / self.num_measured

    @property
    def student_loss(self) -> float:
        """The student's mean loss on the same batches."""
        return self.sum_student_loss / self.num_measured


_NUM_COUNTS = len(GateCounts._fields)
NUM_COLUMNS = 2 * _NUM_COUNTS
_UNITS = 1 << 20
"""Sums travel as whole numbers of these units, so that the result does not depend on the order in which the ranks' are
added."""


def read_counts(row: Tensor) -> tuple[GateCounts, GateCounts]:
    """The counts in a row of what `GateAccumulator.take` returns: of the version in use, and of it and the earlier ones
    together."""
    numbers = row.tolist()
    own, earlier = numbers[:_NUM_COUNTS], numbers[_NUM_COUNTS:]
    return (
        GateCounts(*(number / _UNITS for number in own)),
        GateCounts(*((number + before) / _UNITS for number, before in zip(own, earlier, strict=True))),
    )


def count_as_earlier(tally: Tensor, rows: Iterable[int]) -> None:
    """From now on, counts of the versions in use belong to earlier versions."""
    for row in rows:
        tally[row, _NUM_COUNTS:] += tally[row, :_NUM_COUNTS]
        tally[row, :_NUM_COUNTS] = 0


class GateAccumulator:
    """This rank's statistics since they were last taken."""

    def __init__(self, num_rows: int, device: torch.device) -> None:
        shape = (num_rows, NUM_COLUMNS)
        self._sums = torch.zeros(shape, dtype=torch.float32, device=device)
        # Views are made once: for a small model, indexing costs as much as adding.
        self._own = self._sums[:, :_NUM_COUNTS].unbind()
        self._num_run, self._num_broken = self._sums[:, 0].unbind(), self._sums[:, 1].unbind()
        # For a transfer from a GPU: the copy, the event that signals its arrival, and the rows in it that no longer count,
        # or that belong to an earlier version by now.
        self._arriving = (
            torch.zeros(shape, dtype=torch.float32, device="cpu", pin_memory=True)
            if device.type == "cuda"
            else None
        )
        self._arrival: torch.cuda.Event | None = None
        self._cleared: set[int] = set()
        self._renewed: set[int] = set()

    def add(self, row: int, counts: Sequence[Tensor]) -> None:
        """Count a batch, given as a scalar for each field of `GateCounts`."""
        self._own[row].add_(torch.stack(list(counts)).to(self._sums.device))

    def add_unmeasured(self, row: int, is_finite: Tensor, *, has_targets: bool) -> None:
        """Count a batch on which no loss was measured. If one could have been, finite predictions are no evidence."""
        self._num_broken[row].add_((~is_finite).to(self._sums.device))
        if not has_targets:
            self._num_run[row].add_(1)

    def clear(self, row: int) -> None:
        """Forget what has been counted in this row."""
        self._sums[row] = 0.0
        self._cleared.add(row)

    def renew(self, row: int) -> None:
        """What has been counted in this row belongs to an earlier version."""
        count_as_earlier(self._sums, [row])
        self._renewed.add(row)

    def take(self) -> Tensor:
        """The counts as int64, on the CPU. Those that a device has not finished computing are returned by a later call."""
        if self._arriving is None:
            taken = self._sums.to("cpu", copy=True)
            self._sums.zero_()
        else:
            taken = self._take_arrived(self._arriving)
        return (taken.double() * _UNITS).round_().to(torch.int64)

    def _take_arrived(self, arriving: Tensor) -> Tensor:
        taken = torch.zeros_like(arriving)
        if self._arrival is not None and has_arrived(self._arrival):
            taken.copy_(arriving)
            count_as_earlier(taken, self._renewed)
            taken[list(self._cleared)] = 0.0
            self._arrival = None
        if self._arrival is None:
            arriving.copy_(self._sums, non_blocking=True)
            self._sums.zero_()
            self._arrival = torch.cuda.Event()  # type: ignore[no-untyped-call]
            self._arrival.record(torch.cuda.current_stream(self._sums.device))
            self._cleared.clear()
            self._renewed.clear()
        return taken
