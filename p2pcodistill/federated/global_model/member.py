"""A site as a member of the global model: what it takes in, and what it contributes. Rank 0 runs this.

`contribute` is an outer step. `states` has the member's life cycle, and its `Pace` decides when it waits and
exchanges.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn

from p2pcodistill.core.checkpoint.offer import Offer
from p2pcodistill.core.checkpoint.run_finished import RunFinished
from p2pcodistill.core.codistill.attempt import Attempt
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import (
    TeacherRefused,
    TeacherSwapped,
    TrainingRefused,
)
from p2pcodistill.errors import AbortedAttemptError, BeginAgainError, ConfigError, RefusedError
from p2pcodistill.federated.global_model import forks, resuming
from p2pcodistill.federated.global_model.absence import unsettled
from p2pcodistill.federated.global_model.arrivals import (
    RETRY_S,
    Arrivals,
    OtherKindError,
    OtherStartError,
    of_kind,
)
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, Metadata
from p2pcodistill.federated.global_model.correction import CorrectionVector
from p2pcodistill.federated.global_model.dense import DenseSteps
from p2pcodistill.federated.global_model.events import (
    ContributionLeftOut,
    TrainingBegunAgain,
    TroublesChanged,
)
from p2pcodistill.federated.global_model.guards.intervals import IntervalJudge, Judgement, PseudoGradient
from p2pcodistill.federated.global_model.guards.spikes import MAX_DROPPED, SpikeGuard
from p2pcodistill.federated.global_model.guards.vetting import UnfitError, Vetting
from p2pcodistill.federated.global_model.guards.waste import Waste
from p2pcodistill.federated.global_model.history import Roster
from p2pcodistill.federated.global_model.origin import Origin
from p2pcodistill.federated.global_model.pace import Pace
from p2pcodistill.federated.global_model.rebalancing import age_warning
from p2pcodistill.federated.global_model.rejoining import Rejoining
from p2pcodistill.federated.global_model.replay import Replay
from p2pcodistill.federated.global_model.resuming import Saved, Unpublished
from p2pcodistill.federated.global_model.series import steps_per_version
from p2pcodistill.federated.global_model.sides import Sides
from p2pcodistill.federated.global_model.sparse.gaps import Gaps
from p2pcodistill.federated.global_model.sparse.steps import SparseSteps
from p2pcodistill.federated.global_model.states import TRANSITIONS, State, Trigger
from p2pcodistill.federated.global_model.stepping import Stepper, has_fixed_rate
from p2pcodistill.federated.global_model.steps import OuterSteps, Peers
from p2pcodistill.federated.global_model.vectors import Amounts
from p2pcodistill.federated.global_model.work import Interval, Work

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange


class Member:
    """Goes on from what a training checkpoint has `saved`, or from the site's last frame if that is later."""

    def __init__(
        self,
        roster: Roster,
        config: GlobalModelConfig,
        origin: Origin,
        saved: Saved | None,
        vector: CorrectionVector,
        exchange: MemberExchange,
        clock: Callable[[], float],
        attempt: Attempt,
        make_pace: Callable[[Member], Pace],
    ) -> None:
        self.roster = roster
        self.config = config
        self.origin = origin
        self.clock = clock
        self.report: Callable[[Event], None] = exchange.report
        self.warn = Warner(exchange.report)
        self._exchange = exchange
        self._saved = saved
        self.state = State.READING
        self.own = origin.empty if saved is None else saved.own
        """This site's contribution. The others hold what its frames decode to, which is a little less exact."""
        self.unpublished: Unpublished | None = None if saved is None else saved.unpublished
        """What the training checkpoint holds besides `own`, until `catch_up` has contributed it."""
        self._published: Contribution | None = None  # by an earlier launch
        self._stored: Offer | None = None
        self._replay: Replay | None = None
        self.owners = owners = origin.owners
        start_rms = owners.rms(origin.weights_N, owners.all_turns)
        self.steps: OuterSteps
        before = {} if saved is None else saved.before
        if config.density is None:
            self.steps = DenseSteps(roster.site, config, origin, before, vector, exchange)
        else:
            self.steps = SparseSteps(roster.site, config, origin, before, vector, exchange, clock)
        self.known = self.steps.known
        self.correction = self.steps.correction
        self.partitions = self.steps.partitions
        self.vetting = Vetting(roster, config, self.known, start_rms, owes_all=origin.is_pooled)
        self.guard = SpikeGuard(self.known, origin.held, origin.output_layer)
        spikes = self.guard if self._guards_spikes else None
        self._intervals = IntervalJudge(
            owners, origin.empty.metadata.step, start_rms, config.outer_gain, spikes
        )
        self._waste = Waste(owners.num_turns, origin.empty.metadata.interval_steps)
        self._troubles: dict[str, str] = {}
        self.arrivals = Arrivals(exchange, [roster.site, *roster.others], origin.layout, origin.samples)
        self.arrivals.before_copy = self.partitions.free_memory
        self.sides = Sides(
            roster, config, self.vetting, self.arrivals, owners.num_turns, clock, self.report, self.warn
        )
        self._gaps = Gaps(self, self.steps, exchange) if isinstance(self.steps, SparseSteps) else None
        self._stepper = Stepper(config, owners, self.steps)
        self._open_turns: frozenset[int] = frozenset()  # those with steps that have not been contributed
        self.stop_requested = self.has_trained = False
        self.news: frozenset[int] = frozenset()
        """The turns in which the global model has changed by more than early frames since somebody last cleared them."""
        self._has_checkpoint = saved is not None
        self.began_at_zero = False
        """Whether the loop has made its first update as that of step 0, and has not skipped the published steps."""
        self.starts_over = False
        """The same, or a library's loop makes the published steps again from step 0."""
        self._rejoining = Rejoining(attempt, clock)
        self._finished_run: RunFinished | None = None  # if this launch has found it so
        self._own_refusal: RefusedError | None = None
        self._unjudged: dict[str, tuple[Offer, Contribution | RefusedError]] = {}
        self.deferred: dict[str, tuple[Offer, Contribution]] = {}
        """The versions that do not count yet, until they do or a newer one arrives."""
        self.last_number = -1  # of this site's versions
        self.before_taking: Callable[[str, Metadata], None] = lambda _name, _metadata: None
        """Called before a version of another member's contribution begins to count."""
        self.pace = make_pace(self)

    def fire(self, trigger: Trigger) -> None:
        """Make the transition for this `trigger`. Raises KeyError if the present state has none."""
        self.state = TRANSITIONS[self.state, trigger]

    @property
    def has_greeted(self) -> bool:
        """Whether this launch has published anything."""
        return self.state not in (State.READING, State.RESUMING)

    @property
    def has_diverged(self) -> bool:
        """See `State.DIVERGED`."""
        return self.state is State.DIVERGED

    @property
    def others(self) -> dict[str, Metadata]:
        """The metadata of the other members whose contributions count."""
        return {
            name: metadata for name, metadata in self.vetting.metadata_of.items() if name != self.roster.site
        }

    @property
    def trusted(self) -> list[str]:
        """The other members that can still contribute."""
        return self.sides.trusted

    @property
    def unsettled(self) -> list[str]:
        """The members that have yet to take back what they have learnt apart. Until then, the sum is no model."""
        return self.sides.unreverted + (unsettled(self.vetting.metadata_of) if self.sides.takes_mean else [])

    @property
    def absent(self) -> list[str]:
        """The other members that have not done their training, and are not doing it as far as this site can tell."""
        others = self.roster.others
        return [name for name in others if self._is_unsound(name) or not self.pace.is_present(name)]

    def _is_unsound(self, name: str) -> bool:
        vetting = self.vetting
        return name not in self.known.counted or name in vetting.refused or vetting.is_diverging(name)

    # --- what arrives ------------------------------------------------------------------------------------------------

    def read_inbox(self) -> bool:
        """Poll the node's inbox without blocking. Returns whether there is anything to `listen` to.

        Raises BeginAgainError if this site's training cannot go on from where it is.
        """
        inbox = self._exchange.inbox()
        self._stored = inbox.offers.get(self.roster.site)
        if inbox.has_recovered:
            # A node gives up at the same reason twice, but another member may bring a still later copy.
            at = (
                ""
                if self._stored is None
                else f"at its frame {self._stored.incarnation}.{self._stored.step}, "
            )
            raise BeginAgainError(f"{at}this site has fetched its contribution from the other members")
        if self._stored is None and self.state is State.READING:
            self.fire(Trigger.OWN_FRAMES_READ)
        self.arrivals.remember(inbox)
        self.pace.on_inbox()
        if (
            not self.has_greeted
            or self.sides.is_losing
            or self.sides.awaited
            or self._replay is not None
            or (self._gaps is not None and self._gaps.has_work)
        ):
            return True
        return bool(self._released()) or self.arrivals.has_work(self.clock())

    def _released(self) -> list[str]:
        """The members whose `deferred` versions may count now."""
        deferred = self.deferred.values()
        return [offer.teacher for offer, arrived in deferred if not self._defers(offer, arrived)]

    def _defers(self, offer: Offer, arrived: Contribution) -> bool:
        if self._gaps is not None and self._gaps.defers(offer.teacher, arrived):
            return True
        return self.sides.defers(offer.teacher) or self.pace.defers(offer, arrived.metadata)

    def listen(self) -> set[str]:
        """Take in what has arrived. Returns the members that have changed the global model. Never waits.

        Raises ConfigError if this site's earlier contribution belongs to another model, and like `read_inbox`.
        """
        if not self.read_inbox():
            return set()
        changed = self._take_arrivals()
        while self.arrivals.is_next_turn_due:
            changed |= self._take_arrivals()
        if self.has_greeted and (own := self._take_winners_model()) is not None:
            self._go_on_from(own)
            self._review()
            changed |= {self.roster.site, *self.listen()}
        self.sides.wait(self.own.metadata.step, () if self._gaps is None else self._gaps.awaited)
        return changed

    def _review(self) -> None:
        before = self.sides.verdict.losers
        has_left = self.sides.holds_lost_steps
        max_merged = math.inf if self._gaps is None else self._gaps.max_merged
        self.sides.review(self.own.metadata, max_merged, self.pace.silent_rounds_s)
        if self.sides.holds_lost_steps and not has_left:
            own = self.own.metadata
            if not own.is_final and (own.step or self.pace.interval.num_steps or self.unpublished):
                self.sides.warn_of_leaving()
            self._leave_model()
        if self._gaps is not None:  # what has counted of a new loser can be taken back
            counting = (
                self.sides.verdict.losers - before - {self.roster.site, *self.deferred, *self._unjudged}
            )
            self.arrivals.repeat(counting, self.clock())

    def _take_winners_model(self) -> Contribution | None:
        """Give way, or take a checkpoint, if that is due. Returns the site's contribution to the model that it has then."""
        if self._gaps is not None:
            return self._gaps.poll()
        if self._replay is not None and not self._replay.poll():
            self.sides.extend_wait()
            return None
        replay, self._replay = self._replay, None
        if not self.sides.gives_way:
            return None
        kept = self.sides.verdict.model.get(self.roster.site, 0)
        replayed = None
        if replay is not None and replay.number == kept:
            replayed = replay.found
        elif self._stored is not None and not self.partitions.has_copy(self.own, kept):
            self._replay = Replay(self._exchange, self.origin.layout, self._stored, self.own.metadata, kept)
            return self._take_winners_model()
        mark = self.partitions.revert(self.own, kept, self.sides.max_late, replayed)
        if mark.num_tokens is None:
            self.warn(
                "this site has no copy of its contribution from when it was cut off, and estimates it: watch the loss"
            )
        amounts = mark.amounts if isinstance(mark.amounts, Amounts) else self.origin.empty.amounts
        return replace(
            self.own,
            metadata=self.sides.give_way(self.own.metadata, mark.num_exchanges, mark.num_tokens),
            amounts=amounts,
        )

    def _take_arrivals(self) -> set[str]:
        site = self.roster.site
        for offer, decoded in self.arrivals.take(self.clock()):
            arrived = of_kind(decoded, is_sparse=self.config.density is not None)
            if offer.teacher == site:
                self._take_own(offer, arrived)
            else:
                if isinstance(arrived, Contribution):
                    self.sides.hear(offer.teacher, arrived.metadata)
                self.vetting.hear(offer.teacher, arrived)
                self._unjudged[offer.teacher] = offer, arrived
        changed = set()
        if not self.has_greeted:
            if self.state is State.READING or not self._greet():
                return set()
            changed.add(site)
        elif (
            self._unjudged
            and (without := self.vetting.without(self.own.metadata)) != self.own.metadata.history.without
        ):
            self._begin_again(without)
            self._relaunch()
        self._review()
        while self._unjudged:
            offer, arrived = self._unjudged.pop(next(iter(self._unjudged)))
            self.deferred.pop(offer.teacher, None)
            if isinstance(arrived, Contribution) and self._defers(offer, arrived):
                self.deferred[offer.teacher] = offer, arrived
            else:
                changed |= self._take(offer, arrived)
            self.pace.on_frame(offer)
        for name in self._released():
            changed |= self._take(*self.deferred.pop(name))
        for name, (offer, _) in self.deferred.items():
            if self._gaps is not None and (version := self._gaps.winners_version(name)) is not None:
                changed |= self._take(offer, version)
                self.news = self.owners.all_turns
        return changed

    def _take_own(self, offer: Offer, arrived: Contribution | RefusedError) -> None:
        if self.state is State.READING:
            self.fire(Trigger.OWN_FRAMES_READ)
        # No two versions have the same number, even if the last one has never been completed.
        newest = self.arrivals.newest.get(offer.teacher, offer.version)
        self.last_number = max(self.last_number, self.number_of(max(offer.step, newest.step)))
        if isinstance(arrived, Contribution | OtherStartError):
            if arrived.metadata.history.rollback < self.config.rollback:
                self._stepper.had_fixed_rate = has_fixed_rate(arrived.metadata)
                return
            if why := self.vetting.other_rollback(arrived.metadata):
                raise ConfigError(f"this site's file is out of date, since {why}")
        self._own_refusal = None if isinstance(arrived, Contribution) else arrived
        if isinstance(arrived, Contribution):
            self._published = arrived

    def number_of(self, frame_step: int) -> int:
        """The number of the version to which a frame belongs."""
        return frame_step // steps_per_version(self.origin.layout)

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
        also = [] if saved is None else [saved.own.metadata]
        if self._gaps is not None:
            published = self._gaps.restore(published, *also)
            if self._gaps.needed:
                return False
            also += self._gaps.summed
        if saved is not None and (
            why := resuming.why_stale(
                saved.own.metadata, published.metadata if published else None, self.config.stage
            )
        ):
            raise BeginAgainError(why)
        own, self.unpublished = resuming.resume(
            self.roster.site, origin.empty, saved, published, num_spent=origin.num_spent
        )
        has_importance = own.metadata.has_importance and self.config.uses_importance
        self.own = replace(own, metadata=replace(own.metadata, has_importance=has_importance))
        without = self.vetting.without(own.metadata, *also)
        if without == own.metadata.history.without:
            if saved is None and published is not None and published.metadata.is_final and own.metadata.step:
                # A larger budget is spent from where the run is, whatever the loop counts.
                if own.metadata.is_final or not own.metadata.work.budget_tokens:
                    self._finished_run = self._exchange.inbox().run_finished
                self.refuse_second_training()
            first_step = origin.empty.metadata.step
            with self._telling_refusal():
                self._rejoining.greet(
                    has_steps=own.metadata.step > first_step,
                    has_saved_steps=saved is not None
                    and bool(saved.own.metadata.step > first_step or saved.unpublished),
                    has_finished=self._finished_run is not None,
                )
            if saved is not None:
                self._resume_outer(saved)
                self.partitions.resume(saved.own, self.own)
            if published is not None:
                self.steps.continue_chain()
            # Amounts that only a training checkpoint holds travel as their lost frame would have.
            self.publish(is_exact=published is None or own.amounts is published.amounts)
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
            self._rejoining.greet(has_steps=False, has_saved_steps=False, has_finished=False)
        self._saved = self._published = None
        if self._guards_spikes:
            self.guard.resume(self.own.metadata.work)
        self.arrivals.leave_out(self.roster.site)
        self.steps.apply(self.roster.site, self.own)
        return True

    def refuse_second_training(self) -> None:
        """Raise SecondTrainingError if the site comes to its finished run without a training checkpoint, and trains from
        step 0. A loop that skips the published steps may make more, or take in what other members still bring."""
        finished = self._finished_run
        if finished is not None and (
            self.began_at_zero or (finished.is_complete and self.own.metadata.is_final)
        ):
            if self.has_greeted and not self.own.metadata.is_final:  # it has promised more steps
                self.tell(is_final=True)
                self.repeat()
            self.report(TrainingRefused(int(self.began_at_zero)))
            raise finished.refusal

    @contextlib.contextmanager
    def _telling_refusal(self) -> Iterator[None]:
        try:
            yield
        except AbortedAttemptError:
            self.report(TrainingRefused(0))
            raise

    def _awaits_members(self, *, goes_on: bool) -> bool:
        """See `Rejoining.holds`."""
        trained = [name for name, told in self.others.items() if told.step]
        with self._telling_refusal():
            return self._rejoining.holds(trained, starts_over=self.starts_over, goes_on=goes_on)

    def _resume_outer(self, saved: Saved) -> None:
        before = saved.own.metadata
        if saved.outer is None or resuming.has_left_model(self.roster.site, before, self.own.metadata):
            return
        num_lost = math.ceil((self.own.metadata.num_exchanges - before.num_exchanges) / self.owners.num_turns)
        self.steps.resume(saved, self.own, num_lost)

    def _may_replace(self, refusal: RefusedError) -> bool:
        """Whether this launch may publish in place of frames that it cannot use. If so, it says what is lost."""
        why = f"cannot be read ({refusal})"
        if isinstance(refusal, OtherKindError):
            raise resuming.other_kind(refusal.metadata, self.config.density)
        if isinstance(refusal, OtherStartError):
            why = "began with other weights than the members"
            # Some member has to show that the start is right this time.
            if not any(isinstance(arrived, Contribution) for _, arrived in self._unjudged.values()):
                if any(map(self.arrivals.is_decoding, self.roster.others)):
                    return False
                raise ConfigError(
                    "this site has contributed to the global model before, from other initial weights: give the model "
                    "those before p2pcodistill.join and load checkpoints only after it, or save and load "
                    "codistiller.state_dict() with them, or start a new run"
                )
        step = self.own.metadata.step + (self.unpublished.interval.num_steps if self.unpublished else 0)
        kept = (
            f"has its training up to step {step}, from a training checkpoint" if step else "loses all of that"
        )
        warning = f"what this site has contributed before {why}: unless another member has a copy, the global model {kept}"
        self.warn(warning)
        return True

    def _begin_again(self, without: tuple[str, ...]) -> None:
        """Publish an empty contribution, which only adds up with those of members that train `without` the same ones."""
        empty, before = self.origin.empty, self.own.metadata
        if self._gaps is not None:
            self._gaps.begin_again()
        metadata = replace(empty.metadata, serial=before.serial).with_history(without=without)
        self.own = resuming.begin(empty, replace(empty, metadata=metadata), num_spent=self.origin.num_spent)
        self.unpublished = None
        if before.num_exchanges or self._has_checkpoint:
            names = sorted(Counter(without) - Counter(before.history.without))
            self.report(TrainingBegunAgain(names, self.origin.num_spent))
        self.repeat()

    def _relaunch(self) -> NoReturn:
        """Only a new launch is rid of the optimizer's state, and of all else that the site has learnt."""
        raise BeginAgainError(
            f"the members train again without {', '.join(sorted({*self.own.metadata.history.without}))}"
        )

    def _take(self, offer: Offer, arrived: Contribution | RefusedError) -> set[str]:
        name, step, now_s = offer.teacher, self.own.metadata.step, self.clock()
        version = offer.incarnation, self.number_of(offer.step)
        if self.vetting.is_outdated(name, self.own.metadata):
            return set()
        arrived = self.vetting.judge(name, arrived, self.own.metadata, now_s)
        if isinstance(arrived, RefusedError):
            self.report(TeacherRefused(step, name, *version, arrived.reason, str(arrived)))
            return set()
        held = self.others.get(name)
        self.before_taking(name, arrived.metadata)
        try:
            turns = self.steps.apply(name, arrived, self.vetting.size_limit(name, arrived.metadata))
        except RefusedError as error:  # the step is as it was signed, and all later ones build on it
            self._take(offer, error if isinstance(error, UnfitError) else UnfitError(str(error)))
            return self._changed_since(name, held)
        except OSError:  # the node is away, or will fetch the frames again
            if self._gaps is None:
                raise
            self.arrivals.repeat([name], now_s + RETRY_S)
            return self._changed_since(name, held)
        self.vetting.accept(name, held, arrived.metadata)
        changed = {name} if turns else set()
        num_known = 0 if held is None else held.num_exchanges
        is_next = 0 < arrived.metadata.num_exchanges - num_known <= self.owners.num_turns
        if not (is_next and self.pace.is_early(offer, arrived.metadata)):
            self.news |= turns
        if arrived.metadata.history.stage == self.config.stage:
            self._compare_settings(name, arrived.metadata.work)
        self.pace.on_counted(name)
        self.report(TeacherSwapped(step, name, *version))
        weights = self.known.weights if self.sides.takes_mean else None
        if (own := self.partitions.meet(self.own, name, arrived.metadata, weights)) is not None:
            self.own = own
            if turns := self.steps.apply(self.roster.site, own):
                self.sides.warn_of_mean(own.metadata, name)
                self.pace.returned_s.setdefault(name, now_s)
                self.news |= turns
                changed.add(self.roster.site)
                self.repeat("")
            elif own.metadata.is_final and self.sides.takes_mean:  # the others wait for its word
                self.repeat()
        return changed

    def _changed_since(self, name: str, held: Metadata | None) -> set[str]:
        """Like `_take`, if only the first steps of a log may have been added to what was `held`."""
        return set() if self.others.get(name) is held else {name}

    def _leave_model(self) -> None:
        """The model in the weights has lost a fork, so what the site has learnt on it since its last exchange is void."""
        self.unpublished = None
        self.guard.forget()
        self.pace.on_giving_way()
        self.correction.replace()
        self.steps.skip(math.inf)

    def _go_on_from(self, own: Contribution) -> None:
        """The global model has become one that the site has not trained on, in which this is its `own` contribution."""
        self.own = own
        self._leave_model()
        self.steps.apply(self.roster.site, self.own)
        self.news = self.owners.all_turns
        self.repeat("")
        for name in self.deferred.keys() & self.others.keys():  # they are worth waiting for again
            self.pace.on_counted(name)
        if self._gaps is not None:
            self.arrivals.repeat(self.roster.others, self.clock())

    def _compare_settings(self, name: str, told: Work) -> None:
        """Say once if the member `name` has other settings than this site, since their shares then do not add up to 1."""
        theirs, ours = (
            f'outer_optimizer = "{work.outer_optimizer}" and num_tokens = {work.budget_tokens or "none"}'
            + (f" with density = {work.density:g}" if work.density else "")
            for work in (told, self.origin.empty.metadata.work)
        )
        # The last word of a member whose budget was spent says nothing about the larger budget that it has now.
        is_outdated = 0 < told.spent_tokens < self.origin.empty.metadata.work.budget_tokens
        if theirs != ours and not is_outdated and name not in self.roster.retired:
            warning = f"{name} has {theirs}, but this site has {ours}: give all sites the same [global_model] and flags"
            self.warn(warning, topic=f"settings of {name}")

    # --- waiting -----------------------------------------------------------------------------------------------------

    def falls_behind(self) -> bool:
        """Stop training if this site cannot keep up with the run. Returns whether it has; the open interval is then void."""
        # At a stop, the open interval is still contributed, unless another model has just replaced its weights.
        if (self.stop_requested and not self.correction.replaces) or self.state is not State.TRAINING:
            return False
        if self.pace.sits_out():
            self.fire(Trigger.LINK_TOO_SLOW)
            self.pace.on_sitting_out()
            self._report_troubles()
        elif self.pace.is_far_behind:
            self.fire(Trigger.LEFT_BEHIND)
        else:
            return False
        return True

    def must_wait(self, interval: Interval) -> bool:
        """Whether the update after this `interval` has to wait for other members.

        Raises ConfigError if a run with an outer optimizer cannot end with a model at this site, or gains nothing
        from it.
        """
        self.pace.interval = interval
        if self.stop_requested:
            return False
        if (
            self.sides.awaited
            or self.steps.is_throttled
            or self._awaits_members(goes_on=interval.num_steps > 0)
        ):
            return True
        if self.config.has_outer_optimizer and (
            why := self.vetting.why_hopeless(self.own.metadata, self.trusted, self.clock())
        ):
            raise ConfigError(f"this site stops, since it cannot end with a global model. {why}")
        if self._waste.why_stop:
            raise ConfigError(self._waste.why_stop)
        if self.state is State.SITTING_OUT and not self.pace.sits_out():
            self.fire(Trigger.WAIT_OVER)
        if self.state is State.JOINING and self.pace.try_join():
            self.fire(Trigger.WAIT_OVER)
        return self.state not in (State.TRAINING, State.DIVERGED) or self.pace.must_pause()

    # --- contributing ------------------------------------------------------------------------------------------------

    def catch_up(self) -> bool:
        """Contribute what is `unpublished`, once the members are known with whom it is shared. Returns whether it did."""
        if self.unpublished is None or self.state is not State.TRAINING:
            return False
        saved, self.unpublished = self.unpublished, None
        self._open_turns = turns = self.owners.all_turns
        self.contribute(
            PseudoGradient(saved.pseudo_gradient_N, turns, saved.buffers), saved.interval, is_final=False
        )
        self.pace.on_caught_up()
        if self.owners.num_turns > 1:  # later exchanges only replace one turn at a time
            self.partitions.set_aside()
        return True

    @property
    def wants_importance(self) -> bool:
        """See `Stepper`."""
        return self._stepper.wants_importance(self.own.metadata)

    @property
    def _guards_spikes(self) -> bool:
        return (
            self.config.has_outer_optimizer
            if self.config.guards_spikes is None
            else self.config.guards_spikes
        )

    def note_training(self) -> None:
        """The site has made steps from the global model as it is now, and so owes something to all who are in it."""
        unreverted = self.sides.unreverted
        counted = {
            self.roster.alias(name): of
            for name, of in self.vetting.metadata_of.items()
            if name not in unreverted
        }
        self.own = replace(self.own, metadata=forks.trained_on(self.own.metadata, counted))

    def contribute(self, gradient: PseudoGradient, interval: Interval, *, is_final: bool) -> None:
        """An outer step: judge, step, publish, apply. The `interval` has the updates since the last exchange of any turn."""
        turns = gradient.turns
        if is_final:  # a launch may have had no update left to make
            self._awaits_members(goes_on=True)
        work = self.pace.begin_exchange(interval, is_final=is_final)
        if interval.num_steps and self.config.has_outer_optimizer:
            work = work.after(interval)
        gradient = replace(gradient, turns=self._close_turns(turns, interval))
        if gradient.turns:
            level = self.pace.level()
            self._count(interval)
            judgement = self._judge(gradient, is_final=is_final)
            if judgement.factor:
                self._step(gradient, judgement, level)
            else:
                self._drop(judgement)
            work = self.guard.close(gradient.turns, judgement.verdict, work)
            if self.config.has_outer_optimizer:
                work = work.without(self._waste.count(interval, gradient.turns, judgement))
            self.pace.end_interval(interval)
        if is_final:
            self.partitions.end(may_revert=not self.sides.takes_mean)
            if not self.sides.takes_mean:  # a site that has only come for the end has taken a side, too
                self.note_training()
        self.tell(is_final=is_final, work=work)
        self.publish(is_exact=not gradient.turns)
        self.news |= turns | self.steps.apply(self.roster.site, self.own)
        if is_final:
            self._review()
        self.pace.end_exchange(turns)
        self._report_troubles()

    def _close_turns(self, turns: frozenset[int], interval: Interval) -> frozenset[int]:
        """Returns those of the `turns` that have had updates since their last exchange."""
        if interval.num_steps:
            self._open_turns = self.owners.all_turns
        updated = turns & self._open_turns
        self._open_turns -= turns
        return updated

    def _count(self, interval: Interval) -> None:
        """The site has made these updates, whatever becomes of them."""
        self.note_training()
        self.has_trained = True
        now = self.origin.empty.metadata
        step = self.own.metadata.step + interval.num_steps
        self.tell(step=step, digest="", weight=now.weight, class_rarities=now.class_rarities)
        self.guard.add_steps(interval.num_steps)

    def _judge(self, gradient: PseudoGradient, *, is_final: bool) -> Judgement:
        others = self.others
        along = [name for name in others if self.pace.is_present(name)]
        is_only = is_final and not self.own.metadata.num_exchanges
        clips_unvetted = bool(others.keys() - self.absent) and not is_only
        room = self.steps.room(self.own, gradient.turns)
        return self._intervals.judge(
            gradient, self.own.metadata, others, along, room=room, clips_unvetted=clips_unvetted
        )

    def _drop(self, judgement: Judgement) -> None:
        """The last sound version of the contribution stays."""
        self.fire(Trigger.INTERVAL_DROPPED)
        self.report(ContributionLeftOut(self.own.metadata.step, self.roster.site, judgement.verdict.why))
        self.tell(discarded_progress=judgement.size if math.isfinite(judgement.size) else 0.0)

    def _step(self, gradient: PseudoGradient, judgement: Judgement, level: Sequence[str]) -> None:
        """The members that are `level` with this site hold its contribution as it is before the step."""
        absent = self.absent
        counted = {name: self.known.counted[name] for name in self.others}
        present = [each for name, each in counted.items() if name not in absent]
        gone = [counted[name] for name in absent if not self._is_unsound(name)]
        if not (why := judgement.verdict.why):
            # Members that keep damping their intervals leave their shares to the others.
            present = [each for each in present if each.metadata.work.num_outliers <= MAX_DROPPED]
        elif self.guard.num_outliers == MAX_DROPPED:
            warning = (
                f"this site damps its intervals for as long as they are outliers ({why}): check its learning rate "
                "and its data. If you want this change, restart the site with global_model.guards_spikes = false"
            )
            self.warn(warning)
        own = replace(self.own, metadata=self.partitions.count(self.own, absent, level))
        self.own = self._stepper.step(own, gradient, judgement, Peers(counted, present, gone))
        if self.known.is_separable and (advice := age_warning(self.own, self.owners)):
            self.warn(advice)

    def _report_troubles(self) -> None:
        active = {self.roster.site, *self.trusted} - self.vetting.refused.keys()
        told = {
            name: of for name, of in self.vetting.metadata_of.items() if name in active and not of.is_final
        }
        troubles = {name: "spike" for name, of in told.items() if of.work.num_outliers}
        troubles |= {name: trouble for name in told if (trouble := self.pace.trouble_of(name))}
        if troubles != self._troubles:
            recovered = sorted(told.keys() & self._troubles.keys() - troubles.keys())
            self._troubles = troubles
            self.report(TroublesChanged(self.own.metadata.step, troubles, recovered))

    def tell(self, **changes: Any) -> None:
        """Replace these fields of the metadata that the site publishes next."""
        self.own = replace(self.own, metadata=replace(self.own.metadata, **changes))

    def plan(self, num_steps: int) -> None:
        """Call this just before an exchange, to tell this length of the run. Members that compared other lengths than they
        have published could wait for each other. A privacy budget keeps its plan."""
        if self.origin.num_spent:
            return
        first_steps = self.origin.empty.metadata.num_steps
        work = replace(self.own.metadata.work, first_steps=first_steps if num_steps != first_steps else 0)
        self.tell(num_steps=num_steps, work=work)

    def repeat(self, digest: str | None = None, recipe: str = "") -> None:
        """Publish the contribution again without compression; if given, with the `digest` and the `recipe` of the model that
        this site ends with."""
        if digest is not None:
            self.tell(digest=digest, history=replace(self.own.metadata.history, recipe=recipe))
        self.publish(is_exact=True)

    def take_sent(self) -> bool:
        """Once the node has stored this site's last frame: replace its contribution by what that decodes to, which is what
        the others add. Returns whether it has."""
        if self._stored is None or self.number_of(self._stored.step) != self.last_number:
            return False
        return self.take_encoded()

    def take_encoded(self) -> bool:
        """The same once that frame has been encoded, whether the node has it or not."""
        return self.steps.take_encoded(self.last_number, self._adopt)

    def _adopt(self, amounts: Amounts) -> None:
        self.own = replace(self.own, amounts=amounts)
        self.steps.apply(self.roster.site, self.own)

    def publish(self, *, is_exact: bool) -> None:
        """Send the contribution as it is. Unless it `is_exact`, error feedback puts the residual into later frames."""
        metadata = replace(self.own.metadata, serial=self.own.metadata.serial + 1)
        if metadata.work.budget_tokens and metadata.work.slow is None:
            metadata = replace(metadata, work=replace(metadata.work, slow=()))
        self.own = replace(self.own, metadata=metadata)
        self.last_number = max(self.last_number + 1, self.pace.least_number)
        readers = [*map(self.others.get, self.trusted)]
        self.steps.publish(
            self.own, self.last_number, readers, is_exact=is_exact, fits_links=self.pace.fits_links
        )
        if self.state is State.RESUMING:
            self.fire(Trigger.PUBLISHED)
