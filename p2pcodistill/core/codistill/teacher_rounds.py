"""Applies the result of each consensus round among a site's ranks: teachers' checkpoints are loaded, refused, excluded by
the gate, or expired as too stale.

A round begins at one step boundary and is concluded at the next, with the same result on every rank.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pcodistill.core.checkpoint.manifest import Version, is_overtaken
from p2pcodistill.core.checkpoint.position import ONLY_TEACHING, WITHDRAWN, RunPosition, rollback_mark
from p2pcodistill.core.checkpoint.snapshot import METADATA
from p2pcodistill.core.checkpoint.version_ages import VersionAges
from p2pcodistill.core.codistill.candidates import Candidate, Candidates, Vote
from p2pcodistill.core.codistill.exchange import Exchange, ExchangeInbox, PacedExchange, SeriesExchange
from p2pcodistill.core.codistill.teacher_status import TeacherStatus, max_status_bytes
from p2pcodistill.core.distributed.consensus import SLOW_STEP_S, RankConsensus
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.strategies.base import Strategy
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.core.teachers.gate import Gate
from p2pcodistill.core.teachers.rollbacks import RollbackMarks
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.teachers.staleness import StalenessLimits, staleness_steps
from p2pcodistill.core.telemetry.training_events import (
    ProgressTold,
    TeacherExpired,
    TeacherRefused,
    TeacherSwapped,
    TrainingRefused,
)
from p2pcodistill.errors import OtherArchitectureError, RefusedError, SecondTrainingError


class TeacherRounds:
    """Updates `bank`, `gate`, `limits` and `run_clock` as the ranks agree. Rank 0 reads the inbox of `exchange`.

    It notifies the `strategies` of each teacher that it loads, and of the end of each round.

    Every `step` passed in is the number of completed updates, which is also what events report.
    """

    def __init__(
        self,
        exchange: Exchange,
        ranks: Ranks,
        bank: TeacherBank,
        gate: Gate,
        ages: VersionAges,
        limits: StalenessLimits,
        run_clock: RunClock,
        strategies: Sequence[Strategy],
    ) -> None:
        self._strategies, self._run_clock = strategies, run_clock
        self._loaded: set[str] = set()  # in the round that is being concluded
        self._exchange = exchange
        self._series_exchange = exchange if isinstance(exchange, SeriesExchange) else None
        self._ranks = ranks
        self._agreement = RankConsensus(ranks, max_status_bytes(bank.teachers))
        self._bank, self._gate, self._ages, self._limits = bank, gate, ages, limits
        self.is_rank_zero = ranks.rank == 0
        """Whether this is rank 0."""
        self._candidates = Candidates(bank.check)
        self.newest: Mapping[str, Version] = {}
        """The newest known version of each teacher, as of the last round."""
        self.rollbacks = RollbackMarks()
        """Tracks the sites whose weights lack the others' training, because their scripts have rolled back."""
        self.held_out_loss: float | None = None
        """The student's last held-out loss, as far as this rank knows."""
        self.has_stalled = False
        """Whether that loss has risen since the last round, as far as this rank knows."""
        self.given_up: frozenset[str] = frozenset()
        """The teachers that count as finished, although their nodes have not announced that yet."""
        self.held: frozenset[str] = frozenset()
        """The teachers whose newer checkpoints are not loaded for now."""
        self.is_impatient = True
        """Whether the next step is to be followed by a round in any case: it is the first, or the ranks have agreed that
        their steps are slow."""
        self._resumed_step = 0
        self._begun: tuple[int, float]  # the step and time of the last round
        self.restart(0)

    def restart(self, step: int) -> None:
        """Continue from `step`, and run a round after the next update, whatever the ranks have agreed before."""
        self._resumed_step = max(self._resumed_step, step)
        self.is_impatient, self._begun = True, (step, self._ages.now_s)

    @property
    def may_swap(self) -> bool:
        """Whether `conclude` may load a teacher now."""
        return self._candidates.is_any_decoded

    @property
    def expired(self) -> frozenset[str]:
        """The teachers that exceed a staleness limit, or whose key has been revoked."""
        return self._limits.expired

    @property
    def finished(self) -> frozenset[str]:
        """The teachers that have finished or can no longer publish, and whose last checkpoint has been loaded or refused.
        Only rank 0 has this information."""
        inbox = self._exchange.inbox() if self.is_rank_zero else ExchangeInbox()
        newest = inbox.newest
        return frozenset(
            name
            for name in (*inbox.finished, *self.given_up, *self.withdrawn)
            if name not in newest or self._candidates.has_settled(name, newest[name])
        )

    @property
    def withdrawn(self) -> list[str]:
        """The teachers that have reported that they can no longer publish. It is empty except on rank 0."""
        if not (self.is_rank_zero and isinstance(self._exchange, PacedExchange)):
            return []
        return sorted(name for name, data in self._exchange.links().paces.items() if data == WITHDRAWN)

    @property
    def refused(self) -> frozenset[str]:
        """The teachers whose last checkpoint that arrived was refused."""
        return self._candidates.refused

    def only_teaches(self, name: str) -> bool:
        """Whether the loaded checkpoint of this teacher is a finished model, whose step and age do not make it outdated."""
        return self._run_clock.positions.get(name) == ONLY_TEACHING

    @property
    def has_news(self) -> bool:
        """Whether a site with a single rank should run a round now, because there is new input. It is False with several
        ranks."""
        if self._ranks.world_size > 1:
            return False
        inbox = self._exchange.inbox()
        return (
            self._candidates.is_any_decoded
            or self.has_stalled
            or bool(self._gate.on_trial)
            or self._candidates.wants(inbox.offers)
        )

    def _refuse_second_training(self, step: int) -> None:
        """Raise SecondTrainingError on rank 0 if training has begun at step 0 in a run that has finished, in this launch or
        in one that it resumes."""
        finished = self._exchange.inbox().run_finished if self.is_rank_zero else None
        if finished is None or self._resumed_step > finished.refused_step:
            return
        self._exchange.report(TrainingRefused(step))
        resumed = ", the script resumes a start that has been refused" if self._resumed_step else ""
        raise SecondTrainingError(finished.why + resumed, finished.new_run)

    def begin(self, step: int) -> None:
        """Begin a round with this rank's votes and status. The last round must have been concluded."""
        last_step, last_s = self._begun
        self._begun = step, self._ages.now_s
        is_slow = self._ages.now_s - last_s > SLOW_STEP_S * (step - last_step) > 0
        inbox = self._exchange.inbox() if self.is_rank_zero else ExchangeInbox()
        newest = inbox.newest
        self._ages.hear(newest, inbox.known_ages_s)
        names = self._bank.teachers
        self._status_message = TeacherStatus(
            {name: inbox.offers[name] for name in names if name in inbox.offers},
            {name: newest[name] for name in names if name in newest},
            {name: inbox.trusted_from[name] for name in names if name in inbox.trusted_from},
            {name: self._ages_of(name) for name in names},
            self.held_out_loss,
            is_slow,
            self._run_clock.is_sign_of_life_due,
            self.has_stalled,
        )
        self.has_stalled = False
        votes = [self._candidates.vote(name) for name in names]
        self._agreement.propose(
            [*votes, -self._gate.evaluates_all], self._gate.take_tally(), self._status_message.encode()
        )

    def conclude(self, step: int) -> None:
        """Apply the decisions of the current round, if there is one. Each step calls this before it publishes."""
        self._refuse_second_training(step)
        decision = self._agreement.conclude()
        if decision is None:
            return
        status_message = (
            self._status_message if self.is_rank_zero else TeacherStatus.decode(decision.status_message)
        )
        self.is_impatient = status_message.is_slow
        self._run_clock.owes_exchange |= status_message.is_sign_of_life_due
        self._loaded.clear()
        for gate_decision in self._gate.decide(decision.tally):
            self._exchange.report(self._bank.event_of(gate_decision, step))
        self._gate.held_out_loss = status_message.held_out_loss
        *of_teachers, evaluates_all = decision.votes
        self._gate.evaluates_all_everywhere = bool(evaluates_all)
        votes = dict(zip(self._bank.teachers, map(Vote, of_teachers), strict=True))
        votes |= dict.fromkeys(self.held, Vote.WAIT)
        for candidate, vote in self._candidates.conclude(votes):
            self._settle(candidate, vote, step)
        self._candidates.take_up(status_message.offers, self._exchange)
        self._release_references()
        self._run_clock.note_round(step, has_stalled=status_message.has_stalled)
        self._apply_limits(status_message, step)
        versions = self._bank.versions.items()
        self._gate.outdated = frozenset(
            name
            for name, version in versions
            if self._limits.is_outdated(version, step) and not self.only_teaches(name)
        )
        self.newest = status_message.newest
        for strategy in self._strategies:
            strategy.after_sync(step)

    def run(self, step: int) -> None:
        """Run a whole round at one step boundary."""
        self.begin(step)
        self.conclude(step)

    def find_teachers(self, step: int) -> None:
        """Load the checkpoints that the node holds as teachers. Waits until they are decoded."""
        self._resumed_step = max(self._resumed_step, step)
        self.conclude(step)
        self.run(step)  # starts decoding the offers
        self._candidates.wait()
        self.run(step)  # loads them

    def _release_references(self) -> None:
        """Release the decoded checkpoints of the teachers whose last candidate has been loaded, or that have had none."""
        if self._series_exchange is not None:
            for name in self._bank.teachers.keys() - self.refused:
                if self._candidates.version(name) is None:
                    self._series_exchange.release(name)

    def _ages_of(self, name: str) -> tuple[float, float]:
        return (
            self._ages.age_s(name, self._bank.versions.get(name)),
            self._ages.age_s(name, self._candidates.version(name)),
        )

    def _apply_limits(self, status_message: TeacherStatus, step: int) -> None:
        """Update the teachers' staleness and age, and report those that exceed a limit."""
        newest = status_message.newest
        for name, version in self._bank.versions.items():
            in_use_s, candidate_s = status_message.ages_s[name]
            age_s = 0.0 if self.only_teaches(name) else candidate_s if name in self._loaded else in_use_s
            stale = staleness_steps(newest.get(name, version), version)
            self._ages.forget(name, version)
            first_trusted = status_message.trusted_from.get(name, version)
            is_revoked = is_overtaken(version, first_trusted)
            why = self._limits.note(name, version, stale, age_s, is_revoked=is_revoked)
            if why is not None:
                self._exchange.report(TeacherExpired(step, name, *version, stale, age_s, why))

    def _settle(self, candidate: Candidate, vote: Vote, step: int) -> None:
        offer = candidate.offer
        if vote is Vote.READY:
            self._load(candidate, step)
        elif vote is Vote.REFUSE:
            if (
                self._bank.student.is_sharded
                # Ranks that only decode their shards may not have detected the error.
            ):
                self._exchange.forget(offer.teacher)
            refusal = candidate.refusal or RefusedError("another rank refused it")
            reason = refusal.reason if isinstance(refusal, RefusedError) else "unreadable"
            why = str(refusal)
            if isinstance(refusal, OtherArchitectureError):
                why += (
                    f'; or pass join teacher_models={{"{offer.teacher}": its model}} (without a script: set task in its '
                    "[[peers]])"
                )
            self._exchange.report(
                TeacherRefused(step, offer.teacher, offer.incarnation, offer.step, reason, why)
            )

    def _load(self, candidate: Candidate, step: int) -> None:
        offer, reference = candidate.offer, candidate.reference.result()
        self._bank.load(offer.teacher, reference, offer.version)
        self._loaded.add(offer.teacher)
        self._gate.renew(offer.teacher)
        if offer.teacher in self._gate.gated:
            self._bank.runner.forget_state(offer.teacher)
        self._exchange.report(TeacherSwapped(step, offer.teacher, offer.incarnation, offer.step))
        position = RunPosition.read_from(reference.tensors.get(METADATA))
        self.rollbacks.note_loaded(offer.teacher, rollback_mark(reference.tensors.get(METADATA)))
        self._run_clock.note_loaded(offer.teacher, offer.step, position)
        if position is not None:
            self._exchange.report(ProgressTold(step, offer.teacher, min(1.0, position.progress)))
        for strategy in self._strategies:
            strategy.after_load(offer.teacher, step)
