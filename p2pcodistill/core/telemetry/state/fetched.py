"""Computes the compression ratio of a site's downloads: the raw fp16 size of the teachers' checkpoints that it has
loaded, divided by the bytes that it has downloaded."""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from dataclasses import dataclass, field

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FrameFetched
from p2pcodistill.core.telemetry.training_events import TeacherSwapped

_MAX_UNLEARNT = 256


@dataclass(slots=True)
class Fetched:
    """The downloads from one teacher: the bytes of its compressed checkpoints (*frames*), resent ones included, and how
    many of its versions were both downloaded and loaded."""

    num_bytes: int = 0
    num_learnt_versions: int = 0
    _unlearnt: list[tuple[int, int]] = field(default_factory=list)
    """A heap of the versions, as (incarnation, step), that were fetched after the last one that was learnt from."""

    def learn(self, version: tuple[int, int]) -> None:
        """`version` was learnt from, which may have been in the store already."""
        was_fetched = False
        while self._unlearnt and self._unlearnt[0] <= version:
            was_fetched |= heapq.heappop(self._unlearnt) == version
        self.num_learnt_versions += was_fetched

    def add(self, version: tuple[int, int], num_bytes: int) -> None:
        """A frame that leads to `version` was fetched."""
        heapq.heappush(self._unlearnt, version)
        if len(self._unlearnt) > _MAX_UNLEARNT:  # nothing of this teacher is ever learnt from
            heapq.heappop(self._unlearnt)
        self.num_bytes += num_bytes


def note_fetched(fetched: dict[str, Fetched], event: Event) -> None:
    """Add what `event` says of a teacher; other events change nothing."""
    match event:
        case FrameFetched():
            num_bytes = event.num_bytes + event.num_resent_bytes
            fetched.setdefault(event.origin, Fetched()).add((event.incarnation, event.step), num_bytes)
        case TeacherSwapped():
            fetched.setdefault(event.teacher, Fetched()).learn((event.incarnation, event.teacher_step))


def fp16_ratio(num_fp16_bytes: int | None, fetched: Iterable[Fetched]) -> float | None:
    """How many times smaller than as raw fp16 the checkpoints that were learnt from travelled. As raw fp16, each takes
    `num_fp16_bytes`. None if nothing was learnt from yet, or if that size is unknown."""
    fetched = list(fetched)
    num_versions = sum(of.num_learnt_versions for of in fetched)
    num_bytes = sum(of.num_bytes for of in fetched)
    return (
        num_fp16_bytes * num_versions / num_bytes if num_fp16_bytes and num_versions and num_bytes else None
    )
