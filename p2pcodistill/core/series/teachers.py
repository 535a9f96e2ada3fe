"""The checkpoints of a large model that codistils: see `series`.

Every tensor with any numbers lies in a fragment. The record has the empty tensors, which hold digests in their names,
`START` and the site's position. A rank keeps references of its own fragments only: of the student, and of
each teacher.
"""

from __future__ import annotations

import functools
import io
import math
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder, encode_reference_keyframe
from p2pcodistill.core.checkpoint.codec.frames import FrameHeader, read_header
from p2pcodistill.core.checkpoint.codec.measure import require_finite
from p2pcodistill.core.checkpoint.codec.reference import Reference, raw_bytes
from p2pcodistill.core.checkpoint.fragments import cut_teacher, is_always_cut, owners_of
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.slabs import HOST
from p2pcodistill.core.checkpoint.snapshot import METADATA, Schema, Snapshot, dtype_name
from p2pcodistill.core.checkpoint.staging import Lane
from p2pcodistill.core.checkpoint.start_frame import StartFrame
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.distributed.rpc import RankRpc
from p2pcodistill.core.series.base import (
    CHECKSUMS,
    RECORD_SLACK_BYTES,
    DecodedFragments,
    Encoded,
    FragmentEncoder,
    FragmentFollower,
    PendingFrame,
    Series,
    SeriesChain,
    as_whole,
    copy_of,
    into_bytes,
    record_of,
    require_named,
)
from p2pcodistill.errors import MalformedError, OtherArchitectureError

_SHIPPED_BYTES = 8 << 20
"""So much of a tensor goes from rank 0 to its owner at a time."""


class TeacherLayout:
    """The fragments of a model with this `schema`, and their owners at a site with so many ranks."""

    def __init__(self, schema: Schema, num_ranks: int = 1) -> None:
        self.schema = schema
        numbers = {name: math.prod(shape) for name, (_, shape) in schema.tensors.items()}
        self.dtypes: dict[str, torch.dtype] = {
            name: getattr(torch, dtype) for name, (dtype, _) in schema.tensors.items()
        }
        self.fragments = cut_teacher(numbers, {name: dtype.itemsize for name, dtype in self.dtypes.items()})
        self.sizes = [sum(numbers[name] for name in names) for names in self.fragments]
        self.rank_of = owners_of(self.sizes, num_ranks)
        self.owners = {
            name: rank for names, rank in zip(self.fragments, self.rank_of, strict=True) for name in names
        }
        """By tensor, without those of the record."""

    @property
    def is_cut(self) -> bool:
        """Whether the model's checkpoints always travel as series."""
        return self.may_be_cut and is_always_cut(sum(self.sizes))

    @property
    def may_be_cut(self) -> bool:
        """Whether they do so at least in some precisions. Unless the model `is_cut`, its origin decides: see
        `SnapshotCutter`."""
        return len(self.fragments) > 1

    def num_owned(self, ranks: range) -> int:
        """The numbers in the fragments of these `ranks`."""
        return sum(size for size, owner in zip(self.sizes, self.rank_of, strict=True) if owner in ranks)

    def schema_of(self, index: int) -> Schema:
        """The schema of one fragment's frames. A tied name travels with the tensor that holds its values."""
        tensors = {name: self.schema.tensors[name] for name in self.fragments[index]}
        return Schema(tensors, {name: of for name, of in self.schema.aliases.items() if of in tensors})


# --- sending ---------------------------------------------------------------------------------------------------------


@remote
class OwnFragments:
    """At one `rank`: its part of the site's snapshots, and an encoder for each of its fragments.

    Snapshots have these `buffers`. They come from the `gpu`, if any, and with `on_device`, they lie there. `limit_error`
    gives a snapshot its tolerances, unless the snapshots come with theirs.
    """

    def __init__(
        self,
        layout: TeacherLayout,
        rank: int,
        buffers: frozenset[str],
        gpu: torch.device | None,
        limit_error: Callable[[Snapshot], Snapshot] | None = None,
        *,
        on_device: bool = False,
    ) -> None:
        self._layout, self._buffers, self._limit_error = layout, buffers, limit_error
        self._lane = Lane(gpu, layout.num_owned(range(rank, rank + 1)))
        self._device = gpu if gpu and on_device else HOST
        self._indices = [index for index, owner in enumerate(layout.rank_of) if owner == rank]
        self._snapshots: dict[int, Snapshot] = {}  # by step; the training thread adds and drops them
        self._largest: dict[str, float] = {}  # of the snapshot that was checked last
        self._encoders: dict[int, FrameEncoder] = {}

    def keep(self, snapshot: Snapshot) -> None:
        """Take copies of this rank's tensors."""
        self._snapshots[snapshot.step] = snapshot

    def receive(self, step: int, name: str, start: int, data: bytes) -> None:
        """Instead of `keep`: take the bytes of a tensor from this `start` on."""
        tensors = self._snapshots.setdefault(step, Snapshot(step, {}, {}, self._buffers)).tensors
        with self._lane.entered():  # the rank's training may be waiting for rank 0
            if name not in tensors:
                shape, dtype = self._layout.schema.tensors[name][1], self._layout.dtypes[name]
                tensors[name] = torch.empty(shape, dtype=dtype, device=self._device)
            values = torch.frombuffer(bytearray(data), dtype=torch.uint8)
            raw_bytes(tensors[name])[start : start + len(values)].copy_(values)

    def drop(self, step: int) -> None:
        """Free the snapshot of this `step`, if there is one."""
        self._snapshots.pop(step, None)

    def check(self, step: int) -> None:
        """Free earlier snapshots. Raises NonFiniteError if the snapshot of this `step` cannot travel."""
        for earlier in [each for each in [*self._snapshots] if each < step]:
            self.drop(earlier)
        if self._indices:
            snapshot = self._snapshots[step]
            snapshot.wait()
            self._largest = require_finite(snapshot.tensors, self._lane)

    def restart(self, config: FramesConfig) -> None:
        """Begin a new chain. The fragments share the budget of a delta frame."""
        budget_bytes, sizes = config.delta_budget_bytes, self._layout.sizes
        for index in self._indices:
            share_bytes = budget_bytes and math.ceil(budget_bytes * sizes[index] / sum(sizes))
            own_config = config.model_copy(update={"delta_budget_bytes": share_bytes})
            self._encoders[index] = FrameEncoder(own_config, self._lane)

    def encode(self, step: int, index: int, frame_step: int, limit_bytes: int | None) -> Encoded:
        """After `check`: the next frame of a fragment. `limit_bytes` is for all fragments together."""
        layout, encoder, snapshot = (
            self._layout,
            self._encoders[index],
            self._fragment(step, index, frame_step),
        )
        if limit_bytes is not None:
            encoder.limit(math.ceil(limit_bytes * layout.sizes[index] / sum(layout.sizes)))
        return into_bytes(functools.partial(encoder.encode, snapshot, largest=self._largest))

    def encode_start(self, step: int, index: int, start: StartFrame | bytes) -> Encoded:
        """Before that: the keyframe of a fragment's `start`. Other ranks than 0 get a `StartFrame.part`."""
        start = StartFrame(start) if isinstance(start, bytes) else start
        encoder, first = self._encoders[index], self._fragment(step, index, index)
        return into_bytes(functools.partial(encoder.encode_start, first, index, start))

    def _fragment(self, step: int, index: int, frame_step: int) -> Snapshot:
        layout, held = self._layout, self._snapshots[step]
        tensors = {name: held.tensors[name] for name in layout.fragments[index]}
        snapshot = Snapshot(step, tensors, dict(layout.schema_of(index).aliases), self._buffers)
        limited = held if self._limit_error is None else self._limit_error(snapshot)
        return replace(
            snapshot,
            step=frame_step,
            tolerances=limited.tolerances,
            is_draft=limited.is_draft,
        )

    def copy(self, index: int, step: int) -> Encoded:
        """See `copy_of`."""
        return copy_of(self._encoders[index], step)

    def checksums(self) -> dict[int, int]:
        """By fragment."""
        references = {index: encoder.reference for index, encoder in self._encoders.items()}
        return {index: each.checksum for index, each in references.items() if each is not None}


class TeacherEncoder(FragmentEncoder["TeacherSeries"]):
    """At rank 0: this site's chain. `own` has counterparts at all ranks of `rpc`."""

    def __init__(self, layout: TeacherLayout, rpc: RankRpc, own: OwnFragments) -> None:
        self._layout, self._rpc, self._own = layout, rpc, own
        self._num_fp16_bytes = 2 * sum(layout.sizes)
        # As with whole frames, a newcomer gets at most about twice a keyframe.
        super().__init__(
            SeriesChain(rpc, layout.rank_of, layout.schema.hash, max_delta_bytes=self._num_fp16_bytes)
        )
        self._record: FrameEncoder | None = None
        self._sent_step: int | None = None

    def ship(self, step: int, tensors: Mapping[str, Tensor]) -> None:
        """Give the owners these `tensors` of rank 0 as their snapshots, without their training threads. Raises
        MachineError or RuntimeError if a rank has ended."""
        for name, owner in self._layout.owners.items():
            values = raw_bytes(tensors[name].detach())
            for start in range(0, len(values), _SHIPPED_BYTES):
                data = values[start : start + _SHIPPED_BYTES].cpu().numpy().tobytes()
                self._rpc.at({owner: functools.partial(self._own.receive, step, name, start, data)})

    def frames(
        self, series: TeacherSeries, config: FramesConfig, limit_bytes: int | None
    ) -> Iterator[PendingFrame]:
        """See `ChainEncoder`."""
        if series.number == self._sent_step:
            return self._pending(self._repeat(series))
        try:
            self._rpc.each(self._own.check, series.number)
        except Exception:
            self._rpc.each(self._own.drop, series.number)
            raise
        return self._pending(self._encode(series, config, limit_bytes))

    def _encode(
        self, series: TeacherSeries, config: FramesConfig, limit_bytes: int | None
    ) -> Iterator[Encoded]:
        rpc, own, chain, step = self._rpc, self._own, self.chain, series.number
        self._sent_step = None
        if chain.is_empty or self._record is None or config.delta == "off":
            rpc.each(own.restart, config)
            chain.restart()
            self._record = FrameEncoder(config)
            if self.start is not None:
                yield from self._encode_start(self.start, series, self._record)
        elif chain.is_long:
            yield from self.copy()
        yield from chain.fragments(
            {
                i: functools.partial(own.encode, step, i, step * chain.stride + i, limit_bytes)
                for i in range(len(self._layout.fragments))
            }
        )
        record = record_of(series.step, series.record, rpc.each(own.checksums))
        encoded = into_bytes(functools.partial(self._record.encode, record))
        rpc.each(own.drop, step)
        self._sent_step = step
        yield chain.record(encoded, self._num_fp16_bytes)

    def _encode_start(
        self, start: StartFrame, first: TeacherSeries, encoder: FrameEncoder
    ) -> Iterator[Encoded]:
        """The version with the number 0. Rank 0 hands out one fragment at a time."""
        own, chain = self._own, self.chain
        for i, names in enumerate(self._layout.fragments):
            part = start.part(names) if self._layout.rank_of[i] else start
            yield from chain.fragments({i: functools.partial(own.encode_start, first.number, i, part)})
        tensors = {name: start.before(name, tensor)[0] for name, tensor in first.record.items()}
        record = record_of(chain.record_step(0), tensors, self._rpc.each(own.checksums))
        write = functools.partial(encoder.encode_start, record, record.step, start)
        yield chain.record(into_bytes(write), self._num_fp16_bytes)

    def copy(self) -> Iterator[Encoded]:
        """See `FragmentEncoder`."""
        assert self._record is not None
        return self.chain.copy(self._own.copy, self._record, self._num_fp16_bytes)

    def _repeat(self, series: TeacherSeries) -> Iterator[Encoded]:
        """A new chain for a node that has lost the last one. The snapshot is gone, so the references stand in for it."""
        assert self._record is not None
        chain, first_step = self.chain, series.number * self.chain.stride
        chain.restart()
        yield from chain.fragments(
            {
                i: functools.partial(self._own.copy, i, first_step + i)
                for i in range(len(self._layout.fragments))
            }
        )
        yield chain.record(copy_of(self._record, series.step), self._num_fp16_bytes)


@dataclass(frozen=True, slots=True)
class TeacherSeries(Series):
    """What the owners have copied after this `number` of updates, and the tensors of its `record`."""

    record: Mapping[str, Tensor]


class SnapshotCutter:
    """At rank 0: makes series of the whole snapshots of a model like the `first`, which `may_be_cut`. The model is small
    enough for this rank to encode all fragments."""

    def __init__(self, first: Snapshot) -> None:
        self._layout = layout = TeacherLayout(first.schema)
        self._own = OwnFragments(layout, 0, first.buffers, first.gpu)
        self._encoder = TeacherEncoder(layout, RankRpc(), self._own)

    def series_of(self, snapshot: Snapshot) -> TeacherSeries:
        """The series that is published in place of `snapshot`."""
        self._own.keep(snapshot)
        snapshot.wait()
        record = {
            name: each.cpu() for name, each in snapshot.tensors.items() if name not in self._layout.owners
        }
        return TeacherSeries(self._encoder, snapshot.step, record, is_last=snapshot.is_last)


# --- receiving -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class SpreadTeacher(Reference):
    """A teacher's checkpoint at one of several ranks. Tensors that other ranks own are on the meta device."""

    owners: Mapping[str, int] = field(kw_only=True)
    """By tensor. Every rank has those that are not listed."""


class _NotDecodedError(FileNotFoundError):
    """Rank 0 could not have a checkpoint decoded. Its vote alone says whether the checkpoint is refused."""


@remote
class TeacherFragments:
    """At one rank: the teachers with these `layouts`, which may be cut. All ranks of `rpc` create theirs at the same point.

    Rank 0 reads the frames, and has their owners decode them, on their `gpu` if they have one. The other ranks only
    `expect` the result.
    """

    def __init__(
        self, layouts: Mapping[str, TeacherLayout], rpc: RankRpc, gpu: torch.device | None = None
    ) -> None:
        self.layouts, self.rpc = layouts, rpc
        own = range(rpc.rank, rpc.rank + 1)
        self.lane = Lane(gpu, max((layout.num_owned(own) for layout in layouts.values()), default=0))
        self._lock = threading.Lock()
        self._futures: dict[tuple[str, int], Future[Reference]] = {}  # by teacher and number of the offer
        self._num_expected, self._num_settled = Counter[str](), Counter[str]()
        rpc.pair(self)

    def expect(self, teacher: str) -> Future[Reference]:
        """At the other ranks: what rank 0 will `tell` of the teacher's present offer, or has told already."""
        return self._next_future(teacher, self._num_expected)

    def tell(self, teacher: str, follower: TeacherFollower | None) -> None:
        """At rank 0, once for each offer: give the other ranks the `follower`'s reference, or tell them of a failure."""
        if self.rpc.world_size > 1:
            call = functools.partial(self.settle, teacher, None if follower is None else follower.assembly())
            self.rpc.at(dict.fromkeys(range(1, self.rpc.world_size), call))

    def settle(self, teacher: str, assemble: Callable[[], Reference] | None) -> None:
        """The other ranks' side of `tell`."""
        future = self._next_future(teacher, self._num_settled)
        try:
            if assemble is None:
                raise _NotDecodedError
            future.set_result(assemble())
        except Exception as error:
            future.set_exception(error)

    def _next_future(self, teacher: str, counts: Counter[str]) -> Future[Reference]:
        """Whichever of `expect` and `settle` comes first leaves the future for the other."""
        with self._lock:
            counts[teacher] += 1
            if (key := (teacher, counts[teacher])) in self._futures:
                return self._futures.pop(key)
            return self._futures.setdefault(key, Future())


@remote
class _Decoders(DecodedFragments):
    """At one rank: its fragments of one teacher."""

    def __init__(self, teachers: TeacherFragments, teacher: str, max_bytes: int) -> None:
        super().__init__(teachers.lane)
        self._layout, self._max_bytes = teachers.layouts[teacher], max_bytes
        self._is_spread = teachers.rpc.world_size > 1

    def apply(self, index: int, frame: bytes | memoryview, is_delta: bool) -> None:
        """Raises RefusedError."""
        if not is_delta:
            self._references.pop(index, None)
        base, schema = self._references.pop(index, None), self._layout.schema_of(index)
        self._references[index] = decode_frame(
            frame, base, max_bytes=self._max_bytes, schema=schema, lane=self._lane
        )

    def assemble(self, record_frame: bytes, wire_dtypes: Mapping[str, str]) -> Reference:
        """The checkpoint with this record, whose other tensors have travelled in these dtypes."""
        layout, record = (
            self._layout,
            as_whole(decode_frame(record_frame, None, max_bytes=RECORD_SLACK_BYTES)),
        )
        tensors = {
            name: torch.empty(
                layout.schema.tensors[name][1], dtype=getattr(torch, wire_dtypes[name]), device="meta"
            )
            for name in layout.owners
        }
        for reference in self._references.values():
            tensors |= reference.tensors
        dtypes = record.dtypes | {name: layout.dtypes[name] for name in tensors}
        fields = record.step, record.tensors | tensors, dtypes, dict(layout.schema.aliases), record.checksum
        return SpreadTeacher(*fields, owners=layout.owners) if self._is_spread else Reference(*fields)


class TeacherFollower(FragmentFollower[_Decoders]):
    """At rank 0: the `Follower` of one of the `teachers`. Whether the record's digests fit is for the bank to check.

    It may stop between two fragments, and go on from there. Until the next record, it has no `version`.
    """

    _last: Version | None

    def __init__(self, teachers: TeacherFragments, teacher: str, *, max_bytes: int) -> None:
        self._teachers, self._teacher, self._layout = teachers, teacher, teachers.layouts[teacher]
        super().__init__(self._layout.fragments, teachers.rpc, self._layout.rank_of, max_bytes=max_bytes)
        self._wire_dtypes: dict[str, str] = {}

    @property
    def reference(self) -> Reference:
        """See `Follower`. Raises RefusedError if the fragments are not those that the record names."""
        self._named_fragments()
        return self.assembly()()

    def assembly(self) -> Callable[[], Reference]:
        """After `reference`: the call that makes it, at any rank."""
        assert self._fragments is not None
        frame = io.BytesIO()
        encode_reference_keyframe(self._last_record(), frame)
        return functools.partial(self._fragments.assemble, frame.getvalue(), self._wire_dtypes)

    def apply(self, version: Version, frame: bytes | memoryview) -> None:
        """See `FragmentFollower`."""
        super().apply(version, frame)
        self._last = version

    def catch_up(self) -> None:
        """Decode all fragments that have been applied, without waiting for a later frame. Raises like `apply`."""
        try:
            self._wave.run()
        except BaseException:
            self._drop()
            raise

    def _reached(self) -> Version | None:
        return self._last

    def _drop(self) -> None:
        super()._drop()
        self._last = None

    def _is_record(self, names: Sequence[str]) -> bool:
        return CHECKSUMS in names

    def _decode_record(self, header: FrameHeader, frame: bytes | memoryview) -> Reference:
        if (
            sum(entry.num_elements > 0 for entry in header.entries if entry.name != METADATA) > 2
            or not header.entries
        ):
            raise MalformedError(
                "a teacher's record holds other tensors than digests, its start and checksums"
            )
        return decode_frame(frame, self._record, max_bytes=RECORD_SLACK_BYTES)

    def _make_fragments(self) -> _Decoders:
        return self._rpc.make(_Decoders, self._teachers, self._teacher, self._max_bytes)

    def _decoding(
        self, fragments: _Decoders, index: int, header: FrameHeader, frame: bytes | memoryview
    ) -> Callable[[], None]:
        # Another model is also cut elsewhere, so the tensors that really differ are looked for first.
        theirs, own = header.schema.tensors, self._layout.schema.tensors
        Schema({name: own[name] for name in theirs if name in own}, {}).check(Schema(theirs, {}))
        if theirs.keys() != {*self._layout.fragments[index]}:
            raise OtherArchitectureError(
                "its model has other tensors: all sites must train the same architecture"
            )
        self._wire_dtypes |= {entry.name: dtype_name(entry.wire_dtype) for entry in header.entries}
        return functools.partial(fragments.apply, index, frame, header.base is not None)


class SeriesReader:
    """Decodes a teacher's chain in one process, without knowing the model. `max_bytes` caps all tensors together."""

    def __init__(self, *, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._references: dict[
            str, Reference
        ] = {}  # by first tensor, in the order of the chain's first series

    def apply(self, frame: bytes | memoryview) -> None:
        """Raises RefusedError."""
        names = [entry.name for entry in read_header(memoryview(frame), max_bytes=self._max_bytes).entries]
        key = CHECKSUMS if CHECKSUMS in names else min(names, default="")
        left_bytes = self._max_bytes - sum(
            each.num_bytes for name, each in self._references.items() if name != key
        )
        self._references[key] = decode_frame(frame, self._references.get(key), max_bytes=left_bytes)

    def reference(self) -> Reference:
        """The checkpoint after the last record, with that record's step. Raises RefusedError."""
        fragments = dict(self._references)
        if (record := fragments.pop(CHECKSUMS, None)) is None:
            raise MalformedError("its frames end without a record")
        require_named(record, [dict(enumerate(each.checksum for each in fragments.values()))])
        whole = replace(as_whole(record), aliases={})
        for fragment in fragments.values():
            whole.tensors |= fragment.tensors
            whole.dtypes |= fragment.dtypes
            whole.aliases |= fragment.aliases
        return whole
