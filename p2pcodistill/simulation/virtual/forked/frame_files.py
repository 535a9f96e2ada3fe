"""In the simulator: the frames that nodes offer to their forks, as files. Sites that hold the same frame share its file."""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import replace
from pathlib import Path

from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.checkpoint.store.store import Store
from p2pcodistill.errors import MachineError
from p2pcodistill.simulation.virtual.disk import MemoryFrame

_NUM_KEPT_OFFERS = 2
"""Of each teacher, as `CheckpointOffer` promises."""


class JobFrameFiles:
    """The files of one job, in `folder`. Each stays as long as any site holds it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._num_holders: Counter[str] = Counter()

    def hold(self, frame: MemoryFrame) -> None:
        """Raises MachineError."""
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
        """The inverse of `hold`."""
        self._num_holders[name] -= 1
        if not self._num_holders[name]:
            del self._num_holders[name]
            (self.folder / name).unlink()


class OfferedFiles:
    """What one fork may read of the `files`."""

    def __init__(self, files: JobFrameFiles) -> None:
        self._files = files
        self._offers: dict[tuple[str, bool], deque[list[str]]] = {}
        self._outdated: list[str] = []
        self._in_last_turn: list[str] = []

    def add(
        self, offer: CheckpointOffer, store: Store[MemoryFrame, bytes], *, is_complete: bool = True
    ) -> CheckpointOffer:
        """The same offer, with its frames from `store` in a folder."""
        names = {file.file_name for file in offer.frames}
        frames = [frame for frame in store.frames(offer.teacher) if frame.signed.frame_id in names]
        for frame in frames:
            self._files.hold(frame)
        kept = self._offers.setdefault((offer.teacher, is_complete), deque())
        kept.append([frame.signed.frame_id for frame in frames])
        if len(kept) > _NUM_KEPT_OFFERS:
            self._outdated += kept.popleft()
        return replace(offer, folder=str(self._files.folder))

    def begin_turn(self) -> None:
        """The fork gets all offers so far. It stands still, so no race decides which files it finds."""
        for name in self._in_last_turn:
            self._files.release(name)
        self._in_last_turn, self._outdated = self._outdated, []

    def close(self) -> None:
        """The fork has ended."""
        self._in_last_turn += self._outdated
        self._in_last_turn += [name for kept in self._offers.values() for names in kept for name in names]
        self._offers, self._outdated = {}, []
        self.begin_turn()
