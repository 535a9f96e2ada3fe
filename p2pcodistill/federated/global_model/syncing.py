"""Every rank's side of an outer step of the global model. Rank 0 makes the decisions as the `Coordinator`, and all ranks
update their weights accordingly.

An outer step begins in `Syncer.exchange`, and passes through one flat vector on the host, the *correction*. It holds:

    the weights                          after `exchange` has copied them
    weights - global model               after `Coordinator.contribute` has subtracted that: the pseudo-gradient
    weights - new global model           after rank 0 has added its own outer step, and those of the others

`sync` then subtracts this *excess* from the weights, which keep the local updates made meanwhile.

A large model is split into *fragments*, each owned by one rank. A *turn*, or sync slot, is a group of fragments that are
synced together; a small model has one turn. The suffix `_N` marks a flat vector, of which each rank holds only its own
fragments. `owners.each` and `owners.make` are remote calls, by which rank 0 runs a function at all owning ranks.

The *member* is rank 0's `LocalMember`, the site's state in the global model. A site is *held* while its training is
paused.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator

import torch
from torch import Tensor
from torch.profiler import record_function

from p2pcodistill.core.checkpoint.fragments import sync_slots_between
from p2pcodistill.core.distributed.stopping import StopVote
from p2pcodistill.core.observer.timeline import WeightChangeCause
from p2pcodistill.federated.global_model.background import BackgroundWorker
from p2pcodistill.federated.global_model.checkpoints.store import CheckpointManifest
from p2pcodistill.federated.global_model.checkpoints.writer import CheckpointWriter
from p2pcodistill.federated.global_model.coordinator import Coordinator, SyncInstructions
from p2pcodistill.federated.global_model.mismatches import DIRECTION_STEPS, read_direction
from p2pcodistill.federated.global_model.training.frozen_teacher import FrozenTeacher
from p2pcodistill.federated.global_model.training.local_training import LocalTrainingPlan
from p2pcodistill.federated.global_model.training.optimizer_state import reset_moments
from p2pcodistill.federated.global_model.training.replica import Replica
from p2pcodistill.federated.global_model.training_stats import IntervalStats


class Syncer:
    """Keeps the weights of a `replica` in step with the global model. All ranks make the same calls."""

    def __init__(
        self, replica: Replica, plan: LocalTrainingPlan, teacher: FrozenTeacher, stop_vote: StopVote
    ) -> None:
        self._replica, self._plan, self._teacher, self._stop_vote = replica, plan, teacher, stop_vote
        self.orders = SyncInstructions(is_held=True)
        self.coordinator: Coordinator | None = None
        self._background: BackgroundWorker | None = None
        self.logit_shift: Tensor | None = None
        """What turns the logits for all members' class frequencies into those for the site's."""
        self.has_begun = False
        """Whether the weights have been replaced by the global model, from which training begins."""
        self.first_checksum: Tensor | None = None
        """That of this rank's weights at that point."""
        self._contributed: Tensor | None = None
        """That of the weights of the last contribution, with the corrections since. None if it is not known."""
        self.has_published_last = self.has_stalled = self._has_stopped = False
        self._due: frozenset[int] = frozenset()
        """The turns that wait for their exchange."""
        self._has_rest = False
        """Whether the last exchange has left out fragments that have unsynced updates."""
        self._interval = IntervalStats()
        self._num_left: int | None = None
        """The steps that remain, if the site has declared their number."""
        self._num_unsynced = [0] * replica.owners.num_turns
        """The steps of each turn that no other member knows."""

    def connect(
        self, correction_N: Tensor, background: BackgroundWorker | None, coordinator: Coordinator | None
    ) -> None:
        """Once, before the first `sync`. Only rank 0 has a `coordinator`."""
        self._correction_N, self._background, self.coordinator = correction_N, background, coordinator

    def note_update(self, num_tokens: int) -> None:
        """Count one optimizer update, on `num_tokens` tokens."""
        self._replica.saving.advance()
        self._replica.constants.after_update(functools.partial(self._replica.weights.read, None))
        if self.coordinator is not None:
            self.coordinator.has_batches = self._teacher.has_batches
        self.has_published_last, self._contributed = False, None
        self._interval = self._interval.after_update(num_tokens)
        self._num_unsynced = [each + 1 for each in self._num_unsynced]

    @property
    def _may_leave(self) -> frozenset[int]:
        """The turns that may be sent: they have at least `min_interval_steps` unsent steps. None may be sent if fewer
        steps than that would remain for the last exchange."""
        least = self._replica.context.config.min_interval_steps
        if 0 < (self._num_left or 0) < least:
            return frozenset()
        turns = frozenset(turn for turn, each in enumerate(self._num_unsynced) if each >= least)
        return turns.difference(self.orders.lack_updates)

    def _is_ready(self, due: frozenset[int]) -> bool:
        """Whether the `due` turns can be exchanged now. Until then, the background thread has to keep processing incoming
        contributions, because a held site makes no updates. After the last step, `finish` contributes the turns instead."""
        return bool(due) and self._num_left != 0 and due <= self._may_leave

    def exchange_if_due(self, step: int) -> None:
        """Start an exchange if one is due. It is postponed while the background thread is busy, but by no more than an
        interval. It is also postponed if it comes too soon after the last one."""
        self._note_direction(step)
        context, ending = self._replica.context, self._turns_ending_at(step)
        if self._plan.num_steps and not self._plan.budget_tokens:
            self._num_left = self._plan.num_steps - self._plan.first_step - step
        if ending:
            self._replica.observer.before_sending()
        is_overdue = bool(ending & self._due)
        self._due |= ending
        is_awaited = (
            self._due or self.orders.is_busy or self._plan.budget_tokens or self._stop_vote.is_carried
        )
        if is_awaited or context.ranks.world_size == 1 or step % context.config.agreement_interval_steps == 0:
            self.sync(waits=is_overdue)
        if self._is_ready(self._due) and not (self.orders.is_busy or self._stop_vote.is_carried):
            self.exchange(self._due, in_background=self._background is not None)
            if self._background is None:
                self.sync()

    def keep_trained(self, *, is_last: bool, may_exchange: bool) -> None:
        """At the end of a step: preserve the trained weights (see `TrainedWeights`). If it is the last step and the host
        has no room for a copy, contribute them at once, provided that the site `may_exchange`."""
        replica = self._replica
        is_last |= self._num_left == 0 or bool(self._plan.budget_tokens and self.orders.progress >= 1)
        if is_last := is_last and self.has_begun and not self._stop_vote.is_carried:
            replica.observer.before_sending()
            if replica.ranks.broadcast_object(bool(replica.observer.rollbacks(waits=False))):
                self.sync(waits=True, is_last=True)
        replica.trained.after_step(is_last=is_last)
        if (
            is_last
            and may_exchange
            and self.unsynced
            and not replica.ranks.min_max(replica.trained.is_kept)[0]
        ):
            self.exchange()
            self.sync(waits=True)

    def _turns_ending_at(self, step: int) -> frozenset[int]:
        """The turns that become due at `step`. They are spread evenly over an interval. If the run has a token budget,
        the member decides instead."""
        if self._plan.budget_tokens or self._plan.first_step + step == self._plan.num_steps:
            return frozenset()
        num_turns = self._replica.owners.num_turns
        interval_steps = self.orders.interval_steps
        return sync_slots_between(
            (step - 1) * num_turns // interval_steps, step * num_turns // interval_steps, num_turns
        )

    def _note_direction(self, step: int) -> None:
        """On every rank: record the direction of the first updates, by which `mismatches` detects members that draw the
        same batches. This happens once, and only in a run with a token budget or several turns."""
        is_due = (
            self._plan.budget_tokens and not self.orders.step and self._interval.num_steps == DIRECTION_STEPS
        )
        if self._replica.owners.num_turns > 1:
            is_due = step == DIRECTION_STEPS
        if not is_due or (self.coordinator is None and not self._replica.reads_on_all_ranks):
            return
        coordinator = self.coordinator
        if coordinator is not None:
            coordinator.collect()
        sums = read_direction(
            self._replica.weights, self._replica.owners, coordinator.correction if coordinator else None
        )
        if coordinator is not None and coordinator.mismatches is not None:
            coordinator.mismatches.note_direction(sums, DIRECTION_STEPS)

    def exchange_if_stopped(self) -> None:
        """After a request to stop, contribute once more, so that a restart loses nothing. The request may also come while
        the site waits for others.

        If the training loop continues after that, it no longer keeps pace with the other sites, and the user may have
        abandoned it. So its further updates stay `unsynced`, and only count if a training checkpoint with them is
        resumed. The same holds for updates that are too few to be sent.
        """
        if self._has_stopped or not self._stop_vote.is_carried:
            return
        self._has_stopped = True
        if self.unsynced is not None and (turns := self._may_leave):
            self.exchange(turns)
        if (keeper := self.keeper()) is not None:
            keeper.save()
        if self.coordinator is not None:
            self.coordinator.collect()
            self.coordinator.warn_of_refusals()
        self._replica.weights.barrier()  # until then, rank 0 may need the owners' devices for the outer step

    @property
    def unsynced(self) -> IntervalStats | None:
        """The updates since the last exchange, if the weights have learnt anything that the site has not contributed."""
        return self._interval if self.has_begun and (self._interval.num_steps > 0 or self._has_rest) else None

    def note_contributed(self) -> None:
        """Before the script gets the weights back: if all its updates are contributed, remember their checksum."""
        if self.has_begun and self.unsynced is None:
            self._contributed = self._replica.checksum()

    def has_changed_since_contributing(self) -> bool:
        """Whether this rank's weights differ from those at `note_contributed`. This waits for a GPU."""
        return self._contributed is not None and int(self._contributed) != int(self._replica.checksum())

    def admit_trailing_updates(self, num_updates: int) -> bool:
        """On rank 0, before the last exchange: return whether it includes the updates since the last `step`.

        They join the steps since the last exchange. If there are none, they must be enough for a contribution of their
        own, and must not repeat the end of a finished training."""
        assert self.coordinator is not None
        self.coordinator.collect()
        own, least = self.coordinator.member.own.metadata, self._replica.context.config.min_interval_steps
        if not self._interval.num_steps and (num_updates < least or own.is_final or not own.step):
            return False
        self._has_rest = True
        self.coordinator.contributor.add_trailing_updates(num_updates)
        return True

    def exchange(
        self,
        turns: frozenset[int] | None = None,
        *,
        is_final: bool = False,
        in_background: bool = False,
        is_alone: bool = False,
    ) -> None:
        """Contribute the pseudo-gradient of these `turns`, which covers the updates since their last exchange.

        Without `turns`, training is ending, and all turns are contributed. With `is_alone`, rank 0 does not rely on the
        other ranks to make this call, unless the model is sharded. It scatters its own copy of the weights to the owning
        ranks instead.
        """
        replica, coordinator = self._replica, self.coordinator
        deals = is_alone and replica.owners.is_spread and not replica.part.is_sharded
        is_collective = replica.reads_on_all_ranks and not deals
        turns, is_updated = turns or replica.owners.all_turns, self.unsynced is not None
        interval = self._end_interval(turns)
        self.orders.is_busy |= in_background
        if coordinator is None and not is_collective:
            return
        replica.part.check_frozen()
        wants_importance, excess = self._needs(interval, turns, is_collective=is_collective)
        replica.observer.before_sending(is_final=is_final and is_updated)
        is_rolled_back = replica.observer.rollback_check()
        exponents_N = self._read_importance(turns) if wants_importance and not is_final else None
        # Usually there is no excess. Early frames leave some, and so does the end, when other ranks can no longer sync.
        if excess:
            self._read(excess, deals=deals, minus=True)
        with record_function("p2pcodistill.read_weights"):
            buffers = self._read(turns - excess, deals=deals)
        if coordinator is not None:
            job = functools.partial(coordinator.contribute, interval, turns, buffers, exponents_N)
            job = functools.partial(
                job, is_final=is_final, measured_again=excess, is_rolled_back=is_rolled_back
            )
            if in_background and self._background is not None:
                self._background.start(job)
            else:
                job()
        if excess:  # the weights still hold it, but the correction has lost it
            if is_collective:
                replica.weights.barrier()
            self._read(excess, deals=deals)
            if coordinator is not None and not coordinator.member.has_diverged:
                coordinator.correction.subtract_global_model(excess)

    def _end_interval(self, turns: frozenset[int]) -> IntervalStats:
        interval, self._interval = self._interval, IntervalStats()
        self._due = frozenset()
        self._has_rest = turns != self._replica.owners.all_turns
        self._num_unsynced = [0 if turn in turns else each for turn, each in enumerate(self._num_unsynced)]
        return interval

    def _needs(
        self, interval: IntervalStats, turns: frozenset[int], *, is_collective: bool
    ) -> tuple[bool, frozenset[int]]:
        """Wait for the background thread. Return whether the member wants to publish the weights' importance (their root
        mean squared gradients), and which of these `turns` have an excess."""
        wants_importance, excess = False, list[int]()
        if (coordinator := self.coordinator) is not None:
            coordinator.collect()
            if interval.num_steps:
                coordinator.member.plan(max(0, self._plan.num_steps - self._plan.first_step))
            wants_importance, excess = (
                coordinator.member.wants_importance,
                [*coordinator.correction.excess & turns],
            )
        if is_collective:
            wants_importance, excess = self._replica.ranks.broadcast_object([wants_importance, excess])
        return wants_importance, frozenset(excess)

    def _read_importance(self, turns: frozenset[int]) -> Tensor | None:
        if self._plan.optimizers is None:
            return None
        weights, owners = self._replica.weights, self._replica.owners
        exponents_N = owners.pair(weights.new_vector(owners.size, torch.int8))
        weights.read_exponents(self._plan.optimizers, exponents_N, turns)
        return exponents_N

    def _read(self, turns: frozenset[int], *, deals: bool, minus: bool = False) -> dict[str, Tensor]:
        """Copy the weights into the correction, and return the model's buffers. With `minus`, set it to `weights -
        correction` instead, and return no buffers."""
        weights, buffers = self._replica.weights, {}
        if deals:
            self._replica.owners.each(weights.wait)
            weights.scatter_own_values(self._correction_N, turns, minus=minus)
            return {} if minus else weights.read(None)
        if minus:
            weights.read_minus(self._correction_N, turns)
        else:
            buffers = weights.read(self._correction_N, turns)
        weights.barrier()
        return buffers

    def sync(self, *, waits: bool = False, is_last: bool = False) -> None:
        """Apply pending outer steps on all ranks. If the background thread is busy, this call is skipped, unless `waits`
        is set."""
        replica = self._replica
        coordinator = self.coordinator
        job = None
        if coordinator is not None:
            self.orders, job = self._decide(coordinator, waits=waits, is_last=is_last)
        self.orders = orders = self.orders.broadcast(replica.ranks)
        weights = replica.weights
        self._teacher.share = orders.teaching_share
        self._due |= orders.due
        if orders.drops_interval:
            self._interval = IntervalStats()
            self._due = frozenset()
            self._has_rest = False
        if orders.replaces:
            with replica.observer.writing(WeightChangeCause.REPLACEMENT), replica.constants.writing():
                if is_checksummed := not self.has_begun and orders.restores is not None:
                    weights.write(self.global_model())
                    self.first_checksum = replica.checksum()
                if coordinator is not None:
                    coordinator.fill_weights()
                weights.write(self._filled_weights())
            replica.observer.restart_count(
                coordinator.num_restored_updates if coordinator and orders.restores else 0
            )
            if not self.has_begun:
                self.has_begun = True
                self.first_checksum = self.first_checksum if is_checksummed else replica.checksum()
                self._interval = IntervalStats()
                self._has_rest = False
                if coordinator is not None:
                    self._tell_of_lost_local(orders.step, coordinator.member.origin.checkpoint)
                    self._warn_of_dropped_updates(coordinator)
                replica.state.own = None
            if orders.restores is not None:
                self._interval, self._has_rest = IntervalStats(*orders.restores), True
        if orders.replaces or orders.drops_interval:
            self._num_unsynced = [0 if orders.restores is None else orders.restores[0]] * len(
                self._num_unsynced
            )
        if orders.resets_optimizer:
            self._recover()
        if orders.subtracts:  # here, the outer steps reach the weights
            with (
                replica.observer.writing(),
                replica.constants.writing(),
                record_function("p2pcodistill.correct_weights"),
            ):
                weights.subtract(self._correction_N, orders.subtracts)
            weights.barrier()
        if coordinator is not None and (orders.replaces or orders.subtracts):
            coordinator.correction.clear(replica.owners.all_turns if orders.replaces else orders.subtracts)
        if orders.reverts:
            self._revert({*orders.reverts})
        if orders.replaces or orders.subtracts or orders.reverts:
            replica.trained.renew()
        if orders.loads_teacher:
            self._teacher.load(replica.layout, self.global_model)
        if orders.logit_shift is not None and self._plan.class_counts is not None:
            shift_K = torch.tensor(orders.logit_shift, dtype=torch.float32, device="cpu")
            self.logit_shift = shift_K.to(replica.context.teachers.device)
        if job is not None and self._background is not None:
            self._background.start(job)

    def _revert(self, names: Collection[str]) -> None:
        """On every rank, once the weights have no excess: give these tensors their values in the global model."""
        replica, coordinator = self._replica, self.coordinator
        if coordinator is not None:
            coordinator.fill_weights()
        with replica.observer.writing(), replica.constants.writing():
            replica.weights.write(each for each in self._filled_weights() if each[0] in names)
        replica.observer.forget_rollbacks({*replica.observer.rollbacks(waits=True)}.intersection(names))
        if coordinator is not None and not coordinator.has_reverted:
            coordinator.has_reverted = True
            replica.observer.restart_count()

    def _decide(
        self, coordinator: Coordinator, *, waits: bool, is_last: bool
    ) -> tuple[SyncInstructions, Callable[[], None] | None]:
        """Rank 0's instructions for all ranks, and the job to start in the background once they have been carried out."""
        before, member, observer = self.orders, coordinator.member, self._replica.observer
        if not (waits or self._stop_vote.is_carried) and coordinator.is_busy():
            assert self._background is not None
            self._replica.link.inbox()  # the node takes this for a sign of life
            if self._is_ready(self._due):
                self._background.is_wanted.set()
            lasting = before.is_held, before.step, before.teaching_share, before.progress
            return SyncInstructions(*lasting, before.omits_shift, before.interval_steps, is_busy=True), None
        coordinator.collect()
        job = coordinator.listen(in_background=self._background is not None and self.has_begun)
        if not self.has_begun:
            coordinator.correction.replace()
        member.stop_requested = self._stop_vote.is_carried
        coordinator.pace.has_stalled = self.has_stalled
        orders = coordinator.decide(
            self._interval if self.has_begun else IntervalStats(),
            may_correct=not self.has_published_last,
            due=self._due,
            rolled_back=observer.rollbacks(waits=False),
            is_last=is_last,
        )
        orders.lack_updates = [
            turn
            for turn, num_steps in enumerate(self._num_unsynced)
            if (turn in orders.due or self._stop_vote.is_carried)
            and num_steps >= self._replica.context.config.min_interval_steps
            and observer.has_too_few_updates(num_steps)
        ]
        self.orders = orders
        if (
            not self.has_begun
            and member.has_greeted
            and orders.step > (self._replica.state.own or {}).get("step", 0)
        ):
            # Its last frame is later than any checkpoint.
            self._replica.weights.write_running_statistics(member.own.buffers)
        orders.is_busy = job is not None and not (self._is_ready(orders.due) or self._stop_vote.is_carried)
        return orders, job if orders.is_busy else None

    def _tell_of_lost_local(self, step: int, checkpoint: CheckpointManifest | None) -> None:
        """On rank 0: warn if the site's local weights, which the global model lacks, may begin untrained. That happens
        when training begins after `step` earlier updates, or from a `checkpoint` that has members' contributions."""
        replica = self._replica
        is_late = step > 0 or (checkpoint is not None and bool(checkpoint.members))
        if is_late and replica.state.own is None and replica.part.local:
            weights = replica.part.parameters()
            if lost := [
                name for name in weights if name in replica.part.local and weights[name].requires_grad
            ]:
                replica.context.warn(
                    f"this site goes on from the global model, which lacks its local tensors, such as {lost[0]!r}: unless "
                    "the script has loaded them from a training checkpoint, they begin untrained"
                )

    def _warn_of_dropped_updates(self, coordinator: Coordinator) -> None:
        """A single repeated update is not worth a warning, but an epoch is."""
        is_finished = coordinator.member.own.metadata.is_final
        if (
            coordinator.greeting.has_dropped_first
            and self._replica.observer.had_several_updates
            and not is_finished
        ):
            self._replica.context.warn(
                "the updates before the first step() do not count, because the weights on which they were made lack "
                "earlier training that the global model has: call codistiller.wait() before the loop"
            )
        coordinator.greeting.has_dropped_first = False

    def _recover(self) -> None:
        """On every rank, after an interval's pseudo-gradient was dropped: reset the optimizers, and restore the
        floating-point buffers of the last accepted interval. Integer buffers keep their values."""
        if self._plan.optimizers is not None:
            reset_moments(self._plan.optimizers)
        coordinator = self.coordinator
        sound = self._replica.state.start.buffers | (
            {} if coordinator is None else {**coordinator.member.own.buffers}
        )
        self._replica.weights.write_with_buffers(
            (), {name: buffer.clone() for name, buffer in sound.items() if buffer.is_floating_point()}
        )
        if coordinator is not None:
            coordinator.pool_buffers()

    def global_model(self, without: str | None = None) -> Iterator[tuple[str, Tensor]]:
        """On every rank: yield the global model's weights as rank 0 knows them, `without` the contribution of one
        member."""
        if self.coordinator is not None:
            self.coordinator.correction.fill(without)
        yield from self._filled_weights()

    def _filled_weights(self) -> Iterator[tuple[str, Tensor]]:
        """On every rank: the weights with which rank 0 has filled the correction."""
        self._replica.weights.barrier()
        yield from self._replica.weights.from_owners(self._correction_N)
        self._replica.weights.barrier()

    def hold(self) -> None:
        """Pause training until the global model has replaced the weights, which come from a training checkpoint."""
        self.has_begun, self._num_left, self._contributed = False, None, None
        self._replica.trained.release()
        self._due = frozenset()
        self.orders.is_held = True

    def keeper(self, *, for_loss: bool = False) -> CheckpointWriter | None:
        """On rank 0: wait for the background thread, and return the checkpoint writer, if there is one. With `for_loss`,
        return None unless it has time for a checkpoint with a validation loss."""
        if (
            self.coordinator is None
            or (keeper := self.coordinator.keeper) is None
            or (for_loss and not keeper.wants_loss)
        ):
            return None
        self.coordinator.collect()
        return keeper

    def close(self) -> None:
        """Wait for the background thread and the checkpoint writer, and close both."""
        if self._background is not None:
            try:
                self._background.collect()
            except Exception as error:  # raising it would hide any other, and leave the link to the node open
                why = str(error) or type(error).__name__
                self._replica.context.warn(f"the exchange that was under way has failed: {why}")
            self._background.close()
        if (keeper := self.keeper()) is not None:
            keeper.close()
