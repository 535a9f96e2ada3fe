"""The reference training loop.

It is an ordinary PyTorch loop with DDP and autocast, plus the three lines of codistillation (`join`, `loss`, `step`). The
rest is what a run on unreliable machines needs: complete training checkpoints, an agreed stop, evaluation, events.
Whatever waits for other sites before the first update or after the last is a `Phase`, of which `_plan_phases` has the list.

On the CPU and without peers, a resumed run is bit-identical to one that never stopped, given the same processor and versions
and at most two ranks. (With more ranks, the order of summation may differ in the first step after a resume.) On GPUs, a
resume is just as complete, but cuDNN may compute different last bits.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.assembly.joining import Join, join
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.models.forward import map_tensors
from p2pcodistill.core.telemetry.training_events import StartAwaited, TrainingEnded
from p2pcodistill.training.config.custom import CustomTaskConfig
from p2pcodistill.training.config.sums import takes_head
from p2pcodistill.training.tasks.fine_tuning.network_model import collect_router_losses
from p2pcodistill.training.trainer.accumulation import accumulate_gradient
from p2pcodistill.training.trainer.checkpoints import TrainingCheckpoint
from p2pcodistill.training.trainer.ending import Ending
from p2pcodistill.training.trainer.from_sums.fallback import Fallback
from p2pcodistill.training.trainer.from_sums.head import HeadStart
from p2pcodistill.training.trainer.from_sums.phases import ClosingSums, OpeningSums
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.optimizer import set_step
from p2pcodistill.training.trainer.phases import AwaitingMembers, AwaitingTeacher, FinalMean, Phase
from p2pcodistill.training.trainer.private import make_private
from p2pcodistill.training.trainer.reporting import Reporter
from p2pcodistill.training.trainer.resuming import Restarts, open_checkpoints
from p2pcodistill.training.trainer.rng import random_states, restore_random_states, seed_random_states
from p2pcodistill.training.trainer.state import TrainingState
from p2pcodistill.training.trainer.teacher_validation import serve_validation

SEEK_INTERVAL_S = 0.2
"""How often a phase looks for what it waits for."""


class Training:
    """One rank's training: created from a specification, resumed from its last checkpoint, then `run`."""

    def __init__(
        self,
        spec: GroupSpec,
        device: torch.device,
        control_group: dist.ProcessGroup | None,
        *,
        join: Join = join,
        clock: Callable[[], float] = time.perf_counter,
        num_workers: int | None = None,
        share: tuple[int, int] | None = None,
        may_diverge: bool = True,
    ) -> None:
        """`join` creates the model's codistiller. `clock`, in seconds, is used to measure durations.

        A step's gradient is the mean over the batches of `num_workers`. With (k, n) as `share`, this reads every nth part of
        the data, starting with the kth. Both default to the ranks, and only differ if a simulation has its own workers. With
        `may_diverge=False`, training ends with a GroupError before weights that are not finite could replace a sound
        checkpoint.
        """
        self._control_group = control_group
        rank = 0 if control_group is None else dist.get_rank(control_group)
        num_ranks = 1 if control_group is None else dist.get_world_size(control_group)
        self.is_rank_zero = rank == 0
        self.num_workers = num_ranks if num_workers is None else num_workers
        self.saves_model = True
        """Whether the final model is written; if not, the caller chooses what to keep."""

        reader, num_readers = share or (rank, num_ranks)
        self.learner = learner = Learner(spec, device, reader=reader, num_readers=num_readers)
        self._task, self._offers, self.model = learner.task, learner.offers, learner.model
        head = HeadStart(learner) if spec.sums is not None and takes_head(spec.task) else None
        self.state = state = TrainingState(learner, rank, clock)
        self._rate = 0.0
        self._progress = 0.0 if learner.has_budget else None  # before the next update

        checkpoints, checkpoint = open_checkpoints(learner, control_group)
        self._private = (
            None if spec.privacy is None else make_private(self._task, spec.task, self.model, spec.privacy)
        )
        self.codistiller = codistiller = self._join(join)
        self.report, self.warn = codistiller.report, codistiller.context.warn
        codistiller.reporter.reports_progress = False
        serve_validation(learner, codistiller)
        seed_random_states(spec.training.seed, reader)
        self.restarts = Restarts(
            learner, state, codistiller, checkpoints, num_workers=self.num_workers, may_diverge=may_diverge
        )
        checkpoint = self.restarts.resume(checkpoint)
        self.ending = Ending(learner, codistiller, is_rank_zero=self.is_rank_zero)
        self._plan_phases(head, checkpoint)

        self.student: nn.Module = self.model
        if control_group is not None:
            device_ids = [device.index] if device.type == "cuda" else None
            self.student = DistributedDataParallel(self.model, device_ids=device_ids)
        state.started_s = clock()
        self.reporter = Reporter(learner, state, codistiller, self.num_workers)

    def _join(self, join: Join) -> Codistiller:
        spec = self.spec
        codistiller = join(
            self.model,
            forward=self._task.forward,
            **self._offers.meaning(self._task, is_custom=isinstance(spec.task, CustomTaskConfig)),
            published=self._offers.published,
            optimizer=self.state.optimizer,
            weight=self._offers.num_examples,
            class_counts=None if spec.task.is_balanced else self._offers.class_counts,
            num_steps=spec.training.num_steps,
            private=self._private,
            shared=self._offers.shared,
            teacher_models={
                name: self._task.make_model(task)  # type: ignore[call-arg]  # only for built-in tasks
                for name, task in spec.teacher_tasks.items()
            },
        )
        if not spec.training.num_steps:  # the model comes from sums alone
            codistiller.own_model_share = 0.0
        return codistiller

    def _plan_phases(self, head: HeadStart | None, checkpoint: TrainingCheckpoint | None) -> None:
        """List the phases in their order. The updates are made while none of them is due."""
        saved = None if checkpoint is None else checkpoint.shared
        self._teacher = AwaitingTeacher(self, is_resumed=saved is not None)
        self._members = AwaitingMembers(self)
        fallback = Fallback(self.learner, self.codistiller) if head and self._config.num_steps else None
        is_fresh = saved is None and not self._teacher.is_due
        self._opening_sums = OpeningSums(self, head if is_fresh else None, fallback, saved)
        self._closing_sums = ClosingSums(self, fallback)
        self.final_mean = FinalMean(self, afterwards=self._closing_sums.judge_together)
        self._phases = (self._opening_sums, self._members, self._teacher, self.final_mean, self._closing_sums)

    # --- the loop -----------------------------------------------------------------------------------------------------

    def run(self, afterwards: Callable[[], None] | None = None) -> None:
        """Train until the last step or the agreed stop, save what a restart needs, and close the exchange.

        When resumed from the checkpoint of the last step, this only evaluates, publishes and writes the model again, because
        all of these may have been lost if the process was killed. Unless training is stopped early, `afterwards` is called
        at its end, while the node still listens.
        """
        try:
            self.begin()
            while self.is_under_way:
                self.advance()
                if self.phase is not None:
                    time.sleep(SEEK_INTERVAL_S)
            self.end()
            if afterwards is not None and not self.codistiller.stop_requested:
                self.state.optimizer.state.clear()  # the checkpoint has it, and what follows may need the memory
                afterwards()
        finally:
            self.codistiller.close()

    @property
    def phase(self) -> Phase | None:
        """The phase that takes the next turn; None if an update does, or if training is over."""
        return next((phase for phase in self._phases if phase.is_due), None)

    @property
    def is_summing(self) -> bool:
        """Whether training waits for sums: of the head, the length and the classes, or of the validation loss."""
        return self._opening_sums.is_due or self._closing_sums.is_due

    @property
    def is_trained(self) -> bool:
        """Whether the last update has been made: the last of the site's steps, or of the run's budget of tokens."""
        return self.state.step >= self._config.num_steps if self._progress is None else self._progress >= 1

    @property
    def is_under_way(self) -> bool:
        """Whether `advance` has more to do: training has not ended, and the ranks have not agreed to stop."""
        return (self.phase is not None or not self.is_trained) and not self.codistiller.stop_requested

    def begin(self) -> None:
        """Do what comes before the first update. `run` is this, then `advance` while training `is_under_way`, then `end`."""
        if not self.is_summing:
            self._opening_sums.excuse_site()
        if self._teacher.is_due:
            self.report(StartAwaited())
        elif self.is_summing or self._members.is_due:
            self.reporter.start()
        elif self.is_trained:
            self.codistiller.publish()
            self.reporter.evaluation()
            self.save_results()  # they may be missing, for example if only the checkpoints were restored from a backup
            self.final_mean.is_due = self.final_mean.is_possible
        else:
            self.reporter.start()
            if self.state.step > 0 and self.state.step % self._config.evaluation_interval_steps == 0:
                # The last process may have been killed before its event reached the node. It evaluated before it saved.
                states = random_states(self.learner.device)
                self.reporter.evaluation()
                restore_random_states(states, self.learner.device)

    def advance(self) -> None:
        """Give the present phase a turn, or else make one update. An update is three calls, so that the arms of a
        simulation can intervene in between."""
        if (phase := self.phase) is not None:
            phase.advance()
            return
        self._closing_sums.before_update()
        self.compute_gradient()
        self.update()
        self.conclude_step()

    def compute_gradient(self) -> Tensor:
        """Compute the gradient of the next step's batches (Anil et al. 2018, Algorithm 1), and leave it in the parameters.

        Returns their mean loss, a scalar, without smoothing and distillation.
        """
        if self._private is not None:  # its batch is as large as all accumulated batches
            loss = self._private.backward()
            self.reporter.count_step(loss)
            return loss
        losses: list[Tensor] = []
        distillation_losses: list[Tensor] = []

        def next_loss() -> Tensor:
            inputs, targets = self._task.next_batch()
            with self.learner.autocast():
                with collect_router_losses(self.model) as router_losses:
                    logits, state = self._task.forward(self.student, inputs, self.state.carried)
                corrected = self.codistiller.correct(logits)
                loss = self._task.loss(corrected, targets)
                distillation = self.codistiller.loss(logits, inputs, targets)
            self.state.carried = map_tensors(Tensor.detach, state)
            losses.append(loss.detach())
            if (distillation_loss := self.codistiller.last_distillation_loss) is not None:
                distillation_losses.append(distillation_loss)
            return self.state.smoothing.smooth(loss, corrected, targets) + sum(router_losses, distillation)

        self.state.optimizer.zero_grad()
        accumulate_gradient(self.student, self._config.gradient_accumulation_steps, next_loss)
        loss = torch.stack(losses).mean()
        self.reporter.count_step(loss, distillation_losses)
        return loss

    def update(self) -> None:
        """Update the parameters, using their present gradient."""
        if self._config.max_gradient_norm and self._private is None:
            nn.utils.clip_grad_norm_(self.model.parameters(), self._config.max_gradient_norm)
        self._rate = set_step(
            self.state.optimizer,
            self._config,
            self.state.step,
            num_workers=self.num_workers,
            progress=self._progress,
        )
        if (exchanging := self.codistiller.exchanging) is not None:
            self._rate *= exchanging.rate_factor
        self.state.optimizer.step()
        if (fit := self.codistiller.context.fit) is not None and self._offers.count_passes is not None:
            fit.repeats.reported_passes = self._offers.count_passes()
        self.restarts.note_update()
        self.codistiller.step(is_last=self.state.step + 1 == self._config.num_steps)
        self.state.step += 1
        self._follow_budget()

    def conclude_step(self) -> None:
        """Do what is due after an update: average, publish, report, evaluate, save."""
        config = self._config
        if self.state.average is not None:
            self.state.average.update()  # also with what an arm has made of the model since the update
        is_last = self.is_trained
        if is_last:
            self.restarts.refuse_divergence()
            self.codistiller.publish()
        if is_last or self.state.step % config.report_interval_steps == 0:
            self.reporter.progress(self._rate)
        if is_last or self.state.step % config.evaluation_interval_steps == 0:
            self.reporter.evaluation()
        if is_last and not self.codistiller.has_global_model:
            self.save_results()
            self._closing_sums.judge_alone()
        if is_last or (
            self.state.step % config.checkpoint_interval_steps == 0 and self.restarts.is_worth_saving()
        ):
            self.restarts.save(self._opening_sums.pooled_counts)
        self.final_mean.is_due = is_last and (
            self.final_mean.is_possible or self.codistiller.has_global_model
        )

    def end(self) -> None:
        """Do what comes after the last update of this process."""
        self.restarts.save(self._opening_sums.pooled_counts)
        lacks_model = self.codistiller.has_global_model and (self.final_mean.is_due or self._members.is_due)
        finished = self.is_trained and not (lacks_model or self.is_summing)
        if finished and self.saves_model and self._closing_sums.restore_head():
            self.state.average = None  # it is of the steps, too
            self.reporter.evaluation()
            self.ending.save_results(self.state.kept_model, has_steps=False)
        if finished and self.saves_model:
            self.final_mean.conclude()
        self.codistiller.times.stop(self.codistiller.num_steps)
        self.report(
            TrainingEnded(self.state.step, finished, self.codistiller.exchange_s, self.state.duration_s)
        )

    # --- for phases, and for the arms of simulations ------------------------------------------------------------------

    @property
    def spec(self) -> GroupSpec:
        """What is trained, with the length of the run as far as it is known."""
        return self.learner.spec

    @property
    def _config(self) -> TrainingConfig:
        return self.spec.training

    @property
    def num_steps(self) -> int:
        """The number of completed updates."""
        return self.state.step

    def count_from(self, step: int) -> None:
        """Go on after `step` updates, which the site has made in an earlier launch."""
        self.state.step = step if self.learner.has_budget else min(step, self._config.num_steps)
        self._follow_budget()
        self.restarts.replace_abandoned(self._opening_sums.pooled_counts)
        self.reporter.restart_meter()

    def start_anew(self, step: int) -> None:
        """Begin training with the weights that the model has now, and count on from `step`."""
        self.state.start_at(step)
        self.reporter.restart_meter()
        self.reporter.start()

    def _follow_budget(self) -> None:
        """Once the budget is spent, the length is known that the site's own model and its baseline go by."""
        if self.learner.has_budget:
            self._progress = self.codistiller.progress
            if self.is_trained:
                self.learner.take_length(max(1, self.state.step))

    def save_results(self) -> None:
        """Write the model and its predictions, if this training `saves_model`."""
        if self.saves_model:
            self.ending.save_results(self.state.kept_model)

    def write_kept_model(self, *, replaces_draft: bool = False) -> None:
        """Write the file that `load_weights` reads."""
        is_global = self.codistiller.has_global_model
        self.codistiller.kept.save(
            self.state.step,
            is_global=is_global,
            model=self.state.kept_model,
            spec=self.spec.result,
            replaces_draft=replaces_draft,
        )

    def another(self, spec: GroupSpec, join: Join) -> Training:
        """On every rank: a second training on the same devices."""
        return Training(spec, self.learner.device, self._control_group, join=join)
