"""Encodes a checkpoint of the sum of sparse steps as frames: the members' log positions (*cursors*), a frame for each
fragment, and an index for the node.

It contains neither the initial weights nor anything else that is not in the members' logs.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from pydantic import StrictBytes, TypeAdapter
from torch import Tensor

from p2pcodistill.core.checkpoint.log import CHECKPOINT, LogCoverage, LogFrame
from p2pcodistill.core.checkpoint.manifest import FramePart, codec_words
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.errors import MalformedError, SchemaMismatchError
from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.launch_state import LaunchState
from p2pcodistill.federated.global_model.sparse.coding import unpacked
from p2pcodistill.federated.global_model.sparse.entries import (
    LogFrameContent,
    LogLink,
    ModelSignature,
    Step,
    changed_buffers,
    read_frame,
    sealed,
    unsealed,
    with_buffers,
)
from p2pcodistill.federated.global_model.sparse.total import Cursor, StepSum, SumShard, add

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange

_MAX_AT_ONCE = 8
"""So many ranks encode at the same time at most, since rank 0 holds their bodies."""


class _Row(NamedTuple):
    """A cursor, with the buffers that differ from those of the row before."""

    name: str
    tip: LogLink
    step: Step
    metadata: StrictBytes
    buffers: dict[str, StrictBytes]


_TABLE = TypeAdapter(tuple[ModelSignature, list[_Row]])


def epoch_of(metadata: ContributionMetadata) -> str:
    """Only the steps of members that agree in this add up."""
    history = metadata.history
    told = " ".join((str(history.rollback), history.checkpoint, *history.without))
    return hashlib.sha256(told.encode()).hexdigest()[:16]


def frames_of(known: StepSum, origin: LaunchState, epoch: str) -> Iterator[LogFrame]:
    """The frames of a checkpoint of `known`, which must not change until all have been made."""
    schema_hash = origin.layout.schema.hash
    last = len(origin.layout.fragments) + 1
    for position, data in enumerate(_contents(known, origin, epoch)):
        codec = codec_words(CHECKPOINT, FramePart.RECORD if position == last else FramePart.FRAGMENT)
        yield LogFrame(data, position, None, codec, schema_hash, 0)


def _contents(known: StepSum, origin: LaunchState, epoch: str) -> Iterator[bytes]:
    rows = []
    before: Mapping[str, Tensor] = {}
    for name, cursor in known.cursors.items():
        buffers = changed_buffers(cursor.buffers, before)
        rows.append(_Row(name, cursor.tip, cursor.step, cursor.metadata.to_bytes(), buffers))
        before = cursor.buffers
    yield sealed((ModelSignature.of(origin.layout.schema, origin.samples.describe()), rows))
    left = dict(enumerate(known.owners.rank_of))
    while left:
        wave = [*{rank: index for index, rank in left.items()}.items()][:_MAX_AT_ONCE]
        bodies = known.owners.at({rank: functools.partial(known.total.body, index) for rank, index in wave})
        for rank, index in wave:
            del left[index]
            yield sealed(LogFrameContent(b"", {}, [(index, bodies.pop(rank))]))
    yield LogCoverage(epoch=epoch, steps={row.name: row.step for row in rows}).encode()


class StoredCheckpoint:
    """The checkpoint that the node has on `offer`. Creating and reading it block on the node, and raise RefusedError or
    OSError. All checks are made while a frame is delivered, since the node then drops a checkpoint that fails them."""

    def __init__(self, offer: CheckpointOffer, exchange: MemberExchange, origin: LaunchState) -> None:
        self.offer = offer
        self._exchange = exchange
        self._origin = origin
        self.cursors: dict[str, Cursor] = {}
        self._read(offer.frames[:1], self._take_table)
        self._read(offer.frames[-1:], self._take_index)

    def _take_index(self, data: memoryview) -> None:
        self.index = LogCoverage.decode(bytes(data))
        epochs = {epoch_of(cursor.metadata) for cursor in self.cursors.values()}
        steps = {name: cursor.step for name, cursor in self.cursors.items()}
        if epochs != {self.index.epoch} or steps != self.index.steps:
            raise MalformedError("it has other steps than its index says")
        if len(self.offer.frames) != len(self._origin.layout.fragments) + 2:
            raise MalformedError("it has other fragments than this model")

    def _take_table(self, data: memoryview) -> None:
        outline, rows = unpacked(unsealed(data), _TABLE)
        if not self._origin.samples.is_same(outline.check(self._origin.layout.schema)):
            raise SchemaMismatchError("it belongs to other initial weights")
        buffers = self._origin.empty.buffers
        for row in rows:
            buffers = with_buffers(buffers, row.buffers)
            self.cursors[row.name] = Cursor(
                row.tip, row.step, ContributionMetadata.from_bytes(row.metadata), buffers
            )

    def add_to(self, total: SumShard) -> None:
        """Add its sum."""
        indices: set[int] = set()

        def take(data: memoryview) -> None:
            bodies = dict(read_frame(data).bodies)
            if len(bodies) != 1 or indices & bodies.keys():
                raise MalformedError("it has other fragments than this model")
            indices.update(bodies)
            add(self._origin.owners, total, bodies)

        self._read(self.offer.frames[1:-1], take)

    def _read(self, files: Sequence[ChainFile], take: Callable[[memoryview], None]) -> None:
        for file in files:
            self._exchange.inbox()  # the node takes this for a sign of life
            self._exchange.read(self.offer, [file], lambda _file, data: take(data)).result()
