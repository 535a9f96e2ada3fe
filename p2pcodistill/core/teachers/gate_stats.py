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
    """The number of batches that count as evidence. Those that are not in `num_measured` had no targets."""
    num_broken: float
    """The number of batches on which the teacher's predictions were not finite."""
    num_measured: float
    """The number of batches on which the teacher's loss was compared with the student's."""
    num_predictions: float
    """The number of predictions in the measured batches."""
    sum_loss: float
    sum_student_loss: float

    @property
    def loss(self) -> float:
        """The teacher's mean loss. It requires at least one measured batch."""
        return self.sum_loss / self.num_measured

    @property
    def student_loss(self) -> float:
        """The student's mean loss on the same batches."""
        return self.sum_student_loss / self.num_measured


_NUM_COUNTS = len(GateCounts._fields)
NUM_COLUMNS = 2 * _NUM_COUNTS
_UNITS = 1 << 20
"""The sums are scaled by this factor and reduced as integers, so that the result does not depend on the order in which
the ranks are added."""


def read_counts(row: Tensor) -> tuple[GateCounts, GateCounts]:
    """Parse one row of the result of `GateAccumulator.take`. Returns the counts of the version in use, and those of that
    version and the earlier ones together."""
    numbers = row.tolist()
    own, earlier = numbers[:_NUM_COUNTS], numbers[_NUM_COUNTS:]
    return (
        GateCounts(*(number / _UNITS for number in own)),
        GateCounts(*((number + before) / _UNITS for number, before in zip(own, earlier, strict=True))),
    )


def count_as_earlier(tally: Tensor, rows: Iterable[int]) -> None:
    """In these `rows`, move the counts of the version in use to the columns of the earlier versions."""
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
        # The state of an asynchronous copy from a GPU: the pinned buffer, the event that signals completion, and the rows
        # that have been cleared or renewed since the copy began.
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
        """Count a batch on which no loss was measured. If it had targets, it only counts if the predictions were not
        finite."""
        self._num_broken[row].add_((~is_finite).to(self._sums.device))
        if not has_targets:
            self._num_run[row].add_(1)

    def clear(self, row: int) -> None:
        """Reset the counts in this row."""
        self._sums[row] = 0.0
        self._cleared.add(row)

    def renew(self, row: int) -> None:
        """Attribute the counts in this row to an earlier version, because a newer one has been loaded."""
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
