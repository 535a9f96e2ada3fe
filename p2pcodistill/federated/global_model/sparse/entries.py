"""The entries of a member's log of sparse outer steps, and their encoding as frames, the files that nodes exchange.

An entry has the member's metadata, and usually a step. It names the previous step by a hash, so a reader can verify that
it has all of them. It is one frame, its *record*, unless the step is so large that some fragments are sent ahead in
frames of their own.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, NamedTuple, TypeAlias

import msgpack
import numpy as np
import torch
from blake3 import blake3
from pydantic import Field, StrictBytes, TypeAdapter
from torch import Tensor

from p2pcodistill.core.checkpoint.base_tag import BaseTag
from p2pcodistill.core.checkpoint.codec.reference import raw_bytes
from p2pcodistill.core.checkpoint.log import MAGIC
from p2pcodistill.core.checkpoint.snapshot import Schema
from p2pcodistill.errors import ChecksumError, MalformedError, NonFiniteError, SchemaMismatchError
from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.sparse.coding import unpacked

MAX_SHARED_BYTES = 64 << 20
"""Bodies share a frame up to this size."""
_ID_BYTES = 8
_MAX_HEAD_BYTES = 16 << 20

Bodies: TypeAlias = Mapping[int, bytes]
"""By the index of the fragment."""
Step: TypeAlias = Annotated[int, Field(ge=-1, lt=2**62)]


class LogLink(NamedTuple):
    """Names a frame of a log by its hash. The default stands for the beginning of the log."""

    id: StrictBytes = b""
    step: Step = -1


class ModelSignature(NamedTuple):
    """What must be equal at all members: the schema of the model, and the float32 bytes of `START`, the fingerprint of
    its initial weights."""

    tensors: list[tuple[str, str, tuple[int, ...]]]
    start: StrictBytes

    @classmethod
    def of(cls, schema: Schema, start: Tensor) -> ModelSignature:
        """That of this site."""
        tagged = start if schema.base_tag is None else schema.base_tag.write_into(start)
        return cls([(name, *spec) for name, spec in schema.tensors.items()], tagged.numpy().tobytes())

    def check(self, own: Schema) -> Tensor:
        """Returns the start. Raises SchemaMismatchError unless the schema is this site's `own`."""
        start = torch.from_numpy(np.frombuffer(self.start, np.float32, len(self.start) // 4).copy())
        own.check(Schema.of(self.tensors, {}, BaseTag.read_from(start)))
        return start


class _Head(NamedTuple):
    parent: LogLink
    parts: list[LogLink]
    metadata: StrictBytes
    outline: ModelSignature | None


class LogFrameContent(NamedTuple):
    """What a frame holds. Only a record has a `head`."""

    head: StrictBytes
    buffers: dict[str, StrictBytes]
    bodies: list[tuple[int, StrictBytes]]


_HEAD = TypeAdapter(_Head)
_FRAME = TypeAdapter(LogFrameContent)


@dataclass(slots=True, eq=False)
class LogEntry:
    """One version of a member. It has the `buffers` that have changed, and now and then the `outline`."""

    frames: Sequence[LogLink]
    """The record comes last."""
    parent: LogLink
    has_step: bool
    metadata: ContributionMetadata
    buffers: Mapping[str, bytes]
    outline: ModelSignature | None
    bodies: Bodies | None
    """None if they are not in memory."""

    @property
    def tip(self) -> LogLink:
        """The member's last step with this entry."""
        return self.frames[-1] if self.has_step else self.parent

    @property
    def step(self) -> int:
        """That of its record."""
        return self.frames[-1].step


def sealed(content: object) -> bytes:
    """The frame with this plain `content`."""
    packed: bytes = msgpack.packb(content)
    return b"".join((MAGIC, blake3(packed).digest(_ID_BYTES), packed))


def id_of(data: bytes | memoryview) -> bytes:
    """The hash that a frame claims."""
    return bytes(data[len(MAGIC) : len(MAGIC) + _ID_BYTES])


def unsealed(data: bytes | memoryview) -> memoryview:
    """The packed content of a frame. Raises RefusedError."""
    if data[: len(MAGIC) - 1] == MAGIC[:-1] and data[: len(MAGIC)] != MAGIC:
        raise SchemaMismatchError("its steps have a newer format: update p2pcodistill at this site")
    packed = memoryview(data)[len(MAGIC) + _ID_BYTES :]
    if blake3(packed).digest(_ID_BYTES) != id_of(data):
        raise ChecksumError("one of its steps does not match its hash")
    return packed


def read_frame(data: bytes | memoryview) -> LogFrameContent:
    """Raises RefusedError."""
    return unpacked(unsealed(data), _FRAME)


def write_entry(
    step: int,
    parent: LogLink,
    metadata: ContributionMetadata,
    buffers: Mapping[str, bytes],
    outline: ModelSignature | None,
    bodies: Bodies,
) -> tuple[LogEntry, list[bytes]]:
    """An entry whose record has this `step`, and its frames. Those before the record have the steps just below."""
    groups: list[list[tuple[int, bytes]]] = [[]]
    for index, body in sorted(bodies.items()):
        if groups[-1] and len(body) + sum(len(each) for _, each in groups[-1]) > MAX_SHARED_BYTES:
            groups.append([])
        groups[-1].append((index, body))
    frames = [sealed(LogFrameContent(b"", {}, group)) for group in groups[:-1]]
    parts = [LogLink(id_of(data), number) for number, data in enumerate(frames, step - len(frames))]
    head = zlib.compress(msgpack.packb(_Head(parent, parts, metadata.to_bytes(), outline)))
    frames.append(sealed(LogFrameContent(head, dict(buffers), groups[-1])))
    links = [*parts, LogLink(id_of(frames[-1]), step)]
    return LogEntry(links, parent, bool(bodies), metadata, buffers, outline, bodies), frames


def read_entry(step: int, data: bytes | memoryview, *, keeps_bodies: bool) -> LogEntry | None:
    """The entry of the frame with this `step`; None if that is no record. Raises RefusedError."""
    frame = read_frame(data)
    if not frame.head:
        return None
    try:
        head = unpacked(zlib.decompressobj().decompress(frame.head, _MAX_HEAD_BYTES), _HEAD)
    except zlib.error:
        raise MalformedError("one of its steps cannot be read") from None
    return LogEntry(
        frames=[*head.parts, LogLink(id_of(data), step)],
        parent=head.parent,
        has_step=bool(frame.bodies),
        metadata=ContributionMetadata.from_bytes(head.metadata),
        buffers=frame.buffers,
        outline=head.outline,
        bodies=dict(frame.bodies) if keeps_bodies and not head.parts else None,
    )


class LogPath(NamedTuple):
    """The steps that are `undone`, and then those that are `added`, to reach a `target`. The default changes nothing."""

    undone: Sequence[LogEntry] = ()
    added: Sequence[LogEntry] = ()
    target: LogEntry | None = None


def find_log_path(
    entries: Sequence[LogEntry], tip: LogLink, target: LogEntry | None = None
) -> LogPath | LogLink:
    """From `tip` to a `target` among the `entries`, by default the last. If they have no such route, this returns the
    newest step before the target that is missing, or else the beginning of the log."""
    by_id = {entry.tip.id: entry for entry in entries if entry.has_step}
    target = target or entries[-1]
    added = []
    wanted = target.tip
    while wanted.id != tip.id and (entry := by_id.pop(wanted.id, None)) is not None:
        added.append(entry)
        wanted = entry.parent
    num_added = {entry.tip.id: index for index, entry in enumerate(added)} | {wanted.id: len(added)}
    undone = []
    while tip.id not in num_added:
        if (entry := by_id.pop(tip.id, None)) is None:
            return wanted
        undone.append(entry)
        tip = entry.parent
    return LogPath(undone, added[: num_added[tip.id]][::-1], target)


def changed_buffers(buffers: Mapping[str, Tensor], before: Mapping[str, Tensor]) -> dict[str, bytes]:
    """The bytes of the `buffers` that are not as `before`."""
    return {
        name: raw_bytes(buffer.contiguous()).numpy().tobytes()
        for name, buffer in buffers.items()
        if buffer.numel() and not (name in before and torch.equal(buffer, before[name]))
    }


def with_buffers(before: Mapping[str, Tensor], changed: Mapping[str, bytes]) -> dict[str, Tensor]:
    """The inverse of `changed_buffers`. Raises RefusedError."""
    buffers = dict(before)
    for name in changed.keys() & before.keys():
        like = before[name]
        if not like.nbytes or len(changed[name]) != like.nbytes:
            raise MalformedError(f"its buffer {name!r} has another size")
        buffers[name] = torch.frombuffer(bytearray(changed[name]), dtype=like.dtype).view(like.shape)
        if not buffers[name].isfinite().all():
            raise NonFiniteError("its contribution is not finite")
    return buffers
