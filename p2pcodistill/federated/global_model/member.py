"""A site as a member of the global model: what it contributes, what it takes in, and when it waits. Rank 0 runs this."""

from __future__ import annotations

import copy
import functools
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NoReturn, TypeAlias

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.frames import FORMAT_VERSION, RAW_CODES_VERSION
from p2pcodistill.core.checkpoint.codec.scan import find_largest
from p2pcodistill.core.checkpoint.initial_weights import Start
from p2pcodistill.core.checkpoint.offer import Offer
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.telemetry.training_events import TeacherRefused, TeacherSwapped, WorkerWarned
from p2pcodistill.errors import BeginAgainError, ConfigError, RefusedError
from p2pcodistill.federated.global_model import resuming
from p2pcodistill.federated.global_model.absence import Partitions
from p2pcodistill.federated.global_model.arrivals import Arrivals, OtherStartError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, Layout, Metadata, are_finite
from p2pcodistill.federated.global_model.contribution_sum import ContributionSum, digest_of
from p2pcodistill.federated.global_model.events import ContributionLeftOut, TrainingBegunAgain
from p2pcodistill.federated.global_model.guards.soundness import MAX_UNVETTED_RATIO, progress_limit
from p2pcodistill.federated.global_model.guards.vetting import Vetting
from p2pcodistill.federated.global_model.history import MAX_BRANCHES, Branch
from p2pcodistill.federated.global_model.history import Roster as Roster
from p2pcodistill.federated.global_model.outer import OuterOptimizer
from p2pcodistill.federated.global_model.owners import Owners
from p2pcodistill.federated.global_model.pace import Reason, Waiting, intervals_ahead
from p2pcodistill.federated.global_model.resuming import Saved, Unpublished
from p2pcodistill.federated.global_model.series import (
    Publication,
    SeriesEncoder,
    SeriesFollower,
    steps_per_version,
)
from p2pcodistill.federated.global_model.shares import Shares, capped, highest_exponent, with_importance
from p2pcodistill.federated.global_model.vectors import (
    Amounts,
    StochasticRounding,
    StoredVector,
    empty_halves,
    is_large,
)
from p2pcodistill.federated.global_model.work import Interval, Work, interval_sizes

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange

FAR_AHEAD_INTERVALS = 2
"""Members that are farther ahead than this do not train along with this site, so it has to keep what they have taught."""
IMPORTANCE_INTERVALS = 3
MIN_DONE_SHARE = 0.9
"""A member that ends with less of the steps that it has planned has left early."""
_MAX_AMOUNT = torch.finfo(torch.float16).max

_Step: TypeAlias = Callable[[slice], Iterator[tuple[slice, Tensor]]]
"""What an exchange adds to a contribution within the place of a fragment, in pieces, each with its place."""


@dataclass(frozen=True, slots=True)
class Origin:
    """What a site begins with: the trained weights of all members, the samples of them that travel for comparison, and its
    `empty` contribution. Of the steps that this plans, `num_spent` cannot be made any more. If it `is_pooled`, the
    weights were computed from the data of all members. `held` has the tensors of the `layout` that each of the
    `owners` has."""

    layout: Layout
    held: Layout
    owners: Owners
    weights_N: Tensor | StoredVector
    samples: Start
    empty: Contribution
    num_spent: int = 0
    is_pooled: bool = False


class Member:
    """Goes on from what a training checkpoint has `saved`, or from the site's last frame if that is later."""

    def __init__(
        self,
        roster: Roster,
        config: GlobalModelConfig,
        origin: Origin,
        saved: Saved | None,
        exchange: MemberExchange,
        clock: Callable[[], float],
    ) -> None:
        self.roster, self.config, self.clock, self.origin = roster, config, clock, origin
        self._exchange, self._saved = exchange, saved
        self.own = origin.empty if saved is None else saved.own
        """This site's contribution. The others hold what its frames decode to, which is a little less exact."""
        self.unpublished: Unpublished | None = None if saved is None else saved.unpublished
        """What the training checkpoint holds besides `own`, until `catch_up` has contributed it."""
        self._published: Contribution | None = None  # by an earlier launch
        self._stored: Offer | None = None
        self.owners = owners = origin.owners
        self._start_rms = owners.rms(origin.weights_N, owners.all_turns)
        self.known = ContributionSum(origin.weights_N, config.max_share, owners)
        self.vetting = Vetting(roster, config, self.known, self._start_rms, owes_all=origin.is_pooled)
        self.partitions = Partitions(
            roster.site, {} if saved is None else saved.before, config.max_share, owners
        )
        self.waiting = Waiting(config.wait_s, exchange.report)
        self.arrivals = Arrivals(exchange, [roster.site, *roster.others], origin.layout, origin.samples)
        self.arrivals.before_copy = self.partitions.free_memory
        self.outer = owners.make(OuterOptimizer, config, origin.held) if config.has_outer_optimizer else None
        self._steps_per_version, self._series = steps_per_version(origin.layout), None
        if len(origin.layout.fragments) > 1:
            spread = origin.layout, origin.held, owners
            self._series = SeriesEncoder(*spread, tells_importance=self._uses_importance)
            exchange.follow_with(functools.partial(SeriesFollower, *spread))
        self._open_turns: frozenset[int] = frozenset()  # those with steps that have not been contributed
        self._turn_steps = [0] * owners.num_turns  # the site's step at the last exchange of each
        self._highest_exponents: dict[int, float] = {}  # of the turns whose importance this launch has told
        self.stop_requested = self.has_trained = False
        self.news: frozenset[int] = frozenset()
        """The turns in which the global model has changed by more than early frames since somebody last cleared them."""
        self.has_fallen_behind = False
        """Whether the run has gone on without this site since somebody last cleared this. Its progress is then void."""
        self.has_diverged = False
        """Whether an interval has been discarded since somebody last cleared this."""
        self.has_greeted = False
        """Whether this launch has published anything."""
        self._has_started = self._has_read_own = self._has_branched = False
        self._has_checkpoint = saved is not None
        self._own_refusal: RefusedError | None = None
        self._unjudged: dict[str, tuple[Offer, Contribution | RefusedError]] = {}
        self._num_unanswered: Counter[str] = Counter()  # this site's exchanges since each member's last
        self._returned_s: dict[str, float] = {}
        self._unlike: set[str] = set()
        self._last_number = -1  # of this site's versions
        self._told_start = origin.samples.describe()

    @property
    def others(self) -> dict[str, Metadata]:
        """The metadata of the other members whose contributions count."""
        return {
            name: metadata for name, metadata in self.vetting.metadata_of.items() if name != self.roster.site
        }

    @property
    def trusted(self) -> list[str]:
        """The other members that can still contribute."""
        gone = {*self.roster.retired, *self.arrivals.shut_out}
        return [name for name in self.roster.others if name not in gone]

    def worth_awaiting(self, members: Iterable[str]) -> list[str]:
        """These `members`, without those whose models have been refused for a while."""
        return self.vetting.worth_awaiting(members, self.clock())

    # --- what arrives ------------------------------------------------------------------------------------------------

    def read_inbox(self) -> bool:
        """Hear what the node says, which takes no time. Returns whether there is anything to `listen` to.

        Raises BeginAgainError if this site's training cannot go on from where it is.
        """
        inbox = self._exchange.inbox()
        self.stop_requested |= inbox.stop_requested
        if inbox.has_recovered:
            raise BeginAgainError("this site has fetched its contribution from the other members")
        self._stored = inbox.offers.get(self.roster.site)
        self._has_read_own |= self._stored is None
        self.arrivals.remember(inbox)
        return not self.has_greeted or self.arrivals.has_work(self.clock())

    def listen(self) -> set[str]:
        """Take in what has arrived. Returns the members that have changed the global model. Never waits.

        Raises ConfigError if this site's earlier contribution belongs to another model, and like `read_inbox`.
        """
        changed = self._take_arrivals() if self.read_inbox() else set()
        while self.arrivals.is_next_turn_due:
            changed |= self._take_arrivals()
        return changed

    def _take_arrivals(self) -> set[str]:
        site = self.roster.site
        for offer, arrived in self.arrivals.take(self.clock()):
            if offer.teacher == site:
                self._take_own(offer, arrived)
            else:
                self.vetting.hear(offer.teacher, arrived)
                self._unjudged[offer.teacher] = offer, arrived
        changed = set()
        if not self.has_greeted:
            if not (self._has_read_own and self._greet()):
                return set()
            changed.add(site)
        elif (
            self._unjudged
            and (without := self.vetting.without(self.own.metadata)) != self.own.metadata.history.without
        ):
            self._begin_again(without)
            self._relaunch()
        while self._unjudged:
            changed |= self._take(*self._unjudged.pop(next(iter(self._unjudged))))
        return changed

    def _take_own(self, offer: Offer, arrived: Contribution | RefusedError) -> None:
        self._has_read_own = True
        # No two versions have the same number, even if the last one has never been completed.
        newest = self.arrivals.newest.get(offer.teacher, offer.version)
        self._last_number = max(self._last_number, self._number_of(max(offer.step, newest.step)))
        self._own_refusal = None if isinstance(arrived, Contribution) else arrived
        if isinstance(arrived, Contribution):
            self._published = arrived

    def _number_of(self, frame_step: int) -> int:
        """The number of the version to which a frame belongs."""
        return frame_step // self._steps_per_version

    def _greet(self) -> bool:
        """Publish the contribution with which this launch begins. Returns False if that has to wait for other members."""
        origin, saved, refusal = self.origin, self._saved, self._own_refusal
        published = None if refusal is not None else self._published
        if isinstance(refusal, OtherStartError):
            metadata = refusal.metadata
            is_void = not metadata.num_exchanges or self.vetting.without(metadata) != metadata.history.without
            if is_void:  # but it tells without whom the site has begun again
                published, refusal = replace(origin.empty, metadata=metadata), None
        if refusal is not None and not self._may_replace(refusal):
            return False
        if saved is not None and (
            why := resuming.why_stale(
                saved.own.metadata, published.metadata if published else None, self.config.stage
            )
        ):
            raise BeginAgainError(why)
        own, self.unpublished = resuming.resume(origin.empty, saved, published, num_spent=origin.num_spent)
        has_importance = own.metadata.has_importance and self.config.uses_importance
        self.own = replace(own, metadata=replace(own.metadata, has_importance=has_importance))
        without = self.vetting.without(own.metadata, *([] if saved is None else [saved.own.metadata]))
        if without == own.metadata.history.without:
            if self.outer is not None and saved is not None and saved.outer is not None:
                num_lost = math.ceil(
                    (own.metadata.num_exchanges - saved.own.metadata.num_exchanges) / self.owners.num_turns
                )
                self.owners.each(self.outer.resume, *saved.outer, saved.own.amounts, own.amounts, num_lost)
            if published is not None and self._may_continue_chain(published.metadata):
                self._exchange.continue_chain(self.roster.site)
            # Amounts that only a training checkpoint holds travel as their lost frame would have.
            self._publish(is_exact=published is None or own.amounts is published.amounts)
        elif own.metadata.history.heard is None and origin.num_spent:
            raise ConfigError(
                f"an earlier release has spent this site's privacy budget, and did not record whether it trained on "
                f"{', '.join(without)}. If not, list that member under `retired` instead; otherwise begin a run with "
                "another name"
            )
        else:
            self._begin_again(without)
            if saved is not None:
                self._relaunch()
        self._saved = self._published = None
        self.arrivals.leave_out(self.roster.site)
        self.known.put(self.roster.site, self.own)
        return True

    def _may_continue_chain(self, published: Metadata) -> bool:
        """Whether all members can read the chain that leads to the `published` version. A member that has joined since then
        may run a release that lacks the faster `_frames_version`."""
        if self._series is not None or not is_large(self.origin.layout.num_weights):
            return True
        return all(self.roster.alias(name) in (published.history.heard or {}) for name in self.trusted)

    def _may_replace(self, refusal: RefusedError) -> bool:
        """Whether this launch may publish in place of frames that it cannot use. If so, it says what is lost."""
        why = f"cannot be read ({refusal})"
        if isinstance(refusal, OtherStartError):
            why = "began with other weights than the members"
            # Some member has to show that the start is right this time.
            if not any(isinstance(arrived, Contribution) for _, arrived in self._unjudged.values()):
                if any(map(self.arrivals.is_decoding, self.roster.others)):
                    return False
                raise ConfigError(
                    "this site has contributed to the global model before, from other initial weights: build the model as "
                    "in the first launch and load checkpoints only after p2pcodistill.join, or save and load "
                    "codistiller.state_dict() with them, or start a new run"
                )
        step = self.own.metadata.step + (self.unpublished.interval.num_steps if self.unpublished else 0)
        kept = (
            f"has its training up to step {step}, from a training checkpoint" if step else "loses all of that"
        )
        warning = f"what this site has contributed before {why}: unless another member has a copy, the global model {kept}"
        self._exchange.report(WorkerWarned(warning))
        return True

    def _begin_again(self, without: tuple[str, ...]) -> None:
        """Publish an empty contribution, which only adds up with those of members that train `without` the same ones."""
        empty, before = self.origin.empty, self.own.metadata
        metadata = replace(empty.metadata, serial=before.serial).with_history(without=without)
        self.own = resuming.begin(empty, replace(empty, metadata=metadata), num_spent=self.origin.num_spent)
        self.unpublished = None
        if before.num_exchanges or self._has_checkpoint:
            names = sorted(Counter(without) - Counter(before.history.without))
            self._exchange.report(TrainingBegunAgain(names, self.origin.num_spent))
        self.repeat()

    def _relaunch(self) -> NoReturn:
        """Only a new launch is rid of the optimizer's state, and of all else that the site has learnt."""
        raise BeginAgainError(
            f"the members train again without {', '.join(sorted({*self.own.metadata.history.without}))}"
        )

    def _take(self, offer: Offer, arrived: Contribution | RefusedError) -> set[str]:
        name, step, now_s = offer.teacher, self.own.metadata.step, self.clock()
        version = offer.incarnation, self._number_of(offer.step)
        if self.vetting.is_outdated(name, self.own.metadata):
            return set()
        arrived = self.vetting.judge(name, arrived, self.own.metadata, now_s)
        if isinstance(arrived, RefusedError):
            self._exchange.report(TeacherRefused(step, name, *version, arrived.reason, str(arrived)))
            return set()
        num_known = self.others.get(name, Metadata()).num_exchanges
        turns = self.known.put(name, arrived)
        changed = {name} if turns else set()
        is_next = 0 < arrived.metadata.num_exchanges - num_known <= self.owners.num_turns
        if not (is_next and self._is_early(offer, arrived.metadata)):
            self.news |= turns
        if arrived.metadata.history.stage == self.config.stage:
            self._compare_settings(name, arrived.metadata.work)
        self._num_unanswered[name] = 0
        self.waiting.hear(name, now_s, is_behind=name in self._behind())
        self._exchange.report(TeacherSwapped(step, name, *version))
        if (own := self.partitions.meet(self.own, name, arrived.metadata, self.known.weights)) is not None:
            self.own = own
            if turns := self.known.put(self.roster.site, own):
                self._returned_s.setdefault(name, now_s)
                self.news |= turns
                changed.add(self.roster.site)
                self.repeat("")
        return changed

    def _is_early(self, offer: Offer, metadata: Metadata) -> bool:
        """Whether a frame with this `metadata` belongs to the interval that this site has yet to end."""
        ahead = intervals_ahead(metadata, {self.roster.site: self.own.metadata})[self.roster.site]
        return 0 < ahead <= 1 + 1 / self.own.metadata.interval_steps

    def _compare_settings(self, name: str, told: Work) -> None:
        """Say once if the member `name` has other settings than this site, since their shares then do not add up to 1."""
        theirs, ours = (
            f'outer_optimizer = "{work.outer_optimizer}" and num_tokens = {work.budget_tokens or "none"}'
            for work in (told, self.origin.empty.metadata.work)
        )
        # The last word of a member whose budget was spent says nothing about the larger budget that it has now.
        is_outdated = 0 < told.spent_tokens < self.origin.empty.metadata.work.budget_tokens
        if (
            theirs != ours
            and not is_outdated
            and name not in self._unlike
            and name not in self.roster.retired
        ):
            self._unlike.add(name)
            warning = f"{name} has {theirs}, but this site has {ours}: give all sites the same [global_model]"
            self._exchange.report(WorkerWarned(warning))

    # --- waiting -----------------------------------------------------------------------------------------------------

    def _intervals_ahead(self, num_new_steps: int = 0) -> dict[str, float]:
        idle = {name for name, metadata in self.others.items() if metadata.is_final and not metadata.step}
        return intervals_ahead(
            self.own.metadata, {k: v for k, v in self.others.items() if k not in idle}, num_new_steps
        )

    def _behind(self, num_new_steps: int = 0) -> list[str]:
        """The members whose next contribution is overdue once this site has made `num_new_steps` since its last.

        Only a member that has published less than this site can be behind. So sites never wait for each other in a circle.
        """
        others, trusted, published_ahead_of = self.others, self.trusted, self._intervals_ahead()
        return [
            name
            for name, ahead in self._intervals_ahead(num_new_steps).items()
            if ahead >= 1 / self.owners.num_turns + self.config.max_lead_intervals
            and published_ahead_of[name] > 0
            and name in trusted
            and not others[name].is_final
        ]

    def late(self, turn: int) -> list[str]:
        """The members that train along, and whose frames up to this site's last exchange of a `turn` are still to come. A
        member may be a step off, if it has not waited for the others before its first update."""
        gap = 1 / self.owners.num_turns
        others, absent, max_ahead = self.others, self.absent, 2 + int(self.config.max_lead_intervals)
        return [
            name
            for name, ahead in self._intervals_ahead(self._turn_steps[turn] - self.own.metadata.step).items()
            if max(gap / 2, gap - 1.5 / others[name].interval_steps) < ahead < max_ahead
            and name not in absent
            and not others[name].is_final
        ]

    def must_wait(self, interval: Interval) -> bool:
        """Whether the update after this `interval` has to wait: for all members at the start, and later for those that are
        behind."""
        if self.stop_requested:
            return False
        step, now_s = self.own.metadata.step + interval.num_steps, self.clock()
        if not self._has_started and self._waits_at_start(step):
            return True
        # Of a member that has trained apart, all has to be here before the next interval closes that time.
        for name, since_s in self._returned_s.items():
            if self.arrivals.is_newer_coming(name) and now_s - since_s < self.config.wait_s:
                return True
        is_last = interval.num_steps > 0 and step == self.own.metadata.num_steps  # no update follows
        behind = [] if is_last else self.worth_awaiting(self._behind(interval.num_steps))
        return self.waiting.goes_on(behind, "pace", step=step, now_s=now_s)

    def _waits_at_start(self, step: int) -> bool:
        if not self.has_greeted:
            return True
        unheard = self.worth_awaiting(self._unheard())
        is_coming = any(map(self.arrivals.is_decoding, {*unheard, *self.roster.retired}))
        if is_coming or self.waiting.goes_on(unheard, self._start_reason, step=step, now_s=self.clock()):
            return True
        self._has_started = True
        return False

    @property
    def _start_reason(self) -> Reason:
        return "start"

    def _unheard(self) -> set[str]:
        """The members whose frames this site needs before its first update."""
        begun = {
            name for name, metadata in self.others.items() if metadata.history.stage == self.config.stage
        }
        return {*self.trusted} - begun | self._lost()

    def _lost(self) -> set[str]:
        return {*self.vetting.lost()} - {self.roster.site}

    @property
    def absent(self) -> list[str]:
        """The other members that have not done their training, and are not doing it as far as this site can tell."""
        others, trusted, now_s = self.others, self.trusted, self.clock()

        def is_absent(name: str) -> bool:
            metadata = others.get(name)
            if metadata is None or name in self.vetting.refused or self.vetting.is_diverging(name):
                return True
            if metadata.is_final:
                return metadata.done_share < MIN_DONE_SHARE
            return name not in trusted or (
                self._num_unanswered[name] > 0 and self.waiting.has_left(name, now_s)
            )

        return [name for name in self.roster.others if is_absent(name)]

    def _gone(self, absent: Sequence[str]) -> list[str]:
        """Those of the `absent` that have left sound training behind."""
        vetting, counted = self.vetting, self.known.counted
        return [
            name
            for name in absent
            if name in counted and not (name in vetting.refused or vetting.is_diverging(name))
        ]

    def far_ahead(self, before: Sequence[str]) -> list[str]:
        """The members that are too far ahead to train along with this site. Those of `before` that have finished stay among
        them, and so do all that have finished if this site does not know how long it will go on."""
        others = self.others
        return [
            name
            for name, ahead in self._intervals_ahead().items()
            if -ahead > max(FAR_AHEAD_INTERVALS, 1 + self.config.max_lead_intervals)
            or (others[name].is_final and (name in before or not self.own.metadata.num_steps))
        ]

    # --- contributing ------------------------------------------------------------------------------------------------

    def due_turns(self, interval: Interval) -> frozenset[int]:
        """The turns that are exchanged after this `interval`, although the site's own steps do not say so."""
        return frozenset()

    def progress(self, interval: Interval) -> float:
        """The share of the run's budget of tokens that is spent after this `interval`; 0 without a budget."""
        return 0.0

    def catch_up(self) -> bool:
        """Contribute what is `unpublished`, once the members are known with whom it is shared. Returns whether it did."""
        if self.unpublished is None or not self._has_started:
            return False
        saved, self.unpublished = self.unpublished, None
        self._open_turns = turns = self.owners.all_turns
        self.contribute(saved.progress_N, saved.interval, turns, saved.buffers, None, is_final=False)
        if self.owners.num_turns > 1:  # later exchanges only replace one turn at a time
            self.partitions.set_aside()
        return True

    @property
    def wants_importance(self) -> bool:
        """Whether the next exchange tells the others this site's importance anew. It changes slowly, and costs bytes."""
        is_due = self.own.metadata.num_exchanges // self.owners.num_turns % IMPORTANCE_INTERVALS == 0
        is_incomplete = 0 < len(self._highest_exponents) < self.owners.num_turns
        return self._uses_importance and (is_due or is_incomplete)

    @property
    def _uses_importance(self) -> bool:
        return self.config.uses_importance and self.outer is None

    def note_training(self) -> None:
        """The site has made steps from the global model as it is now, and so owes something to all who are in it."""
        versions = {
            self.roster.alias(name): metadata.version for name, metadata in self.vetting.metadata_of.items()
        }
        heard = (self.own.metadata.history.heard or {}) | versions
        self.own = replace(self.own, metadata=self.own.metadata.with_history(heard=heard))

    def contribute(
        self,
        progress_N: Tensor,
        interval: Interval,
        turns: frozenset[int],
        buffers: Mapping[str, Tensor],
        exponents_N: Tensor | None,
        *,
        is_final: bool,
    ) -> None:
        """Add this site's share of what the fragments of some `turns` have learnt to its contribution, and publish that. The
        `interval` has the steps since the last exchange of any turn.

        `exponents_N` are the `root_exponents` of its second moments, if it tells its importance anew.
        """
        num_steps, work = interval.num_steps, self._count(interval, is_final=is_final)
        if num_steps:
            self._open_turns = self.owners.all_turns
        added, self._open_turns = turns & self._open_turns, self._open_turns - turns
        if added:
            level = [
                name
                for name, ahead in self._intervals_ahead().items()
                if ahead <= 0 or not self._num_unanswered[name]
            ]
            self.note_training()
            self.has_trained, now = True, self.origin.empty.metadata
            metadata = replace(self.own.metadata, step=self.own.metadata.step + num_steps, digest="")
            self.own = replace(
                self.own, metadata=replace(metadata, weight=now.weight, class_rarities=now.class_rarities)
            )
            self._add(
                progress_N,
                added,
                buffers,
                exponents_N,
                level,
                is_only=is_final and not metadata.num_exchanges,
            )
            self._num_unanswered.update(self.roster.others)
            self._returned_s.clear()
            self._end_interval(interval)
        if is_final:
            self.partitions.end()
        for turn in turns:
            self._turn_steps[turn] = self.own.metadata.step
        self.own = replace(self.own, metadata=replace(self.own.metadata, is_final=is_final, work=work))
        self.news |= turns | self.known.put(self.roster.site, self.own)
        self._publish(is_exact=not added)

    def _count(self, interval: Interval, *, is_final: bool) -> Work:
        """What the site tells of its work after this `interval`."""
        work = self.own.metadata.work
        if self.outer is None or not interval.num_steps:
            return work
        return replace(
            work,
            num_tokens=work.num_tokens + interval.num_tokens,
            last_tokens=interval.num_tokens,
            last_steps=interval.num_steps,
        )

    def _end_interval(self, interval: Interval) -> None:
        """Called when an `interval` has been added, before it is published."""

    def _add(
        self,
        progress_N: Tensor,
        turns: frozenset[int],
        buffers: Mapping[str, Tensor],
        exponents_N: Tensor | None,
        level: Sequence[str],
        *,
        is_only: bool,
    ) -> None:
        """Add an interval, unless training has diverged in it: then the last sound version stays."""
        own, absent, owners = self.own, self.absent, self.owners
        size = owners.rms(progress_N, turns)
        metadata, limit = (
            own.metadata,
            progress_limit(own.metadata, self.others.values(), start_rms=self._start_rms),
        )
        if (
            metadata.step < metadata.interval_steps
        ):  # the first steps before a stop say nothing about an interval
            limit = math.inf
        present = [self.known.counted[name] for name in self.others if name not in absent]
        factor, vetted = 1.0, size
        unvetted_limit = MAX_UNVETTED_RATIO * self._start_rms
        if (
            limit == math.inf
            and present
            and not (is_only or metadata.discarded_progress)
            and 0 < unvetted_limit < size
        ):
            factor, vetted = unvetted_limit / size, 0.0
        gain = (factor or 1.0) * self.config.outer_gain
        room, why = (_MAX_AMOUNT - max(owners.each(_largest, owners, own.amounts, turns))) / gain, None
        fits = size * math.sqrt(owners.num_weights) < room or (
            max(owners.each(_largest, owners, progress_N, turns)) < room
        )
        if not (are_finite(buffers) and math.isfinite(size) and fits):
            why = "its weights are no longer finite, or huge"
        elif size > limit:
            why = f"its weights moved {size / limit:.1f} times as far as training can"
        if why is not None:
            self.has_diverged = True
            self._exchange.report(ContributionLeftOut(metadata.step, self.roster.site, why))
            self.own = replace(
                own, metadata=replace(metadata, discarded_progress=size if math.isfinite(size) else 0.0)
            )
            return
        importance_N = own.importance_N
        if exponents_N is not None and vetted and self._may_tell(exponents_N, turns):
            importance_N = owners.make(with_importance, owners, importance_N, exponents_N, turns)
        metadata = self.partitions.count(own, absent, level)
        step = self._step(progress_N, factor, present, absent)
        amounts = owners.make(
            _grown, owners, own.amounts, step, turns, metadata.num_exchanges // owners.num_turns
        )
        if not self._has_branched:
            digests = owners.each(_digest_of_turns, owners, amounts, turns)
            self._has_branched, name = True, f"{sum(int(digest[:8], 16) for digest in digests) % 16**8:08x}"
            branches = (*metadata.history.branches, Branch(name, metadata.num_exchanges))[-MAX_BRANCHES:]
            metadata = metadata.with_history(line=metadata.history.line or name, branches=branches)
        metadata = replace(
            metadata,
            num_exchanges=metadata.num_exchanges + 1,
            largest_progress=max(metadata.largest_progress, vetted),
            discarded_progress=size - vetted,
            has_importance=metadata.has_importance
            or (len(self._highest_exponents) == owners.num_turns and any(self._highest_exponents.values())),
        )
        self.own = Contribution(metadata, amounts, importance_N, buffers)

    def _may_tell(self, exponents_N: Tensor, turns: frozenset[int]) -> bool:
        """Whether these `root_exponents` are an importance. Some turns may have none, such as the matrices under Muon."""
        highest = max(self.owners.each(highest_exponent, self.owners, exponents_N, turns))
        if highest == math.inf or (not highest and turns == self.owners.all_turns):
            return False
        self._highest_exponents |= dict.fromkeys(turns, highest)
        return True

    def _step(
        self, progress_N: Tensor, factor: float, present: Sequence[Contribution], absent: Sequence[str]
    ) -> _Step:
        """What `factor` times `progress_N` adds to the contribution."""
        if self.outer is not None:
            sizes = interval_sizes([each.metadata.work for each in (self.own, *present)])
            counted = capped({str(index): size for index, size in enumerate(sizes)}, self.config.max_share)
            share = counted["0"] / sum(counted.values())
            return functools.partial(self.outer.step, progress_N, share=share, factor=factor)
        gone = [self.known.counted[name] for name in self._gone(absent)]
        shares = Shares(self.own, present, gone, self.config.max_share, self.owners)
        return functools.partial(shares.step, progress_N, factor=factor)

    def repeat(self, digest: str | None = None, recipe: str = "") -> None:
        """Publish the contribution again without compression; if given, with the `digest` and the `recipe` of the model that
        this site ends with."""
        if digest is not None:
            self.own = replace(
                self.own, metadata=replace(self.own.metadata, digest=digest).with_history(recipe=recipe)
            )
        self._publish(is_exact=True)

    def take_sent(self) -> bool:
        """Once the node has stored this site's last frame: replace its contribution by what that decodes to, which is what
        the others add. Returns whether it has."""
        if self._stored is None or self._number_of(self._stored.step) != self._last_number:
            return False
        return self.take_encoded()

    def take_encoded(self) -> bool:
        """The same once that frame has been encoded, whether the node has it or not."""
        amounts = None if self._series is None else self._series.sent(self._last_number)
        if (reference := self._exchange.last_sent()) is not None and reference.step == self._last_number:
            amounts = self.origin.layout.from_reference(reference).amounts
        if amounts is None:
            return False
        self.own = replace(self.own, amounts=amounts)
        self.known.put(self.roster.site, self.own)
        if self._series is None:
            amounts.copy_parts()  # into the memory of those that they replace
        return True

    def _publish(self, *, is_exact: bool) -> None:
        metadata = replace(self.own.metadata, serial=self.own.metadata.serial + 1)
        self.own = own = replace(self.own, metadata=metadata.with_history(frames_version=RAW_CODES_VERSION))
        self._last_number = number = max(self._last_number + 1, self._least_number)
        start, version = self._told_start, self._frames_version
        tolerances: dict[str, float] = {}
        for of_rank in (
            () if self.outer is None else self.owners.each(self.outer.tolerances, is_last=metadata.is_final)
        ):
            tolerances |= of_rank
        if self._series is None:
            snapshot = self.origin.layout.to_snapshot(
                own, step=number, start=start, is_exact=is_exact, tolerances=tolerances
            )
            self._exchange.publish(replace(snapshot, format_version=version))
        else:
            self._exchange.publish_series(
                Publication(self._series, number, own, start, is_exact, tolerances, version)
            )
        self.has_greeted = True

    @property
    def _least_number(self) -> int:
        """The number of the next version, unless an earlier version had it."""
        return self.own.metadata.step

    @property
    def _frames_version(self) -> int:
        """The faster one if the model is large, and all other members have said that they read it."""
        able = {
            name
            for name, metadata in self.others.items()
            if metadata.history.frames_version >= RAW_CODES_VERSION
        }
        is_faster = is_large(self.origin.layout.num_weights) and able.issuperset(self.trusted)
        return RAW_CODES_VERSION if is_faster else FORMAT_VERSION


# --- at each owner ---------------------------------------------------------------------------------------------------


@remote
def _largest(owners: Owners, vector_N: Tensor | Amounts, turns: Collection[int]) -> float:
    return max((find_largest(vector_N[piece]) for piece in owners.pieces(turns)), default=0.0)


@remote
def _grown(
    owners: Owners, amounts: Amounts, step: _Step, turns: Collection[int], num_intervals: int
) -> Amounts:
    """`amounts` with the `step` of these `turns` added, after so many intervals. Each fragment is rounded by itself, so its
    bits do not depend on who owns it."""
    amounts = copy.copy(amounts)  # a new version, even if this rank owns nothing of these turns
    for place in (place for index, place in owners.places.items() if owners.turn_of[index] in turns):
        grown_F = empty_halves(place.stop - place.start)
        rounded = StochasticRounding(len(grown_F), num_intervals)
        for piece, step_P in step(place):
            sum_P = rounded(amounts[piece].float().add_(step_P))
            grown_F[piece.start - place.start : piece.stop - place.start] = sum_P
        amounts = amounts.replaced(place, grown_F)
    return amounts


@remote
def _digest_of_turns(owners: Owners, amounts: Amounts, turns: Collection[int]) -> str:
    return digest_of(amounts[piece] for piece in owners.pieces(turns))
