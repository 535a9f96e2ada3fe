"""How a member's contribution leaves the site: as a chain of frames, whole or in fragments."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import TYPE_CHECKING

from p2pcodistill.core.checkpoint.codec.frames import FORMAT_VERSION, RAW_CODES_VERSION
from p2pcodistill.federated.global_model.contribution import Contribution, Metadata
from p2pcodistill.federated.global_model.outer import OuterOptimizer
from p2pcodistill.federated.global_model.series import Publication, SeriesEncoder, steps_per_version
from p2pcodistill.federated.global_model.sparse import SparseOptimizer
from p2pcodistill.federated.global_model.vectors import Amounts, is_large

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange
    from p2pcodistill.federated.global_model.member import Origin


class ContributionPublisher:
    """At rank 0. The `outer` optimizer says how exact frames have to be. `tells_importance` is as in `SeriesEncoder`."""

    def __init__(
        self,
        origin: Origin,
        exchange: MemberExchange,
        outer: OuterOptimizer | SparseOptimizer | None,
        *,
        tells_importance: bool,
    ) -> None:
        self._layout = origin.layout
        self._owners = origin.owners
        self._start = origin.samples.describe()
        self._exchange = exchange
        self._outer = outer
        self._series: SeriesEncoder | None = None
        if len(origin.layout.fragments) > 1:
            self._series = SeriesEncoder(
                origin.layout, origin.held, origin.owners, tells_importance=tells_importance
            )

    @property
    def is_copying(self) -> bool:
        """See `SeriesEncoder`."""
        return self._series is not None and self._series.is_copying

    def number_of(self, frame_step: int) -> int:
        """The number of the version to which a frame belongs."""
        return frame_step // steps_per_version(self._layout)

    def continue_chain(self, site: str, published: Metadata, aliases: Collection[str]) -> None:
        """Build on the chain that leads to the `published` version of this `site`, if the members with these `aliases` can
        read it. One that has joined since then may run a release that lacks the faster `_frames_version`."""
        are_known = all(alias in (published.history.heard or {}) for alias in aliases)
        if are_known or self._series is not None or not is_large(self._layout.num_weights):
            self._exchange.continue_chain(site)

    def publish(
        self,
        own: Contribution,
        number: int,
        readers: Collection[Metadata | None],
        *,
        is_exact: bool,
        fits_links: bool,
    ) -> None:
        """Send `own` as the version with this `number`. `readers` has what each other member has told, if anything."""
        tolerances: dict[str, float] = {}
        if self._outer is not None:
            for of_rank in self._owners.each(self._outer.tolerances, is_last=own.metadata.is_final):
                tolerances |= of_rank
        is_sparse = isinstance(self._outer, SparseOptimizer) and bool(tolerances)
        version = self._frames_version(readers)
        if self._series is None:
            snapshot = self._layout.to_snapshot(
                own, step=number, start=self._start, is_exact=is_exact, tolerances=tolerances
            )
            self._exchange.publish(
                replace(snapshot, format_version=version, fits_links=fits_links, is_sparse=is_sparse)
            )
        else:
            series = Publication(
                self._series, number, own, self._start, is_exact, tolerances, version, fits_links, is_sparse
            )
            self._exchange.publish(series)

    def take_encoded(self, number: int, adopt: Callable[[Amounts], None]) -> bool:
        """If the version with this `number` is the last one encoded, `adopt` what it decodes to. Returns whether it is."""
        if self._series is not None and (amounts := self._series.sent(number)) is not None:
            adopt(amounts)
            return True
        reference = self._exchange.last_sent()
        if reference is None or reference.step != number:
            return False
        amounts = self._layout.from_reference(reference).amounts
        adopt(amounts)
        amounts.copy_parts()  # into the memory of those that they replace
        return True

    def _frames_version(self, readers: Collection[Metadata | None]) -> int:
        """The faster one if the model is large, and all `readers` have said that they read it."""
        if isinstance(self._outer, SparseOptimizer):  # it would make sparse frames larger
            return FORMAT_VERSION
        are_able = all(each and each.history.frames_version >= RAW_CODES_VERSION for each in readers)
        return RAW_CODES_VERSION if are_able and is_large(self._layout.num_weights) else FORMAT_VERSION
