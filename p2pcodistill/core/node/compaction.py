"""Log compaction: the node stores a checkpoint of the members' logs of sparse updates, and prunes the frames that it
covers; see `checkpoint.log`."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Collection, Iterable
from dataclasses import replace

from p2pcodistill.core.checkpoint.log import CHECKPOINT, FETCHED, LogCoverage, num_covered, tail_start
from p2pcodistill.core.checkpoint.manifest import Manifest, Version
from p2pcodistill.core.checkpoint.store.backend import FrameRecord
from p2pcodistill.core.checkpoint.store.store import AnyStore
from p2pcodistill.errors import MalformedError


class Compaction:
    """Compacts the logs in the `store` of `site`. Its checkpoints are numbered, and their frames have that number as
    their incarnation."""

    def __init__(self, site: str, store: AnyStore) -> None:
        self._site = site
        self._store = store
        self._last_number = max((each.version.incarnation for each in self._frames()), default=0)
        self._indexed: tuple[FrameRecord, LogCoverage] | None = None
        self.pinned: dict[str, Collection[str]] = {}
        """The ids of the frames that each peer is fetching, which outlast a newer checkpoint."""
        self.offers_all = bool(store.chain(FETCHED))
        """Whether the ranks want another sum, to which any frame of the logs may lead."""

    def _frames(self) -> list[FrameRecord]:
        return [*self._store.frames(CHECKPOINT), *self._store.frames(FETCHED)]

    @property
    def is_in_use(self) -> bool:
        """Whether the site's own frames are a log, or may yet become one."""
        return all(each.log_length for each in self._store.chain(self._site)[-1:])

    @property
    def index(self) -> LogCoverage | None:
        """That of the stored checkpoint; None if there is none."""
        return self.index_of(CHECKPOINT)

    def index_of(self, origin: str) -> LogCoverage | None:
        """The same for either origin of checkpoints."""
        if not (chain := self._store.chain(origin)):
            return None
        if self._indexed is None or self._indexed[0] is not chain[-1]:
            self._indexed = None
            with contextlib.suppress(MalformedError, OSError):
                data = self._store.read_chunk(chain[-1].signed.frame_id, 0)
                self._indexed = chain[-1], LogCoverage.decode(data or b"")
        return self._indexed and self._indexed[1]

    @property
    def number(self) -> int:
        """That of the stored checkpoint; 0 if there is none."""
        chain = self._store.chain(CHECKPOINT)
        return chain[-1].version.incarnation if chain else 0

    def heal(self, others: Iterable[str]) -> None:
        """At a start: remove unfinished checkpoints. Cut the logs of the `others` where a needed frame is missing, since
        only what follows on the end of a log is fetched."""
        numbers = {
            each.version.incarnation for origin in (CHECKPOINT, FETCHED) for each in self._store.chain(origin)
        }
        self._remove(each for each in self._frames() if each.version.incarnation not in numbers)
        steps = self.index.steps if self.index else {}
        for origin in others:
            log = [each for each in self._store.frames(origin) if each.log_length]
            for position, (before, frame) in enumerate(itertools.pairwise(log), 1):
                if frame.base and frame.base > before.version and frame.base.step > steps.get(origin, -1):
                    self._remove(log[position:])
                    break

    def discard(self, number: int) -> None:
        """Remove what is stored of the checkpoint with this `number`."""
        self._remove(each for each in self._frames() if each.version.incarnation == number)

    def next_number(self) -> int:
        """The number of a checkpoint that begins to be stored."""
        self._last_number += 1
        return self._last_number

    def uncovered(self, origin: str, log: tuple[FrameRecord, ...]) -> tuple[FrameRecord, ...]:
        """What the ranks need of a `log` beside the checkpoint. They may have to take back any of their own frames."""
        if origin == self._site or self.offers_all or (index := self.index) is None:
            return log
        return log[max(0, num_covered(log, index.steps.get(origin)) - 1) :]

    def prune_logs(self) -> None:
        """Remove the frames that the checkpoint covers, except for as long a tail as the site keeps of its own log. No tail
        reaches back beyond a new beginning, such as a rollback."""
        own = self._store.chain(self._site)
        if (index := self.index) is None or not own:
            return
        for origin, step in index.steps.items():
            if (log := self._store.chain(origin)) and log[-1].log_length:
                covered = log[: num_covered(log, step)]
                beginnings = [position for position, frame in enumerate(covered) if frame.base is None]
                self._remove(covered[: max([tail_start(log, max(1, own[-1].log_length)), *beginnings])])

    def _remove(self, frames: Iterable[FrameRecord]) -> None:
        self._store.remove([each.signed.frame_id for each in frames])


def in_checkpoint(manifest: Manifest, number: int, position: int, origin: str = CHECKPOINT) -> Manifest:
    """`manifest` for the frame at this `position` of the site's checkpoint with this `number`."""
    base = Version(number, position - 1) if position else None
    return replace(manifest, origin=origin, version=Version(number, position), base=base)
