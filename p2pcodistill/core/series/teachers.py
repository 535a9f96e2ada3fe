"""Encodes and decodes, in fragments, the checkpoints of a large model that is used as a teacher.

Every non-empty tensor is in a fragment. The record that ends a checkpoint has the empty tensors, which hold hashes in
their names, the fingerprint `START`, and the site's progress. A rank only keeps the decoded tensors of its own fragments:
of the student, and of each teacher.
"""

from __future__ import annotations

import functools
import io
import math
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder, encode_reference_keyframe
from p2pcodistill.core.checkpoint.codec.frames import FrameHeader, read_header
from p2pcodistill.core.checkpoint.codec.measure import require_finite
from p2pcodistill.core.checkpoint.codec.reference import Reference, raw_bytes
from p2pcodistill.core.checkpoint.fragments import is_always_fragmented, split_teacher
from p2pcodistill.core.checkpoint.slabs import HOST
from p2pcodistill.core.checkpoint.snapshot import METADATA, Schema, Snapshot, dtype_name
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.distributed.rpc import RankRpc
from p2pcodistill.core.series.decoding import ChainDecoder, FragmentDecoders
from p2pcodistill.core.series.encoding import FragmentEncoders, Series, SeriesEncoder
from p2pcodistill.core.series.owners import FragmentOwners
from p2pcodistill.core.series.records import CHECKSUMS, RECORD_SLACK_BYTES, as_whole, require_named
from p2pcodistill.errors import MalformedError

_SHIPPED_BYTES = 8 << 20
"""So much of a tensor goes from rank 0 to its owner at a time."""


class TeacherLayout:
    """The fragments of a model with this `schema`."""

    def __init__(self, schema: Schema) -> None:
        self.schema = schema
        numbers = {name: math.prod(shape) for name, (_, shape) in schema.tensors.items()}
        self.dtypes: dict[str, torch.dtype] = {
            name: getattr(torch, dtype) for name, (dtype, _) in schema.tensors.items()
        }
        self.fragments = split_teacher(numbers, {name: dtype.itemsize for name, dtype in self.dtypes.items()})
        self.sizes = [sum(numbers[name] for name in names) for names in self.fragments]

    @property
    def is_cut(self) -> bool:
        """Whether the model's checkpoints always travel as series."""
        return self.may_be_cut and is_always_fragmented(sum(self.sizes))

    @property
    def may_be_cut(self) -> bool:
        """Whether they do so at least in some precisions. Unless the model `is_cut`, its origin decides: see
        `SnapshotFragmenter`."""
        return len(self.fragments) > 1

    def by_tensor(self, rank_of: Sequence[int]) -> dict[str, int]:
        """The owner of each tensor but those of the record, given that of each fragment."""
        return {name: rank for names, rank in zip(self.fragments, rank_of, strict=True) for name in names}

    def schema_of(self, index: int) -> Schema:
        """The schema of one fragment's frames. A tied name travels with the tensor that holds its values."""
        tensors = {name: self.schema.tensors[name] for name in self.fragments[index]}
        return Schema(tensors, {name: of for name, of in self.schema.aliases.items() if of in tensors})


# --- sending ---------------------------------------------------------------------------------------------------------


@remote
class OwnFragments(FragmentEncoders[int]):
    """One rank's fragments of the site's snapshots, whose step is the content of a series. All ranks of `rpc` create
    theirs at the same point.

    Snapshots have these `buffers`. They come from the `gpu`, if any, and with `on_device`, they stay there. `limit_error`
    gives a snapshot its tolerances, unless the snapshots come with theirs.
    """

    def __init__(
        self,
        layout: TeacherLayout,
        rpc: RankRpc,
        buffers: frozenset[str],
        gpu: torch.device | None,
        limit_error: Callable[[Snapshot], Snapshot] | None = None,
        *,
        on_device: bool = False,
    ) -> None:
        super().__init__(FragmentOwners(layout.sizes, rpc, gpu=gpu))
        self._layout, self._buffers, self._limit_error = layout, buffers, limit_error
        self.rank_of = layout.by_tensor(self.owners.rank_of)
        self._device = gpu if gpu and on_device else HOST
        self._snapshots: dict[int, Snapshot] = {}  # by step; the training thread adds and drops them
        rpc.pair(self)

    def new_chain(self) -> SeriesEncoder[int]:
        """At rank 0. As with whole frames, a newcomer gets at most about twice a keyframe."""
        return SeriesEncoder(self, self._layout.schema, self._layout.fragments, max_size_ratio=1.0)

    def keep(self, snapshot: Snapshot) -> None:
        """Take copies of this rank's tensors."""
        self._snapshots[snapshot.step] = snapshot

    def ship(self, step: int, tensors: Mapping[str, Tensor]) -> None:
        """At rank 0, instead of `keep`: give the owners these `tensors`, without their training threads. Raises MachineError
        or RuntimeError if a rank has ended."""
        for name, owner in self.rank_of.items():
            values = raw_bytes(tensors[name].detach())
            for start in range(0, len(values), _SHIPPED_BYTES):
                data = values[start : start + _SHIPPED_BYTES].cpu().numpy().tobytes()
                self.owners.at({owner: functools.partial(self.receive, step, name, start, data)})

    def receive(self, step: int, name: str, start: int, data: bytes) -> None:
        """The owner's side of `ship`: take the bytes of a tensor from this `start` on."""
        tensors = self._snapshots.setdefault(step, Snapshot(step, {}, {}, self._buffers)).tensors
        with self.owners.copy_stream.entered():  # the rank's training may be waiting for rank 0
            if name not in tensors:
                shape, dtype = self._layout.schema.tensors[name][1], self._layout.dtypes[name]
                tensors[name] = torch.empty(shape, dtype=dtype, device=self._device)
            values = torch.frombuffer(bytearray(data), dtype=torch.uint8)
            raw_bytes(tensors[name])[start : start + len(values)].copy_(values)

    def drop(self, content: int) -> None:
        """Free the snapshot of this step, if there is one."""
        self._snapshots.pop(content, None)

    def prepare(self, content: int) -> None:
        """See `FragmentEncoders`. Frees earlier snapshots."""
        for earlier in [step for step in [*self._snapshots] if step < content]:
            self.drop(earlier)
        if self.owners.own:
            snapshot = self._snapshots[content]
            snapshot.wait()
            self._largest = require_finite(snapshot.tensors, self.owners.copy_stream)

    def restart(self, config: FramesConfig) -> None:
        """See `FragmentEncoders`. The fragments share the budget of a delta frame."""
        for index in self.owners.own:
            share_bytes = config.delta_budget_bytes and self._share_of(index, config.delta_budget_bytes)
            own_config = config.model_copy(update={"delta_budget_bytes": share_bytes})
            self._encoders[index] = FrameEncoder(own_config, self.owners.copy_stream)

    def _snapshot(self, content: int, index: int, step: int) -> Snapshot:
        layout, held = self._layout, self._snapshots[content]
        tensors = {name: held.tensors[name] for name in layout.fragments[index]}
        snapshot = Snapshot(content, tensors, dict(layout.schema_of(index).aliases), self._buffers)
        limited = held if self._limit_error is None else self._limit_error(snapshot)
        return replace(snapshot, step=step, tolerances=limited.tolerances, is_draft=limited.is_draft)


class SnapshotFragmenter:
    """Splits whole snapshots of a model like the `first`, which `may_be_cut`, into series. The model is small enough for
    rank 0 to encode all fragments."""

    def __init__(self, first: Snapshot) -> None:
        self._own = OwnFragments(TeacherLayout(first.schema), RankRpc(), first.buffers, first.gpu)
        self._encoder = self._own.new_chain()

    def series_of(self, snapshot: Snapshot) -> Series[int]:
        """The series that is published in place of `snapshot`."""
        self._own.keep(snapshot)
        snapshot.wait()
        record = {
            name: each.cpu() for name, each in snapshot.tensors.items() if name not in self._own.rank_of
        }
        return Series(self._encoder, snapshot.step, snapshot.step, record, is_last=snapshot.is_last)


# --- receiving -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class ShardedTeacher(Reference):
    """A teacher's checkpoint at one of several ranks. Tensors that other ranks own are on the meta device."""

    owners: Mapping[str, int] = field(kw_only=True)
    """By tensor. Every rank has those that are not listed."""


class _NotDecodedError(FileNotFoundError):
    """Rank 0 could not have a checkpoint decoded. Its vote alone says whether the checkpoint is refused."""


@remote
class TeacherFragments:
    """One rank's fragments of the teachers with these `layouts`, which may be fragmented. All ranks of `rpc` create
    theirs at the same point.

    Rank 0 reads the frames, and has their owners decode them, on their `gpu` if they have one. The other ranks only
    `expect` the result.
    """

    def __init__(
        self, layouts: Mapping[str, TeacherLayout], rpc: RankRpc, gpu: torch.device | None = None
    ) -> None:
        self.layouts, self.rpc = layouts, rpc
        self.owners = {teacher: FragmentOwners(layouts[teacher].sizes, rpc) for teacher in sorted(layouts)}
        copy_stream = CopyStream(gpu, max((owners.size for owners in self.owners.values()), default=0))
        for owners in self.owners.values():
            owners.copy_stream = copy_stream  # PyTorch keeps memory for each stream
        self._lock = threading.Lock()
        self._futures: dict[tuple[str, int], Future[Reference]] = {}  # by teacher and number of the offer
        self._num_expected, self._num_settled = Counter[str](), Counter[str]()
        rpc.pair(self)

    def expect(self, teacher: str) -> Future[Reference]:
        """At the other ranks: what rank 0 will `tell` of the teacher's present offer, or has sent already."""
        return self._next_future(teacher, self._num_expected)

    def tell(self, teacher: str, follower: TeacherDecoder | None) -> None:
        """At rank 0, once for each offer: give the other ranks the `follower`'s reference, or notify them of a failure."""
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

    def assemble(
        self, teacher: str, decoded: FragmentDecoders, record_frame: bytes, wire_dtypes: Mapping[str, str]
    ) -> Reference:
        """At any rank: the checkpoint with this record, whose other tensors have travelled in these dtypes."""
        layout, owners = self.layouts[teacher], self.owners[teacher]
        record = as_whole(decode_frame(record_frame, None, max_bytes=RECORD_SLACK_BYTES))
        rank_of = layout.by_tensor(owners.rank_of)
        tensors = {
            name: torch.empty(
                layout.schema.tensors[name][1], dtype=getattr(torch, wire_dtypes[name]), device="meta"
            )
            for name in rank_of
        }
        for reference in decoded.references.values():
            tensors |= reference.tensors
        dtypes = record.dtypes | {name: layout.dtypes[name] for name in tensors}
        fields = record.step, record.tensors | tensors, dtypes, dict(layout.schema.aliases), record.checksum
        return ShardedTeacher(*fields, owners=rank_of) if owners.is_spread else Reference(*fields)


class TeacherDecoder(ChainDecoder):
    """The `ChainDecoder` of one of the `teachers`, at rank 0. The teacher bank checks whether the record's hashes match
    the student's."""

    def __init__(self, teachers: TeacherFragments, teacher: str, *, max_bytes: int) -> None:
        layout = teachers.layouts[teacher]
        fragments = [*map(layout.schema_of, range(len(layout.fragments)))]
        super().__init__(teachers.owners[teacher], layout.schema, fragments, max_bytes=max_bytes)
        self._assemble, self._teacher = teachers.assemble, teacher
        self._wire_dtypes: dict[str, str] = {}

    def _take(
        self, decoded: FragmentDecoders, header: FrameHeader, frame: bytes | memoryview
    ) -> Reference | None:
        if all(entry.name != CHECKSUMS for entry in header.entries):
            self._wire_dtypes |= {entry.name: dtype_name(entry.wire_dtype) for entry in header.entries}
        elif sum(entry.num_elements > 0 for entry in header.entries if entry.name != METADATA) > 2:
            raise MalformedError(
                "a teacher's record holds other tensors than digests, its start and checksums"
            )
        return super()._take(decoded, header, frame)

    @property
    def reference(self) -> Reference:
        """See `ChainDecoder`."""
        self.fragments()
        return self.assembly()()

    def assembly(self) -> Callable[[], Reference]:
        """After `reference`: the call that makes it, at any rank."""
        assert self._decoded is not None
        encode_reference_keyframe(self.record, frame := io.BytesIO())
        return functools.partial(
            self._assemble, self._teacher, self._decoded, frame.getvalue(), self._wire_dtypes
        )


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
