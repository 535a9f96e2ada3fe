"""The training mode for distillation and averaging. Between two updates, it publishes the student's weights, and the
ranks agree on which newer checkpoints of the neighbours (*teachers*) to load."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.codec.warm_up import warm_up
from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint, is_marked_final
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.position import ONLY_TEACHING
from p2pcodistill.core.checkpoint.version_ages import VersionAges
from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.core.codistill.backpressure import Backpressure
from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.exchange import Exchange, SeriesExchange
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.codistill.publishing import CheckpointPublisher, FragmentPublisher
from p2pcodistill.core.codistill.saved_init import SavedInitialWeights
from p2pcodistill.core.codistill.teacher_rounds import TeacherRounds
from p2pcodistill.core.codistill.waiting import TeacherWait
from p2pcodistill.core.distributed.devices import gpu_of
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.rpc import RankRpc
from p2pcodistill.core.models.forward import forward_stateless
from p2pcodistill.core.models.half_precision import should_use_half_precision
from p2pcodistill.core.models.part import ModelPart, Published
from p2pcodistill.core.observer.timeline import WeightChangeCause
from p2pcodistill.core.series.teachers import TeacherFragments, TeacherLayout
from p2pcodistill.core.strategies.base import Context, Strategy
from p2pcodistill.core.strategies.optimizers import Optimizers, watch_optimizers
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.core.teachers.gate import Gate
from p2pcodistill.core.teachers.rollbacks import WARNING, RollbackMarks
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.teachers.schedule import agreement_is_due
from p2pcodistill.core.telemetry.training_events import EndedAhead, OnlyTeaches, StartTaken
from p2pcodistill.core.words import named
from p2pcodistill.errors import GroupError


class TeacherCollaboration(Collaboration):
    """Owns the teacher bank and the gate that excludes bad teachers. It is also the `StrategyLink` of the strategies, and
    calls their hooks for the exchange.

    `schedule` and `models` are the codistiller's `teachers` and `teacher_models`. With `on_host`, checkpoints stay in
    host memory until they are used for distillation. Raises ValueError for a teacher's weight that cannot be used.
    """

    def __init__(
        self,
        exchange: Exchange,
        schedule: Sequence[Mapping[str, float]],
        models: Mapping[str, nn.Module | ModelPart],
        *,
        published: Published,
        has_students: bool,
        on_host: bool,
        snapshots_on_device: bool,
        progress: TrainingProgress,
        optimizers: Optimizers | None,
    ) -> None:
        if not all(0 < weight < float("inf") for table in schedule for weight in table.values()):
            raise ValueError("the weights of teachers must be positive and finite")
        self._exchange = exchange
        self._schedule = [dict(table) for table in schedule]
        self._models = {name: ModelPart.of(model, published) for name, model in models.items()}
        self._published = published
        self._has_students, self._on_host = has_students, on_host
        self._snapshots_on_device = snapshots_on_device
        self._progress, self._named_optimizers = progress, optimizers
        self._is_held = self._only_teaches = False
        self._step = 0
        # The last step, and the teachers' versions that had been announced by then.
        self._at_end: tuple[int, Mapping[str, Version]] | None = None

    def setup(self, context: Context, strategies: Sequence[Strategy]) -> Context:
        """Make a copy of the student for each teacher."""
        self._config = config = context.config
        self._strategies, self._observer = strategies, context.observer
        self._ranks, self._warn, self._stopwatch = context.ranks, context.warn, context.validator.stopwatch
        names = list(dict.fromkeys(name for table in self._schedule for name in table))
        has_stand_in = any(strategy.stand_in is not None for strategy in strategies)
        mixes_weights = any(strategy.tries_weights for strategy in strategies)
        tries_means = bool(names) and mixes_weights
        self._compares_on_host = has_stand_in or tries_means
        self._bank = bank = TeacherBank(
            context.teachers.student,
            names,
            forward_stateless if has_stand_in else context.forward,
            precision=config.teacher_precision,
            tries_means=tries_means,
            halves=should_use_half_precision(config, averages=tries_means),
            models=self._models,
            on_host=self._on_host,
            ranks=context.ranks,
        )
        self._models.clear()  # the bank has copies
        self._gate = gate = Gate(
            names,
            config.gate_margin,
            bank.device,
            criterion=context.gate.criterion,
            loss=config.loss,
            tries_means=tries_means,
            is_strict=tries_means and config.averaging_share != "auto",
        )
        self._ages = VersionAges(context.clock)
        self.attempt = TrainingAttempt(self._exchange, names)
        with bank.student.opened():
            self.start = InitFingerprint(bank.student.read())
            """The weights that the student began with."""
            self.start.take_over(context.ranks.broadcast)
            self._saved_init = SavedInitialWeights(
                bank.student,
                self.start,
                self._exchange,
                context.ranks,
                is_useful=not has_stand_in and (self._has_students or bool(names)),
            )
            includes_start = not has_stand_in and (self._published == "trained" or mixes_weights)
            self._make_publisher(context.ranks, includes_start=includes_start)
        self._optimizers = (
            watch_optimizers(self._named_optimizers) if mixes_weights else lambda: Optimizers([])
        )
        self.run_clock = clock = RunClock(config, self._progress.length, context.clock)
        clock.earlier_steps = frozenset(context.ranks.broadcast_object([*self.attempt.published_steps]))
        self.rounds = TeacherRounds(
            self._exchange, context.ranks, bank, gate, self._ages, context.limits, clock, strategies
        )
        context = replace(
            context, schedule=self._schedule, teachers=bank, gate=gate, link=self, exchange=None
        )
        self._backpressure = Backpressure(context, self._exchange, clock, self.rounds, averages=mixes_weights)
        self._waiting = TeacherWait(context, clock, self.rounds, self._backpressure)
        return context

    def _make_publisher(self, ranks: Ranks, *, includes_start: bool) -> None:
        bank = self._bank
        exchange = self._exchange
        is_rank_zero = ranks.rank == 0
        self._publisher: CheckpointPublisher | None = None
        own_layout, rpc = _set_up_fragments(exchange, bank, ranks, has_students=self._has_students)
        if own_layout is not None and isinstance(exchange, SeriesExchange):
            self._publisher = FragmentPublisher(
                bank.student,
                self._config,
                exchange,
                own_layout,
                ranks,
                rpc,
                on_device=self._snapshots_on_device,
                start=self.start,
                includes_start=includes_start,
            )
        elif self._has_students and (is_rank_zero or bank.student.is_sharded):
            self._publisher = CheckpointPublisher(
                bank.student,
                self._config,
                exchange,
                on_device=self._snapshots_on_device,
                start=self.start,
                includes_start=includes_start,
                is_rank_zero=is_rank_zero,
            )
        if ranks.world_size > 1 and (gpu := gpu_of(bank.student.module)) is not None:
            kinds = bank.student.schema(), *(bank.teachers[name].kind.schema for name in bank.kinds)
            dtypes = {getattr(torch, dtype) for schema in kinds for dtype, _ in schema.tensors.values()}
            warm_up({*dtypes, torch.float32, torch.uint8}, gpu, on_device=self._snapshots_on_device)
        if rpc.world_size > 1:
            ranks.barrier()  # rank 0 may call the others from now on

    @property
    def start_frame(self) -> InitialKeyframe | None:
        """See `StrategyLink`."""
        return self._saved_init.frame

    @property
    def rollbacks(self) -> RollbackMarks:
        """See `StrategyLink`."""
        return self.rounds.rollbacks

    @property
    def newest(self) -> Mapping[str, Version]:
        """See `StrategyLink`."""
        return self.rounds.newest

    @property
    def finished(self) -> frozenset[str]:
        """See `StrategyLink`."""
        return self.rounds.finished

    @property
    def refused(self) -> frozenset[str]:
        """See `StrategyLink`."""
        return self.rounds.refused

    @property
    def distils(self) -> bool:
        """See `Collaboration`."""
        return bool(self._bank.teachers) and self._config.fixed_weight > 0

    def note_held_out_loss(self, loss: float | None) -> None:
        """Record the validation loss, which the gate gets at the next consensus round."""
        if loss is None or math.isfinite(loss):
            self.rounds.held_out_loss = loss

    def note_stall(self) -> None:
        """Note that the logged validation loss has risen. At the ranks' next consensus round, that ends a default
        burn-in, and the further delay before teachers are used."""
        clock, step = self.run_clock, self._step
        self.rounds.has_stalled |= step < clock.burn_in_steps(step) or clock.teachers_wait(step)

    def sync(self, step: int) -> None:
        """See `StrategyLink`."""
        # With several ranks, the consensus rounds themselves take much of a long wait, so they count as waiting.
        with self._stopwatch.doing("exchanges" if self.rounds.may_swap else "waiting"):
            self.rounds.conclude(step)
            self.rounds.run(step)
            self.stop_vote.poll()

    def awaits_last(self, step: int, teachers: Collection[str]) -> bool:
        """See `StrategyLink`."""
        with self._stopwatch.doing("waiting"):
            self._backpressure.refresh(step)
            names = [name for name in self._waiting.training() if name in teachers]
            return self._waiting.poll(step, names, is_end=True)

    def hold(self, teachers: Collection[str]) -> None:
        """See `StrategyLink`."""
        self.rounds.held = frozenset(teachers)

    def optimizers(self) -> Optimizers:
        """See `StrategyLink`."""
        return self._optimizers()

    def follows_moves(self) -> bool:
        """See `StrategyLink`."""
        has_copies = self._config.published_average_decay > 0 or self._optimizers().copies_of(
            self._bank.student
        )
        return self._ranks.min_max(bool(has_copies))[1] > 0

    @torch.no_grad()
    def note_move(self, amounts: Mapping[str, Tensor]) -> None:
        """See `StrategyLink`."""
        if self._publisher is not None:
            self._publisher.shift(amounts)
        for name, copy in self._optimizers().copies_of(self._bank.student).items():
            if name in amounts:
                copy.add_(amounts[name].to(copy))

    @property
    def earliest_resumed_step(self) -> int:
        """The last step that this rank has published; 0 before the first."""
        return 0 if self._publisher is None else self._publisher.last_step or 0

    def step(self, step: int, num_tokens: int | None, *, is_last: bool) -> float:
        """Publish and load checkpoints as scheduled after an update. Returns the seconds that this took."""
        clock = self.run_clock
        is_due = clock.exchange_is_due(step, is_last=is_last) and (
            is_last or self._backpressure.admits_exchange(step)
        )
        if is_due:
            self._observer.before_sending()
        if is_due or self.rounds.may_swap:
            self._wait_for_training()
        start_s = time.perf_counter()
        if self._publisher is not None:
            self._publisher.update_average(step, clock.burn_in_steps(step))
        self.rounds.conclude(step)
        self.attempt.begin()
        # That round may have loaded a neighbour's weights into the student.
        is_due &= is_last or clock.may_publish(step)
        if is_due := is_due and self._check_updates(step, is_last=is_last):
            self._publish(step, is_last=is_last)
        if self.rounds.has_news or (is_due and self._config.wait_s):  # one may have arrived early
            self.rounds.run(step)
        elif self.rounds.is_impatient or agreement_is_due(self._config, step):
            self.rounds.begin(step)
        self._step, self._is_held = step, not is_last and self._waiting.holds(step)
        self._backpressure.report_progress(step, is_held=self._is_held, is_last=is_last)
        return time.perf_counter() - start_s

    def _check_updates(self, step: int, *, is_last: bool) -> bool:
        """On every rank, before an exchange: record a rollback by the script, and return whether the site has made enough
        updates to publish."""
        has_too_few, restored = self._ranks.broadcast_object(
            [not is_last and self._has_too_few_updates(step), self._restored_progress(step)]
        )
        if restored is not None:
            self._observer.forget_rollbacks(self._observer.rollbacks(waits=False))
            self.rollbacks.note_rollback(restored)
            if not is_last and self.run_clock.progress(step) != 1:
                self._warn(WARNING)
        self.run_clock.lacks_updates = has_too_few
        return not has_too_few

    def _restored_progress(self, step: int) -> float | None:
        """On rank 0, return the progress to which the script has rolled its weights back since the last exchange, if it
        has."""
        num_undone = self._observer.num_undone_steps()
        return None if num_undone is None else (step - num_undone) / self.run_clock.length(step)

    def _has_too_few_updates(self, step: int) -> bool:
        return self._observer.has_too_few_updates(step - self.run_clock.known_step)

    def _publish(self, step: int, *, is_last: bool) -> None:
        self.run_clock.note_exchange(step)
        self._backpressure.note_exchange(step, self._waiting.step_s(step))
        self._backpressure.report_progress(step, is_last=is_last)
        if may_publish := self._may_publish(step):
            self._bank.student.check_frozen()
        with self._bank.student.opened():
            copies = [copy for each in self._strategies for copy in each.keep_copies(step)]
            if self._publisher is not None:
                may_publish &= is_last or not self._is_too_soon(self._publisher, step)
                self._offer_start(step, is_declined=not may_publish)
                self._publisher.position = self.run_clock.position(step, is_last=is_last)
                self._publisher.rollback_mark = self.rollbacks.mark
                self._publisher.publish(step, is_last=is_last, is_declined=not may_publish, copies=copies)
                self._note_withdrawals(self._publisher, step, is_last=is_last)

    def _is_too_soon(self, publisher: CheckpointPublisher, step: int) -> bool:
        """Whether fewer than `min_interval_steps` have passed since the last published checkpoint. The clock is not
        notified of what `publish_last` has sent, since rank 0 may be the only one to call that."""
        return (
            publisher.last_step is not None and step < publisher.last_step + self._config.min_interval_steps
        )

    def _note_withdrawals(self, publisher: CheckpointPublisher, step: int, *, is_last: bool) -> None:
        """Notify the students if this site has ceased to publish, or does so again. Notify the user if a teacher has."""
        if publisher.is_withdrawn != self._backpressure.is_withdrawn:
            self._backpressure.withdraw(publisher.is_withdrawn)
            self._backpressure.report_progress(step, is_last=is_last)
        for name in self.rounds.withdrawn:
            self._warn(
                f"{named(name)} stopped publishing, because its model got other tensors than at join, so this site did not "
                "wait for it: its node names them"
            )

    @property
    def is_held(self) -> bool:
        """See `Collaboration`."""
        return self._is_held

    def poll(self) -> None:
        """See `Collaboration`."""
        step = self._step
        self.sync(step)
        self._backpressure.refresh(step)
        if self.run_clock.is_put_off and self._backpressure.is_complete and self.run_clock.may_publish(step):
            with self._stopwatch.doing("exchanges"):
                self._observer.before_sending()
                self._wait_for_training()
                if self._check_updates(step, is_last=False):
                    self._publish(step, is_last=False)
        self._is_held = self._waiting.poll(step, self._waiting.behind(step))

    def _offer_start(self, step: int, *, is_declined: bool = False) -> None:
        """Let the first checkpoint be sent as a difference from the initial weights, if the configuration allows that.

        Without early exchanges, a few coarsely quantised frames could be most of the run's frames, so only the first may
        be coarse.
        """
        if self._config.shares_start:
            run_steps = self.run_clock.length(step) if self._config.exchanges_early else 0
            self._saved_init.before_publishing(
                step, run_steps, is_awaited=self._config.is_opening(step), is_declined=is_declined
            )

    def _may_publish(self, step: int) -> bool:
        """Whether no strategy's `before_publish` returns False; None does not decline. Every strategy is called, even
        after one has declined."""
        answers = [strategy.before_publish(step) for strategy in self._strategies]
        return not any(answer is False for answer in answers)

    def _wait_for_training(self) -> None:
        """Wait for the updates that are queued on the GPU. Averaged weights and shared predictions are compared on the host,
        which would synchronise with the GPU anyway, and that time must not count as exchange time."""
        if self._compares_on_host:
            self._stopwatch.await_training()

    def fix_start(self, *, has_changed: bool) -> None:
        """See `Collaboration`."""
        self.has_start = True
        if has_changed:
            self.start.move_to(self._bank.student.read())
            self.start.take_over(self._ranks.broadcast)
            self._saved_init.save()
        self._saved_init.settle()

    def start_from_teacher(self, step: int, *, last_step: int) -> int | None:
        """Copy a teacher's weights into the student. Returns the step to continue from, or None if no teacher is loaded
        yet."""
        self._saved_init.settle()
        self.attempt.trust(self._bank.teachers)
        self.rounds.run(step)
        self.stop_vote.poll()
        expired = self.rounds.expired
        found = {
            name: version
            for name, version in self._bank.versions.items()
            if name not in expired and self._bank.is_like_student(name)
        }
        if not found:
            return None
        # Take the median and not the highest step, which a single site could fake.
        ranked = sorted(found.items(), key=lambda item: (item[1].step, item[1]))
        name, version = ranked[(len(ranked) - 1) // 2]
        with self._observer.writing(WeightChangeCause.REPLACEMENT):
            self._bank.copy_to_student(name)
        self.has_start = True
        self.start.adopt(self._bank.teachers[name].start)
        position, length = self.run_clock.positions.get(name), self._progress.length(step)
        position = None if self.rounds.only_teaches(name) else position  # a finished model has no progress
        first_step = min(
            round(min(position.progress, 1.0) * length) if position and length else version.step, last_step
        )
        self.run_clock.note_known(first_step)
        self.rounds.restart(first_step)
        for strategy in self._strategies:
            strategy.restart(first_step, teacher=name)
        self._exchange.report(StartTaken(name, *version))
        return first_step

    def has_changed_since_publishing(self, step: int) -> bool:
        """See `Collaboration`."""
        return self._publisher is not None and self._publisher.has_changed_since(step)

    def teach_only(self) -> None:
        """See `Collaboration`."""
        if not self._only_teaches:
            self._only_teaches = True
            self._exchange.report(OnlyTeaches())

    def publish_last(self, step: int, *, has_changed: bool) -> float:
        """Publish the student at the end of training. Returns the seconds that it took."""
        self._is_held = False
        if not self.is_cut_short:  # a script may resume after its last update
            self.attempt.begin()
        if self._at_end is None and not (self.is_cut_short or self._only_teaches):
            self._backpressure.report_progress(step, is_last=True)
        self._at_end = self._at_end or (step, self.rounds.newest)
        if self._publisher is None or (
            self.is_cut_short and self._skips_publishing_at_stop(self._publisher, step)
        ):
            return 0.0
        self._observer.before_sending()
        self._wait_for_training()
        start_s = time.perf_counter()
        self._publisher.rollback_mark = self.rollbacks.after(self._restored_progress(step)).mark
        is_last, last_step = not self.is_cut_short, self._publisher.last_step or 0
        # While this site waits for the others' last weights, its node cannot announce that it has finished. So the last
        # checkpoint has to be marked as such.
        waits = any(strategy.tries_weights and strategy.has_ending for strategy in self._strategies)
        needs_last_marker = is_last and waits and last_step == step and not self._publisher.has_marked_last
        if self._only_teaches:
            needs_last_marker = (
                self._publisher.last_step is not None and self._publisher.position != ONLY_TEACHING
            )
        if has_changed or needs_last_marker:
            step = max(step, last_step) + 1  # each step is published once
        if self._publisher.last_step != step:
            for strategy in self._strategies:
                strategy.before_last_publish(step)
        self._publisher.position = (
            ONLY_TEACHING if self._only_teaches else self.run_clock.position(step, is_last=is_last)
        )
        self._offer_start(step)
        self._publisher.publish_at_end(step, is_last=is_last)
        self._note_withdrawals(self._publisher, step, is_last=is_last)
        return time.perf_counter() - start_s

    def _skips_publishing_at_stop(self, publisher: CheckpointPublisher, step: int) -> bool:
        """Whether a site that is stopped after `step` updates sends nothing more. It may resume later, so the limits on
        ordinary checkpoints still apply."""
        clock, has_too_few = self.run_clock, self._has_too_few_updates(step)
        if self._bank.student.is_sharded:
            has_too_few = self._ranks.broadcast_object(has_too_few)
        return (
            has_too_few
            or step < clock.burn_in_steps(step)
            or not clock.may_publish(step)
            or self._is_too_soon(publisher, step)
        )

    def give_up(self, members: Collection[str]) -> None:
        """See `Collaboration`."""
        self.rounds.given_up = frozenset(members)

    def close(self) -> None:
        """Report the teachers that had made less than half of their steps when this site ended. A teacher's total number of
        steps is only known once it has finished."""
        at_end, self._at_end = self._at_end, None
        self._saved_init.close(has_finished=at_end is not None and not self.stop_requested)
        if at_end is None or self._config.wait_s or self.stop_requested:
            return
        (step, then), behind = at_end, {}
        for name, version in then.items():
            if self.rounds.only_teaches(name):
                continue
            length = self.rounds.newest.get(name, version).step
            if not (name in self.rounds.finished or is_marked_final(self._bank.teachers[name].start)):
                length = max(length, step)
            if version.step + self._config.exchange_interval_steps < length / 2:
                behind[name] = version.step
        if behind:
            self._exchange.report(EndedAhead(step, behind))

    def state_dict(self, *, sharded: bool) -> dict[str, Any]:
        """See `Collaboration`."""
        start = self.start.state_dict()
        return {
            "teachers": self._bank.state_dict(),
            "counters": self._bank.counters(),
            "ages": self._ages.state_dict(),
            "attempt": self.attempt.state_dict(self._bank.versions),
            "teacher_batch_share": self._config.teacher_batch_share,
            "gate": self._gate.state_dict(),
            "held_out_loss": self._gate.held_out_loss,
            "noted_held_out_loss": self.rounds.held_out_loss,  # of this rank alone, until the next round
            "burn_in_end": self.run_clock.burn_in_end,
            "has_stalled": self.run_clock.has_stalled,
            "unsent_updates": self._observer.num_updates(self._step - self.run_clock.known_step),
            "rolled_back": self.rollbacks.after(self._restored_progress(self._step)).state_dict(),
            "average": None if self._publisher is None else self._publisher.state_dict(),
            # The samples have their own key, because `torch.distributed.checkpoint` cannot load a tensor in place of None.
            "start": {"samples": start.pop("samples")},
            "told_start": start if self.has_start else None,
        }

    def load_state_dict(self, state: Mapping[str, Any], *, is_same_run: bool) -> None:
        """Resume from `state`. Blocks until the teachers that it lists are loaded again."""
        self._is_held, self.run_clock.is_put_off, self.run_clock.published = False, False, None
        self.run_clock.note_known(step := state["num_steps"])
        self._step, self.run_clock.lacks_updates = step, False
        # Restore the count of unpublished updates, which are too few for a checkpoint by themselves.
        self._observer.restart_count(state.get("unsent_updates", 0) % self._config.min_interval_steps)
        self.rollbacks.load_state_dict(
            self._ranks.broadcast_object((is_same_run and state.get("rolled_back")) or [0, 0])
        )
        self.run_clock.burn_in_end = state.get("burn_in_end")
        self.run_clock.has_stalled = state.get("has_stalled", False)
        teachers = state.get("teachers", {}) if is_same_run else {}
        self._bank.load_state_dict(teachers)
        if state.get("teacher_batch_share", 1.0) != self._config.teacher_batch_share:
            for name in self._bank.teachers:
                # Recurrent states have the teachers' previous batch size.
                self._bank.runner.forget_state(name)
        self._bank.note_counters(state.get("counters", ()))
        self._ages.load_state_dict(state.get("ages", {}) if is_same_run else {})
        self._gate.load_state_dict(state.get("gate", {}))
        self._gate.held_out_loss = state["held_out_loss"]
        self.rounds.held_out_loss = state["noted_held_out_loss"]
        if self._publisher is not None:
            self._publisher.load_state_dict(state.get("average"))
        if (start := state.get("start")) is not None and (record := state.get("told_start")) is not None:
            self.start.load_state_dict(start | record)
            self.has_start = True
            self._saved_init.settle(is_resumed=True)
        if is_same_run:
            self.attempt.load_state_dict(state.get("attempt"))
        if teachers:
            self.rounds.find_teachers(state["num_steps"])
        self.rounds.restart(state["num_steps"])


def _set_up_fragments(
    exchange: Exchange, bank: TeacherBank, ranks: Ranks, *, has_students: bool
) -> tuple[TeacherLayout | None, RankRpc]:
    """On all ranks: let the `exchange` expect large teachers in fragments. Returns the student's layout if it is
    published in fragments, and the `RankRpc` for calls to the ranks that own fragments."""
    if not isinstance(exchange, SeriesExchange):
        return None, RankRpc()
    num_ranks = ranks.world_size
    of_kinds = {
        id(bank.teachers[name].kind): TeacherLayout(bank.teachers[name].kind.schema) for name in bank.kinds
    }
    layouts = {name: of_kinds[id(teacher.kind)] for name, teacher in bank.teachers.items()}
    own = TeacherLayout(bank.student.schema()) if has_students else None
    has_all_ranks = num_ranks == 1 or num_ranks == dist.get_world_size()
    if own is not None and own.may_be_cut and not own.is_cut and has_all_ranks:
        exchange.cut_oversized()
    layouts = {
        name: each for name, each in layouts.items() if each.is_cut or (each.may_be_cut and has_all_ranks)
    }
    own = own if own is not None and own.is_cut else None
    if own is None and not layouts:
        return None, RankRpc()
    if not has_all_ranks:
        raise GroupError("a model in fragments needs a process_group of all ranks: leave that argument out")
    rpc = RankRpc.of_all_ranks() if num_ranks > 1 else RankRpc()
    exchange.after_close(rpc.close)
    exchange.follow_teachers(TeacherFragments(layouts, rpc, gpu_of(bank.student.module)))
    return own, rpc
