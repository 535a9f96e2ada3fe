"""Encodes and decodes a member's contribution as compressed checkpoints (*frames*), on top of `core.series`.

With many fragments, a version is sent as a frame for each fragment that has changed, and then a final *record*, which
also has the metadata and the buffers.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.frames import FrameHeader
from p2pcodistill.core.checkpoint.codec.measure import squares_of_each
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.snapshot import METADATA, Schema, Snapshot
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.series.decoding import ChainDecoder, FragmentDecoders
from p2pcodistill.core.series.encoding import FragmentEncoders, Series, SeriesEncoder, stride_of
from p2pcodistill.core.series.records import CHECKSUMS, as_whole
from p2pcodistill.federated.global_model.contribution import (
    IMPORTANCE,
    Contribution,
    FlatLayout,
    ShardedReference,
    snapshot_of,
)
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.vectors import ConcatenatedVector, WeightDeltas, trim_heap, zeros

MAX_CHAIN_SIZE_RATIO = 6.0
"""A chain begins anew once its delta frames are this many times as large as the model in fp16."""


def steps_per_version(layout: FlatLayout) -> int:
    """See `stride_of`."""
    return stride_of(len(layout.fragments))


def is_copy(layout: FlatLayout, frame_step: int) -> bool:
    """Whether a frame belongs to the copy with which a chain of series begins anew."""
    return frame_step % steps_per_version(layout) > len(layout.fragments)


def ends_version(layout: FlatLayout, frame_step: int) -> bool:
    """Whether a frame is whole, or the record of a series or of its copy."""
    return len(layout.fragments) == 1 or (frame_step + 1) % (len(layout.fragments) + 1) == 0


# --- sending ---------------------------------------------------------------------------------------------------------


@remote
class _Content(NamedTuple):
    """What the owners need of a version. See `snapshot_of`."""

    amounts: WeightDeltas
    importance_N: Tensor | ConcatenatedVector | None
    is_exact: bool
    tolerances: Mapping[str, float]
    fits_links: bool


class ContributionEncoder:
    """Encodes this site's contribution, at rank 0. `held` has the tensors that each of the `owners` has of the `layout`,
    and `start` is as in `FlatLayout.record_of`. The importance is only included if the site `tells_importance`."""

    def __init__(
        self,
        layout: FlatLayout,
        held: FlatLayout,
        owners: VectorShards,
        start: Tensor,
        *,
        tells_importance: bool,
    ) -> None:
        self._layout, self._owners, self._start, self._tells_importance = (
            layout,
            owners,
            start,
            tells_importance,
        )
        self._encoders = owners.make(_Encoders, held, owners)
        self._chain = SeriesEncoder(
            self._encoders,
            layout.schema,
            layout.fragments,
            num_turns=owners.num_turns,
            max_size_ratio=MAX_CHAIN_SIZE_RATIO,
        )

    @property
    def is_copying(self) -> bool:
        """See `SeriesEncoder`."""
        return self._chain.is_copying

    def version(
        self,
        own: Contribution,
        number: int,
        tolerances: Mapping[str, float],
        *,
        is_exact: bool,
        fits_links: bool,
    ) -> Snapshot | Series[_Content]:
        """That of the site's `own` contribution with this `number`. For the rest, see `snapshot_of`."""
        layout, copy_stream = self._layout, self._owners.copy_stream
        if len(layout.fragments) == 1:
            snapshot = layout.to_snapshot(
                own,
                step=number,
                start=self._start,
                is_exact=is_exact,
                tolerances=tolerances,
                copy_stream=copy_stream,
            )
            return replace(snapshot, fits_links=fits_links)
        importance_N = own.importance_N if self._tells_importance else None
        content = _Content(own.amounts, importance_N, is_exact, tolerances, fits_links)
        return Series(self._chain, number, content, layout.record_of(own, self._start))

    def sent(self, number: int, last_whole: Reference | None) -> WeightDeltas | None:
        """What the receivers of the version with this `number` hold; None unless that is the last one encoded. The amounts
        have to `copy_parts` before the next version moves them."""
        if number == self._chain.sent_number:
            return self._owners.make(self._encoders.amounts)
        if last_whole is not None and last_whole.step == number:
            return self._layout.from_reference(last_whole).amounts
        return None


@remote
class _Encoders(FragmentEncoders[_Content]):
    def __init__(self, held: FlatLayout, owners: VectorShards) -> None:
        super().__init__(owners)
        self._held, self._places = held, owners.places
        self._encoded: dict[
            int, ConcatenatedVector
        ] = {}  # by fragment: the amounts from which its last frame was made

    def prepare(self, content: _Content) -> None:
        trim_heap()

    def changed(self, content: _Content) -> list[int]:
        """Importance only changes together with the amounts."""
        references, amounts = (
            self.references(),
            {i: content.amounts.within(place) for i, place in self._places.items()},
        )

        def is_sent(index: int) -> bool:
            if not content.is_exact:
                return index in self._encoded and self._encoded[index].is_same_memory(amounts[index])
            tensors, sent = self._snapshot(content, index, 0).tensors, references[index].tensors
            return tensors.keys() == sent.keys() and all(
                torch.equal(each, sent[name]) for name, each in tensors.items()
            )

        changed = [index for index in self._places if index not in references or not is_sent(index)]
        self._encoded = amounts
        return changed

    def _snapshot(self, content: _Content, index: int, step: int) -> Snapshot:
        amounts, told_N = self._held.views(content.amounts, self._held.fragments[index]), content.importance_N
        exact = {} if told_N is None else {IMPORTANCE: told_N[self._places[index]]}
        snapshot = snapshot_of(
            step, amounts, exact, content.tolerances, self.owners.copy_stream, is_exact=content.is_exact
        )
        return replace(snapshot, fits_links=content.fits_links)

    def amounts(self) -> WeightDeltas:
        """What the last frames decode to, in the memory of their references."""
        self._encoded = {}  # the site is about to drop these
        references, fragments = self.references(), self._held.fragments
        return WeightDeltas(
            *(references[i].tensors[name].view(-1) for i in self._places for name in fragments[i])
        )


# --- receiving -------------------------------------------------------------------------------------------------------


class ContributionDecoder(ChainDecoder):
    """Decodes one member's contribution. Arguments as for `ContributionEncoder`. No frame changes the amounts of an
    earlier `reference`.

    It also reads chains of whole frames of many fragments, as releases before 0.3.0 have stored them. Rank 0 decodes
    these, and scatters the result to the owning ranks.
    """

    _owners: VectorShards

    def __init__(self, layout: FlatLayout, held: FlatLayout, owners: VectorShards, *, max_bytes: int) -> None:
        super().__init__(
            owners,
            layout.schema,
            [*map(layout.schema_of, layout.fragments)],
            max_bytes=max_bytes,
            optional=[IMPORTANCE],
            num_record_bytes=2 * layout.num_buffer_bytes,
        )
        self._layout, self._held = layout, held

    def _make_decoded(self) -> _Decoded:
        schema = self._schema if self._is_whole else None
        return self._owners.make(_Decoded, self._held, self._owners, self._max_bytes, schema)

    def _take(
        self, decoded: FragmentDecoders, header: FrameHeader, frame: bytes | memoryview
    ) -> Reference | None:
        if {METADATA, CHECKSUMS}.intersection(entry.name for entry in header.entries) == {METADATA}:
            return decode_frame(frame, self._record, max_bytes=self._max_bytes, schema=self._schema)
        return super()._take(decoded, header, frame)

    @property
    def reference(self) -> ShardedReference:
        """See `ChainDecoder`."""
        record, owners = self.record, self._owners
        if not self._is_whole and CHECKSUMS not in record.tensors:
            self._drop()
            return self._dealt(record)
        decoded = self.fragments()
        assert isinstance(decoded, _Decoded)
        amounts = owners.make(decoded.amounts)
        amounts.rms = math.sqrt(sum(owners.each(decoded.squares)) / max(1, owners.num_weights))
        return self._layout.spread_reference(as_whole(record), amounts, owners.make(decoded.importance))

    def _dealt(self, whole: Reference) -> ShardedReference:
        layout, owners = self._layout, self._owners
        layout.schema.check(whole.schema)
        parts = WeightDeltas(*(whole.tensors[name].view(-1) for name in layout.shapes))
        amounts = owners.make(WeightDeltas, owners.dealt(parts.flat_N))
        amounts.rms = parts.rms
        return layout.spread_reference(whole, amounts, owners.dealt(whole.tensors[IMPORTANCE]))


@remote
class _Decoded(FragmentDecoders):
    def __init__(self, held: FlatLayout, owners: VectorShards, max_bytes: int, schema: Schema | None) -> None:
        super().__init__(owners, max_bytes, schema)
        self._held, self._places = held, owners.places
        self._parts: dict[int, list[Tensor]] = {}
        self._squares: dict[int, float] = {}
        self._handed_out: set[int] = set()  # the fragments that may be part of a version that counts

    def _decode(self, index: int, frame: bytes | memoryview, base: Reference | None) -> Reference:
        names = self._held.fragments[index]
        if base is None or index in self._handed_out:
            self._handed_out.discard(index)
            self._parts[index] = parts = self._held.empty(names, torch.float16, self._copy_stream)
            shapes = [self._held.shapes[name] for name in names]
            flats = parts[0].split_with_sizes([*map(math.prod, shapes)]) if len(parts) == 1 else parts
            into = {name: flat.view(shape) for name, flat, shape in zip(names, flats, shapes, strict=True)}
        else:
            into = {name: base.tensors[name] for name in names}
        reference = decode_frame(
            frame,
            base,
            max_bytes=self._max_bytes,
            schema=self._schema,
            copy_stream=self._copy_stream,
            into=into,
        )
        self._squares[index] = sum(squares_of_each(self._parts[index], self._copy_stream))
        return reference

    def squares(self) -> float:
        return sum(self._squares.values())

    def amounts(self) -> WeightDeltas:
        self._handed_out = {*self._places}
        return WeightDeltas(*(part for index in self._places for part in self._parts[index]))

    def importance(self) -> ConcatenatedVector:
        told = {index: self.references[index].tensors.get(IMPORTANCE) for index in self._places}
        return ConcatenatedVector(
            *(
                zeros(place.stop - place.start, torch.int8) if (each := told[index]) is None else each
                for index, place in self._places.items()
            )
        )
