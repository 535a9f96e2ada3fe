"""When a site stores its sum, and what it does about gaps in logs: steps that have been pruned before they reached it.

A member whose log has a gap does not count further. The site then stops training and takes a neighbour's checkpoint, unless
that member's side is the lighter one, and will do so itself. The site adds its own later steps to the checkpoint. It
discards them if both sides have trained apart for longer than their logs reach.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from p2pcodistill.core.checkpoint.log import CHECKPOINT, Index
from p2pcodistill.core.checkpoint.offer import Offer
from p2pcodistill.core.group.receiving import NotDeliveredError
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import RefusedError, SchemaMismatchError
from p2pcodistill.federated.global_model.contribution import Contribution, Metadata
from p2pcodistill.federated.global_model.events import MembersAwaited
from p2pcodistill.federated.global_model.history import Apart
from p2pcodistill.federated.global_model.latecomers import num_heard
from p2pcodistill.federated.global_model.sparse import sides
from p2pcodistill.federated.global_model.sparse.checkpoint import StoredCheckpoint, epoch_of, frames_of
from p2pcodistill.federated.global_model.sparse.entries import Entry, Link, steps_since
from p2pcodistill.federated.global_model.sparse.logs import Logged, bodies_of
from p2pcodistill.federated.global_model.sparse.steps import SparseSteps
from p2pcodistill.federated.global_model.sparse.total import Cursor, Total, add

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange
    from p2pcodistill.federated.global_model.member import Member

ASK_INTERVAL_S = 1.0
_MAX_UNSTORED_INTERVALS = 32
"""A launch has to add the steps of so many intervals at most."""


class Gaps:
    """For a `member` with these `steps`, at rank 0."""

    def __init__(self, member: Member, steps: SparseSteps, exchange: MemberExchange) -> None:
        self._member = member
        self._steps = steps
        self._known = steps.known
        self._exchange = exchange
        self._site = member.roster.site
        self.needed: dict[str, int] = {}
        """While the site waits for a checkpoint: the step to which that has to reach in each log."""
        self._own_need: dict[str, int] = {}
        self._awaited: list[str] = []
        self._asked_s = -math.inf
        self._offer: Offer | None = None
        self._stored: StoredCheckpoint | None = None  # what that offer has, unless it is of no use
        self._stored_serials: dict[str, int] | None = None
        self._stored_for: object = None
        self._lacked: frozenset[str] = frozenset()

    # --- the others' logs ----------------------------------------------------------------------------------------------

    def defers(self, name: str, arrived: Contribution) -> bool:
        """Whether the steps that have `arrived` of the member `name` cannot be added now."""
        if not isinstance(arrived, Logged) or epoch_of(arrived.metadata) != epoch_of(
            self._member.own.metadata
        ):
            return False
        if _is_behind(arrived.entries[-1], self._steps.cursor_of(name)):
            return True
        return self._may_be_discarded(name, arrived.metadata) or self._need(name, arrived) is not None

    def _may_be_discarded(self, name: str, told: Metadata) -> bool:
        """After a long time apart, only the end of a member's backlog tells whether its steps are going to count."""
        member = self._member
        ours = member.own.metadata.history.apart.get(name, Apart())
        if 2 * ours.num_open <= self._max_apart() or not member.arrivals.is_newer_coming(name):
            return False
        has_rejoined = told.history.apart.get(self._site, Apart()).num_settled > ours.num_own - ours.num_open
        return not has_rejoined and name not in member.vetting.lost()

    def _need(self, name: str, arrived: Contribution) -> int | None:
        """The step to which a checkpoint has to reach in a log; None if the log has no gap, or will be refused."""
        member = self._member
        cursor = self._steps.cursor_of(name)
        assert isinstance(arrived, Logged)
        if _is_behind(arrived.entries[-1], cursor) or member.vetting.unfit(
            name, arrived, member.own.metadata
        ):
            return None
        found = steps_since(arrived.entries, cursor.tip)
        if isinstance(found, Link):
            return max(found.step, cursor.step + 1) if found.id else None
        side = member.vetting.metadata_of
        if sides.is_estranged(name, arrived.metadata, cursor.metadata.num_exchanges, side, self._max_apart()):
            return cursor.step + 1
        return None

    def _max_apart(self) -> int:
        """The most exchanges that all members can scale back for."""
        member = self._member
        is_served = any(each.work.serves_checkpoints for each in member.vetting.told.values())
        retention = self._steps.retention
        num_kept = retention.short if is_served or member.config.serves_checkpoints else retention.long
        return num_kept - 2 * sides.LATE_INTERVALS * member.owners.num_turns

    @property
    def has_work(self) -> bool:
        """Whether `poll` may have, although nothing has arrived of other members."""
        if self.needed:
            return self._member.clock() - self._asked_s >= ASK_INTERVAL_S
        return self._is_store_due()

    def poll(self) -> Contribution | None:
        """Store the sum or ask for a checkpoint, if that is due. Returns the site's own contribution if it has taken one."""
        member = self._member
        epoch = epoch_of(member.own.metadata)
        deferred = {
            name: each for name, (_, each) in member.deferred.items() if epoch_of(each.metadata) == epoch
        }
        needs = {
            name: need for name, each in deferred.items() if (need := self._need(name, each)) is not None
        }
        lacked = {name: deferred[name].metadata for name in needs}
        if not (lacked and sides.is_lighter(self._site, member.vetting.metadata_of, lacked)):
            self.needed = {}
            self._own_need = {}
            self._lacked = frozenset(lacked)
            self._report_wait()
            self._store_if_due()
            return None
        self.needed = needs | self._own_need
        taken = self._take_or_ask(member.own, must_help=True)
        self._report_wait()
        return taken

    # --- checkpoints -------------------------------------------------------------------------------------------------

    def _store_if_due(self) -> None:
        member = self._member
        frames = frames_of(self._known, member.origin, epoch_of(member.own.metadata))
        if self._is_store_due() and self._exchange.store_checkpoint(frames):
            self._stored_serials = {name: each.metadata.serial for name, each in self._known.cursors.items()}
            self._stored_for = self._occasion

    def _is_store_due(self) -> bool:
        if (before := self._stored_serials) is None or (
            self._occasion and self._occasion != self._stored_for
        ):
            return True
        period = min(self._steps.log_length // 2, _MAX_UNSTORED_INTERVALS * self._member.owners.num_turns)
        return any(
            each.metadata.serial - before.get(name, 0) >= period for name, each in self._known.cursors.items()
        )

    @property
    def _occasion(self) -> object:
        """Why a site that serves needs a checkpoint of this very sum, if it does: members whose steps it lacks have to know
        how far they are in it, or training has ended."""
        return self._member.config.serves_checkpoints and (self._lacked or self._member.own.metadata.digest)

    def begin_again(self) -> None:
        """All steps so far are void, and so is the stored sum."""
        self._known.replace(
            self._member.owners.make(Total, self._member.origin.held, self._member.owners), {}
        )
        self._steps.own_entries = []
        self._stored_serials = None

    @property
    def summed(self) -> list[Metadata]:
        """The versions that are in the sum for good, also those of members that have been revoked since."""
        return [cursor.metadata for cursor in self._known.cursors.values()]

    def restore(self, published: Contribution | None, saved: Metadata | None = None) -> Contribution | None:
        """At a launch: take the stored sum, and the site's own steps after it. Returns the site's last version, if it has
        one. Call it again while a checkpoint is `needed`. A training checkpoint may have `saved` a version, but no steps."""
        restored = self._restore(published)
        self._report_wait()
        num_held = 0 if restored is None else restored.metadata.num_exchanges
        if (
            not self.needed
            and saved is not None
            and saved.num_exchanges > num_held + 2 * self._member.owners.num_turns
        ):
            warning = (
                f"the run folder lacks {saved.num_exchanges - num_held} of this site's outer steps: unless another member "
                "has a copy, the global model loses them"
            )
            self._member.report(WorkerWarned(warning))
        return restored

    def _report_wait(self) -> None:
        member = self._member
        awaited = sorted(self.needed.keys() - {self._site} or member.trusted) if self.needed else []
        if awaited != self._awaited:
            self._awaited = awaited
            member.report(
                MembersAwaited(member.own.metadata.step, awaited, "checkpoint", member.config.wait_s)
            )

    def _restore(self, published: Contribution | None) -> Contribution | None:
        self.needed = {}
        if CHECKPOINT not in self._exchange.inbox().offers:  # otherwise, it is replaced unless it is taken
            self._stored_serials = {}
        if isinstance(published, Logged):
            self._steps.own_entries = [*published.entries]
            if self._member.vetting.without(published.metadata) != published.metadata.history.without:
                return published  # all steps are void
        elif published is None and (cursor := self._own_cursor()) is not None:  # its log has been damaged
            published = self._steps.contribution_at(cursor)
        else:
            return published
        restored = self._take_or_ask(published, must_help=False)
        if restored is None:
            self.needed = self._own_need or {self._site: 0}
        return restored

    def _own_cursor(self) -> Cursor | None:
        try:
            stored = self._look()
        except NotDeliveredError:
            return None
        cursor = None if stored is None else stored.cursors.get(self._site)
        return None if cursor is None or self._member.vetting.other_rollback(cursor.metadata) else cursor

    def _take_or_ask(self, own: Contribution, *, must_help: bool) -> Contribution | None:
        """Take the node's checkpoint, or else ask for a better one. Unless it `must_help`, none may do as well."""
        epoch = epoch_of(own.metadata)
        try:
            stored = self._look()
            if stored is not None and stored.index.epoch != epoch:
                stored = None
            helps = stored is not None and stored.index.num_met(Index(epoch=epoch, steps=self.needed)) > 0
            if (helps or not must_help) and (taken := self._take(stored, own)) is not None:
                return taken
        except NotDeliveredError:
            return None
        except (RefusedError, OSError) as error:
            self._give_up(error)
        needed = self.needed | self._own_need
        if needed and self._member.clock() - self._asked_s >= ASK_INTERVAL_S:
            self._asked_s = self._member.clock()
            self._exchange.want_checkpoint(Index(epoch=epoch, steps=needed))
        return None

    def _look(self) -> StoredCheckpoint | None:
        """The node's checkpoint, unless it is of no use. Raises NotDeliveredError."""
        offer = self._exchange.inbox().offers.get(CHECKPOINT)
        if offer is not None and offer != self._offer:
            self._stored = None
            try:
                self._stored = StoredCheckpoint(offer, self._exchange, self._member.origin)
            except NotDeliveredError:
                raise
            except (RefusedError, OSError) as error:
                self._give_up(error)
            self._offer = offer
        return self._stored

    def _give_up(self, error: Exception) -> None:
        self._stored = None
        if not isinstance(
            error, SchemaMismatchError | FileNotFoundError
        ):  # one from before a rollback, or just replaced
            self._member.report(WorkerWarned(f"the stored sum of the members' steps cannot be used: {error}"))

    def _take(self, stored: StoredCheckpoint | None, own: Contribution) -> Contribution | None:
        """Replace the sum, unless the site's own log has a gap after it. If this raises, nothing has changed."""
        member = self._member
        steps = self._steps
        cursors = {} if stored is None else dict(stored.cursors)
        kept = cursors.get(self._site, steps.no_cursor)
        entries = steps.own_entries
        is_discarded = self._is_estranged(own.metadata, kept, cursors)
        found: list[Entry] | Link = []
        if is_discarded and self._num_built_on() > kept.metadata.num_exchanges:
            found = kept.tip  # the other side's sum has more of this site than its checkpoint
        elif is_discarded:
            cursors[self._site] = kept._replace(metadata=sides.reverted(own.metadata, kept.metadata))
        elif entries and not _is_behind(entries[-1], kept):
            found = steps_since(entries, kept.tip)
            cursors[self._site] = steps.cursor_after(kept, entries)._replace(metadata=own.metadata)
        if isinstance(found, Link):
            self._own_need = {self._site: max(found.step, kept.step + 1)}
            return None
        total = member.owners.make(Total, member.origin.held, member.owners)
        if stored is not None:
            stored.add_to(total)
        for entry in found:
            add(member.owners, total, bodies_of(self._exchange, self._site, entry))

        self._known.replace(total, cursors)
        member.last_number = max(member.last_number, member.number_of(kept.step))
        for name in cursors.keys() & member.roster.others:
            steps.count(name, cursors[name])
        if stored is not None:
            self._stored_serials = {name: each.metadata.serial for name, each in stored.cursors.items()}
        if is_discarded:
            num_lost = own.metadata.num_exchanges - kept.metadata.num_exchanges
            warning = (
                "this site was cut off from other members for too long to merge the two models. It takes the other side's "
                f"model, and discards its own last {num_lost} outer steps"
            )
            member.report(WorkerWarned(warning))
        self.needed = {}
        self._own_need = {}
        return steps.contribution_at(cursors[self._site])

    def _num_built_on(self) -> int:
        """How many of this site's exchanges the members whose steps it lacks have trained on."""
        told = self._member.vetting.told
        return max((num_heard(told[name], self._site) for name in told.keys() & self.needed), default=0)

    def _is_estranged(self, own: Metadata, kept: Cursor, cursors: Mapping[str, Cursor]) -> bool:
        """From the side whose checkpoint has these `cursors`. Its members may have told more since."""
        side = {name: cursor.metadata for name, cursor in cursors.items()}
        side |= {name: told for name, told in self._member.vetting.told.items() if name in self.needed}
        return sides.is_estranged(self._site, own, kept.metadata.num_exchanges, side, self._max_apart())


def _is_behind(entry: Entry, cursor: Cursor) -> bool:
    """Whether a sum has a later version than `entry`, from a checkpoint."""
    is_same_log = entry.metadata.history.line in ("", cursor.metadata.history.line)
    return bool(cursor.tip.id) and is_same_log and entry.step < cursor.step and entry.tip != cursor.tip
