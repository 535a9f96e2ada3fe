"""Rank 0's side of the global model: it runs the outer steps and processes incoming contributions, and then instructs all
ranks how to update their weights.

The *correction* is the flat vector that is subtracted from the weights at a sync, and a *turn* is a group of the model's
fragments that are synced together. `syncing` describes both.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from torch import Tensor
from torch.profiler import record_function

from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.core.codistill.metrics import per_teacher
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.strategies.model_protocols import PoolsBuffers
from p2pcodistill.core.telemetry.state.waits import names_in_words
from p2pcodistill.federated.global_model.aggregation_weights import label_shift
from p2pcodistill.federated.global_model.background import BackgroundWorker
from p2pcodistill.federated.global_model.checkpoints.writer import CheckpointWriter
from p2pcodistill.federated.global_model.elastic import ElasticSyncPolicy
from p2pcodistill.federated.global_model.guards.intervals import PseudoGradient
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.membership.contributing import Contributor
from p2pcodistill.federated.global_model.membership.first_contribution import FirstContribution
from p2pcodistill.federated.global_model.membership.partition_recovery import PartitionRecovery
from p2pcodistill.federated.global_model.membership.pauses import PauseController
from p2pcodistill.federated.global_model.membership.publishing import ContributionPublisher
from p2pcodistill.federated.global_model.membership.receiving import InboxProcessor
from p2pcodistill.federated.global_model.mismatches import MismatchDetector
from p2pcodistill.federated.global_model.resuming import SavedContribution, UnpublishedUpdate
from p2pcodistill.federated.global_model.sparse.gaps import LogCatchUp
from p2pcodistill.federated.global_model.sparse.steps import SparseSteps
from p2pcodistill.federated.global_model.states import MemberTrigger
from p2pcodistill.federated.global_model.sync_policy import SyncPolicy
from p2pcodistill.federated.global_model.training_stats import IntervalStats
from p2pcodistill.federated.global_model.unequal_steps import (
    common_interval,
    rare_exchanges_warning,
    unplanned_warning,
)

MAX_LISTENING_S = 2.0
"""How long the background goes on taking in frames, before what it has so far reaches the weights."""
_DECODING_POLL_S = 0.02
_ROLLED_BACK = (
    "the script has put other weights into the model, such as those of its best epoch. They would undo the members' "
    "training, so the global model replaces them, and their updates since the last exchange are lost: leave that out"
)


@dataclass
class SyncInstructions:
    """The message that rank 0 broadcasts to all ranks at a sync."""

    is_held: bool = False
    step: int = 0
    teaching_share: float = 0.0
    progress: float = 0.0
    """The share of the run's budget that is spent."""
    omits_shift: bool = False
    """Whether the loss on labels does without the correction for label shift."""
    interval_steps: int = 0
    """The steps between the site's exchanges; 0 before the first orders."""
    is_busy: bool = False
    """Whether the member is at work in the background."""
    resets_optimizer: bool = False
    drops_interval: bool = False
    """Whether the updates since the last exchange count for nothing."""
    replaces: bool = False
    """Whether the global model replaces the weights, as at the start."""
    restores: list[int] | None = None
    """The `IntervalStats` of a training checkpoint's updates that the weights then get back, as they were too few to
    leave."""
    loads_teacher: bool = False
    logit_shift: list[float] | None = None
    """The new correction for label shift, if it has changed."""
    subtracts: frozenset[int] = frozenset()
    """The turns whose correction is taken from the weights."""
    reverts: list[str] = field(default_factory=list)
    """The tensors that the script has rolled back, and that the global model replaces."""
    due: frozenset[int] = frozenset()
    """The turns that are to be exchanged."""
    lack_updates: list[int] = field(default_factory=list)
    """The turns in which too many steps have been skipped for that."""

    def broadcast(self, ranks: Ranks) -> SyncInstructions:
        """On every rank: the orders of rank 0."""
        told = ranks.broadcast_object(vars(self) | {"subtracts": [*self.subtracts], "due": [*self.due]})
        return SyncInstructions(
            subtracts=frozenset(told.pop("subtracts")), due=frozenset(told.pop("due")), **told
        )


class Coordinator:
    """Drives the site's `LocalMember`. With a `background` thread, all passes over the weights during training run there.
    Between `collect` and the next job, the training thread has exclusive use of the member and the correction.

    The members in `gone` had already finished, far ahead of this site, when the training checkpoint was written.
    """

    def __init__(
        self,
        member: LocalMember,
        saved: SavedContribution | None,
        attempt: TrainingAttempt,
        background: BackgroundWorker | None,
        context: Context,
        class_counts: Sequence[float] | None,
        gone: Sequence[str],
    ) -> None:
        self.member = member
        self.correction = member.correction
        self.pace = pace = (
            ElasticSyncPolicy if member.origin.empty.metadata.work.budget_tokens else SyncPolicy
        )(member)
        gaps = LogCatchUp(member, member.steps) if isinstance(member.steps, SparseSteps) else None
        self.publisher = publisher = ContributionPublisher(member, pace)
        self.greeting = FirstContribution(member, publisher, gaps, saved, attempt)
        giving_way = PartitionRecovery(member, pace, publisher, gaps)
        self.listener = InboxProcessor(member, pace, self.greeting, giving_way, gaps)
        self._pauses = PauseController(member, pace, publisher, self.greeting)
        self.contributor = Contributor(member, pace, publisher, self.greeting, giving_way, self._pauses)
        self._background = background
        self._context = context
        self._class_counts = class_counts
        self._gone = gone
        self.mismatches: MismatchDetector | None = None
        """None at a site that publishes nothing of its first updates."""
        self.keeper: CheckpointWriter | None = None
        """None at a site that has no place for checkpoints."""
        self.has_batches = True
        """Whether the training loop shows its batches, on which a teacher could run."""
        self.head_members: frozenset[str] = frozenset()
        """The members to whose rows the head of the start has been fitted."""
        self._changed: set[str] = set()
        self._standing_in: frozenset[int] = frozenset()
        """The turns whose weights still hold their whole last pseudo-gradient."""
        self._restored_N: Tensor | None = None
        """The pseudo-gradient that the orders `restores`."""
        self.num_restored_updates = 0
        """Its steps that were not skipped."""
        self.has_reverted = False
        """Whether tensors have been reverted since the last exchange. A script that restores a layer in every step only
        has it reverted again before the next."""
        self._num_buffer_steps = 0
        """The updates since the buffers last left. They travel with every turn."""
        self._far_ahead: list[str] = []
        self._teaching: dict[str, float] = {}
        """The members that teach instead of training along, each with its share in that."""
        self._pooled: list[tuple[str, int, float, bytes]] = []

    @property
    def gone(self) -> list[str]:
        """The members that have finished their training far ahead of this site."""
        others = self.member.others
        finished = (name for name in self._far_ahead if name in others and others[name].is_final)
        return sorted({*self._gone, *finished})

    def metrics(self) -> dict[str, float]:
        """See `Collaboration.metrics`. The background thread may be at work: it replaces these values, and changes none."""
        member, in_use = self.member, self.listener.versions
        newest, teaching = member.arrivals.newest, self._teaching
        staleness = {
            name: max(0, member.number_of(newest.get(name, each).step) - member.number_of(each.step))
            for name, each in in_use.items()
        }
        factor = member.config.distillation_weight
        weights = {name: factor * teaching.get(name, 0.0) for name in member.roster.others}
        return {
            "outer_steps": member.own.metadata.num_exchanges,
            **per_teacher("teacher_staleness_steps", staleness),
            **per_teacher("teacher_weight", weights if member.config.distils else {}),
        }

    # --- the member's work -------------------------------------------------------------------------------------------

    def is_busy(self) -> bool:
        """Whether `collect` would wait."""
        return self._background is not None and self._background.is_busy()

    def collect(self) -> None:
        """Wait for the member's work, and raise what that has raised."""
        if self._background is not None:
            self._background.collect()

    def listen(self, *, in_background: bool) -> Callable[[], None] | None:
        """Take in what has arrived. If that is done `in_background`, return the job that does it, if one is needed."""
        if not in_background:
            self._changed |= self.listener.listen()
        elif self.listener.read_inbox():
            return self._listen_for_a_while
        return None

    def _listen_for_a_while(self) -> None:
        assert self._background is not None
        member = self.member
        is_wanted = self._background.is_wanted
        end_s = time.monotonic() + MAX_LISTENING_S
        self._changed |= self.listener.listen()
        while not is_wanted.is_set() and time.monotonic() < end_s and member.arrivals.wait(_DECODING_POLL_S):
            self._changed |= self.listener.listen()

    def contribute(
        self,
        interval: IntervalStats,
        turns: frozenset[int],
        buffers: Mapping[str, Tensor],
        exponents_N: Tensor | None,
        *,
        is_final: bool,
        measured_again: frozenset[int],
        is_rolled_back: Callable[[], bool],
    ) -> None:
        """Subtract the global model from the copied weights of these `turns`, and pass this pseudo-gradient to the
        member.

        For the turns in `measured_again`, the caller recomputes the correction, so it need not track changes of the
        global model. If the script turns out to have rolled the weights back, its last steps contribute no
        pseudo-gradient.
        """
        member = self.member
        correction = self.correction
        with record_function("p2pcodistill.pseudo_gradient"):
            pseudo_gradient_N = correction.subtract_global_model(turns)
        if is_rolled_back():
            correction.replace()
            member.warn(_ROLLED_BACK)
            pseudo_gradient_N = correction.subtract_global_model(turns)
        if correction.replaces:  # these steps went on from weights that had diverged, or were rolled back
            exponents_N = None
        self.has_reverted = False
        correction.stop_following(measured_again)
        self._num_buffer_steps += interval.num_steps
        if is_final or self._num_buffer_steps >= self._context.config.min_interval_steps:
            self._num_buffer_steps = 0
        else:
            buffers = member.own.buffers
        if self.mismatches is not None:
            self.mismatches.note_interval(pseudo_gradient_N, interval)
        if self.keeper is not None and not (is_final or member.stop_requested):
            self.keeper.before_exchange()
        self.contributor.contribute(
            PseudoGradient(pseudo_gradient_N, turns, buffers, exponents_N), interval, is_final=is_final
        )
        self._standing_in |= turns
        if member.has_diverged:
            correction.replace()
        self._changed.add(member.roster.site)
        if self._background is not None and turns != member.owners.all_turns:
            self._changed |= self.listener.listen()  # the next turn may be due before a job can do that

    # --- orders ------------------------------------------------------------------------------------------------------

    def decide(
        self,
        interval: IntervalStats,
        *,
        may_correct: bool,
        due: frozenset[int],
        rolled_back: Sequence[str],
        is_last: bool,
    ) -> SyncInstructions:
        """After `collect`: decide which fragments the ranks update or sync now, and whether training pauses.

        A paused site only applies its correction when it resumes, except in the turns that are `due`. `rolled_back` names
        the tensors that the script has reset to earlier values. With `is_last`, the script makes no further step.
        """
        member = self.member
        correction = self.correction
        resets_optimizer = self._recover()
        drops_interval = self._pauses.falls_behind()
        if drops_interval:
            interval = IntervalStats()
            due = frozenset()
            correction.replace()
        if (interval_steps := self._interval_steps()) != member.own.metadata.interval_steps:
            member.tell(interval_steps=interval_steps)
        is_held = self._pauses.must_wait(interval)
        restores = None
        if (saved := self.contributor.take_unpublished()) is not None:
            if self._may_send(saved):
                self.contributor.catch_up(saved)
                resets_optimizer |= self._recover()
                self._changed.add(member.roster.site)
            else:
                self._restored_N, interval, restores = (
                    saved.pseudo_gradient_N,
                    saved.interval,
                    [*saved.interval],
                )
                self.num_restored_updates = saved.num_updates
                correction.replace()
            is_held = self._pauses.must_wait(interval if restores else IntervalStats())
        orders = SyncInstructions(
            is_held, member.own.metadata.step, drops_interval=drops_interval, restores=restores
        )
        orders.interval_steps = interval_steps
        orders.progress = self.pace.progress(interval)
        orders.due = due | self.pace.due_sync_slots(interval) if may_correct else due
        orders.resets_optimizer = resets_optimizer
        if not member.has_greeted:
            return orders
        changed = self._changed
        self._changed = set()
        for warning in self.mismatches.warnings() if changed and self.mismatches else ():
            self._context.warn(warning)
        if changed or correction.replaces:
            self.warn_of_unequal_steps()
            self._far_ahead = self.pace.far_ahead([*self._far_ahead, *self._gone])
            before = self._teaching
            self._teaching = self._teachers()
            orders.loads_teacher = bool(
                changed.intersection(self._teaching) or self._teaching.keys() - before.keys()
            )
        orders.teaching_share = sum(self._teaching.values())
        orders.omits_shift = self._omits_shift()
        orders.replaces = correction.replaces
        # Which turns are corrected now. An exchange in the background needs the vector, and so do a teacher's weights.
        corrected = orders.due if self._background is not None else orders.due & member.news
        if (
            rolled_back
            and may_correct
            and not orders.replaces
            and (orders.due or is_last or not self.has_reverted)
        ):
            orders.reverts = [*rolled_back]
            member.warn(_ROLLED_BACK)
        if orders.loads_teacher or orders.replaces or orders.reverts:
            corrected = member.owners.all_turns
        elif may_correct and not is_held:
            pending = correction.excess | self._standing_in | member.news
            corrected |= {turn for turn in pending if not self._holds_back(turn, interval)}
        orders.subtracts = correction.excess & corrected
        self._standing_in -= corrected
        member.news -= corrected
        metadata_of = member.vetting.metadata_of
        pooled = [(name, of.history.stage, of.weight, of.class_rarities) for name, of in metadata_of.items()]
        if pooled != self._pooled:
            self._pooled = pooled
            weights = member.known.weights
            self.pool_buffers()
            if self._class_counts is not None:
                told = [replace(metadata, weight=weights[name]) for name, metadata in metadata_of.items()]
                orders.logit_shift = label_shift(self._class_counts, told).tolist()
        return orders

    def _may_send(self, saved: UnpublishedUpdate) -> bool:
        """Whether `saved` has enough updates to be sent, and enough steps remain for the last contribution."""
        least, own = self._context.config.min_interval_steps, self.member.own.metadata
        num_left = own.num_steps - own.step - saved.interval.num_steps
        return saved.interval.num_steps >= least and not (
            0 < saved.num_updates < least or 0 < num_left < least
        )

    def fill_weights(self) -> None:
        """Fill the correction with the weights that overwrite the model's when `SyncInstructions.replaces` is set."""
        restored_N, self._restored_N = self._restored_N, None
        self.correction.fill_base(plus_N=restored_N)

    def _interval_steps(self) -> int:
        """The number of steps between exchanges. With an outer optimizer, `min_exchanges` does not shorten it: the outer
        learning rate suits the configured interval, and the aggregation weights depend on the tokens in one interval."""
        member = self.member
        config = self._context.config
        min_exchanges = 0 if member.config.has_outer_optimizer else config.min_exchanges
        return common_interval(
            member.own.metadata, member.others.values(), config.exchange_interval_steps, min_exchanges
        )

    def warn_of_unequal_steps(self) -> None:
        """Warn if the members' metadata show a problem with their numbers of steps."""
        member = self.member
        warning = unplanned_warning(member.vetting.metadata_of)
        if not (warning or self._context.config.min_exchanges or member.config.has_outer_optimizer):
            warning = rare_exchanges_warning(member.own.metadata, member.others.values())
        if warning:
            self._context.warn(warning, topic="unequal steps")

    def warn_of_refusals(self) -> None:
        """Warn of refused contributions. This is for a stop, after which no `GlobalModelFinished` event lists them."""
        refused = self.member.vetting.refused
        for why in dict.fromkeys(refused.values()):
            names = names_in_words(sorted(name for name in refused if refused[name] == why))
            self._context.warn(f"this site has refused the contribution of {names}: {why}", topic=why)

    def _recover(self) -> bool:
        """Let the member train on after it has dropped a diverged interval. Returns whether the ranks have to reset their
        optimizers."""
        if not self.member.has_diverged:
            return False
        self.member.fire(MemberTrigger.OPTIMIZERS_RESET)
        return True

    def _omits_shift(self) -> bool:
        """Whether the loss omits the correction for label shift.

        That correction keeps a site from teaching the head its own class frequencies, but it also hides from the loss the
        classes that the site lacks. If the head was first fitted to all members' examples, most remaining errors are
        between those classes and the site's own. And as long as all members are training, their uncorrected gradients add
        up to the gradient of the pooled data.
        """
        member = self.member
        fits_all = self.head_members >= {member.roster.site, *member.roster.others}
        return (
            member.config.corrects_label_shift is None
            and fits_all
            and not (self.pace.absent or self._far_ahead)
        )

    def _holds_back(self, turn: int, interval: IntervalStats) -> bool:
        """Whether to postpone the correction of `turn`. While other members' contributions are late, the site keeps its
        own full pseudo-gradient in their place. If only early contributions have arrived, they wait for the site's own
        exchange."""
        if turn in self._standing_in:
            return bool(self.pace.late(turn))
        has_updates = interval.num_steps > 0 or self.member.owners.num_turns > 1
        return has_updates and turn not in self.member.news

    def pool_buffers(self) -> None:
        """If the model normalises its inputs by statistics of its data, as that of the task `table` does, give it the
        pooled statistics of all members. DistributedDataParallel broadcasts these buffers to the other ranks."""
        if isinstance(module := self._context.teachers.student.module, PoolsBuffers):
            weights = self.member.known.weights
            for warning in module.pool_buffers(
                {name: (weights[name], each.buffers) for name, each in self.member.known.counted.items()}
            ):
                self._context.warn(warning)

    def _teachers(self) -> dict[str, float]:
        """The members that are absent or far ahead, from which the site distils, each with its normalised aggregation
        weight. The weight of one that has left early is scaled by the fraction of its training that it has done, because
        a model that has hardly begun to learn would hold the others back."""
        if not (self.member.config.distils and self.has_batches) or self._context.gate.outputs.kind == "none":
            return {}
        metadata_of = self.member.others
        weights = self.member.known.weights
        done = {
            name: (metadata_of[name].history.stage - 1 + metadata_of[name].done_share)
            / self.member.config.stage
            for name in self.pace.absent
            if name in metadata_of
        }
        done |= dict.fromkeys(self._far_ahead, 1.0)
        return {name: share * weights[name] / sum(weights.values()) for name, share in done.items() if share}
