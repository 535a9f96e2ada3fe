"""Brings a site's sum of sparse steps up to the accepted versions: along the members' logs, or from a checkpoint if these
have gaps.

A log reaches a version by undoing some steps, if it has been reverted, and adding others. If any of them have been
pruned, the site pauses training, downloads a neighbour's checkpoint, and continues along the logs from there.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from p2pcodistill.core.checkpoint.log import FETCHED, LogCoverage
from p2pcodistill.core.group.receiving import NotDeliveredError
from p2pcodistill.core.words import named
from p2pcodistill.errors import GroupError, RefusedError
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.forks import seen_version_number
from p2pcodistill.federated.global_model.guards.admission import metadata_in_stage
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.partitions import has_rejoined
from p2pcodistill.federated.global_model.sparse.checkpoint import StoredCheckpoint, epoch_of
from p2pcodistill.federated.global_model.sparse.entries import LogEntry, LogLink, LogPath, find_log_path
from p2pcodistill.federated.global_model.sparse.logs import LoggedContribution
from p2pcodistill.federated.global_model.sparse.steps import PrunedError, SparseSteps
from p2pcodistill.federated.global_model.sparse.storing import SumCheckpointer
from p2pcodistill.federated.global_model.sparse.total import Cursor, SumShard, add


class LogCatchUp:
    """Catches up for a `member` with these `steps`, at rank 0."""

    def __init__(self, member: LocalMember, steps: SparseSteps) -> None:
        self._member = member
        self._sides = member.sides
        self._steps = steps
        self._site = member.roster.site
        self.needed: dict[str, int] = {}
        """While the site waits for a checkpoint: the step to which that has to reach in each log."""
        self._logs: dict[str, LoggedContribution] = {}
        self._lacks_own_sum = False
        self._storing = SumCheckpointer(member, steps)

    @property
    def awaited(self) -> Collection[str]:
        """The members whose pruned steps are `needed`, or all that may have those of this site."""
        return (self.needed.keys() - {self._site} or self._member.trusted) if self.needed else ()

    @property
    def max_merged(self) -> int:
        """The most exchanges that all members can scale back for."""
        member = self._member
        told = member.vetting.told
        is_served = any(told[name].work.serves_checkpoints for name in told.keys() & member.trusted)
        retention = self._steps.retention
        num_kept = retention.short if is_served or member.config.serves_checkpoints else retention.long
        return num_kept - 2 * self._sides.max_late

    # --- the logs ------------------------------------------------------------------------------------------------------

    def defers(self, name: str, arrived: Contribution) -> bool:
        """Whether the steps that have `arrived` of the member `name` cannot be added now."""
        assert isinstance(arrived, LoggedContribution)
        own = self._member.own.metadata
        cursor = self._steps.cursor_of(name)
        self._logs.pop(name, None)
        if epoch_of(arrived.metadata) != epoch_of(own):
            return False
        if _is_behind(arrived.entries[-1], cursor):
            return True
        if self._member.vetting.unfit(name, arrived, own):
            return False
        self._logs[name] = arrived
        return self._may_be_discarded(name, arrived.metadata) or isinstance(
            find_log_path(arrived.entries, cursor.tip), LogLink
        )

    def _may_be_discarded(self, name: str, told: ContributionMetadata) -> bool:
        """After a long time apart, only the end of a member's backlog shows whether the sides can be averaged."""
        member = self._member
        ours = member.own.metadata.apart_from(name)
        if not (self._sides.takes_mean and 2 * ours.num_open > self.max_merged):
            return False
        is_back = has_rejoined(self._site, member.own.metadata, name, told)
        return member.arrivals.is_newer_coming(name) and not is_back and name not in member.vetting.lost()

    def _route(self, name: str, cursor: Cursor) -> LogPath | LogLink:
        """From this `cursor` to the version of a member that has to count; see `route`."""
        entries = self._steps.own_entries if name == self._site else self._logs[name].entries
        if name not in self._sides.verdict.losers:
            return (
                LogPath()
                if not entries or _is_behind(entries[-1], cursor)
                else find_log_path(entries, cursor.tip)
            )
        kept = self._sides.verdict.model.get(name, 0)
        if cursor.metadata.num_exchanges == kept:
            return LogPath()
        target = _entry_of(entries, kept)
        found = LogLink() if target is None else find_log_path(entries, cursor.tip, target)
        # A stored sum may have steps that the site made before it had its log back, or steps of its own losing side.
        if not self._member.has_greeted or self._sides.is_losing:
            return found
        return LogPath() if isinstance(found, LogLink) and self._sides.fits(name, cursor.metadata) else found

    def winners_version(self, name: str) -> LoggedContribution | None:
        """The version of a loser that is in the winners' model, if the sum has another one and the log leads there."""
        if self._sides.is_losing or name not in self._sides.verdict.losers or name not in self._logs:
            return None
        found = self._route(name, self._steps.cursor_of(name))
        if isinstance(found, LogLink) or found.target is None:
            return None
        return replace(self._logs[name], metadata=found.target.metadata, target=found.target)

    def _needs(self, cursors: Mapping[str, Cursor]) -> dict[str, int]:
        """The step to which a checkpoint has to reach in each log, if a sum with these `cursors` will not do."""
        needs: dict[str, int] = {}
        verdict = self._sides.verdict
        for name in (self._site, *self._logs):
            found = self._route(name, cursors.get(name, self._steps.no_cursor))
            if not isinstance(found, LogLink):
                continue
            source = name
            if name in verdict.losers:  # any later sum of the winners has the right version
                source = next((each for each in verdict.winners if each != self._site), name)
                found = LogLink()
            elif name != self._site and not self._is_obtainable(name):
                continue
            needs[source] = max(
                needs.get(source, 0), found.step, cursors.get(source, self._steps.no_cursor).step + 1
            )
            if source in self._logs:
                needs[source] = min(needs[source], self._logs[source].entries[-1].step)
        return needs

    def _is_obtainable(self, name: str) -> bool:
        """A former member serves nothing, so its pruned steps can only come from members that have trained on them."""
        member = self._member
        if name in self._sides.unreachable:
            return False
        if name in member.vetting.lost():
            return True
        return name in member.trusted and not self._sides.is_behind(name)

    def _warn_of_former_members(self) -> None:
        member = self._member
        for name in sorted(member.deferred.keys() & self._logs.keys() - {*member.trusted}):
            warning = (
                f"this site goes on without the last steps of {named(name)}, which has left: no member has "
                "trained on them"
            )
            member.warn(warning)

    @property
    def has_work(self) -> bool:
        """Whether `poll` may have, although nothing has arrived of other members."""
        return self._storing.may_ask if self.needed else self._storing.is_due

    def poll(self) -> Contribution | None:
        """Give way, store the sum or ask for a checkpoint, if that is due. Returns the site's own contribution if it has
        another sum now."""
        member = self._member
        sides = self._sides
        if sides.is_losing and not sides.must_revert:
            self.needed = {}
            return None
        self.needed = (
            self._needs(self._steps.known.cursors) if member.deferred or sides.verdict.losers else {}
        )
        if self.needed or sides.is_losing:
            return self._take_or_ask(member.own)
        if member.has_trained:
            self._warn_of_former_members()
        self._storing.lacked = [*member.deferred]
        self._storing.store_if_due()
        return None

    # --- checkpoints -------------------------------------------------------------------------------------------------

    def begin_again(self) -> None:
        """All steps so far are void, and so is the stored sum."""
        owners = self._member.owners
        self._steps.replace_sum(owners.make(SumShard, self._member.origin.held, owners), {})
        self._steps.own_entries = []
        self._storing.covered = None

    @property
    def summed(self) -> list[ContributionMetadata]:
        """The versions that are in the sum for good, also those of members that have been revoked since."""
        return [cursor.metadata for cursor in self._steps.known.cursors.values()]

    def restore(
        self, published: Contribution | None, saved: ContributionMetadata | None = None
    ) -> Contribution | None:
        """At a launch: take the stored sum, and the site's own steps after it. Returns the site's last version, if it has
        one. Call it again while a checkpoint is `needed`. A training checkpoint may have `saved` a version, but no steps."""
        self.needed = {}
        try:
            restored = self._restore(published)
        except NotDeliveredError:
            self.needed = {self._site: 0}
        if self.needed:
            return None
        if saved is None or self._member.vetting.without(saved) != saved.history.without:
            return restored
        held = ContributionMetadata(history=saved.history) if restored is None else restored.metadata
        num_lacking = saved.num_exchanges - held.num_exchanges
        if epoch_of(saved) == epoch_of(held) and num_lacking > self._sides.max_late:
            warning = (
                f"the run folder lacks {num_lacking} of this site's outer steps: unless another member "
                "has a copy, the global model loses them"
            )
            self._member.warn(warning)
        return restored

    def _restore(self, published: Contribution | None) -> Contribution | None:
        if isinstance(published, LoggedContribution):
            self._steps.own_entries = [*published.entries]
            if self._member.vetting.without(published.metadata) != published.metadata.history.without:
                return published  # all steps are void
        elif published is None and (cursor := self._own_cursor()) is not None:  # its log has been damaged
            published = self._steps.contribution_at(cursor)
        else:
            return published
        if self._lacks_own_sum:  # nobody has one with these steps if they have lost a fork
            self._sides.preview(published.metadata, self.max_merged)
        self.needed = self._needs({})
        restored = self._take_or_ask(published)
        self._lacks_own_sum |= bool(self.needed.get(self._site))
        if self.needed.get(self._site) and not self._member.trusted:
            raise GroupError(
                "the stored sum of this site's steps is lost, and no other member is left to serve one: go on from the "
                "newest checkpoint with `p2pcodistill continue FILE --from DIGEST`"
            )
        return restored

    def _own_cursor(self) -> Cursor | None:
        cursors = (stored.cursors.get(self._site) for stored in self._storing.open())
        return next(
            (each for each in cursors if each and not self._member.vetting.other_rollback(each.metadata)),
            None,
        )

    def _take_or_ask(self, own: Contribution) -> Contribution | None:
        """Take a checkpoint of the node that leaves fewer gaps, or the present sum if it has none. Else ask for one."""
        epoch = epoch_of(own.metadata)
        wanted = dict(self.needed)
        stored = None
        try:
            for stored in self._storing.open() if self.needed or not self._member.has_greeted else ():
                if stored.index.epoch != epoch:
                    continue
                needs = self._needs(stored.cursors)
                kept = stored.cursors.get(self._site, self._steps.no_cursor)
                found = self._route(self._site, kept)
                is_stranded = isinstance(found, LogLink) and self._is_stranded(kept)
                if (is_stranded or not isinstance(found, LogLink)) and len(needs) - is_stranded < max(
                    1, len(self.needed)
                ):
                    return self._take(stored, own)
                # At a launch, the node's own may be of a log that it has given up, which no other sum will ever reach.
                if self._member.has_greeted or stored.offer.teacher == FETCHED:
                    wanted |= {name: max(step, wanted.get(name, 0)) for name, step in needs.items()}
            stored = None
            if not self.needed:
                return self._take(None, own)
        except (RefusedError, OSError) as error:
            # At a launch, the next call reads the site's entries anew, and would fail in the same way.
            has_other_route = isinstance(error, PrunedError) and self._member.has_greeted
            if stored is not None and not (has_other_route or isinstance(error, NotDeliveredError)):
                self._storing.reject(stored.offer, error)
            self.needed = {self._site: 0}  # the next call tries again
            return None
        self._storing.ask(LogCoverage(epoch=epoch, steps=wanted))
        return None

    def _is_stranded(self, kept: Cursor) -> bool:
        """Whether the site's pruned steps after the version that is `kept` are in no better member's model."""
        winners = self._sides.verdict.winners
        if self._site not in winners[1:]:
            return False
        told = self._member.vetting.told
        return all(
            seen_version_number(told[name], self._site) <= kept.metadata.num_exchanges
            for name in winners[: winners.index(self._site)]
        )

    def _take(self, stored: StoredCheckpoint | None, own: Contribution) -> Contribution:
        """Replace the sum by the `stored` one or by a copy, with the site's own version that has to count. If this raises,
        the sum stays as it was."""
        member = self._member
        steps = self._steps
        cursors = dict(steps.known.cursors if stored is None else stored.cursors)
        cursor = cursors.get(self._site, steps.no_cursor)
        last_step = cursor.step
        found = self._route(self._site, cursor)
        total = member.owners.make(SumShard, member.origin.held, member.owners)
        if stored is not None:
            stored.add_to(total)
        elif cursors:
            member.owners.each(total.copy_from, steps.known.total)
        if isinstance(found, LogPath) and found.target is not None:
            for sign, entries in ((-1, found.undone), (1, found.added)):
                for entry in entries:
                    add(member.owners, total, steps.own_bodies(entry), sign)
            cursor = steps.cursor_after(
                cursor, steps.own_entries[: steps.own_entries.index(found.target) + 1]
            )
        if self._sides.is_losing or isinstance(found, LogLink):
            kept = metadata_in_stage(cursor.metadata, member.config.stage)
            cursor = cursor._replace(
                metadata=self._sides.revert_to_winners(own.metadata, kept.num_exchanges, kept.work.num_tokens)
            )
        elif found.target is not None:
            cursor = cursor._replace(metadata=own.metadata)
        cursors[self._site] = cursor

        others = sorted(cursors.keys() & member.roster.others)
        for name in others:
            member.before_taking(name, cursors[name].metadata)
        steps.replace_sum(total, cursors)
        member.last_number = max(member.last_number, member.number_of(last_step))
        for name in others:
            steps.count(name, cursors[name])
        if stored is not None or member.has_greeted:
            self._storing.note_taken(stored)
        self.needed = {}
        return steps.contribution_at(cursor)


def _entry_of(entries: Sequence[LogEntry], num_exchanges: int) -> LogEntry | None:
    """The first of a log's `entries` that has this version."""
    epoch = epoch_of(entries[-1].metadata)
    fitting = (entry for entry in entries if entry.metadata.num_exchanges == num_exchanges)
    return next((entry for entry in fitting if epoch_of(entry.metadata) == epoch), None)


def _is_behind(entry: LogEntry, cursor: Cursor) -> bool:
    """Whether a sum has a later version than `entry`, from a checkpoint."""
    is_same_log = entry.metadata.history.line in ("", cursor.metadata.history.line)
    has_other_steps = entry.tip != cursor.tip or entry.metadata.num_exchanges < cursor.metadata.num_exchanges
    return cursor.metadata.num_exchanges > 0 and is_same_log and entry.step < cursor.step and has_other_steps
