"""Begins a launch: the member publishes a first contribution to the global model (it *greets* the others), either the one
that it resumes or an empty one."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace
from typing import NoReturn

from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.checkpoint.run_finished import RunFinished
from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.core.telemetry.training_events import TrainingRefused
from p2pcodistill.errors import BeginAgainError, ConfigError, RefusedError
from p2pcodistill.federated.global_model import resuming
from p2pcodistill.federated.global_model.arrivals import InitMismatchError, StepKindMismatchError
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.events import TrainingBegunAgain
from p2pcodistill.federated.global_model.history import name_of
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.membership.publishing import ContributionPublisher
from p2pcodistill.federated.global_model.rejoining import RejoinCheck
from p2pcodistill.federated.global_model.resuming import SavedContribution, UnpublishedUpdate
from p2pcodistill.federated.global_model.sparse.gaps import LogCatchUp
from p2pcodistill.federated.global_model.states import MemberState, MemberTrigger
from p2pcodistill.federated.global_model.stepping import has_fixed_rate
from p2pcodistill.migrations.contributions import heard_tokens


class FirstContribution:
    """Resumes from what a training checkpoint has `saved`, or from the site's last published version if that is later."""

    def __init__(
        self,
        member: LocalMember,
        publisher: ContributionPublisher,
        gaps: LogCatchUp | None,
        saved: SavedContribution | None,
        attempt: TrainingAttempt,
    ) -> None:
        self._member, self._publisher, self._gaps, self._saved = member, publisher, gaps, saved
        self._has_checkpoint = saved is not None
        self._rejoining = RejoinCheck(attempt, member.clock, member.report)
        self._published: Contribution | None = None  # by an earlier launch
        self._own_refusal: RefusedError | None = None
        self._finished_run: RunFinished | None = None  # if this launch has found it so
        self.began_at_zero = False
        """Whether the loop has made its first update as that of step 0, and has not skipped the published steps."""
        self.starts_over = False
        """The same, or a library's loop makes the published steps again from step 0."""
        self.first_update: UnpublishedUpdate | None = None
        """What the script has trained before the launch, if its loop did not call `wait`."""
        self.has_dropped_first = False
        """Whether that update was made on outdated weights, and does not count."""

    def take_own(self, offer: CheckpointOffer, arrived: Contribution | RefusedError) -> None:
        """The site's last frames have `arrived`. Raises ConfigError if they are of a later rollback."""
        member = self._member
        if member.state is MemberState.READING:
            member.fire(MemberTrigger.OWN_FRAMES_READ)
        # No two versions have the same number, even if the last one has never been completed.
        newest = member.arrivals.newest.get(offer.teacher, offer.version)
        member.last_number = max(member.last_number, member.number_of(max(offer.step, newest.step)))
        if isinstance(arrived, Contribution | InitMismatchError):
            if arrived.metadata.history.rollback < member.config.rollback:
                member.stepper.had_fixed_rate = has_fixed_rate(arrived.metadata)
                return
            if why := member.vetting.other_rollback(arrived.metadata):
                raise ConfigError(f"this site's file is out of date, since {why}")
        self._own_refusal = None if isinstance(arrived, Contribution) else arrived
        if isinstance(arrived, Contribution):
            self._published = arrived

    def greet(self, *, has_others: bool) -> bool:
        """Publish the contribution with which this launch begins. Returns False if that has to wait for other members.
        The site `has_others` if a contribution of another member has been read."""
        member = self._member
        origin, saved, refusal = member.origin, self._saved, self._own_refusal
        published = None if refusal is not None else self._published
        if isinstance(refusal, InitMismatchError):
            metadata = refusal.metadata
            is_void = (
                not metadata.num_exchanges or member.vetting.without(metadata) != metadata.history.without
            )
            if is_void:  # but it tells without whom the site has begun again
                published, refusal = replace(origin.empty, metadata=metadata), None
        if refusal is not None and not self._may_replace(refusal, has_others=has_others):
            return False
        also = [] if saved is None else [saved.own.metadata]
        if self._gaps is not None:
            published = self._gaps.restore(published, *also)
            if self._gaps.needed:
                return False
            also += self._gaps.summed
        if saved is not None and (
            why := resuming.why_stale(
                saved.own.metadata, published.metadata if published else None, member.config.stage
            )
        ):
            raise BeginAgainError(why)
        own, member.unpublished = resuming.resume(
            member.roster.site, origin.empty, saved, published, num_spent=origin.num_spent
        )
        has_importance = own.metadata.has_importance and member.config.uses_importance
        member.own = replace(own, metadata=replace(_upgraded(own.metadata), has_importance=has_importance))
        without = member.vetting.without(own.metadata, *also)
        if without == own.metadata.history.without:
            if saved is None and published is not None and published.metadata.is_final and own.metadata.step:
                # A larger budget is spent from where the run is, whatever the loop counts.
                if own.metadata.is_final or not own.metadata.work.budget_tokens:
                    self._finished_run = member.exchange.inbox().run_finished
                self.refuse_second_training()
            first_step = origin.empty.metadata.step
            self._rejoining.greet(
                has_steps=own.metadata.step > first_step,
                has_saved_steps=saved is not None
                and bool(saved.own.metadata.step > first_step or saved.unpublished),
                has_finished=self._finished_run is not None,
            )
            if saved is not None:
                self._resume_outer(saved)
                member.partitions.resume(saved.own, member.own)
            if published is not None:
                member.steps.continue_chain()
            # Amounts that only a training checkpoint holds travel as their lost frame would have.
            self._publisher.publish(is_exact=published is None or own.amounts is published.amounts)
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
        if (first := self.first_update) is not None:
            # After a rollback, and in a later stage, the global model is far from the script's initial weights.
            is_outdated = saved is None and (origin.checkpoint is not None or member.config.stage > 1)
            if is_new := not is_outdated and resuming.includes_published(saved, own.metadata):
                member.unpublished = first.after(member.unpublished, member.owners)
            self.has_dropped_first = not is_new
        self._saved = self._published = self.first_update = None
        if member.guards_spikes:
            member.guard.resume(member.own.metadata.work)
        member.arrivals.leave_out(member.roster.site)
        member.steps.apply(member.roster.site, member.own)
        return True

    def refuse_second_training(self) -> None:
        """Raise SecondTrainingError if the site comes to its finished run without a training checkpoint, and trains from
        step 0. A loop that skips the published steps may make more, or take in what other members still bring."""
        member = self._member
        finished = self._finished_run
        if finished is not None and (
            self.began_at_zero or (finished.is_complete and member.own.metadata.is_final)
        ):
            if member.has_greeted and not member.own.metadata.is_final:  # it has promised more steps
                member.tell(is_final=True)
                self._publisher.repeat()
            member.report(TrainingRefused(int(self.began_at_zero)))
            raise finished.refusal

    def awaits_members(self, *, goes_on: bool) -> bool:
        """See `RejoinCheck.holds`."""
        member = self._member
        trained = [name for name, told in member.others.items() if told.step]
        unread = {*member.roster.others} - member.others.keys()
        is_coming = any(map(member.arrivals.is_newer_coming, unread))
        return self._rejoining.holds(
            trained, is_coming=is_coming, starts_over=self.starts_over, goes_on=goes_on
        )

    def _resume_outer(self, saved: SavedContribution) -> None:
        member = self._member
        before = saved.own.metadata
        if saved.outer is None or resuming.has_left_model(member.roster.site, before, member.own.metadata):
            return
        num_lost = math.ceil(
            (member.own.metadata.num_exchanges - before.num_exchanges) / member.owners.num_turns
        )
        member.steps.resume(saved, member.own, num_lost)

    def _may_replace(self, refusal: RefusedError, *, has_others: bool) -> bool:
        """Whether this launch may publish in place of frames that it cannot use. If so, it says what is lost."""
        member = self._member
        why = f"cannot be read ({refusal})"
        if isinstance(refusal, StepKindMismatchError):
            raise resuming.other_kind(refusal.metadata, member.config.density)
        if isinstance(refusal, InitMismatchError):
            why = "began with other weights than the members"
            # Some member has to show that the start is right this time.
            if not has_others:
                if any(map(member.arrivals.is_decoding, member.roster.others)):
                    return False
                raise ConfigError(
                    "this site has contributed to the global model before, from other initial weights: give the model "
                    "those before p2pcodistill.join and load checkpoints only after it, or save and load "
                    "codistiller.state_dict() with them, or start a new run"
                )
        step = member.own.metadata.step + (member.unpublished.interval.num_steps if member.unpublished else 0)
        kept = (
            f"has its training up to step {step}, from a training checkpoint" if step else "loses all of that"
        )
        warning = f"what this site has contributed before {why}: unless another member has a copy, the global model {kept}"
        member.warn(warning)
        return True

    def follow_revocations(self) -> None:
        """Raise BeginAgainError if the others' metadata shows that the members train again without some."""
        own = self._member.own.metadata
        if (without := self._member.vetting.without(own)) != own.history.without:
            self._begin_again(without)
            self._relaunch()

    def _begin_again(self, without: tuple[str, ...]) -> None:
        """Publish an empty contribution, which only adds up with those of members that train `without` the same ones."""
        member = self._member
        empty, before = member.origin.empty, member.own.metadata
        if self._gaps is not None:
            self._gaps.begin_again()
        metadata = replace(empty.metadata, serial=before.serial).with_history(without=without)
        member.own = resuming.begin(
            empty, replace(empty, metadata=metadata), num_spent=member.origin.num_spent
        )
        member.unpublished = None
        if before.num_exchanges or self._has_checkpoint:
            names = sorted(Counter(without) - Counter(before.history.without))
            member.report(TrainingBegunAgain(names, member.origin.num_spent))
        self._publisher.repeat()

    def _relaunch(self) -> NoReturn:
        """Only a new launch is rid of the optimizer's state, and of all else that the site has learnt."""
        raise BeginAgainError(
            f"the members train again without {', '.join(sorted({*self._member.own.metadata.history.without}))}"
        )


def _upgraded(own: ContributionMetadata) -> ContributionMetadata:
    """With a budget, `forks` needs to know the tokens in each model that has been trained."""
    history, work = own.history, own.work
    if history.heard_tokens or not (work.budget_tokens and own.num_exchanges):
        return own
    heard = {name_of(alias): version.num_exchanges for alias, version in (history.heard or {}).items()}
    return own.with_history(
        heard_tokens=heard_tokens(heard, own.num_exchanges, work.num_tokens, work.budget_tokens)
    )
