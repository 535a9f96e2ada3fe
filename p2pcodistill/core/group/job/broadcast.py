"""Broadcasts teachers' compressed checkpoints (*frames*) to the ranks of a user-launched job, which share no file system
with their node or with each other.

Rank 0 fetches a frame from the node and broadcasts it, still encoded, over a gloo group that only the decoding threads
use. These threads get the same checkpoints in the same order, because the ranks agree on them. A rank holds one frame at
a time, in memory.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence

import torch.distributed as dist

from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.distributed.background import BackgroundGroup
from p2pcodistill.core.group.job.link import JobLink
from p2pcodistill.core.group.receiving import NotDeliveredError, require_frame_size
from p2pcodistill.errors import MachineError, RefusedError

ABANDON_S = 10.0
"""A rank that is closing waits this long for the others to take part in a transfer."""
_NOTHING = -1


class FrameBroadcast:
    """The `FrameSource` of one rank of a job. `group` is None for a single rank, `link` on all ranks but rank 0."""

    def __init__(self, group: dist.ProcessGroup | None, link: JobLink | None, max_frame_bytes: int) -> None:
        self._group = None if group is None else BackgroundGroup(group)
        self._link = link
        self._max_frame_bytes = max_frame_bytes
        self._sizes_bytes: dict[str, dict[str, int]] = {}
        self._is_stopped = False
        self._has_ended = False
        self._failure: Exception | None = None

    def require_working(self) -> None:
        """Raise MachineError if a transfer has failed: the ranks are no longer in step, and would never get a teacher."""
        if self._failure is not None:
            raise MachineError(
                f"a teacher's checkpoint could not be passed on between the ranks ({self._failure!r}): launch the job again"
            ) from self._failure

    def stop(self) -> None:
        """See `FrameSource`. The other ranks are notified at their next transfer, and make no more."""
        if self._group is not None and not self._is_stopped:
            self._group.deadline_s = time.monotonic() + ABANDON_S
        self._is_stopped = True

    def deliver(
        self,
        offer: CheckpointOffer,
        files: Sequence[ChainFile],
        apply: Callable[[ChainFile, memoryview], None],
    ) -> None:
        """See `FrameSource`. A rank that needs fewer frames than another, or has refused one, still takes part."""
        end = len(offer.frames)
        needed = end - len(files)
        refusal: Exception | None = None
        while (index := self._first_needed(needed)) < end:
            frame = self._pass_on(offer.teacher, offer.frames[index].file_name)
            if index == needed:
                try:
                    apply(offer.frames[index], memoryview(frame))
                    needed += 1
                except Exception as error:
                    refusal, needed = error, end
            del frame
        if refusal is not None:
            raise refusal

    def sizes_bytes(self, offer: CheckpointOffer) -> list[int]:
        """See `FrameSource`."""
        assert self._link is not None, "only rank 0 asks"
        known = self._sizes_bytes.get(offer.teacher, {})
        self._sizes_bytes[offer.teacher] = sizes = {
            name: known.get(name) or self._link.size_of(offer.teacher, name) for *_, name in offer.frames
        }
        return list(sizes.values())

    def _first_needed(self, index: int) -> int:
        if not self._has_ended:
            index = self._lowest(_NOTHING if self._is_stopped else index)
            self._has_ended = index == _NOTHING
        if self._has_ended:
            raise NotDeliveredError("a rank has ended its exchange")
        return index

    def _pass_on(self, teacher: str, file_name: str) -> bytearray:
        """The frame, on all ranks; or an error on all of them, and on rank 0 the one that says why."""
        frame = bytearray()
        if self._link is not None:
            try:
                frame = self._fetch(self._link, teacher, file_name)
            except OSError, RefusedError, MemoryError:
                self._lowest(_NOTHING)
                raise
        num_bytes = self._lowest(self._max_frame_bytes if self._link is None else len(frame))
        if num_bytes == _NOTHING:
            raise NotDeliveredError("rank 0 has not got the frame")
        if self._group is not None:
            with self._in_step():
                frame = frame or bytearray(num_bytes)
                self._group.broadcast(frame)
        return frame

    def _fetch(self, link: JobLink, teacher: str, file_name: str) -> bytearray:
        num_bytes = link.size_of(teacher, file_name)
        require_frame_size(num_bytes, self._max_frame_bytes)
        frame = bytearray()
        for part in link.fetch(teacher, file_name, num_bytes):
            if self._is_stopped:
                raise NotDeliveredError("this rank has ended its exchange")
            frame += part
        require_frame_size(len(frame), self._max_frame_bytes)  # a damaged file may have become shorter
        return frame

    def _lowest(self, number: int) -> int:
        if self._group is None:
            return number
        with self._in_step():
            return self._group.min(number)

    @contextlib.contextmanager
    def _in_step(self) -> Iterator[None]:
        """An error in here leaves the ranks out of step. It is not the frame's fault, and must not count against it."""
        try:
            yield
        except Exception as error:
            self._failure, self._has_ended = error, True
            raise NotDeliveredError("a transfer between the ranks has failed") from error
