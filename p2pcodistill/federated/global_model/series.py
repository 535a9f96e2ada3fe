"""The frames of a model with many fragments. Each fragment's owner encodes and decodes it, and rank 0 passes the bytes on.

A version of a contribution travels as a series: a frame for each fragment that has changed, and then the *record*, which has
the metadata, the buffers and the checksums of all fragments. A version counts once its record is there, so a member that
dies between two fragments leaves its last version whole. checkpoint/FORMAT.md specifies the frames and their steps.
"""

from __future__ import annotations

import functools
import io
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import BinaryIO, TypeAlias

import torch
from torch import Tensor

from p2pcodistill.assembly.config import FramesConfig
from p2pcodistill.core.checkpoint.calls import at_owners
from p2pcodistill.core.checkpoint.chain import MAX_SERIES_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import EncodedFrame, FrameEncoder, encode_reference_keyframe
from p2pcodistill.core.checkpoint.codec.frames import read_header
from p2pcodistill.core.checkpoint.codec.quantize import Quantizers
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.manifest import Part, Version, codec_words
from p2pcodistill.core.checkpoint.offer import ChainFile
from p2pcodistill.core.checkpoint.snapshot import METADATA, START, Snapshot
from p2pcodistill.errors import ChecksumError, MalformedError, SchemaMismatchError
from p2pcodistill.federated.global_model.contribution import (
    IMPORTANCE,
    Contribution,
    Layout,
    SpreadReference,
    tolerances_of,
)
from p2pcodistill.federated.global_model.owners import Owners
from p2pcodistill.federated.global_model.vectors import Amounts, Joined, empty, pieces, sum_of_squares, zeros

CHECKSUMS = "p2pcodistill.fragments"
"""Name of the tensor by which a record names the versions of its fragments."""
_RECORD_START = "p2pcodistill.fragments.start"
"""The name of `START` in a record, whose few tensors would not allow one of that size."""
MAX_CHAIN_SIZE_RATIO = 6.0
"""A chain begins anew once its delta frames are this many times as large as the model in fp16."""
_RECORD_SLACK_BYTES = 16 << 20
"""More than the metadata, the start and the checksums of a record take."""
_MAX_AT_ONCE = 8
"""So many owners work at the same time at most, since rank 0 holds all their frames."""

_Encoded: TypeAlias = tuple[EncodedFrame, bytes]
at_owners(EncodedFrame)
at_owners(FramesConfig)


def steps_per_version(layout: Layout) -> int:
    """The frames of the version with number n have steps from n times this on: a series, and then room for its copy."""
    return 1 if len(layout.fragments) == 1 else 2 * (len(layout.fragments) + 1)


# --- sending ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Publication:
    """A `Series`: the version of a contribution with this `number`. `Layout.to_snapshot` explains the rest."""

    encoder: SeriesEncoder
    contribution: Contribution
    number: int
    start: Tensor
    is_exact: bool
    tolerances: Mapping[str, float]
    format_version: int

    @property
    def step(self) -> int:
        """That of its record."""
        return self.number * self.encoder.num_steps + self.encoder.num_steps // 2 - 1

    def frames(
        self, config: FramesConfig, *, limit_bytes: int | None, begins_chain: bool
    ) -> Iterator[_Encoded]:
        """See `Series`."""
        return self.encoder.frames(self, config, limit_bytes, begins_chain=begins_chain)


class SeriesEncoder:
    """This site's chain. `held` has the tensors that each of the `owners` has of the `layout`. Unless the site
    `tells_importance`, its frames have none."""

    def __init__(self, layout: Layout, held: Layout, owners: Owners, *, tells_importance: bool) -> None:
        self._layout, self._held, self._owners = layout, held, owners
        self._tells_importance = tells_importance
        self.num_steps = steps_per_version(layout)
        self._encoders: tuple[_FragmentEncoders, FrameEncoder] | None = None
        self._last_step: int | None = None
        self._sent_number: int | None = None
        self._num_frames = self._num_delta_bytes = 0

    def sent(self, number: int) -> Amounts | None:
        """What the receivers of the version with this `number` hold; None unless that is the last one encoded."""
        if self._encoders is None or number != self._sent_number:
            return None
        return self._owners.make(self._encoders[0].amounts)

    def frames(
        self, series: Publication, config: FramesConfig, limit_bytes: int | None, *, begins_chain: bool
    ) -> Iterator[_Encoded]:
        """On the sending thread: see `Series.frames`."""
        owners, own, num_fragments = self._owners, series.contribution, len(self._layout.fragments)
        self._sent_number = None
        if begins_chain or self._encoders is None:
            self._encoders = self._last_step = None  # frees the references before there are new ones
            self._encoders = owners.make(_FragmentEncoders, self._held, owners, config), FrameEncoder(config)
        elif self._is_long:
            yield from self._copy(*self._encoders)
        fragments, record = self._encoders
        amounts, importance_N = own.amounts, own.importance_N if self._tells_importance else None
        changed = sorted(
            set().union(*owners.each(fragments.changed, amounts, importance_N, is_exact=series.is_exact))
        )
        # The link's budget is for the fragments of one turn.
        bytes_per_weight = (limit_bytes or math.inf) * owners.num_turns / owners.num_weights
        options = series.is_exact, series.tolerances, series.format_version, bytes_per_weight
        first_step = series.number * self.num_steps
        for frame, data in self._of_owners(
            {
                i: functools.partial(fragments.encode, i, first_step + i, amounts, importance_N, *options)
                for i in changed
            }
        ):
            yield self._linked(frame, Part.FRAGMENT), data
        tensors = self._layout.record_of(own, series.start)
        tensors[_RECORD_START] = tensors.pop(START)
        tensors[CHECKSUMS] = _as_tensor(owners.each(fragments.checksums), num_fragments)
        snapshot = Snapshot(series.step, tensors, {}, frozenset(tensors))
        frame, data = _into_bytes(functools.partial(record.encode, snapshot))
        self._sent_number = series.number
        # Views compare what a version has cost with this.
        frame = replace(
            frame, num_fp16_bytes=frame.num_fp16_bytes + 2 * owners.num_weights // owners.num_turns
        )
        yield self._linked(frame, Part.RECORD), data

    @property
    def _is_long(self) -> bool:
        is_large = self._num_delta_bytes > MAX_CHAIN_SIZE_RATIO * 2 * self._layout.num_weights
        return is_large or self._num_frames + self.num_steps // 2 > MAX_SERIES_CHAIN_FRAMES

    def _copy(self, fragments: _FragmentEncoders, record: FrameEncoder) -> Iterator[_Encoded]:
        """Begin a new chain with a copy of what the last one leads to. Members that have that make the copy themselves."""
        copied_step, self._last_step, num_fragments = self._last_step, None, len(self._layout.fragments)
        assert copied_step is not None
        for frame, data in self._of_owners(
            {i: functools.partial(fragments.copy, i, copied_step + 1 + i) for i in range(num_fragments)}
        ):
            yield self._linked(frame, Part.FRAGMENT, copied_step), data
        frame, data = _copy_of(record, copied_step + 1 + num_fragments)
        yield self._linked(frame, Part.RECORD, copied_step), data

    def _of_owners(self, calls: Mapping[int, Callable[[], _Encoded]]) -> Iterator[_Encoded]:
        """Make each fragment's call at its owner, as many at a time as have different owners."""
        wave: dict[int, Callable[[], _Encoded]] = {}
        for index, call in [*calls.items(), (None, None)]:
            if index is None or self._owners.rank_of[index] in wave or len(wave) == _MAX_AT_ONCE:
                encoded = self._owners.at(wave)
                yield from (encoded.pop(rank) for rank in wave)
                wave = {}
            if index is not None and call is not None:
                wave[self._owners.rank_of[index]] = call

    def _linked(self, frame: EncodedFrame, part: Part, copied_step: int | None = None) -> EncodedFrame:
        """The frame as its manifest describes it: it follows the frame before it, whichever fragment that had."""
        base_step, self._last_step = self._last_step, frame.step
        if base_step is None:
            self._num_frames = self._num_delta_bytes = 0
        self._num_frames += 1
        if frame.base_step is not None:
            self._num_delta_bytes += frame.num_bytes
        codec = codec_words(frame.codec, part, stride=self.num_steps, copied_step=copied_step)
        return replace(frame, base_step=base_step, codec=codec, schema_hash=self._layout.schema.hash)


@at_owners
class _FragmentEncoders:
    """At one rank: an encoder for each of its fragments."""

    def __init__(self, held: Layout, owners: Owners, config: FramesConfig) -> None:
        self._held, self._places, quantizers = held, owners.places, Quantizers()
        self._encoders = {index: FrameEncoder(config, quantizers) for index in owners.places}
        self._encoded: dict[int, Joined] = {}  # by fragment: the amounts from which its last frame was made

    def changed(self, amounts: Amounts, importance_N: Tensor | Joined | None, *, is_exact: bool) -> list[int]:
        """The fragments that need a frame. Importance only changes together with the amounts."""

        def is_sent(index: int) -> bool:
            if (reference := self._encoders[index].reference) is None:
                return False
            if not is_exact:
                return self._encoded[index].is_same_memory(amounts.within(self._places[index]))
            tensors = self._tensors(index, amounts, importance_N).items()
            return all(torch.equal(tensor, reference.tensors[name]) for name, tensor in tensors)

        changed = [index for index in self._places if not is_sent(index)]
        self._encoded = {index: amounts.within(place) for index, place in self._places.items()}
        return changed

    def encode(
        self,
        index: int,
        step: int,
        amounts: Amounts,
        importance_N: Tensor | Joined | None,
        is_exact: bool,
        tolerances: Mapping[str, float],
        format_version: int,
        bytes_per_weight: float,
    ) -> _Encoded:
        tensors, place = self._tensors(index, amounts, importance_N), self._places[index]
        snapshot = Snapshot(step, tensors, {}, frozenset(tensors), format_version=format_version)
        if not is_exact:
            weights = {name: tensors[name] for name in self._held.fragments[index]}
            told = {name: tolerances[name] for name in weights if name in tolerances}
            exact = frozenset(tensors.keys() - weights.keys())
            snapshot = replace(snapshot, buffers=exact, tolerances=told or tolerances_of(weights))
        if bytes_per_weight < math.inf:
            self._encoders[index].limit(math.ceil(bytes_per_weight * (place.stop - place.start)))
        return _into_bytes(functools.partial(self._encoders[index].encode, snapshot))

    def copy(self, index: int, step: int) -> _Encoded:
        return _copy_of(self._encoders[index], step)

    def checksums(self) -> dict[int, int]:
        return {index: reference.checksum for index, reference in self._references().items()}

    def amounts(self) -> Amounts:
        """What the last frames decode to, in memory of its own."""
        amounts = _amounts_of(self._held, self._references())
        self._encoded = {index: Joined() for index in self._encoded}  # the site is about to drop these
        amounts.copy_parts()
        return amounts

    def _references(self) -> dict[int, Reference]:
        return {index: each.reference for index, each in self._encoders.items() if each.reference is not None}

    def _tensors(
        self, index: int, amounts: Amounts, importance_N: Tensor | Joined | None
    ) -> dict[str, Tensor]:
        held = self._held
        tensors = {name: amounts[held.places[name]].view(held.shapes[name]) for name in held.fragments[index]}
        return tensors if importance_N is None else tensors | {IMPORTANCE: importance_N[self._places[index]]}


def _into_bytes(write: Callable[[BinaryIO], EncodedFrame | None]) -> _Encoded:
    file = io.BytesIO()
    frame = write(file)
    assert frame is not None, "a chain that is long has references"
    return frame, file.getvalue()


def _copy_of(encoder: FrameEncoder, step: int) -> _Encoded:
    return _into_bytes(functools.partial(encoder.encode_keyframe_of_reference, step=step))


def _as_tensor(checksums: Sequence[Mapping[int, int]], num_fragments: int) -> Tensor:
    """Those of all ranks, by fragment; 0 for a fragment that is missing."""
    of_fragment = {index: checksum for of_rank in checksums for index, checksum in of_rank.items()}
    data = b"".join(of_fragment.get(index, 0).to_bytes(8, "little") for index in range(num_fragments))
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _amounts_of(held: Layout, references: Mapping[int, Reference]) -> Amounts:
    return Amounts(
        *(references[i].tensors[name].view(-1) for i in sorted(references) for name in held.fragments[i])
    )


# --- receiving -------------------------------------------------------------------------------------------------------


class SeriesFollower:
    """The `checkpoint.series.Follower` of one member. Arguments as for `SeriesEncoder`. No frame changes what an earlier
    `reference` holds.

    It also reads chains of whole frames, as releases before 0.3.0 have stored them for a model of any size. Rank 0 decodes
    these, and deals the result to the owners.
    """

    def __init__(self, layout: Layout, held: Layout, owners: Owners, *, max_bytes: int) -> None:
        self._layout, self._held, self._owners, self._max_bytes = layout, held, owners, max_bytes
        self._fragment_of = {name: index for index, names in enumerate(layout.fragments) for name in names}
        self._drop()

    def _drop(self) -> None:
        self.version: Version | None = None
        self._fragments: _FragmentDecoders | None = None
        self._record: Reference | None = None  # or a whole frame
        self._wave: dict[int, Callable[[], None]] = {}

    def remaining(self, chain: Sequence[ChainFile]) -> Sequence[ChainFile]:
        """See `ChainFollower`."""
        versions = [frame.version for frame in chain]
        if self.version in versions:
            return chain[versions.index(self.version) + 1 :]
        self._drop()
        return chain

    def apply(self, version: Version, frame: bytes | memoryview) -> None:
        """See `ChainFollower`. A fragment may only be decoded, and be refused, when a later frame is applied."""
        self.version = None
        try:
            header = read_header(memoryview(frame).cast("B"), max_bytes=self._max_bytes)
            if header.step != version.step:
                raise MalformedError(
                    f"a frame that was signed as step {version.step} is of step {header.step}"
                )
            names = [entry.name for entry in header.entries]
            if METADATA in names or not names:
                self._decode_wave()
                self._record = self._decode_record(frame, is_whole=CHECKSUMS not in names)
                self.version = version
            else:
                self._add_to_wave(names, frame, is_delta=header.base is not None)
        except BaseException:
            self._drop()
            raise

    def _decode_record(self, frame: bytes | memoryview, *, is_whole: bool) -> Reference:
        """A few bytes can decode to any number of zeros, and rank 0 only has room for its own fragments."""
        if is_whole:
            return decode_frame(frame, self._record, max_bytes=self._max_bytes, schema=self._layout.schema)
        max_bytes = min(self._max_bytes, 2 * self._layout.num_buffer_bytes + _RECORD_SLACK_BYTES)
        return decode_frame(frame, self._record, max_bytes=max_bytes)

    def _add_to_wave(self, names: Sequence[str], frame: bytes | memoryview, *, is_delta: bool) -> None:
        if (index := self._fragment_of.get(names[0])) is None:
            raise SchemaMismatchError(
                f"the tensor {names[0]!r} is missing here: all sites must train the same architecture"
            )
        if self._fragments is None:
            self._fragments = self._owners.make(_FragmentDecoders, self._held, self._owners, self._max_bytes)
        owner = self._owners.rank_of[index]
        if owner in self._wave or len(self._wave) == _MAX_AT_ONCE:
            self._decode_wave()
        self._wave[owner] = functools.partial(
            self._fragments.apply, index, bytes(frame) if owner else frame, IMPORTANCE in names, is_delta
        )

    def _decode_wave(self) -> None:
        wave, self._wave = self._wave, {}
        self._owners.at(wave)

    @property
    def reference(self) -> SpreadReference:
        """See `ChainFollower`. Raises RefusedError if the fragments are not those that the record names."""
        record, fragments, owners = self._record, self._fragments, self._owners
        if record is None or self.version is None:
            raise MalformedError("its frames end without a record")
        if CHECKSUMS not in record.tensors:
            self._drop()
            return self._dealt(record)
        found = [] if fragments is None else owners.each(fragments.checksums)
        named, num_fragments = record.tensors[CHECKSUMS], len(self._layout.fragments)
        if fragments is None or sum(map(len, found)) < num_fragments:
            raise SchemaMismatchError(
                "some tensors are missing there: all sites must train the same architecture"
            )
        if named.dtype != torch.uint8 or not torch.equal(named, _as_tensor(found, num_fragments)):
            self._drop()
            raise ChecksumError("its fragments are not those that its record names")
        amounts = owners.make(fragments.amounts)
        amounts.rms = math.sqrt(sum(owners.each(fragments.squares)) / owners.num_weights)
        return self._layout.spread_reference(_as_whole(record), amounts, owners.make(fragments.importance))

    def _dealt(self, whole: Reference) -> SpreadReference:
        layout, owners = self._layout, self._owners
        layout.schema.check(whole.schema)
        parts = Amounts(*(whole.tensors[name].view(-1) for name in layout.shapes))
        amounts = owners.make(Amounts, owners.dealt(parts.flat_N))
        amounts.rms = parts.rms
        return layout.spread_reference(whole, amounts, owners.dealt(whole.tensors[IMPORTANCE]))

    def write_copy(self, step: int, sink: BinaryIO) -> EncodedFrame:
        """See `ChainFollower`. Raises KeyError if no frame of a copy has this `step`."""
        assert self.version is not None and self._record is not None
        index = step - self.version.step - 1
        if index == len(self._layout.fragments) or self._fragments is None:
            return encode_reference_keyframe(replace(self._record, step=step), sink)
        owner = dict(enumerate(self._owners.rank_of))[index]
        frame, data = self._owners.at({owner: functools.partial(self._fragments.copy, index, step)})[owner]
        sink.write(data)
        return frame


def _as_whole(record: Reference) -> Reference:
    """The tensors of a record under the names that they have in a whole frame."""
    names = {START if name == _RECORD_START else name: name for name in record.tensors if name != CHECKSUMS}
    tensors = {new: record.tensors[old] for new, old in names.items()}
    return replace(record, tensors=tensors, dtypes={new: record.dtypes[old] for new, old in names.items()})


def _copied(reference: Reference, names: Sequence[str]) -> Reference:
    """`reference` with copies of the weights with these `names`."""
    weights = {name: reference.tensors[name] for name in names}
    copies = {
        name: empty(each.numel(), each.dtype).view(each.shape).copy_(each) for name, each in weights.items()
    }
    return replace(reference, tensors=reference.tensors | copies)


@at_owners
class _FragmentDecoders:
    """At one rank: what the frames of one member's fragments have decoded to."""

    def __init__(self, held: Layout, owners: Owners, max_bytes: int) -> None:
        self._held, self._places, self._max_bytes = held, owners.places, max_bytes
        self._references: dict[int, Reference] = {}
        self._squares: dict[int, float] = {}

    def apply(self, index: int, frame: bytes | memoryview, has_importance: bool, is_delta: bool) -> None:
        """Raises RefusedError."""
        names, base = self._held.fragments[index], self._references.pop(index, None)
        # The base may be part of the version that counts, so a copy of it moves.
        base = _copied(base, names) if is_delta and base is not None else None
        schema = self._held.schema_of(names, has_importance=has_importance)
        reference = decode_frame(frame, base, max_bytes=self._max_bytes, schema=schema)
        if not is_delta:  # the decoder's memory would leave a hole in the heap at the next frame
            reference = _copied(reference, names)
        self._references[index] = reference
        flat = (reference.tensors[name].view(-1) for name in names)
        self._squares[index] = sum_of_squares(each[piece] for each in flat for piece in pieces(len(each)))

    def copy(self, index: int, step: int) -> _Encoded:
        return _into_bytes(
            functools.partial(encode_reference_keyframe, replace(self._references[index], step=step))
        )

    def checksums(self) -> dict[int, int]:
        return {index: reference.checksum for index, reference in self._references.items()}

    def squares(self) -> float:
        return sum(self._squares.values())

    def amounts(self) -> Amounts:
        return _amounts_of(self._held, self._references)

    def importance(self) -> Joined:
        told = {index: self._references[index].tensors.get(IMPORTANCE) for index in self._places}
        return Joined(
            *(
                zeros(place.stop - place.start, torch.int8) if (each := told[index]) is None else each
                for index, place in self._places.items()
            )
        )
