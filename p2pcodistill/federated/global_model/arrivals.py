"""Decodes the members' contributions to the global model as they arrive, and refuses incompatible ones."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future, wait
from typing import TYPE_CHECKING, Any

from torch import Tensor

from p2pcodistill.core.checkpoint.codec.reference import Reference, raw_bytes
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.checkpoint.manifest import Version, is_overtaken
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import START
from p2pcodistill.errors import MalformedError, NonFiniteError, RefusedError, SchemaMismatchError
from p2pcodistill.federated.global_model.contribution import (
    Contribution,
    ContributionMetadata,
    FlatLayout,
    are_finite,
)
from p2pcodistill.federated.global_model.sparse.logs import LoggedContribution, LogReader
from p2pcodistill.federated.global_model.vectors import ConcatenatedVector, WeightDeltas, is_large

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import ExchangeInbox, MemberExchange

RETRY_S = 1.0
"""How soon frames that could not be read are tried again."""
MAX_FAILURES = 30


class InitMismatchError(SchemaMismatchError):
    """A contribution, which has this `metadata`, is based on other initial weights than this site's."""

    def __init__(self, why: str, metadata: ContributionMetadata) -> None:
        super().__init__(why)
        self.metadata = metadata


class StepKindMismatchError(InitMismatchError):
    """A member's steps are dense and this site's are sparse, or the other way round."""


def of_kind(arrived: Contribution | RefusedError, *, is_sparse: bool) -> Contribution | RefusedError:
    """`arrived`, or why a site cannot add it to its own kind of steps."""
    if isinstance(arrived, RefusedError) or isinstance(arrived, LoggedContribution) == is_sparse:
        return arrived
    why = "its steps are sparse, and this site's are not"
    if is_sparse:
        why = "its steps are dense, and this site's are not"
    return StepKindMismatchError(f"{why}: give all sites the same global_model.density", arrived.metadata)


class ContributionReceiver:
    """Decodes the newest checkpoints (*frames*) of `members` at rank 0. That includes this site: the node offers its own,
    too.

    Newer frames may still be refused, so they are decoded beside the accepted version. With one large fragment, that
    takes a full copy. Members are then decoded one at a time, so that the memory of one copy serves them all.
    """

    def __init__(
        self, exchange: MemberExchange, members: Collection[str], layout: FlatLayout, start: InitFingerprint
    ) -> None:
        self._exchange, self._members, self._layout, self._start = exchange, [*members], layout, start
        self._decoding: dict[str, tuple[CheckpointOffer, Future[Reference] | Future[None]]] = {}
        self._logs: dict[str, LogReader] = {}
        self._settled: dict[str, CheckpointOffer] = {}
        self._fitting: dict[str, object] = {}
        self._num_failures: dict[str, int] = {}
        self._retry_s: dict[str, float] = {}
        self._offers: Mapping[str, CheckpointOffer] = {}
        self.newest: Mapping[str, Version] = {}
        """The newest version that each member has announced."""
        self._has_queue = len(layout.fragments) == 1 and is_large(layout.num_weights)
        self._copied: str | None = None  # the member whose turn it is
        self._queued: list[str] = []
        self.before_copy: Callable[[str], None] = lambda _member: None
        """Called when it is a member's turn."""
        self.shut_out: set[str] = set()
        """Members whose key is not trusted, or who have published nothing under their new one. What the node still offers
        of them counts."""

    def is_decoding(self, member: str) -> bool:
        """Whether frames of `member` are on their way from the node."""
        return member in self._decoding or member in self._queued

    def is_newer_coming(self, member: str) -> bool:
        """Whether `member` has announced a version that has not been taken yet."""
        taken = self._settled.get(member)
        return member in self.newest and (taken is None or taken.version < self.newest[member])

    def remember(self, inbox: ExchangeInbox) -> None:
        """Remember what the node has for `take`."""
        self._offers, self.newest = inbox.offers, inbox.newest
        self.shut_out = {
            name
            for name, first in inbox.trusted_from.items()
            if name not in inbox.offers or is_overtaken(inbox.offers[name].version, first)
        }

    def has_work(self, now_s: float) -> bool:
        """Whether `take` has anything to do."""
        return bool(self._decoding) or any(self._is_due(name, now_s) for name in self._members)

    @property
    def is_next_turn_due(self) -> bool:
        """Whether a member's frames only wait for the next call of `take`."""
        return bool(self._queued) and self._copied not in self._decoding

    def wait(self, timeout_s: float) -> bool:
        """Wait so long at most for the frames that are being decoded. Returns whether there are any."""
        futures: list[Future[Any]] = [decoded for _, decoded in self._decoding.values()]
        wait(futures, timeout_s, "FIRST_COMPLETED")
        return bool(self._decoding)

    def leave_out(self, member: str) -> None:
        """Take nothing more of `member`, and free what its frames have decoded to."""
        self._members.remove(member)
        self._logs.pop(member, None)
        self._queued = [name for name in self._queued if name != member]
        if self._decoding.pop(member, None) or member in self._settled:
            self._exchange.forget(member)

    def repeat(self, members: Iterable[str], at_s: float) -> None:
        """Take the last offers of these `members` once more, from this time on."""
        for name in members:
            self._settled.pop(name, None)
            self._retry_s[name] = at_s

    def take(self, now_s: float) -> Iterator[tuple[CheckpointOffer, Contribution | RefusedError]]:
        """What has been decoded since the last call, or why it is refused. Never waits."""
        if self._copied not in self._decoding:
            self._copied = None
        queued, self._queued = self._queued, []
        for name in dict.fromkeys([*queued, *self._members]):
            if name not in self._decoding and self._is_due(name, now_s):
                self._decode(self._offers[name])
            if name not in self._decoding or not self._decoding[name][1].done():
                continue
            offer, decoded = self._decoding.pop(name)
            result: Contribution | RefusedError
            try:
                reference = decoded.result()
                result = self._read_log(offer) if reference is None else self._read(name, reference)
            except RefusedError as error:
                result = error
            except OSError as error:  # newer frames have replaced these, or the node will fetch them again
                num_failures = self._num_failures[name] = self._num_failures.get(name, 0) + 1
                if num_failures < MAX_FAILURES:
                    self._retry_s[name] = now_s + RETRY_S
                    continue
                result = MalformedError(f"its frames cannot be read: {error}")
            self._num_failures.pop(name, None)
            self._settled[name] = offer
            yield offer, result

    def _is_due(self, name: str, now_s: float) -> bool:
        offer = self._offers.get(name)
        return offer not in (None, self._settled.get(name)) and now_s >= self._retry_s.get(name, -math.inf)

    def _decode(self, offer: CheckpointOffer) -> None:
        name = offer.teacher
        if offer.is_log:
            self._decoding[name] = (
                offer,
                self._logs.setdefault(name, LogReader(self._exchange)).prepare(offer),
            )
            return
        if self._has_queue and name in self._fitting:
            if self._copied is not None:
                self._queued.append(name)
                return
            self._copied = name
            self.before_copy(name)
        self._decoding[name] = offer, self._exchange.prepare(offer)

    def _read(self, member: str, reference: Reference) -> Contribution:
        start = reference.tensors.get(START)
        outline = (
            [(name, reference.dtypes[name], tensor.shape) for name, tensor in reference.tensors.items()],
            reference.aliases,
            None if start is None or not start.numel() else raw_bytes(start).numpy().tobytes(),
        )
        is_known = outline == self._fitting.get(member)  # the checks take longer than decoding adapters
        if not is_known:
            self._layout.schema.check(reference.schema)
        contribution = self._layout.from_reference(reference)
        if not (math.isfinite(contribution.amounts.rms) and are_finite(contribution.buffers)):
            raise NonFiniteError("its contribution is not finite")
        if not is_known:
            self._require_start(start, contribution.metadata)
        self._fitting[member] = outline
        return contribution

    def _read_log(self, offer: CheckpointOffer) -> LoggedContribution:
        entries = self._logs[offer.teacher].entries(offer)
        metadata = entries[-1].metadata
        outline = next((entry.outline for entry in reversed(entries) if entry.outline is not None), None)
        if outline is not None and outline is not self._fitting.get(offer.teacher):
            self._require_start(outline.check(self._layout.schema), metadata)
            self._fitting[offer.teacher] = outline
        return LoggedContribution(metadata, WeightDeltas(), ConcatenatedVector(), {}, entries)

    def _require_start(self, start: Tensor | None, metadata: ContributionMetadata) -> None:
        if not self._start.is_same(start):
            raise InitMismatchError(
                "it began with other weights than this site: give all sites the same training.seed (in a script, "
                "torch.manual_seed before the model is built) and frozen weights, and build local layers last. If that "
                "does not help, set global_model.initial_weights_from",
                metadata,
            )
