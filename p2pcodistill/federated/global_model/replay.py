"""Reconstructs an earlier version of this site's dense contribution, from the published checkpoints that its node has
stored.

A site that loses a fork has to revert to the version in the winners' model. It cannot know beforehand which one that will
be, since a link may recover long enough for only some of its checkpoints.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.errors import RefusedError
from p2pcodistill.federated.global_model.contribution import ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.partitions import ContributionMark
from p2pcodistill.federated.global_model.series import ends_version

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange


class ContributionReplay:
    """Searches the site's own `offer`, at rank 0, for the version of `own` that has this `number` of exchanges."""

    def __init__(
        self,
        exchange: MemberExchange,
        layout: FlatLayout,
        offer: CheckpointOffer,
        own: ContributionMetadata,
        number: int,
    ) -> None:
        self._exchange, self._layout, self._offer = exchange, layout, offer
        self._own, self.number = own, number
        self.found: ContributionMark | None = None
        """It stays None if the chain has begun anew since that version, or cannot be read."""
        self._decodings = self._decode()
        self._decoding = next(self._decodings, None)

    def poll(self) -> bool:
        """Whether the search has ended. Never waits."""
        while self._decoding is not None and self._decoding.done():
            self._decoding = next(self._decodings, None)
        return self._decoding is None

    def _decode(self) -> Iterator[Future[Reference]]:
        """Yields each decoding that has to be done before it can go on."""
        offer = self._offer
        for count, file in enumerate(offer.frames, 1):
            if not ends_version(self._layout, file.step):
                continue
            part = replace(offer, incarnation=file.incarnation, step=file.step, frames=offer.frames[:count])
            yield (decoded := self._exchange.prepare(part))
            try:
                if self._is_past(decoded.result()):
                    break
            except RefusedError, OSError:
                break
        self._exchange.forget(offer.teacher)

    def _is_past(self, reference: Reference) -> bool:
        """Whether this version is later than the one that is sought. Of its repeats, the last is the most exact."""
        self._layout.schema.check(reference.schema)
        version = self._layout.from_reference(reference)
        told = version.metadata
        if _beginning(told) != _beginning(self._own):
            return False
        if told.num_exchanges == self.number:
            self.found = ContributionMark(self.number, told.work.num_tokens, version.amounts)
        return told.num_exchanges > self.number


def _beginning(metadata: ContributionMetadata) -> tuple[object, ...]:
    """One chain may span several of these, and each counts its exchanges or its tokens anew."""
    history = metadata.history
    return history.stage, history.rollback, history.without, history.line
