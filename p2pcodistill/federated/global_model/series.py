"""The frames of a contribution with many fragments: see `series.base`.

A version travels as a frame for each fragment that has changed, and then the record, which also has the metadata and the
buffers.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.frames import FrameHeader
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.follower import EarlierChain
from p2pcodistill.core.checkpoint.snapshot import METADATA
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.calls import remote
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
    stride_of,
)
from p2pcodistill.federated.global_model.contribution import (
    IMPORTANCE,
    Contribution,
    Layout,
    SpreadReference,
    snapshot_of,
)
from p2pcodistill.federated.global_model.owners import Owners
from p2pcodistill.federated.global_model.vectors import (
    Amounts,
    Joined,
    empty_halves,
    pieces,
    sum_of_squares,
    trim_heap,
    zeros,
)

MAX_CHAIN_SIZE_RATIO = 6.0
"""A chain begins anew once its delta frames are this many times as large as the model in fp16."""


def steps_per_version(layout: Layout) -> int:
    """See `stride_of`."""
    return stride_of(len(layout.fragments))


def is_copy(layout: Layout, frame_step: int) -> bool:
    """Whether a frame belongs to the copy with which a chain of series begins anew."""
    return frame_step % steps_per_version(layout) > len(layout.fragments)


def ends_version(layout: Layout, frame_step: int) -> bool:
    """Whether a frame is whole, or the record of a series or of its copy."""
    return len(layout.fragments) == 1 or (frame_step + 1) % (len(layout.fragments) + 1) == 0


# --- sending ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Publication(Series):
    """The version of a `contribution` with this `number`. `Layout.to_snapshot` takes the rest, too."""

    contribution: Contribution
    start: Tensor
    is_exact: bool
    tolerances: Mapping[str, float]
    fits_links: bool


class SeriesEncoder(FragmentEncoder[Publication]):
    """This site's chain. `held` has the tensors that each of the `owners` has of the `layout`. Unless the site
    `tells_importance`, its frames have none."""

    def __init__(self, layout: Layout, held: Layout, owners: Owners, *, tells_importance: bool) -> None:
        self._layout, self._held, self._owners = layout, held, owners
        self._tells_importance = tells_importance
        max_delta_bytes = MAX_CHAIN_SIZE_RATIO * 2 * layout.num_weights
        super().__init__(
            SeriesChain(owners.rpc, owners.rank_of, layout.schema.hash, max_delta_bytes=max_delta_bytes)
        )
        self._encoders: tuple[_FragmentEncoders, FrameEncoder] | None = None
        self._sent_number: int | None = None
        self._is_resuming = False
        self.is_copying = False
        """Whether new versions have to wait for a `copy`."""

    def sent(self, number: int) -> Amounts | None:
        """What the receivers of the version with this `number` hold; None unless that is the last one encoded."""
        if self._encoders is None or number != self._sent_number:
            return None
        return self._owners.make(self._encoders[0].amounts)

    def continue_chain(self, earlier: EarlierChain, config: FramesConfig) -> None:
        """See `ChainEncoder`. Members may have applied the loose frames, so those fragments begin with a keyframe."""
        assert isinstance(earlier.follower, SeriesFollower)
        if not self.chain.resume(earlier):
            return
        decoded, record = earlier.follower.decoded()
        self._encoders = self._new_encoders(config)
        loose = frozenset(step % self.chain.stride for step in earlier.loose_steps)
        self._owners.each(self._encoders[0].resume, decoded, loose)
        self._encoders[1].resume(record)
        self._is_resuming = True

    def _new_encoders(self, config: FramesConfig) -> tuple[_FragmentEncoders, FrameEncoder]:
        return self._owners.make(_FragmentEncoders, self._held, self._owners, config), FrameEncoder(config)

    def copy(self) -> Iterator[Encoded]:
        """See `FragmentEncoder`."""
        assert self._encoders is not None
        self.is_copying = True
        try:
            yield from self.chain.copy(self._encoders[0].copy, self._encoders[1])
        finally:
            self.is_copying = False

    def frames(
        self, series: Publication, config: FramesConfig, limit_bytes: int | None
    ) -> Iterator[PendingFrame]:
        """See `ChainEncoder`."""
        return self._pending(self._encode(series, config, limit_bytes))

    def _encode(
        self, series: Publication, config: FramesConfig, limit_bytes: int | None
    ) -> Iterator[Encoded]:
        owners, own, chain = self._owners, series.contribution, self.chain
        is_resuming, self._is_resuming, self._sent_number = self._is_resuming, False, None
        if chain.is_empty or self._encoders is None:
            self._encoders = None  # frees the references before there are new ones
            chain.restart()
            self._encoders = self._new_encoders(config)
        elif chain.is_long and not is_resuming:  # nobody could make a copy of another launch's version
            yield from self.copy()
        owners.each(trim_heap)
        fragments, record = self._encoders
        amounts, importance_N = own.amounts, own.importance_N if self._tells_importance else None
        changed = sorted(
            set().union(*owners.each(fragments.changed, amounts, importance_N, is_exact=series.is_exact))
        )
        # The link's budget is for the fragments of one turn.
        bytes_per_weight = series.fits_links * (limit_bytes or 0) * owners.num_turns / owners.num_weights
        options = series.is_exact, series.tolerances, bytes_per_weight
        first_step = series.number * chain.stride
        yield from chain.fragments(
            {
                i: functools.partial(fragments.encode, i, first_step + i, amounts, importance_N, *options)
                for i in changed
            }
        )
        tensors = self._layout.record_of(own, series.start)
        snapshot = record_of(series.step, tensors, owners.each(fragments.checksums))
        encoded = into_bytes(functools.partial(record.encode, snapshot))
        self._sent_number = series.number
        yield chain.record(encoded, 2 * owners.num_weights // owners.num_turns)


@remote
class _FragmentEncoders:
    """At one rank: an encoder for each of its fragments."""

    def __init__(self, held: Layout, owners: Owners, config: FramesConfig) -> None:
        self._held, self._places, self._lane = held, owners.places, owners.lane
        self._encoders = {index: FrameEncoder(config, owners.lane) for index in owners.places}
        self._encoded: dict[int, Joined] = {}  # by fragment: the amounts from which its last frame was made

    def resume(self, decoded: DecodedFragments, but: Collection[int]) -> None:
        """Go on from what this site's frames have `decoded` to, `but` for these fragments."""
        for index in self._encoders.keys() - but:
            self._encoders[index].resume(decoded.reference(index))
            self._encoded[index] = Joined()

    def changed(self, amounts: Amounts, importance_N: Tensor | Joined | None, *, is_exact: bool) -> list[int]:
        """The fragments that need a frame. Importance only changes together with the amounts."""

        def is_sent(index: int) -> bool:
            if (reference := self._encoders[index].reference) is None:
                return False
            if not is_exact:
                return self._encoded[index].is_same_memory(amounts.within(self._places[index]))
            weights, importance = self._tensors(index, amounts, importance_N)
            tensors = weights | importance
            return tensors.keys() == reference.tensors.keys() and all(
                torch.equal(tensor, reference.tensors[name]) for name, tensor in tensors.items()
            )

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
        bytes_per_weight: float,
    ) -> Encoded:
        place = self._places[index]
        snapshot = snapshot_of(
            step, *self._tensors(index, amounts, importance_N), tolerances, self._lane, is_exact=is_exact
        )
        self._encoders[index].limit(math.ceil(bytes_per_weight * (place.stop - place.start)) or None)
        return into_bytes(functools.partial(self._encoders[index].encode, snapshot))

    def copy(self, index: int, step: int) -> Encoded:
        return copy_of(self._encoders[index], step)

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
    ) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        held = self._held
        tensors = {name: amounts[held.places[name]].view(held.shapes[name]) for name in held.fragments[index]}
        return tensors, {} if importance_N is None else {IMPORTANCE: importance_N[self._places[index]]}


def _amounts_of(held: Layout, references: Mapping[int, Reference]) -> Amounts:
    return Amounts(
        *(references[i].tensors[name].view(-1) for i in sorted(references) for name in held.fragments[i])
    )


# --- receiving -------------------------------------------------------------------------------------------------------


class SeriesFollower(FragmentFollower["_FragmentDecoders"]):
    """The `Follower` of one member. Arguments as for `SeriesEncoder`. No frame changes what an earlier
    `reference` holds.

    It also reads chains of whole frames, as releases before 0.3.0 have stored them for a model of any size. Rank 0 decodes
    these, and deals the result to the owners.
    """

    def __init__(self, layout: Layout, held: Layout, owners: Owners, *, max_bytes: int) -> None:
        super().__init__(layout.fragments, owners.rpc, owners.rank_of, max_bytes=max_bytes)
        self._layout, self._held, self._owners = layout, held, owners

    def _is_record(self, names: Sequence[str]) -> bool:
        return METADATA in names

    def _decode_record(self, header: FrameHeader, frame: bytes | memoryview) -> Reference:
        """Or a whole frame. A few bytes can decode to any number of zeros, and rank 0 only has room for its fragments."""
        if all(entry.name != CHECKSUMS for entry in header.entries):
            return decode_frame(frame, self._record, max_bytes=self._max_bytes, schema=self._layout.schema)
        max_bytes = min(self._max_bytes, 2 * self._layout.num_buffer_bytes + RECORD_SLACK_BYTES)
        return decode_frame(frame, self._record, max_bytes=max_bytes)

    def _make_fragments(self) -> _FragmentDecoders:
        return self._owners.make(_FragmentDecoders, self._held, self._owners, self._max_bytes)

    def _decoding(
        self, fragments: _FragmentDecoders, index: int, header: FrameHeader, frame: bytes | memoryview
    ) -> Callable[[], None]:
        has_importance = any(entry.name == IMPORTANCE for entry in header.entries)
        return functools.partial(fragments.apply, index, frame, has_importance, header.base is not None)

    @property
    def reference(self) -> SpreadReference:
        """See `Follower`. Raises RefusedError if the fragments are not those that the record names."""
        record, owners = self._last_record(), self._owners
        if CHECKSUMS not in record.tensors:
            self._drop()
            return self._dealt(record)
        fragments = self._named_fragments()
        amounts = owners.make(fragments.amounts)
        amounts.rms = math.sqrt(sum(owners.each(fragments.squares)) / owners.num_weights)
        return self._layout.spread_reference(as_whole(record), amounts, owners.make(fragments.importance))

    def decoded(self) -> tuple[DecodedFragments, Reference]:
        """The fragments and the record at `version`, as their encoders held them."""
        return self._named_fragments(), self._last_record()

    def _dealt(self, whole: Reference) -> SpreadReference:
        layout, owners = self._layout, self._owners
        layout.schema.check(whole.schema)
        parts = Amounts(*(whole.tensors[name].view(-1) for name in layout.shapes))
        amounts = owners.make(Amounts, owners.dealt(parts.flat_N))
        amounts.rms = parts.rms
        return layout.spread_reference(whole, amounts, owners.dealt(whole.tensors[IMPORTANCE]))


def _copied(reference: Reference, names: Sequence[str]) -> Reference:
    """`reference` with copies of the weights with these `names`."""
    weights = {name: reference.tensors[name] for name in names}
    sizes = [each.numel() for each in weights.values()]
    parts = empty_halves(sum(sizes)).split_with_sizes(sizes)
    copies = {
        name: part.view_as(each).copy_(each)
        for (name, each), part in zip(weights.items(), parts, strict=True)
    }
    return replace(reference, tensors=reference.tensors | copies)


@remote
class _FragmentDecoders(DecodedFragments):
    """At one rank: what the frames of one member's fragments have decoded to."""

    def __init__(self, held: Layout, owners: Owners, max_bytes: int) -> None:
        super().__init__()
        self._held, self._places, self._max_bytes = held, owners.places, max_bytes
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
