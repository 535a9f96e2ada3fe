"""Manages the node's checkpoint of the sum of sparse steps: when to store one, how to read it, and requesting a
neighbour's."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from p2pcodistill.core.checkpoint.log import CHECKPOINT, FETCHED, LogCoverage
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.group.receiving import NotDeliveredError
from p2pcodistill.errors import RefusedError, SchemaMismatchError
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.sparse.checkpoint import StoredCheckpoint, epoch_of, frames_of
from p2pcodistill.federated.global_model.sparse.steps import SparseSteps
from p2pcodistill.federated.global_model.sparse.total import Cursor

ASK_INTERVAL_S = 1.0
_MAX_UNSTORED_INTERVALS = 32
"""A launch has to add the steps of so many intervals at most."""


class SumCheckpointer:
    """Manages the checkpoints of a `member` with these `steps`, at rank 0."""

    def __init__(self, member: LocalMember, steps: SparseSteps) -> None:
        self._member = member
        self._steps = steps
        self._exchange = member.exchange
        self.covered: Mapping[str, Cursor] | None = None
        """How far the node's checkpoint reaches; None if it has to be replaced."""
        if CHECKPOINT not in member.exchange.inbox().offers:
            self.covered = {}
        self.lacked: Collection[str] = ()
        """The members whose steps this site cannot add, and who are going to fetch its side's sum."""
        self._stored_for: object = None
        self._opened: dict[str, tuple[CheckpointOffer, StoredCheckpoint | None]] = {}
        self._asked_s = -math.inf

    @property
    def is_due(self) -> bool:
        """Whether the sum has to be stored."""
        if self.covered is None or (self._occasion and self._occasion != self._stored_for):
            return True
        steps = self._steps
        period = min(steps.log_length // 2, _MAX_UNSTORED_INTERVALS * self._member.owners.num_turns)
        return any(
            cursor.metadata.serial - self.covered.get(name, steps.no_cursor).metadata.serial >= period
            for name, cursor in steps.known.cursors.items()
        )

    @property
    def _occasion(self) -> object:
        """Why a site that serves needs a checkpoint of this very sum, if it does: the `lacked` members have to know how far
        they are in it, or training has ended."""
        digest = self._member.own.metadata.digest
        if self._member.config.serves_checkpoints and (self.lacked or digest):
            return {*self.lacked}, digest
        return None

    def store_if_due(self) -> None:
        """The node then prunes the logs."""
        member = self._member
        known = self._steps.known
        if self.is_due:
            self._exchange.store_checkpoint(frames_of(known, member.origin, epoch_of(member.own.metadata)))
            self.covered = dict(known.cursors)
            self._stored_for = self._occasion

    def open(self) -> list[StoredCheckpoint]:
        """The node's own checkpoint, and one that it has fetched, unless they are of no use. Raises NotDeliveredError."""
        offers = self._exchange.inbox().offers
        for origin in (CHECKPOINT, FETCHED):
            offer = offers.get(origin)
            if offer is not None and (origin not in self._opened or offer != self._opened[origin][0]):
                try:
                    self._opened[origin] = offer, StoredCheckpoint(offer, self._exchange, self._member.origin)
                except NotDeliveredError:
                    raise
                except (RefusedError, OSError) as error:
                    self.reject(offer, error)
        return [stored for _, stored in self._opened.values() if stored is not None]

    def note_taken(self, stored: StoredCheckpoint | None) -> None:
        """The sum has been replaced. A fetched checkpoint has passed all checks by now, and may become the node's own."""
        self.covered = None
        if stored is not None:
            self._opened[stored.offer.teacher] = stored.offer, None if self._member.has_greeted else stored
            if stored.offer.teacher == CHECKPOINT and not self._member.has_greeted:
                self.covered = stored.cursors

    def reject(self, offer: CheckpointOffer, error: Exception) -> None:
        """Do without a checkpoint. One from before a rollback, or one just replaced, is worth no warning."""
        self._opened[offer.teacher] = offer, None
        if not isinstance(error, SchemaMismatchError | FileNotFoundError):
            self._member.warn(f"the stored sum of the members' steps cannot be used: {error}")

    @property
    def may_ask(self) -> bool:
        """Whether `ask` would reach the node."""
        return self._member.clock() - self._asked_s >= ASK_INTERVAL_S

    def ask(self, needed: LogCoverage) -> None:
        """Have the node fetch a checkpoint that reaches so far. It does for as long as this is repeated."""
        if self.may_ask:
            self._asked_s = self._member.clock()
            self._exchange.want_checkpoint(needed)
