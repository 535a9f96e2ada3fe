"""Applies the resolution of a fork (see `forks`) to this site: whose contributions it ignores, whom it waits for, and
when it reverts to the winners' model.

A site on the losing side stops training at once, but only reverts when the resolution is clear or has persisted. So at a
near tie, in which each side receives the other's updates late, no outer step is undone until both agree.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import replace

from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.wait_timeout import TimeoutReporter
from p2pcodistill.federated.global_model import forks
from p2pcodistill.federated.global_model.arrivals import ContributionReceiver
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.events import MembersAwaited, MembersGivenUp
from p2pcodistill.federated.global_model.guards.admission import ContributionFilter, metadata_in_stage
from p2pcodistill.federated.global_model.history import ModelMembers

MIN_DOUBT_S = 10.0
"""A verdict that is not clear has to last so long, however short the rounds are."""


class ForkState:
    """The fork state at rank 0, within one launch. Call `review` whenever a member's metadata has arrived, and `wait`
    after acting on it."""

    def __init__(
        self,
        roster: ModelMembers,
        config: GlobalModelConfig,
        vetting: ContributionFilter,
        arrivals: ContributionReceiver,
        num_turns: int,
        clock: Callable[[], float],
        report: Callable[[Event], None],
        warn: Warner,
    ) -> None:
        self._roster = roster
        self._site = roster.site
        self._config = config
        self._vetting = vetting
        self._arrivals = arrivals
        self._clock = clock
        self._report, self._warn, self._timeout = report, warn, TimeoutReporter(report)
        self.max_late = forks.LATE_INTERVALS * num_turns
        self.verdict = forks.ForkResolution()
        self.takes_mean = True
        """Whether sides merge: without a budget, and under a cap."""
        self.unreachable: set[str] = set()
        """The members whose model this site has awaited in vain, until anything arrives from one of them."""
        self.awaited: list[str] = []
        self._reason = ""
        self._told: dict[str, ContributionMetadata] = {}
        self._kept: set[str] = set()  # losers whose steps stay, since they are not there to revert them
        self._heard_s: dict[str, float] = {}
        self._num_discardings = 0
        self._doubt_s = MIN_DOUBT_S
        self._losing_s = self._waiting_s = math.inf

    @property
    def trusted(self) -> list[str]:
        """The other members that can still contribute."""
        gone = {*self._roster.retired, *self._arrivals.shut_out}
        return [name for name in self._roster.others if name not in gone]

    def hear(self, name: str, metadata: ContributionMetadata) -> None:
        """A version of the member `name` has arrived."""
        if metadata.serial != self._vetting.told.get(name, ContributionMetadata()).serial:
            self._heard_s[name] = self._clock()
            self._kept.discard(name)
            self._warn.withdraw(f"kept {name}")
            if name in self.unreachable:
                self.unreachable = set()

    def review(self, own: ContributionMetadata, max_merged: float, silent_rounds_s: float) -> None:
        """Renew the `verdict`. A mean can be taken of `max_merged` exchanges at most."""
        counted = self._vetting.metadata_of
        trusted = self.trusted
        self._told = told = {self._site: own}
        for name, metadata in self._vetting.told.items():
            if name not in self._kept and self._vetting.adds_up(name, own):
                # A fetched sum may be ahead of the logs.
                newest = max(metadata, counted.get(name, metadata), key=lambda each: each.num_exchanges)
                told[name] = metadata_in_stage(newest, own.history.stage)
        self.takes_mean = not own.work.budget_tokens or self._config.max_share is not None
        former = told.keys() - {self._site, *trusted}
        self.verdict = forks.resolve_fork(
            told if max_merged < math.inf or not self.takes_mean else {self._site: own},
            num_members=1 + len(trusted),
            max_late=self.max_late,
            max_merged=max_merged if self.takes_mean else None,
            unreachable=self.unreachable | former,
            in_doubt=self._in_doubt(),
        )
        if self._config.density is None:
            self._keep([name for name in self.verdict.losers & former if self.verdict.model.get(name)])
        self._vetting.verdict = self.verdict
        self._doubt_s = max(MIN_DOUBT_S, silent_rounds_s)
        self._losing_s = min(self._losing_s, self._clock()) if self.is_losing else math.inf

    def _in_doubt(self) -> set[str]:
        """The members whose late steps may begin a backlog that they discard, so that no model should rest on them. One on
        a slow link never catches up, so it is enough that all its frames are here while others train.
        Of dense steps, the sites can only agree on the newest version."""
        if self._config.density is None:
            return set()
        slow = {name for told in self._told.values() if not told.is_final for name in told.work.slow or ()}
        unfinished = {name for name, told in self._vetting.told.items() if not told.is_final} - {self._site}
        return {name for name in unfinished if name not in slow or self._arrivals.is_newer_coming(name)}

    def preview(self, own: ContributionMetadata, max_merged: float) -> None:
        """Like `review` at a site that has no model yet. The verdict only stands if the site has to give way."""
        self.review(own, max_merged, silent_rounds_s=0.0)
        if not self.must_revert:
            self._vetting.verdict = self.verdict = forks.ForkResolution()
            self._told = {}

    # --- what follows from the verdict ---------------------------------------------------------------------------------

    @property
    def is_losing(self) -> bool:
        """Whether this site has yet to give way."""
        return self._site in self.verdict.losers

    def defers(self, name: str) -> bool:
        """Whether the member `name` is on another side than this site."""
        if self.is_losing and name in self._told:
            return self._lead(name, self._site) > 0
        if name not in self.verdict.losers:
            return False
        # Of dense steps, only the newest version can be had. If that is near enough, all sites can agree on it.
        is_needed = self._told[self._site].is_final or name not in self._vetting.metadata_of
        return not (self._config.density is None and is_needed and self.fits(name, self._told[name]))

    def _lead(self, name: str, other: str) -> int:
        return self.verdict.versions.lead(*(forks.model_of(each, self._told[each]) for each in (name, other)))

    def is_behind(self, name: str) -> bool:
        """Whether it is for the member `name` to fetch this site's sum, if each lacks steps of the other."""
        winners = self.verdict.winners
        if name not in winners or self._site not in winners[: winners.index(name)]:
            return False
        return self._lead(self._site, name) > self.max_late

    def fits(self, name: str, metadata: ContributionMetadata) -> bool:
        """Whether this version of the member `name` is about the one in the winners' model."""
        verdict = self.verdict
        return (
            verdict.versions.distance(name, metadata.num_exchanges, verdict.model.get(name, 0))
            <= self.max_late
        )

    @property
    def unreverted(self) -> list[str]:
        """The losers of whom this site does not hold the winners' version. Its sum is then no model."""
        if self.is_losing or not self.verdict.losers:
            return []
        counted = self._vetting.metadata_of
        return sorted(
            name
            for name in self.verdict.losers
            if not self.fits(name, counted.get(name, ContributionMetadata()))
        )

    @property
    def holds_lost_steps(self) -> bool:
        """Whether the site's sum is on a side that has lost, although none of its own outer steps is. It has then come
        upon a fork, and received the losers' versions first."""
        verdict = self.verdict
        if self.is_losing or not (verdict.losers or verdict.versions.reverts):
            return False
        counted = self._vetting.metadata_of
        judged = {*verdict.winners, *verdict.losers} - {self._site}
        held = {name: counted[name].num_exchanges for name in counted.keys() & judged}
        return verdict.versions.lead(held, verdict.model) > self.max_late

    @property
    def must_revert(self) -> bool:
        """Whether the site is losing for good, and the winners' frames are here."""
        if not self.is_losing:
            return False
        told = self._vetting.told
        for name in self._roster.others:
            if (
                self.verdict.model.get(name, 0)
                > told.get(name, ContributionMetadata()).num_exchanges + self.max_late
            ):
                return False
        # News of a member that this site has long not heard from may turn any verdict.
        ahead = {name for name in self.verdict.winners if self.defers(name)}
        is_informed = not any(map(self._arrivals.is_newer_coming, {*self.trusted} - ahead))
        return (self.verdict.is_clear and is_informed) or self._clock() - self._losing_s >= self._doubt_s

    def revert_to_winners(
        self, own: ContributionMetadata, kept: int, num_tokens: int | None
    ) -> ContributionMetadata:
        """The site has reverted to the version that is `kept`, which has so many tokens, or as many as the winners say.
        Notify the user, and return its new metadata."""
        winners = [name for name in self.verdict.winners if name != self._site]
        if num_tokens is None:
            witness = max(
                (self._told[name] for name in winners),
                key=lambda each: forks.seen_version_number(each, self._site),
            )
            num_tokens = witness.history.heard_tokens.get(self._site, 0)
        num_steps = self.verdict.versions.num_beyond(self._site, own.num_exchanges, kept)
        self._warn_of_discarding(
            winners[0], num_steps, own.work.budget_tokens and own.work.num_tokens - num_tokens
        )
        return forks.reverted(self._site, self._told | {self._site: own}, winners[0], kept, num_tokens)

    # --- what the user is told -----------------------------------------------------------------------------------------

    def _warn_of_discarding(self, winner: str, num_steps: int, num_tokens: int) -> None:
        """The site gives up so many outer steps, and returns so many tokens to the budget."""
        warning = (
            f"this site was cut off from {winner}, whose side has the model of the run. It takes that model, and "
            f"discards {num_steps} of its own outer steps"
        )
        if num_tokens > 0:
            warning += f", whose {num_tokens:,} tokens return to the budget"
        self._num_discardings += 1
        self._warn(warning, topic=f"discarding {self._num_discardings}")  # the words may be the same again

    def warn_of_leaving(self) -> None:
        """The site `holds_lost_steps`, and has been training."""
        self._warn(
            "other members have trained apart, and this site had the model of the side that is behind. It drops its "
            "open interval and its outer momentum, but keeps its outer steps"
        )

    def warn_of_scale_back(self, own: ContributionMetadata, name: str) -> None:
        """The site has scaled back for the member `name`. With a budget, nobody makes up for that."""
        apart = own.history.apart[name]
        if own.work.budget_tokens and max(apart.num_open, apart.num_met) > self.max_late:
            self._warn(
                f"this site has trained apart from {name}, and under max_share, the sides take their mean. The tokens "
                "of both count, so the run may end before its learning rate has decayed: watch the loss"
            )

    # --- waiting -------------------------------------------------------------------------------------------------------

    def wait(self, step: int, pruned: Collection[str]) -> None:
        """Renew who is `awaited`. The site lacks a sum with the `pruned` steps of these members.

        It waits for as long as the run trains on without it, and for `wait_s` after that. A finished model's sum is
        worth any wait, and without a budget, nobody could make up for lost steps."""
        now_s = self._clock()
        winners = [name for name in self.verdict.winners if name != self._site]
        is_finished = any(
            self._told[name].work.spent_tokens and self._told[name].is_final for name in winners
        )
        awaited, reason = [] if is_finished else self.unreverted, "revert"  # `FinalSync` names them then
        if pruned:
            awaited, reason = sorted(pruned), "checkpoint"
        elif self.is_losing:
            awaited, reason = sorted(filter(self.defers, winners)), "fork"
        self._waiting_s = min(self._waiting_s, now_s) if awaited else math.inf
        heard_s = max(self._waiting_s, *self._heard_s.values(), -math.inf)
        patience_s = max(self._config.wait_s, 2 * self._doubt_s)
        has_budget = self._site in self._told and self._told[self._site].work.budget_tokens
        is_endless = bool(pruned) and (is_finished or not has_budget)
        if now_s - heard_s >= patience_s and not is_endless:
            self._report(MembersGivenUp(step, awaited, reason, patience_s))
            self._waiting_s = now_s
            if reason == "revert":
                self._keep(awaited)
            else:
                self.unreachable |= {*awaited, *filter(self.defers, winners)}
        if awaited != self.awaited or (awaited and reason != self._reason):
            self._report(MembersAwaited(step, awaited, reason, self._config.wait_s))
            self._timeout.begin(now_s, self._config.wait_s)
        if awaited:
            self._timeout.update(now_s, math.inf if is_endless else max(0.0, heard_s + patience_s - now_s))
        self.awaited, self._reason = awaited, reason

    def extend_wait(self) -> None:
        """The site is getting ready to give way, so the time until now is not the winners' fault."""
        self._waiting_s = math.inf

    def _keep(self, losers: Collection[str]) -> None:
        for name in losers:
            self._kept.add(name)
            self.verdict = replace(self.verdict, losers=self.verdict.losers - {name})
            self._warn(
                f"{name} has trained apart, and is not there to take that back, so its steps stay in the model: start it "
                "again, or watch the loss",
                topic=f"kept {name}",
            )
