"""What a site does about gaps in logs: steps that were pruned before they reached it, or that do not follow on its sum.

A member whose log has a gap does not count further. The site then stops training and takes a neighbour's checkpoint, unless
that member's side is the lighter one, and will do so itself. The site adds its own later steps to the checkpoint. It
discards them if both sides have trained apart for longer than their logs reach.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from p2pcodistill.core.checkpoint.log import Index
from p2pcodistill.core.group.receiving import NotDeliveredError
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import GroupError, RefusedError
from p2pcodistill.federated.global_model.contribution import Contribution, Metadata
from p2pcodistill.federated.global_model.events import MembersAwaited
from p2pcodistill.federated.global_model.history import Apart
from p2pcodistill.federated.global_model.latecomers import num_heard
from p2pcodistill.federated.global_model.sparse import sides
from p2pcodistill.federated.global_model.sparse.checkpoint import StoredCheckpoint, epoch_of
from p2pcodistill.federated.global_model.sparse.entries import Entry, Link, steps_since
from p2pcodistill.federated.global_model.sparse.logs import Logged, bodies_of
from p2pcodistill.federated.global_model.sparse.steps import SparseSteps
from p2pcodistill.federated.global_model.sparse.storing import Storing
from p2pcodistill.federated.global_model.sparse.total import Cursor, Total, add

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange
    from p2pcodistill.federated.global_model.member import Member


class Gaps:
    """For a `member` with these `steps`, at rank 0."""

    def __init__(self, member: Member, steps: SparseSteps, exchange: MemberExchange) -> None:
        self._member = member
        self._steps = steps
        self._exchange = exchange
        self._site = member.roster.site
        self.needed: dict[str, int] = {}
        """While the site waits for a checkpoint: the step to which that has to reach in each log."""
        self._own_need: dict[str, int] = {}
        self._awaited: list[str] = []
        self._given_up: set[str] = set()
        self._storing = Storing(member, steps, exchange)

    # --- the others' logs ----------------------------------------------------------------------------------------------

    def defers(self, name: str, arrived: Contribution) -> bool:
        """Whether the steps that have `arrived` of the member `name` cannot be added now."""
        assert isinstance(arrived, Logged)
        if epoch_of(arrived.metadata) != epoch_of(self._member.own.metadata):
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
        own = member.own.metadata
        if epoch_of(arrived.metadata) != epoch_of(own) or member.vetting.unfit(name, arrived, own):
            return None
        if _is_behind(arrived.entries[-1], cursor):
            return None
        found = steps_since(arrived.entries, cursor.tip)
        if isinstance(found, Link):
            return max(found.step, cursor.step + 1)
        side = member.vetting.metadata_of
        if sides.is_estranged(name, arrived.metadata, cursor.metadata.num_exchanges, side, self._max_apart()):
            return cursor.step + 1
        return None

    def _max_apart(self) -> int:
        """The most exchanges that all members can scale back for."""
        member = self._member
        told = member.vetting.told
        is_served = any(told[name].work.serves_checkpoints for name in told.keys() & member.trusted)
        retention = self._steps.retention
        num_kept = retention.short if is_served or member.config.serves_checkpoints else retention.long
        return num_kept - 2 * sides.LATE_INTERVALS * member.owners.num_turns

    @property
    def has_work(self) -> bool:
        """Whether `poll` may have, although nothing has arrived of other members."""
        return self._storing.may_ask if self.needed else self._storing.is_due

    def poll(self) -> Contribution | None:
        """Store the sum or ask for a checkpoint, if that is due. Returns the site's own contribution if it has taken one."""
        member = self._member
        needs = {}
        lacked = {}
        for name, (_, arrived) in member.deferred.items():
            if (need := self._need(name, arrived)) is not None and self._is_obtainable(name):
                needs[name] = need
                lacked[name] = arrived.metadata
        taken = None
        if lacked and sides.is_lighter(self._site, member.vetting.metadata_of, lacked):
            self.needed = needs | self._own_need
            taken = self._take_or_ask(member.own)
        else:
            self.needed = {}
            self._own_need = {}
            self._storing.lacked = lacked
            self._storing.store_if_due()
        self._report_wait()
        return taken

    def _is_obtainable(self, name: str) -> bool:
        """A former member serves nothing, so its pruned steps can only come from members that have trained on them."""
        member = self._member
        if name in member.trusted or name in member.vetting.lost():
            return True
        if member.has_trained and name not in self._given_up:
            self._given_up.add(name)
            warning = f"this site goes on without the last steps of {name}, which has left: no member in reach has them"
            member.report(WorkerWarned(warning))
        return False

    # --- checkpoints -------------------------------------------------------------------------------------------------

    def begin_again(self) -> None:
        """All steps so far are void, and so is the stored sum."""
        owners = self._member.owners
        self._steps.replace_sum(owners.make(Total, self._member.origin.held, owners), {})
        self._steps.own_entries = []
        self._storing.covered = None

    @property
    def summed(self) -> list[Metadata]:
        """The versions that are in the sum for good, also those of members that have been revoked since."""
        return [cursor.metadata for cursor in self._steps.known.cursors.values()]

    def restore(self, published: Contribution | None, saved: Metadata | None = None) -> Contribution | None:
        """At a launch: take the stored sum, and the site's own steps after it. Returns the site's last version, if it has
        one. Call it again while a checkpoint is `needed`. A training checkpoint may have `saved` a version, but no steps."""
        self.needed = {}
        try:
            restored = self._restore(published)
        except NotDeliveredError:
            self.needed = {self._site: 0}
        self._report_wait()
        if self.needed:
            return None
        if saved is None or self._member.vetting.without(saved) != saved.history.without:
            return restored
        held = Metadata(history=saved.history) if restored is None else restored.metadata
        num_lacking = saved.num_exchanges - held.num_exchanges
        if epoch_of(saved) == epoch_of(held) and num_lacking > 2 * self._member.owners.num_turns:
            warning = (
                f"the run folder lacks {num_lacking} of this site's outer steps: unless another member "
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
        if isinstance(published, Logged):
            self._steps.own_entries = [*published.entries]
            if self._member.vetting.without(published.metadata) != published.metadata.history.without:
                return published  # all steps are void
        elif published is None and (cursor := self._own_cursor()) is not None:  # its log has been damaged
            published = self._steps.contribution_at(cursor)
        else:
            return published
        restored = self._take_or_ask(published)
        if self._own_need and not self._member.trusted:
            raise GroupError(
                "the stored sum of this site's steps is lost, and no other member is left to serve one: go on from the "
                "newest checkpoint with `p2pcodistill continue FILE --from DIGEST`"
            )
        if restored is None:
            self.needed = self._own_need or {self._site: 0}
        return restored

    def _own_cursor(self) -> Cursor | None:
        stored = self._storing.open()
        cursor = None if stored is None else stored.cursors.get(self._site)
        return None if cursor is None or self._member.vetting.other_rollback(cursor.metadata) else cursor

    def _take_or_ask(self, own: Contribution) -> Contribution | None:
        """Take the node's checkpoint, or else ask for a better one. At a launch, any will do, and so may none."""
        epoch = epoch_of(own.metadata)
        try:
            stored = self._storing.open()
            if stored is not None and stored.index.epoch != epoch:
                stored = None
            helps = stored is not None and stored.index.num_met(Index(epoch=epoch, steps=self.needed)) > 0
            if (helps or not self.needed) and (taken := self._take(stored, own)) is not None:
                return taken
        except NotDeliveredError:
            return None
        except (RefusedError, OSError) as error:
            self._storing.reject(error)
        if needed := self.needed | self._own_need:
            self._storing.ask(Index(epoch=epoch, steps=needed))
        return None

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

        others = sorted(cursors.keys() & member.roster.others)
        for name in others:
            member.before_taking(name, cursors[name].metadata)
        steps.replace_sum(total, cursors)
        member.last_number = max(member.last_number, member.number_of(kept.step))
        for name in others:
            steps.count(name, cursors[name])
        if stored is not None:
            self._storing.covered = stored.cursors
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
