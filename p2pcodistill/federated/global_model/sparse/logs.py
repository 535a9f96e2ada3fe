"""Reads the members' logs of sparse steps from the node's store. Rank 0 runs this."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.global_model.contribution import Contribution
from p2pcodistill.federated.global_model.sparse.entries import Bodies, LogEntry, id_of, read_entry, read_frame

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange

_NUM_IN_MEMORY = 4
"""The steps of a longer backlog are read again when they are added."""


@dataclass(frozen=True, slots=True)
class LoggedContribution(Contribution):
    """A contribution that has arrived as the `entries` of a log. It has neither amounts nor buffers."""

    entries: Sequence[LogEntry]
    target: LogEntry | None = None
    """The one with this version, unless that is the last."""


class LogReader:
    """Reads each frame of one member's log once."""

    def __init__(self, exchange: MemberExchange) -> None:
        self._exchange = exchange
        self._read: dict[ChainFile, LogEntry | None] = {}

    def prepare(self, offer: CheckpointOffer) -> Future[None]:
        """Read what is new of an `offer` beside training."""
        self._read = {file: self._read[file] for file in offer.frames if file in self._read}
        newest = offer.frames[-_NUM_IN_MEMORY:]
        for file, entry in self._read.items():
            if entry is not None and file not in newest:
                entry.bodies = None

        def take(file: ChainFile, data: memoryview) -> None:
            self._read[file] = read_entry(file.step, data, keeps_bodies=file in newest)

        return self._exchange.read(offer, [file for file in offer.frames if file not in self._read], take)

    def entries(self, offer: CheckpointOffer) -> list[LogEntry]:
        """Those of the `offer` that has been prepared. Raises MalformedError."""
        if self._read[offer.frames[-1]] is None:
            raise MalformedError("its frames end without a record")
        return [entry for file in offer.frames if (entry := self._read[file]) is not None]


def bodies_of(exchange: MemberExchange, name: str, entry: LogEntry) -> Bodies:
    """The step of an `entry` of the member `name`. This may wait for the node. Raises RefusedError or OSError."""
    if entry.bodies is not None:
        return entry.bodies
    bodies: dict[int, bytes] = {}
    missing = {link.id for link in entry.frames}

    def take(_file: ChainFile, data: memoryview) -> None:
        if id_of(data) in missing:
            missing.remove(id_of(data))
            bodies.update(read_frame(data).bodies)

    offer = exchange.inbox().offers[name]
    steps = {link.step for link in entry.frames}
    exchange.read(offer, [file for file in offer.frames if file.step in steps], take).result()
    if missing and entry.frames[-1].id not in missing and offer.frames[0].step != entry.step:
        raise MalformedError("one of its steps lacks a part")
    if missing:
        raise FileNotFoundError(errno.ENOENT, "a step is no longer in the store")
    return bodies
