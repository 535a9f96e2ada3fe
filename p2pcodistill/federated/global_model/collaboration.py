"""The training mode for a global model, as each rank's codistiller calls it. Four parts do the work on the rank's
`Replica`:

    launching   determines the initial weights, and creates the member's state
    syncing     takes the outer steps, and updates the weights
    interim     loads the global model temporarily in the middle of the run
    finishing   ends with the model that the members have confirmed
"""

from __future__ import annotations

import contextlib
import math
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.selection import Predictions
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.diagnostics import note
from p2pcodistill.core.distributed.barriers import awaiting_rank_zero
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.local import has_local_head
from p2pcodistill.core.observer.timeline import WeightChangeCause
from p2pcodistill.core.strategies.base import Context, Evaluate, Strategy
from p2pcodistill.core.strategies.counts import UNCOUNTED_TOKENS
from p2pcodistill.core.telemetry.training_events import EarlierTrainingAhead
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.checkpoints.store import LocalNotes
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.events import GlobalModelFinished
from p2pcodistill.federated.global_model.finishing import Finisher
from p2pcodistill.federated.global_model.history import ModelMembers
from p2pcodistill.federated.global_model.interim import InterimLoader
from p2pcodistill.federated.global_model.launching import Launcher
from p2pcodistill.federated.global_model.mismatches import MismatchDetector
from p2pcodistill.federated.global_model.syncing import Syncer
from p2pcodistill.federated.global_model.training.final_weights import FinalWeights
from p2pcodistill.federated.global_model.training.frozen_teacher import FrozenTeacher
from p2pcodistill.federated.global_model.training.local_training import LocalTraining, LocalTrainingPlan
from p2pcodistill.federated.global_model.training.replica import Replica
from p2pcodistill.federated.global_model.unequal_steps import wrong_length_warning


class GlobalModel(Collaboration):
    """All members of `roster` train one model; the package's docstring has the formula."""

    writes_weights = True
    _tells_first_updates = True
    _contributes_first_update = True

    def __init__(self, config: GlobalModelConfig, roster: ModelMembers, local: LocalTraining) -> None:
        """Raises ConfigError like `LocalTrainingPlan`."""
        self._config = config
        self._roster = roster
        self.plan = LocalTrainingPlan(config, local)
        self._teacher = FrozenTeacher(config, has_others=bool(roster.others))
        self.checkpoint_folder: Path | None = None
        """Where the node keeps the checkpoints of the global model; set it before `setup`."""
        self.rollback = config.rollback
        self.result: GlobalModelFinished | None = None
        """On rank 0, once `finish` is done: what went into the model."""
        self.has_other_data = False
        """On rank 0: whether the site's data are known to differ from those that it has trained on."""
        self.repeats_from_zero = False
        """Whether a library's loop begins at step 0, whatever has been published; set it before the first `poll`."""
        self.finished_step = 0
        """On rank 0: the step of the site's last result, if it has one."""
        self.has_counted = False
        """Whether an update of this launch has gone into the weights from which the site contributes."""
        self._first_update = 0
        self._repeats_until: float | None = None
        self._began_at_zero = False
        self._is_finishing = False
        """Whether all ranks are in `finish`. Otherwise, rank 0 may be the only one that publishes."""
        self._has_uncontributed = False
        """Whether this rank knows that the weights have changes that the last contribution lacks."""

    def strategies(self, config: CodistillationConfig, shared: Predictions | None) -> list[Strategy]:
        if shared is not None:
            raise ConfigError(
                "with shared examples, no weights travel, but [global_model] needs them: remove one of the two"
            )
        return [self._teacher]

    def setup(self, context: Context, strategies: Sequence[Strategy]) -> Context:
        plan, part = self.plan, context.teachers.student
        num_classes = len(plan.class_counts) if plan.class_counts else None
        plan.has_local_head = has_local_head(part.module, part.local, num_classes)
        if plan.has_local_head:
            plan.describe()  # without the counts of its classes
        self._replica = replica = Replica(context, 1 + len(self._roster.others))
        self.attempt = TrainingAttempt(replica.link)
        if self.attempt.changes_contribution:
            context.report(EarlierTrainingAhead([], was_interrupted=False))
        self.launcher = Launcher(self._config, self._roster, plan, replica, self.checkpoint_folder)
        self.syncer = Syncer(replica, plan, self._teacher, self.stop_vote)
        self.interims = InterimLoader(replica, self.syncer)
        self._finisher = Finisher(replica, plan, self.syncer)
        self._final = FinalWeights(part, plan.optimizers)
        self.endings = [self.finish]
        return context

    @property
    def takes_batches(self) -> bool:
        return self.distils

    @property
    def distils(self) -> bool:
        return self._config.distils

    @property
    def is_held(self) -> bool:
        return self.syncer.orders.is_held

    @property
    def published_steps(self) -> int:
        return self.plan.first_step + self.syncer.orders.step

    @property
    def progress(self) -> float | None:
        return self.syncer.orders.progress if self.plan.budget_tokens else None

    @property
    def rate_factor(self) -> float:
        """After a rollback: the learning rates of a step, as a multiple of those that the optimizers show."""
        return self.launcher.run_start.rate_factor

    def plan_steps(self, num_steps: int) -> None:
        """The others learn of it at the next exchange."""
        self.plan.num_steps = num_steps or self.plan.num_steps

    def metrics(self) -> dict[str, float]:
        """Only rank 0 follows the members' contributions."""
        return {} if (coordinator := self.syncer.coordinator) is None else coordinator.metrics()

    def note_stall(self) -> None:
        """See `SyncPolicy.has_stalled`."""
        self.syncer.has_stalled = True

    def note_held_out_loss(self, loss: float | None) -> None:
        """Write a checkpoint with this loss."""
        if (keeper := self.syncer.keeper(for_loss=self.result is None)) is not None:
            is_final = self.result is not None and self._final.changed_weight() is None
            keeper.save(LocalNotes(val_loss=loss, is_exact=self.interims.shows_global_model or is_final))

    def step(self, step: int, num_tokens: int | None, *, is_last: bool) -> float:
        if self.plan.budget_tokens and num_tokens is None:
            raise ConfigError(UNCOUNTED_TOKENS)
        start_s = time.perf_counter()
        step -= self.plan.first_step
        self._began_at_zero |= step == 1
        if step == 1 and (coordinator := self.syncer.coordinator) is not None:
            coordinator.collect()
            coordinator.greeting.began_at_zero = coordinator.greeting.starts_over = True
            coordinator.greeting.refuse_second_training()
        self._is_finishing = False
        self._first_update = self._first_update or step
        if self.syncer.has_begun and step <= self._last_repeated():
            if step == self._repeats_until:  # the next update has to begin with the global model
                self.before_replacing(step + self.plan.first_step)
                self.syncer.hold()
            self.poll()
            return time.perf_counter() - start_s
        self.syncer.note_update(num_tokens or 0)
        self._has_uncontributed = False
        if self.syncer.has_begun:
            self.has_counted = True
            self.syncer.exchange_if_due(step)
            self.syncer.keep_trained(is_last=is_last, may_exchange=not self._final.is_schedule_free())
        else:  # the loop has not called `wait`, so this update is added to the global model once that is loaded
            if self.needs_weights_before_update:
                self.launcher.first_update = self._replica.state.read_first_update(num_tokens or 0)
                self._replica.trained.after_step(is_last=is_last)
            self.poll()
        self.syncer.exchange_if_stopped()
        if not self.is_held:
            self.syncer.note_contributed()
        return time.perf_counter() - start_s

    def _last_repeated(self) -> float:
        """A member that has published its last contribution may resume an earlier training checkpoint. Its updates up to
        this step are in the model already. If the run has finished, the same script with the same plan adds none at all,
        wherever it stops this time."""
        if self._repeats_until is None:
            until: float = 0
            if (coordinator := self.syncer.coordinator) is not None and self.syncer.orders.step:
                coordinator.collect()
                last = max(self.syncer.orders.step, self.finished_step - self.plan.first_step)
                if coordinator.member.own.metadata.is_final and self._first_update <= last:
                    is_same = (
                        self.attempt.has_finished and not self.attempt.is_changed and self.plan.num_steps
                    )
                    until = math.inf if is_same else last
                    note(
                        f"this site's training has ended after step {last}, so updates that repeat it do not count"
                    )
            self._repeats_until = (
                self._replica.ranks.broadcast_object(until) if self.syncer.orders.step else 0
            )
        return self._repeats_until

    # --- starts and restarts ------------------------------------------------------------------------------------------

    def fix_start(self, *, has_changed: bool) -> None:
        self.has_start = True
        if has_changed:
            self.launcher.change_start()

    @property
    def needs_weights_before_update(self) -> bool:
        return self._contributes_first_update and not self.launcher.is_launched

    def note_resumed_weights(self) -> None:
        self._replica.state.note_loaded_weights()

    @property
    def distorts_late_start(self) -> bool:
        return self._config.has_outer_optimizer and not self.syncer.orders.step

    def poll(self) -> None:
        self._replica.saving.advance()
        self.stop_vote.poll()
        if not self.launcher.settle_start():
            return
        if not self.launcher.is_launched:
            self.syncer.connect(*self.launcher.launch(self.attempt, self._num_spent()))
            if (coordinator := self.syncer.coordinator) is not None:
                coordinator.greeting.began_at_zero = self._began_at_zero
                coordinator.greeting.starts_over = self._began_at_zero or self.repeats_from_zero
                if self._tells_first_updates and not coordinator.member.origin.empty.metadata.step:
                    coordinator.mismatches = MismatchDetector(coordinator.member)
        was_held = self.is_held
        self.syncer.sync()
        self.syncer.exchange_if_stopped()
        if was_held and not self.is_held:
            self.syncer.note_contributed()

    def _num_spent(self) -> int:
        """How many of its planned steps the site cannot make any more, even if it has to begin again."""
        return 0

    def state_dict(self, *, sharded: bool) -> dict[str, Any]:
        replica = self._replica
        has_start = not self.launcher.is_in_doubt and (
            self.has_start or replica.state.start.fitted_to is not None
        )
        described = None
        if has_start and replica.ranks.rank == 0:
            coordinator, unsynced, is_rolled_back = self.syncer.coordinator, self.syncer.unsynced, False
            if coordinator is not None and unsynced is not None:
                coordinator.collect()
                is_rolled_back = bool(replica.observer.rollbacks(waits=True)) or (
                    not self._final.is_settled() and replica.observer.would_roll_back()
                )
            described = replica.state.describe(
                coordinator, unsynced, sharded=sharded, is_rolled_back=is_rolled_back
            )
            described |= replica.constants.state_dict()
        saved = replica.saving.save(described, has_ended=self.syncer.has_published_last, sharded=sharded)
        return saved | {"first_step": self.plan.first_step}

    def load_state_dict(self, state: Mapping[str, Any], *, is_same_run: bool) -> None:
        """The global model replaces the weights of a training checkpoint."""
        replica = self._replica
        replica.saving.advance()
        if not self.launcher.is_launched:
            if (saved := replica.saving.load(state if is_same_run else {})) is not None:
                replica.state.resume(saved)
            replica.constants.load_state_dict(saved or {}, replica.ranks)
        self.has_start |= replica.ranks.broadcast_object(replica.state.start.is_resumed)
        if self.has_start:
            self.plan.first_step = state.get("first_step", 0)
        elif state["num_steps"] < self.plan.num_steps:
            self.plan.first_step = state["num_steps"]
        self.syncer.hold()

    # --- the end ------------------------------------------------------------------------------------------------------

    @property
    def has_only_repeated(self) -> bool:
        return bool(self._repeats_until) and not self.has_counted

    def before_finish(self) -> None:
        if not self.stop_requested:
            # After a restart without any `step`, the global model is about to replace whatever the script has trained.
            ranks, observer = self._replica.ranks, self._replica.observer
            if not self.syncer.has_begun and ranks.broadcast_object(observer.end_trailing_updates() > 0):
                self.save_uncontributed()
            self.syncer.has_published_last = self._replica.ranks.broadcast_object(
                self.syncer.has_published_last
            )
            self._final.settle_optimizers()
            self._is_finishing = True

    @contextlib.contextmanager
    def _as_trained(self) -> Iterator[None]:
        """Within this context, the model has the weights of the last update, if they are kept and the script has put others
        in their place. A schedule-free optimizer in eval mode makes its average of these.

        It also notes whether the contribution that is made in this context lacks any change of the script's weights."""
        replica, final = self._replica, self._final
        is_settled = final.is_settled()
        with contextlib.ExitStack() as stack:
            if is_settled:
                stack.callback(final.settle_optimizers)
                final.unsettle_optimizers()
            num_trailing = replica.observer.end_trailing_updates()
            is_included = self.syncer.unsynced is not None
            if num_trailing:
                is_included = self.syncer.admit_trailing_updates(num_trailing)
            is_kept = replica.trained.is_kept
            is_overwritten = replica.observer.is_overwritten(allows_rounding=final.is_schedule_free())
            if replica.part.is_sharded or (replica.reads_on_all_ranks and self._is_finishing):
                is_kept = bool(replica.ranks.min_max(is_kept)[0])
                is_overwritten, is_included = replica.ranks.broadcast_object([is_overwritten, is_included])
            elif replica.ranks.rank:  # it does not see trailing updates, and rank 0 has the same weights
                is_included = True
            if not is_included:
                has_changed = is_overwritten if is_settled else self.syncer.has_changed_since_contributing()
                self._has_uncontributed |= has_changed or num_trailing > 0
            if is_kept and is_overwritten:
                overwritten = replica.checksum()
                stack.enter_context(replica.trained.in_model())
                self._has_uncontributed |= int(overwritten) != int(replica.checksum())
            if is_settled:
                stack.callback(final.unsettle_optimizers)
                with replica.observer.writing(WeightChangeCause.OPTIMIZER):
                    final.settle_optimizers()
            yield
        replica.trained.release()
        if (coordinator := self.syncer.coordinator) is not None and is_included:
            is_clipped = num_trailing > 0 and coordinator.contributor.is_clipped
            self._has_uncontributed |= coordinator.correction.replaces or is_clipped
        self.syncer.note_contributed()

    def publish_last(self, step: int, *, has_changed: bool) -> float:
        if self.syncer.has_begun and not self.syncer.has_published_last and not self.stop_requested:
            replica = self._replica
            # The outer step may need the owners' devices.
            with (
                awaiting_rank_zero(replica.ranks if replica.owners.is_spread else Ranks(), "publishing"),
                self._as_trained(),
            ):
                self.syncer.exchange(is_final=True, is_alone=not self._is_finishing)
            self.syncer.has_published_last = True
            if why := wrong_length_warning(step, self.plan.num_steps):
                replica.context.warn(why)
        return 0.0

    def finish(self, evaluate: Evaluate, step: int) -> bool | None:
        """Give the student the global model. With a real `evaluate`, also name the members that harm it at this site."""
        if not self.syncer.has_begun:
            self.poll()
            return None
        self.publish_last(step, has_changed=False)
        self._replica.saving.advance()
        if not self._finisher.poll():
            return None
        has_changed = self._has_uncontributed or self.syncer.has_changed_since_contributing()
        if self._replica.ranks.min_max(has_changed)[1] and not self.has_only_repeated:
            self.save_uncontributed()
        self.result = self._finisher.conclude(evaluate, has_other_data=self.has_other_data)
        self._refuse_untrained()
        return True

    def _refuse_untrained(self) -> None:
        """On every rank, once the model is the final one. Raises ConfigError if it has none of the training."""
        replica, first = self._replica, self.syncer.first_checksum
        is_unchanged = first is not None and int(first) == int(replica.checksum())
        is_untrained = (
            replica.state.start.fitted_to is None
        )  # or else its head has been fitted to the members' data
        if (coordinator := self.syncer.coordinator) is not None:
            is_untrained &= coordinator.member.origin.checkpoint is None
        has_trained = replica.ranks.broadcast_object(
            is_untrained and self.has_counted and replica.observer.has_trained()
        )
        if not (has_trained and replica.ranks.min_max(is_unchanged)[0]):
            return
        state = replica.part.read()
        if replica.ranks.broadcast_object(replica.state.start.samples.distance_to(state, state.tensors) == 0):
            raise ConfigError(
                "this site has trained, but the global model still has its initial weights, because its updates "
                "diverged, were overwritten, or were too small for float16: check the learning rate, leave the trained "
                "weights in the model until finish(), and begin a new run with --run NAME"
            )

    @property
    def advice_after_stop(self) -> str:
        if (coordinator := self.syncer.coordinator) is not None and coordinator.member.vetting.refused:
            return "fix the contributions that it has refused before you start it again"
        return "resume it to get the global model"

    def after_finish(self) -> None:
        if not self.stop_requested:
            self._final.remember()
            self._replica.observer.close()

    def close(self) -> None:
        if sys.exception() is None and (warning := self._final.late_change()):
            self._replica.context.warn(warning)
        if self._finisher.has_begun and self.stop_requested and (keeper := self.syncer.keeper()) is not None:
            keeper.save()  # the stop came while the site waited for the others
        self._replica.trained.release()
        self._replica.saving.close()
        self.syncer.close()
        if self.stop_requested and self.result is None and self.syncer.coordinator is not None:
            self.syncer.coordinator.warn_of_refusals()
