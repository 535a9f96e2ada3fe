"""Decodes another site's chain of compressed checkpoints (*frames*), applying each frame once. Each owning rank has
`FragmentDecoders` for its fragments of the model, and a `ChainDecoder` dispatches the frames to them."""

from __future__ import annotations

import contextlib
import functools
import io
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import BinaryIO

from p2pcodistill.core.checkpoint.chain import MAX_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame, decode_shards
from p2pcodistill.core.checkpoint.codec.encoder import EncodedFrame, encode_reference_keyframe
from p2pcodistill.core.checkpoint.codec.frames import FrameHeader, read_header
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.offer import ChainFile
from p2pcodistill.core.checkpoint.snapshot import Schema
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.distributed.shards import Cut
from p2pcodistill.core.series.owners import ConcurrentCalls, FragmentOwners
from p2pcodistill.core.series.records import CHECKSUMS, RECORD_SLACK_BYTES, require_named
from p2pcodistill.errors import MalformedError, OtherArchitectureError

MAX_DELTAS = MAX_CHAIN_FRAMES // 2
"""A chain with more delta frames than this is long, however small they are."""
remote(EncodedFrame)


@remote
class FragmentDecoders:
    """The decoded tensors of one site's fragments at one of the `owners`. The other arguments are those of
    `decode_frame`, and with `cuts`, of `decode_shards`."""

    def __init__(
        self,
        owners: FragmentOwners,
        max_bytes: int,
        schema: Schema | None = None,
        cuts: Mapping[str, Cut] | None = None,
    ) -> None:
        self._copy_stream, self._max_bytes, self._schema, self._cuts = (
            owners.copy_stream,
            max_bytes,
            schema,
            cuts,
        )
        self.references: dict[int, Reference] = {}
        """By fragment."""

    def apply(self, index: int, frame: bytes | memoryview, is_delta: bool) -> None:
        """Raises RefusedError."""
        if not is_delta:
            self.references.pop(index, None)  # frees its memory before there is a new one
        self.references[index] = self._decode(index, frame, self.references.pop(index, None))

    def _decode(self, index: int, frame: bytes | memoryview, base: Reference | None) -> Reference:
        max_bytes, schema, copy_stream = self._max_bytes, self._schema, self._copy_stream
        if self._cuts and schema is not None:
            return decode_shards(
                frame, base, self._cuts, max_bytes=max_bytes, schema=schema, copy_stream=copy_stream
            )
        return decode_frame(frame, base, max_bytes=max_bytes, schema=schema, copy_stream=copy_stream)

    def copy(self, index: int, step: int) -> tuple[EncodedFrame, bytes]:
        """A keyframe of a fragment, with this `step`."""
        copied = replace(self.references[index], step=step)
        return encode_reference_keyframe(
            copied, file := io.BytesIO(), copy_stream=self._copy_stream
        ), file.getvalue()

    def checksums(self) -> dict[int, int]:
        """By fragment."""
        return {index: reference.checksum for index, reference in self.references.items()}


class ChainDecoder:
    """The decoded checkpoint of one site, which is updated with the chains that the node offers. Does no I/O.

    `max_bytes` caps the decoded tensors of a frame. With a `schema`, frames of any other model are refused before they are
    decoded. Of a single fragment, this rank may only keep the shards in `cuts`.

    With several `owners`, this is for rank 0. Their `fragments` have these schemas, but frames may lack the `optional`
    tensors. A record has tensors of `num_record_bytes` of its own. A subclass puts all that together as the `reference`.
    """

    def __init__(
        self,
        owners: FragmentOwners,
        schema: Schema | None = None,
        fragments: Sequence[Schema] = (),
        *,
        max_bytes: int,
        cuts: Mapping[str, Cut] | None = None,
        optional: Collection[str] = (),
        num_record_bytes: int = 0,
    ) -> None:
        self._owners, self._schema, self._max_bytes, self._cuts = owners, schema, max_bytes, cuts
        self._is_whole, self._optional = len(owners.sizes) == 1, optional
        self._fragments = {
            frozenset(each.tensors.keys() - optional): (i, each) for i, each in enumerate(fragments)
        }
        self._max_record_bytes = num_record_bytes + RECORD_SLACK_BYTES
        self._written: Version | None = None
        self.gpu = owners.copy_stream.gpu
        self.num_frames = self.num_delta_bytes = 0
        """How many frames have been applied since a chain was last begun anew, and the size of their delta frames."""
        self._drop()

    def _drop(self) -> None:
        self.version: Version | None = None
        """That of the last frame, if it was a record."""
        self._reached: Version | None = None
        self._decoded: FragmentDecoders | None = None
        self._record: Reference | None = None
        self._wave = ConcurrentCalls[None](self._owners)

    @contextlib.contextmanager
    def _dropping_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self._drop()
            raise

    def remaining(self, chain: Sequence[ChainFile]) -> Sequence[ChainFile]:
        """The frames of `chain` that still have to be applied, in this order. They may begin between two fragments.

        A chain that does not pass through the last frame has to be applied from its keyframe; the reference is dropped.
        """
        versions = [frame.version for frame in chain]
        if self._reached is not None and self._reached in versions:
            return chain[versions.index(self._reached) + 1 :]
        self._drop()
        self.num_frames = self.num_delta_bytes = 0
        return chain

    def apply(self, version: Version, frame: bytes | memoryview) -> None:
        """Move the reference towards `version`. A fragment may only be decoded, and be refused, with a later frame.

        Raises RefusedError if a frame is not acceptable. The reference may be corrupt after any error, so it is dropped.
        """
        with self._dropping_on_error():
            if self._decoded is None:
                self._decoded = self._make_decoded()
            if self._is_whole:
                is_delta = self._record is not None
                self._decoded.apply(0, frame, is_delta)
                record: Reference | None = self._decoded.references[0]
                step = self._decoded.references[0].step
            else:
                header = read_header(memoryview(frame).cast("B"), max_bytes=self._max_bytes)
                step, is_delta = header.step, header.base is not None
                record = self._take(self._decoded, header, frame)
            if step != version.step:
                raise MalformedError(f"a frame that was signed as step {version.step} is of step {step}")
        self._reached, self._record = version, record or self._record
        self.version = None if record is None else version
        self.num_frames += 1
        self.num_delta_bytes += is_delta * len(frame)

    def _make_decoded(self) -> FragmentDecoders:
        whole = (self._schema, self._cuts) if self._is_whole else ()
        return self._owners.make(FragmentDecoders, self._owners, self._max_bytes, *whole)

    def _take(
        self, decoded: FragmentDecoders, header: FrameHeader, frame: bytes | memoryview
    ) -> Reference | None:
        """A frame of a series. Returns what it decodes to if it is a record."""
        if any(entry.name == CHECKSUMS for entry in header.entries):
            self._wave.run()
            # A few bytes can decode to any number of zeros, and rank 0 only has room for its own fragments.
            return decode_frame(frame, self._record, max_bytes=self._max_record_bytes)
        index = self._index_of(header.schema)
        sent = bytes(frame) if self._owners.rank_of[index] else frame
        self._wave.add(index, functools.partial(decoded.apply, index, sent, header.base is not None))
        return None

    def _index_of(self, theirs: Schema) -> int:
        """That of the fragment with this schema. Raises SchemaMismatchError if there is none."""
        assert self._schema is not None
        # Another model is also cut elsewhere, so the tensors that really differ are looked for first.
        own, needed = (
            self._schema.tensors,
            {name: theirs.tensors[name] for name in theirs.tensors.keys() - self._optional},
        )
        Schema({name: own[name] for name in needed if name in own}, {}).check(Schema(needed, {}))
        if frozenset(needed) not in self._fragments:
            raise OtherArchitectureError(
                "its model has other tensors: all sites must train the same architecture"
            )
        index, schema = self._fragments[frozenset(needed)]
        replace(schema, tensors={name: schema.tensors[name] for name in theirs.tensors}).check(theirs)
        return index

    def catch_up(self) -> None:
        """Decode all fragments that have been applied, without waiting for a later frame. Raises like `apply`."""
        with self._dropping_on_error():
            self._wave.run()

    @property
    def reference(self) -> Reference:
        """The origin's checkpoint at `version`. The next frame may move it in place. Raises RefusedError."""
        return self.record

    @property
    def record(self) -> Reference:
        """What the last frame has decoded to. Raises MalformedError if that was one of many fragments."""
        if self._record is None or self.version is None:
            raise MalformedError("its frames end without a record")
        return self._record

    def fragments(self) -> FragmentDecoders:
        """With counterparts at all owners. Raises RefusedError unless they are those that the `record` names."""
        record, decoded = self.record, self._decoded
        assert decoded is not None
        found = self._owners.each(decoded.checksums)
        if sum(map(len, found)) < len(self._owners.sizes):
            raise OtherArchitectureError(
                "some tensors are missing there: all sites must train the same architecture"
            )
        if not self._is_whole:
            with self._dropping_on_error():
                require_named(record, found)
        return decoded

    def write_copy(self, step: int, sink: BinaryIO) -> EncodedFrame:
        """Write the keyframe with this `step` of the copy with which the origin begins a new chain. Raises KeyError if that
        has no such frame, and OSError of the sink."""
        assert self.version is not None and self._decoded is not None
        index = step - self.version.step - 1
        if self._is_whole or index == len(self._owners.sizes):
            return encode_reference_keyframe(replace(self.record, step=step), sink)
        owner = dict(enumerate(self._owners.rank_of))[index]
        frame, data = self._owners.at({owner: functools.partial(self._decoded.copy, index, step)})[owner]
        sink.write(data)
        return frame

    def is_long(self, chain: Sequence[ChainFile], sizes_bytes: Sequence[int]) -> bool:
        """Whether a new keyframe should replace a `chain` of whole frames, which have these sizes.

        It should if the delta frames since the last call of `write_keyframe` (or else since the chain's own keyframe) number
        more than MAX_DELTAS, or are larger together than the chain's keyframe.
        """
        versions = [frame.version for frame in chain]
        start = versions.index(self._written) if self._written in versions else 0
        deltas_bytes = sizes_bytes[start + 1 :]
        return len(deltas_bytes) > MAX_DELTAS or sum(deltas_bytes) > sizes_bytes[0]

    def write_keyframe(self, sink: BinaryIO) -> EncodedFrame:
        """Write that keyframe. Raises OSError of the sink; `is_long` counts from here even then."""
        self._written = self.version
        return encode_reference_keyframe(self.record, sink)


@dataclass(frozen=True, slots=True)
class EarlierChain:
    """A site's own chain from earlier launches, which the `follower` has decoded. If the last launch crashed between two
    fragments, the frames with the `loose_steps` come after the chain's last record."""

    follower: ChainDecoder
    loose_steps: Sequence[int] = ()
