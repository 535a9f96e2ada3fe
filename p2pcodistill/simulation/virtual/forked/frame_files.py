"""Writes the frames that simulated nodes offer to their forks to files. Sites that have the same frame share one file."""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import replace
from pathlib import Path

from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.checkpoint.store.store import Store
from p2pcodistill.errors import MachineError
from p2pcodistill.simulation.virtual.disk import MemoryFrame

_NUM_KEPT_OFFERS = 2
"""The files of this many offers of each teacher are kept, as `CheckpointOffer` guarantees."""


class JobFrameFiles:
    """The frame files of one job, in `folder`. They are reference-counted: a file exists as long as any site holds it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._num_holders: Counter[str] = Counter()

    def hold(self, frame: MemoryFrame) -> None:
        """Add a reference to `frame`, and write its file if this is the first one. Raises MachineError."""
        name = frame.signed.frame_id
        if not self._num_holders[name]:
            try:
                with (self.folder / name).open("wb") as file:
                    file.writelines(frame.chunks)
            except OSError as error:
                raise MachineError(
                    f"cannot write a checkpoint to {self.folder} ({error.strerror}): free some disk space, and continue "
                    "with simulate --resume latest"
                ) from None
        self._num_holders[name] += 1

    def release(self, name: str) -> None:
        """Drop a reference to the frame `name`, and delete its file if this was the last one."""
        self._num_holders[name] -= 1
        if not self._num_holders[name]:
            del self._num_holders[name]
            (self.folder / name).unlink()


class OfferedFiles:
    """The references to `files` that keep the frames offered to one fork readable."""

    def __init__(self, files: JobFrameFiles) -> None:
        self._files = files
        self._offers: dict[tuple[str, bool], deque[list[str]]] = {}
        self._outdated: list[str] = []
        self._in_last_slice: list[str] = []

    def add(
        self, offer: CheckpointOffer, store: Store[MemoryFrame, bytes], *, is_complete: bool = True
    ) -> CheckpointOffer:
        """Write the frames of `offer` from `store` to files, and return the offer with their folder."""
        names = {file.file_name for file in offer.frames}
        frames = [frame for frame in store.frames(offer.teacher) if frame.signed.frame_id in names]
        for frame in frames:
            self._files.hold(frame)
        kept = self._offers.setdefault((offer.teacher, is_complete), deque())
        kept.append([frame.signed.frame_id for frame in frames])
        if len(kept) > _NUM_KEPT_OFFERS:
            self._outdated += kept.popleft()
        return replace(offer, folder=str(self._files.folder))

    def begin_slice(self) -> None:
        """Drop the references that were outdated before the previous time slice. The fork is blocked at a barrier now, so
        deleting files cannot race with its reads."""
        for name in self._in_last_slice:
            self._files.release(name)
        self._in_last_slice, self._outdated = self._outdated, []

    def close(self) -> None:
        """Drop all references, after the fork has exited."""
        self._in_last_slice += self._outdated
        self._in_last_slice += [name for kept in self._offers.values() for names in kept for name in names]
        self._offers, self._outdated = {}, []
        self.begin_slice()
