"""A member's *contribution*, the sum of its updates to the global model, and its encoding as the tensors of a published
checkpoint."""

from __future__ import annotations

import bisect
import copy
import functools
import itertools
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any

import msgpack
import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.measure import squares_of_each
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.fragments import split_into_fragments
from p2pcodistill.core.checkpoint.snapshot import MAX_METADATA_BYTES, METADATA, START, Schema, Snapshot
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.errors import ConfigError, MalformedError
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.config import MAX_WEIGHT
from p2pcodistill.federated.global_model.history import (
    MAX_COUNT,
    ContributionHistory,
    SeenVersion,
    UnsyncedExchanges,
)
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.training_stats import TrainingStats
from p2pcodistill.federated.global_model.vectors import ConcatenatedVector, WeightDeltas, is_large

HIDDEN_SHARE = 0.035
"""The error (rms) that compression may leave in a contribution, relative to its size. Later frames make up for it."""
MAX_CLASSES = MAX_METADATA_BYTES // 2
IMPORTANCE = "p2pcodistill.importance"
_MIN_METADATA_BYTES = 1024
"""Metadata is padded to this times a power of two: a delta frame needs tensors of the same shapes as the frame before."""
_METADATA_BYTES_PER_MEMBER = 128
"""So much room is kept from the start, since growing would cost a keyframe."""
_MAX_DIGEST_CHARACTERS = 64
_NUM_FIRST_FIELDS = 11
"""Metadata has at least the fields up to `digest`."""


@dataclass(frozen=True, slots=True)
class ContributionMetadata:
    """The metadata that a member publishes with its contribution. Later releases may add fields at the end, which this
    one ignores."""

    serial: int = 0
    """Counts how often this member has published its metadata."""
    step: int = 0
    """The updates that have gone into the contribution in this stage of the run."""
    num_exchanges: int = 0
    """How often the contribution has changed."""
    num_steps: int = 0
    """The updates that the member will make in all; 0 if it does not know."""
    interval_steps: int = 1
    weight: float = 1.0
    largest_progress: float = 0.0
    """The farthest (rms) that its weights have moved in one interval."""
    has_importance: bool = False
    is_final: bool = False
    class_rarities: bytes = b""
    """For each class, -2 log2 of its frequency at the site, rounded; empty if the site does not publish them."""
    digest: str = ""
    """Of the global model with which the member has ended; empty before that."""
    discarded_progress: float = 0.0
    """How far its weights moved in its last interval, if it discarded that as too far."""

    history: ContributionHistory = field(default_factory=ContributionHistory)
    work: TrainingStats = field(default_factory=TrainingStats)
    """Without an outer optimizer, this only has the `first` updates."""

    @property
    def version(self) -> SeenVersion:
        """What others remember of the contribution when they train on it."""
        branches = self.history.branches
        return SeenVersion(self.history.line, self.num_exchanges, branches[-1].name if branches else "")

    @property
    def done_share(self) -> float:
        """How much of its training in this stage the member has done, if it has declared how much that is."""
        return (
            min(1.0, self.step / self.num_steps) if self.num_steps else float(self.is_final and self.step > 0)
        )

    def apart_from(self, name: str) -> UnsyncedExchanges:
        """What this member counts of its times apart from the member `name`."""
        return self.history.apart.get(name, UnsyncedExchanges())

    def with_history(self, **changes: Any) -> ContributionMetadata:
        """This metadata, with these fields of its history replaced."""
        return replace(self, history=replace(self.history, **changes))

    def to_bytes(self) -> bytes:
        """As msgpack."""
        plain = [getattr(self, each.name) for each in fields(self)[:_NUM_PLAIN_FIELDS]]
        work = [] if self.work == TrainingStats() else [self.work.encode()]
        return bytes(msgpack.packb([*plain, self.history.encode(), *work]))

    def encode(self, num_members: int = 1) -> Tensor:
        """The tensor called `METADATA`, in a run of so many members."""
        body = self.to_bytes()
        least_bytes = max(len(body), _MIN_METADATA_BYTES, num_members * _METADATA_BYTES_PER_MEMBER)
        num_bytes = 1 << (least_bytes - 1).bit_length()
        return torch.frombuffer(bytearray(body.ljust(num_bytes, b"\0")), dtype=torch.uint8)

    @classmethod
    def decode(cls, tensor: Tensor | None) -> ContributionMetadata:
        """The inverse of `encode`, for untrusted bytes. Raises MalformedError."""
        if tensor is None:
            raise MalformedError("its checkpoints are no contributions to a global model")
        return cls.from_bytes(tensor.numpy().tobytes())

    @classmethod
    def from_bytes(cls, data: bytes) -> ContributionMetadata:
        """The inverse of `to_bytes`, for untrusted bytes. Raises MalformedError."""
        unpacker = msgpack.Unpacker(max_buffer_size=MAX_METADATA_BYTES, max_array_len=64, max_map_len=0)
        try:
            unpacker.feed(data)
            values = unpacker.unpack()
        except ValueError, msgpack.UnpackException:
            values = None
        known = values[: len(_FIELD_TYPES)] if type(values) is list else []
        if [*map(type, known)] != _FIELD_TYPES[: max(len(known), _NUM_FIRST_FIELDS)]:
            raise MalformedError("the metadata of its contribution cannot be read")
        records = zip(
            (ContributionHistory.decode, TrainingStats.decode), known[_NUM_PLAIN_FIELDS:], strict=False
        )
        metadata = cls(*known[:_NUM_PLAIN_FIELDS], *(decode(data) for decode, data in records))
        counts = (
            metadata.serial,
            metadata.step,
            metadata.num_exchanges,
            metadata.num_steps,
            metadata.interval_steps - 1,
        )
        if not (
            all(0 <= count < MAX_COUNT for count in counts)
            and 0 < metadata.weight <= MAX_WEIGHT
            and all(0 <= size < math.inf for size in (metadata.largest_progress, metadata.discarded_progress))
            and len(metadata.digest) <= _MAX_DIGEST_CHARACTERS
        ):
            raise MalformedError("the metadata of its contribution has an impossible weight or step")
        return metadata


_NUM_PLAIN_FIELDS = len(fields(ContributionMetadata)) - 2
_FIELD_TYPES = [
    *(type(each.default) for each in fields(ContributionMetadata)[:_NUM_PLAIN_FIELDS]),
    bytes,
    bytes,
]


@dataclass(frozen=True, slots=True)
class Contribution:
    """The sum of a member's updates to the global model. N counts the trained weights that a rank owns: see `owners`.

    `importance_N` holds powers of two as their exponents. `buffers` are the member's own, such as running statistics.
    """

    metadata: ContributionMetadata
    amounts: WeightDeltas
    importance_N: Tensor | ConcatenatedVector
    buffers: Mapping[str, Tensor]


@dataclass(slots=True)
class ShardedReference(Reference):
    """A member's decoded checkpoint, whose values are at the owning ranks. Its `tensors` only have the shapes of the
    weights."""

    amounts: WeightDeltas
    importance_N: Tensor | ConcatenatedVector


class FlatLayout:
    """The offset of each trained parameter of `state`, a model's snapshot, in one flat vector. They are sorted by name."""

    def __init__(self, state: Snapshot, num_members: int = 1) -> None:
        """Raises ConfigError for parameters that are not real numbers."""
        self._num_members = num_members
        names = sorted(state.tensors)
        self.dtypes = {name: state.tensors[name].dtype for name in names if name not in state.buffers}
        for name, dtype in self.dtypes.items():
            if not dtype.is_floating_point:
                raise ConfigError(f"the parameter {name!r} is {dtype}, but a global model needs real numbers")
        self._buffers = {
            name: (state.tensors[name].shape, state.tensors[name].dtype)
            for name in names
            if name in state.buffers
        }
        self.num_buffer_bytes = sum(shape.numel() * dtype.itemsize for shape, dtype in self._buffers.values())
        self._base_tag = state.base_tag
        self.devices = {name: state.tensors[name].device for name in self.dtypes}
        """Where this rank keeps each parameter, or its shard of it."""
        self._place({name: tuple(state.tensors[name].shape) for name in self.dtypes})
        sizes = dict(zip(self.shapes, self._sizes, strict=True))
        self.fragments = split_into_fragments(sizes)
        """The names in each fragment of the whole model."""
        self.fragment_sizes = [sum(sizes[name] for name in names) for names in self.fragments]

    def _place(self, shapes: dict[str, tuple[int, ...]]) -> None:
        self.shapes = shapes
        self._sizes = [math.prod(shape) for shape in shapes.values()]
        self.num_weights = sum(self._sizes)
        ends = itertools.pairwise([0, *itertools.accumulate(self._sizes)])
        self.places = {name: slice(*place) for name, place in zip(shapes, ends, strict=True)}
        self._coarse: list[tuple[slice, torch.dtype]] = []
        for dtype, names in itertools.groupby(shapes, self.dtypes.__getitem__):
            if dtype.itemsize < 4:
                places = [self.places[name] for name in names]
                self._coarse.append((slice(places[0].start, places[-1].stop), dtype))
        self.is_exact = not self._coarse
        """Whether the weights can hold any float32."""

    def held_by(self, owners: VectorShards) -> FlatLayout:
        """The layout of this rank's vectors, which only have its own fragments."""
        held = copy.copy(self)
        held._place({name: self.shapes[name] for index in owners.places for name in self.fragments[index]})
        return held

    def places_in(self, fragment: slice) -> dict[str, slice]:
        """The places of the parameters within that of a `fragment`."""
        return {
            name: place
            for name, place in self.places.items()
            if fragment.start <= place.start and place.stop <= fragment.stop
        }

    def split(self, vector_N: Tensor) -> dict[str, Tensor]:
        """Views of `vector_N` in the shapes of the parameters."""
        parts = vector_N.split_with_sizes(self._sizes)
        return {
            name: part.view(size=shape)
            for (name, shape), part in zip(self.shapes.items(), parts, strict=True)
        }

    def views(self, amounts: ConcatenatedVector, names: Iterable[str]) -> dict[str, Tensor]:
        """The same of a vector in parts, for the parameters with these `names`."""
        return {name: amounts[self.places[name]].view(self.shapes[name]) for name in names}

    def empty(self, names: Collection[str], dtype: torch.dtype, copy_stream: CopyStream) -> list[Tensor]:
        """The flat parts of an unfilled vector for the parameters with these `names`. For the GPU of a `copy_stream`, each
        has a pinned part of its own, since one block would be rounded up to a power of two."""
        sizes = {name: math.prod(self.shapes[name]) for name in names}
        if copy_stream.gpu is not None:
            return [*copy_stream.empty({name: ([size], dtype) for name, size in sizes.items()}).values()]
        size = sum(sizes.values())
        return [vectors.empty_float16(size) if dtype == torch.float16 else vectors.empty(size, dtype)]

    def round_like_weights(self, values_P: Tensor, piece: slice) -> Tensor:
        """`values_P`, this `piece` of a vector, rounded in place to the precision of the weights there."""
        first = bisect.bisect_right(self._coarse, piece.start, key=lambda each: each[0].stop)
        for place, dtype in self._coarse[first:]:
            if place.start >= piece.stop:
                break
            part = values_P[max(0, place.start - piece.start) : place.stop - piece.start]
            part.copy_(part.to(dtype))
        return values_P

    @functools.cached_property
    def schema(self) -> Schema:
        """What the frames of all members have in common."""
        tensors = self._whole_outline | {
            name: torch.empty(shape, dtype=dtype, device="meta")
            for name, (shape, dtype) in self._buffers.items()
        }
        return Snapshot(0, tensors, {}, base_tag=self._base_tag).schema

    def schema_of(self, names: Collection[str]) -> Schema:
        """What the frames of the fragment with these `names` have in common, if they include importance."""
        return Snapshot(0, self._outline(names), {}).schema

    @functools.cached_property
    def _whole_outline(self) -> dict[str, Tensor]:
        return self._outline(self.shapes)

    def _outline(self, names: Collection[str]) -> dict[str, Tensor]:
        tensors = {name: torch.empty(self.shapes[name], dtype=torch.float16, device="meta") for name in names}
        size = sum(map(torch.numel, tensors.values()))
        return tensors | {IMPORTANCE: torch.empty(size, dtype=torch.int8, device="meta")}

    def record_of(self, contribution: Contribution, start: Tensor) -> dict[str, Tensor]:
        """The tensors that travel beside amounts and importance. `start` identifies the weights that the site began with."""
        start = start if self._base_tag is None else self._base_tag.write_into(start)
        buffers = {name: contribution.buffers[name] for name in self._buffers}
        return buffers | {METADATA: contribution.metadata.encode(self._num_members), START: start}

    def spread_reference(
        self, record: Reference, amounts: WeightDeltas, importance_N: Tensor | ConcatenatedVector
    ) -> ShardedReference:
        """The reference of a version with this `record`."""
        outline = self._whole_outline
        tensors = record.tensors | outline
        dtypes = record.dtypes | {name: tensor.dtype for name, tensor in outline.items()}
        return ShardedReference(
            record.step, tensors, dtypes, record.aliases, record.checksum, amounts, importance_N
        )

    def to_snapshot(
        self,
        own: Contribution,
        *,
        step: int,
        start: Tensor,
        is_exact: bool,
        tolerances: Mapping[str, float],
        copy_stream: CopyStream | None = None,
    ) -> Snapshot:
        """What to publish if the model is one fragment. `start` is as in `record_of`, and the rest as in `snapshot_of`."""
        record = self.record_of(own, start)
        importance = {IMPORTANCE: own.importance_N[0 : self.num_weights]}
        exact = {name: record[name] for name in self._buffers} | importance | record
        return snapshot_of(
            step,
            self.views(own.amounts, self.shapes),
            exact,
            tolerances,
            copy_stream or CopyStream(),
            is_exact=is_exact,
        )

    def from_reference(self, reference: Reference) -> Contribution:
        """What a member's frames have decoded to. Raises RefusedError if its metadata is wrong.

        The reference must have this `schema`. The amounts of a large one are its own tensors, which no frame of a
        follower moves.
        """
        tensors = reference.tensors
        if isinstance(reference, ShardedReference):
            amounts, importance_N = reference.amounts, reference.importance_N
        else:
            amounts, importance_N = (
                WeightDeltas(*(tensors[name].view(-1) for name in self.shapes)),
                tensors[IMPORTANCE],
            )
            if not is_large(self.num_weights):
                amounts.copy_parts()
        buffers = {  # the names of empty ones hold digests, which may differ with the precision of a base
            name: tensors[name].to(dtype, copy=True)
            if shape.numel()
            else torch.empty(shape, dtype=dtype, device="cpu")
            for name, (shape, dtype) in self._buffers.items()
        }
        return Contribution(
            ContributionMetadata.decode(tensors.get(METADATA)), amounts, importance_N, buffers
        )


def snapshot_of(
    step: int,
    amounts: dict[str, Tensor],
    exact: dict[str, Tensor],
    tolerances: Mapping[str, float],
    copy_stream: CopyStream,
    *,
    is_exact: bool,
) -> Snapshot:
    """That of one frame, with some `amounts` and the tensors that are always `exact`, for the GPU of the `copy_stream`.

    With `is_exact`, the amounts lose nothing, so a member can repeat what others hold. Otherwise, each tensor may be off
    by its entry in `tolerances` (rms), or without any by `HIDDEN_SHARE` of its size.
    """
    tensors = amounts | exact
    if is_exact:
        return Snapshot(step, tensors, {}, frozenset(tensors), gpu=copy_stream.gpu)
    told = {name: tolerances[name] for name in amounts if name in tolerances}
    if not told:
        for (name, amount), squares in zip(
            amounts.items(), squares_of_each(amounts.values(), copy_stream), strict=True
        ):
            told[name] = HIDDEN_SHARE * math.sqrt(squares / max(1, amount.numel()))
    return Snapshot(step, tensors, {}, frozenset(exact), told, gpu=copy_stream.gpu)


def are_finite(buffers: Mapping[str, Tensor]) -> bool:
    """Whether all their values are."""
    return all(bool(buffer.isfinite().all()) for buffer in buffers.values())
