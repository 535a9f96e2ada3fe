"""The reference training loop.

It is an ordinary PyTorch loop with DDP and autocast, plus the three lines of codistillation (`join`, `loss`, `step`). The
rest is what a run on unreliable machines needs: complete training checkpoints, an agreed stop, evaluation, events.
Whatever waits for other sites before the first update or after the last is a `Phase`, of which `_plan_phases` has the list.

On the CPU and without peers, a resumed run is bit-identical to one that never stopped, given the same processor and versions
and at most two ranks. (With more ranks, the order of summation may differ in the first step after a resume.) On GPUs, a
resume is just as complete, but cuDNN may compute different last bits.
"""

from __future__ import annotations

import functools
import time
from collections import ChainMap
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.assembly.joining import Join as Join
from p2pcodistill.assembly.joining import join
from p2pcodistill.core.codistill.ema import MovingAverage
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.models.forward import State, map_tensors
from p2pcodistill.core.runfolder import CONFIG_FILE, RunPaths
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    StartAwaited,
    TaskDescribed,
    TrainingCheckpointed,
    TrainingEnded,
    TrainingRefused,
    TrainingStarted,
)
from p2pcodistill.errors import GroupError
from p2pcodistill.federated.codistiller import Codistiller
from p2pcodistill.training.config.custom import CustomTaskConfig
from p2pcodistill.training.config.length import budget_of, of_length
from p2pcodistill.training.config.sums import takes_head
from p2pcodistill.training.data.inventory import Inventory
from p2pcodistill.training.tasks.base import Evaluation, Predictions
from p2pcodistill.training.tasks.device import require_same_device
from p2pcodistill.training.tasks.fine_tuning.network_model import collect_router_losses
from p2pcodistill.training.trainer.accumulation import accumulate_gradient
from p2pcodistill.training.trainer.checkpoints import TrainingCheckpoint, TrainingCheckpoints
from p2pcodistill.training.trainer.corrected_data import load_fitting, read_by, why_refused
from p2pcodistill.training.trainer.ending import Ending
from p2pcodistill.training.trainer.from_sums.fallback import Fallback
from p2pcodistill.training.trainer.from_sums.head import HeadStart
from p2pcodistill.training.trainer.from_sums.phases import ClosingSums, OpeningSums
from p2pcodistill.training.trainer.kept_weights import kept_state, restore_weights
from p2pcodistill.training.trainer.label_smoothing import LabelSmoothing
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.meter import Meter
from p2pcodistill.training.trainer.optimizer import make_optimizer, set_step
from p2pcodistill.training.trainer.phases import AwaitingMembers, AwaitingTeacher, FinalMean, Phase
from p2pcodistill.training.trainer.private import make_private
from p2pcodistill.training.trainer.rng import random_states, restore_random_states, seed_random_states
from p2pcodistill.training.trainer.teacher_validation import serve_validation

MAX_SAVING_RATIO = 0.05
"""The time that training a large model may spend on writing checkpoints, divided by that for training."""
LARGE_MODEL_PARAMETERS = 10_000_000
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
        self._clock, self._device, self._control_group = clock, device, control_group
        self._rank = 0 if control_group is None else dist.get_rank(control_group)
        num_ranks = 1 if control_group is None else dist.get_world_size(control_group)
        self.num_workers = num_ranks if num_workers is None else num_workers
        self._may_diverge = may_diverge
        self.saves_model = True
        """Whether the final model is written; if not, the caller chooses what to keep."""

        reader, num_readers = share or (self._rank, num_ranks)
        self.learner = learner = Learner(spec, device, reader=reader, num_readers=num_readers)
        self._task, self._offers, self._model = learner.task, learner.offers, learner.model
        head = HeadStart(learner) if spec.sums is not None and takes_head(spec.task) else None
        self._optimizer = make_optimizer(spec.training, self._model)
        self._smoothing = LabelSmoothing(spec.training)
        self._average = self._new_average()
        self._state: State = None
        self._step, self._saved_step, self._rate, self._earlier_s = 0, 0, 0.0, 0.0
        self._progress = 0.0 if self._has_budget else None  # before the next update

        checkpoint = self._open_checkpoints()
        self._private = (
            None if spec.privacy is None else make_private(self._task, spec.task, self._model, spec.privacy)
        )
        self._codistiller = self._join(join)
        self._codistiller.reporter.tells_progress = False
        serve_validation(self.learner, self._codistiller)
        seed_random_states(spec.training.seed, reader)
        exchanging = self._codistiller.exchanging
        self._rollback = 0 if exchanging is None else exchanging.rollback
        self._has_abandoned_checkpoints = False
        if checkpoint is not None and checkpoint.shared.get("rollback", 0) < self._rollback:
            self._resume_data(checkpoint)
            self._has_abandoned_checkpoints = True
            checkpoint = None
        self._compare_data(checkpoint)
        if checkpoint is not None:
            self._resume(checkpoint)
        self.ending = Ending(learner, self._codistiller, is_rank_zero=self.is_rank_zero)
        self._plan_phases(head, checkpoint)

        self.student: nn.Module = self._model
        if control_group is not None:
            device_ids = [device.index] if device.type == "cuda" else None
            self.student = DistributedDataParallel(self._model, device_ids=device_ids)
        self._started_s = self._saved_s = clock()
        self._saving_took_s = [0.0]
        self.restart_meter()

    def _join(self, join: Join) -> Codistiller:
        spec = self.spec
        codistiller = join(
            self._model,
            forward=self._task.forward,
            **self._offers.meaning(self._task, is_custom=isinstance(spec.task, CustomTaskConfig)),
            published=self._offers.published,
            optimizer=self._optimizer,
            weight=self.num_examples,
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

    def _compare_data(self, checkpoint: TrainingCheckpoint | None) -> None:
        """Raise GroupError if the `checkpoint` has learnt from data that the result must not contain."""
        spec, codistiller = self.spec, self._codistiller
        self._data = self._trained_data = why = None
        if self._rank == 0:
            choose = functools.partial(read_by, spec.task.name)
            inventory = Inventory(spec.task.data, self.num_examples or 0, spec.training_folder.parent, choose)
            self._data = self._trained_data = inventory.state_dict()
            if checkpoint is not None and checkpoint.step and (saved := checkpoint.shared.get("data")):
                self._trained_data, change = saved, inventory.compare(saved)
                is_trained = not self._has_budget and checkpoint.step >= self._config.num_steps
                why = why_refused(spec, change, is_trained=is_trained)
                if codistiller.exchanging is not None:
                    codistiller.exchanging.has_other_data = change != "same"
        if why := codistiller.context.ranks.broadcast_object(why):
            codistiller.report(TrainingRefused(0))
            try:
                raise GroupError(why)
            finally:
                codistiller.close()

    def _plan_phases(self, head: HeadStart | None, checkpoint: TrainingCheckpoint | None) -> None:
        """List the phases in their order. The updates are made while none of them is due."""
        saved = None if checkpoint is None else checkpoint.shared
        self._teacher = AwaitingTeacher(self, is_resumed=saved is not None)
        self._members = AwaitingMembers(self)
        fallback = Fallback(self.learner, self._codistiller) if head and self._config.num_steps else None
        is_fresh = saved is None and not self._teacher.is_due
        self._opening_sums = OpeningSums(self, head if is_fresh else None, fallback, saved)
        self._closing_sums = ClosingSums(self, fallback)
        self.final_mean = FinalMean(self, afterwards=self._closing_sums.judge_together)
        self._phases = (self._opening_sums, self._members, self._teacher, self.final_mean, self._closing_sums)

    # --- the loop ------------------------------------------------------------------------------------------------------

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
            if afterwards is not None and not self._codistiller.stop_requested:
                self._optimizer.state.clear()  # the checkpoint has it, and what follows may need the memory
                afterwards()
        finally:
            self._codistiller.close()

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
        return self._step >= self._config.num_steps if self._progress is None else self._progress >= 1

    @property
    def is_under_way(self) -> bool:
        """Whether `advance` has more to do: training has not ended, and the ranks have not agreed to stop."""
        return (self.phase is not None or not self.is_trained) and not self._codistiller.stop_requested

    def begin(self) -> None:
        """Do what comes before the first update. `run` is this, then `advance` while training `is_under_way`, then `end`."""
        if not self.is_summing:
            self._opening_sums.excuse_site()
        if self._teacher.is_due:
            self.report(StartAwaited())
        elif self.is_summing or self._members.is_due:
            self._report_start()
        elif self.is_trained:
            self._codistiller.publish()
            self.report_evaluation()
            self.save_results()  # they may be missing, for example if only the checkpoints were restored from a backup
            self.final_mean.is_due = self.final_mean.is_possible
        else:
            self._report_start()
            if self._step > 0 and self._step % self._config.evaluation_interval_steps == 0:
                # The last process may have been killed before its event reached the node. It evaluated before it saved.
                states = random_states(self._device)
                self.report_evaluation()
                restore_random_states(states, self._device)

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
            self._meter.add(loss, None)
            return loss
        losses: list[Tensor] = []
        distillation_losses: list[Tensor] = []

        def next_loss() -> Tensor:
            inputs, targets = self._task.next_batch()
            with self.learner.autocast():
                with collect_router_losses(self._model) as router_losses:
                    logits, state = self._task.forward(self.student, inputs, self._state)
                corrected = self._codistiller.correct(logits)
                loss = self._task.loss(corrected, targets)
                distillation = self._codistiller.loss(logits, inputs, targets)
            self._state = map_tensors(Tensor.detach, state)
            losses.append(loss.detach())
            if (distillation_loss := self._codistiller.last_distillation_loss) is not None:
                distillation_losses.append(distillation_loss)
            return self._smoothing.smooth(loss, corrected, targets) + sum(router_losses, distillation)

        self._optimizer.zero_grad()
        accumulate_gradient(self.student, self._config.gradient_accumulation_steps, next_loss)
        loss = torch.stack(losses).mean()
        if self._rank == 0:  # only rank 0 measures, which empties the meter
            self._meter.add(loss, torch.stack(distillation_losses).mean() if distillation_losses else None)
        return loss

    def update(self) -> None:
        """Update the parameters, using their present gradient."""
        if self._config.max_gradient_norm and self._private is None:
            nn.utils.clip_grad_norm_(self._model.parameters(), self._config.max_gradient_norm)
        self._rate = set_step(
            self._optimizer, self._config, self._step, num_workers=self.num_workers, progress=self._progress
        )
        if (exchanging := self._codistiller.exchanging) is not None:
            self._rate *= exchanging.rate_factor
        self._optimizer.step()
        if (fit := self._codistiller.context.fit) is not None and self._offers.count_passes is not None:
            fit.repeats.told_passes = self._offers.count_passes()
        self._trained_data = self._data
        self._codistiller.step(is_last=self._step + 1 == self._config.num_steps)
        self._step += 1
        self._follow_budget()

    def conclude_step(self) -> None:
        """Do what is due after an update: average, publish, report, evaluate, save."""
        config = self._config
        if self._average is not None:
            self._average.update()  # also with what an arm has made of the model since the update
        is_last = self.is_trained
        if is_last:
            self._refuse_divergence()
            self._codistiller.publish()
        if is_last or self._step % config.report_interval_steps == 0:
            self._report_progress()
        if is_last or self._step % config.evaluation_interval_steps == 0:
            self.report_evaluation()
        if is_last and not self._codistiller.has_global_model:
            self.save_results()
            self._closing_sums.judge_alone()
        if is_last or (self._step % config.checkpoint_interval_steps == 0 and self._may_save()):
            self._save_checkpoint()
        self.final_mean.is_due = is_last and (
            self.final_mean.is_possible or self._codistiller.has_global_model
        )

    def end(self) -> None:
        """Do what comes after the last update of this process."""
        self._save_checkpoint()
        lacks_model = self._codistiller.has_global_model and (self.final_mean.is_due or self._members.is_due)
        finished = self.is_trained and not (lacks_model or self.is_summing)
        if finished and self.saves_model and self._closing_sums.restore_head():
            self._average = None  # it is of the steps, too
            self.report_evaluation()
            self.ending.save_results(self.kept_model, has_steps=False)
        if finished and self.saves_model:
            self.final_mean.conclude()
        self._codistiller.times.stop(self._codistiller.num_steps)
        self.report(TrainingEnded(self._step, finished, self._codistiller.exchange_s, self._duration_s))

    # --- for phases, and for the arms of simulations ---------------------------------------------------------------------

    @property
    def spec(self) -> GroupSpec:
        """What is trained, with the length of the run as far as it is known."""
        return self.learner.spec

    @property
    def _config(self) -> TrainingConfig:
        return self.spec.training

    @property
    def _has_budget(self) -> bool:
        return budget_of(self.spec.global_model) > 0

    def count_from(self, step: int) -> None:
        """Go on after `step` updates, which the site has made in an earlier launch."""
        self._step = step if self._has_budget else min(step, self._config.num_steps)
        self._follow_budget()
        if self._has_abandoned_checkpoints:  # they stay until a new one can take over their place in the data
            if self.is_rank_zero:
                RunPaths(self.spec.training_folder.parent).set_aside()
            self._saved_step = -1
            self._save_checkpoint()
        self.restart_meter()

    def start_anew(self, step: int) -> None:
        """Begin training with the weights that the model has now, and count on from `step`."""
        self._step, self._average, self._started_s = step, self._new_average(), self._clock()
        self.restart_meter()
        self._report_start()

    def restart_meter(self) -> None:
        """Leave the time that has passed so far out of the next report of speed."""
        self._meter = Meter(self._clock, self._codistiller.exchange_s, self._codistiller.num_tokens)

    def outdate_checkpoint(self) -> None:
        """The model has other weights than the training checkpoint of this step."""
        self._saved_step = 0

    def _new_average(self) -> MovingAverage | None:
        decay = self._config.average_decay
        return MovingAverage(self._model, decay) if decay > 0 and self._rank == 0 else None

    def _follow_budget(self) -> None:
        """Once the budget is spent, the length is known that the site's own model and its baseline go by."""
        if self._has_budget:
            self._progress = self._codistiller.progress
            if self.is_trained:
                self.take_length(max(1, self._step))

    def take_length(self, num_steps: int) -> None:
        """The run has turned out to have exactly `num_steps`."""
        self.learner.spec = self.spec.model_copy(update={"training": of_length(self._config, num_steps)})

    def note_replacement(self) -> None:
        """An arm has given the model other weights, which are no step of this training: its average begins anew."""
        if self._average is not None:
            self._average.restart()

    def save_results(self) -> None:
        """Write the model and its predictions, if this training `saves_model`."""
        if self.saves_model:
            self.ending.save_results(self.kept_model)

    def write_kept_model(self) -> None:
        """Write the file that `load_weights` reads."""
        is_global = self._codistiller.has_global_model
        self._codistiller.kept.save(
            self._step, is_global=is_global, model=self.kept_model, spec=self.spec.result
        )

    def another(self, spec: GroupSpec, join: Join) -> Training:
        """On every rank: a second training on the same devices."""
        return Training(spec, self._device, self._control_group, join=join)

    @property
    def codistiller(self) -> Codistiller:
        """The model's codistiller."""
        return self._codistiller

    @property
    def is_rank_zero(self) -> bool:
        """Whether this is rank 0."""
        return self._rank == 0

    @property
    def model(self) -> nn.Module:
        """The model being trained."""
        return self._model

    @property
    def warn(self) -> Warner:
        """Takes the site's warnings."""
        return self._codistiller.context.warn

    def report(self, event: Event) -> None:
        """Send an event to the node."""
        self._codistiller.report(event)

    @property
    def num_steps(self) -> int:
        """The number of completed updates."""
        return self._step

    @property
    def num_examples(self) -> float | None:
        """The site's training examples; None if its task does not tell."""
        return self._offers.num_examples

    def count_loss(self, loss: Tensor) -> None:
        """Include a batch's loss in the next report, although its gradient was computed elsewhere."""
        self._meter.add(loss, None)

    # --- reports -------------------------------------------------------------------------------------------------------

    def _report_start(self) -> None:
        if self._offers.description_lines:
            self.report(TaskDescribed(list(self._offers.description_lines)))
        num_parameters = sum(parameter.numel() for parameter in self._model.parameters())
        precision = str(self.learner.dtype).removeprefix("torch.")
        self.report(
            TrainingStarted(
                self._step,
                0 if self._config.num_passes or self._has_budget else self._config.num_steps,
                num_parameters,
                self.num_workers,
                self._device.type,
                precision,
                num_frozen=sum(own.numel() for own in self._model.parameters() if not own.requires_grad),
            )
        )

    def _report_progress(self) -> None:
        if self._rank != 0:
            return
        num_tokens = self._codistiller.num_tokens if self._codistiller.counts_tokens else None
        self.report(self._meter.measure(self._step, self._rate, self._codistiller.exchange_s, num_tokens))

    def report_evaluation(self) -> None:
        """Evaluate on rank 0, while the other ranks go on to the next all-reduce."""
        if self._rank != 0:
            return
        start_s = self._clock()
        evaluation = self.evaluate(self.kept_model)
        if (exchanging := self._codistiller.exchanging) is not None and exchanging.result is None:
            exchanging.interims.measure_checkpoint(lambda: self.evaluate(self._model).loss)
        else:
            self._codistiller.note_held_out_loss(evaluation.loss)
        metrics = evaluation.metrics
        if self._average is not None:
            metrics = metrics | {"unaveraged_loss": self.evaluate(self._model).loss}
        if self.spec.codistillation.measures_diversity and (teachers := self._codistiller.teacher_models):
            own = self.predict(self._model)
            distances = [own.distance_to(self.predict(teacher)) for teacher in teachers.values()]
            metrics = metrics | {"teacher_distance": sum(distances) / len(distances)}
        duration_s = self._clock() - start_s
        self.report(Evaluated(self._step, evaluation.loss, duration_s, metrics, self._offers.num_held_out))

    def evaluate(self, model: nn.Module) -> Evaluation:
        """Evaluate `model` on held-out data, in the precision of this training."""
        return self.learner.evaluate(model)

    def predict(self, model: nn.Module) -> Predictions:
        """The predictions of `model` on held-out examples, in the precision of this training."""
        return self.learner.predict(model)

    @property
    def kept_model(self) -> nn.Module:
        """The model that is evaluated and kept after the run: the trained one, or its average if there is one."""
        return self._model if self._average is None else self._average.model()

    @property
    def _duration_s(self) -> float:
        return self._earlier_s + self._clock() - self._started_s

    # --- training checkpoints ------------------------------------------------------------------------------------------

    def _open_checkpoints(self) -> TrainingCheckpoint | None:
        """The checkpoint to resume from, if there is any. The length of the run that it holds counts from now on."""
        self._checkpoints = TrainingCheckpoints(
            self.spec.training_folder,
            self._control_group,
            kept_interval_steps=self._config.kept_checkpoint_interval_steps,
            maps_files=self._device.type == "cuda",
        )
        checkpoint = load_fitting(self._checkpoints, self._model)
        if checkpoint is not None and self.spec.group.device == "auto":
            require_same_device(checkpoint.shared["device"], self._device)
        if checkpoint is not None and checkpoint.earlier_ranks and self._offers.resume_from_ranks is None:
            num_earlier = len(checkpoint.earlier_ranks)
            raise GroupError(
                f"the training checkpoint of step {checkpoint.step} is of {num_earlier} rank(s), and this task cannot "
                f"deal its data anew: set group.num_ranks = {num_earlier}, or give the task a method resume_from_ranks"
            )
        if checkpoint is not None and self._config.num_passes:
            self.take_length(checkpoint.shared.get("num_steps", self._config.num_steps))
        return checkpoint

    def _may_save(self) -> bool:
        """Whether a checkpoint is due that is worth the time for which all ranks wait; they agree on this."""
        kept_interval_steps = self._config.kept_checkpoint_interval_steps
        num_parameters = sum(parameter.numel() for parameter in self._model.parameters())
        if num_parameters < LARGE_MODEL_PARAMETERS or (
            kept_interval_steps and self._step % kept_interval_steps == 0
        ):
            return True
        has_trained_s = self._clock() - self._saved_s
        # The shorter of the last two: a disk may have hung once.
        return self._checkpoints.all_agree(has_trained_s * MAX_SAVING_RATIO >= min(self._saving_took_s))

    def _save_checkpoint(self) -> None:
        if self._saved_step == self._step:
            return
        self._refuse_divergence()
        start_s = self._clock()
        shared = {
            "model": kept_state(self._model, keeps_frozen=self._offers.published == "all"),
            "optimizer": self._optimizer.state_dict(),
            "average": None if self._average is None else self._average.state_dict(),
            "duration_s": self._duration_s,
            "rollback": self._rollback,
            "data": self._trained_data,
            "device": self._device.type,
            "num_steps": self._config.num_steps,
            "pooled_counts": self._opening_sums.pooled_counts,
        }
        own = {
            "task": self._task.state_dict(),
            "state": self._state,
            "smoothing": self._smoothing.state_dict(),
            "codistiller": self._codistiller.state_dict(sharded=True),
            "random": random_states(self._device),
        }
        self._checkpoints.save(self._step, shared=shared, own=own)
        self._saved_step, self._saved_s = self._step, self._clock()
        took_s = self._saved_s - start_s
        self._saving_took_s = [*self._saving_took_s[-1:], took_s]
        self.report(TrainingCheckpointed(self._step, took_s))

    def _refuse_divergence(self) -> None:
        if self._may_diverge:
            return
        if not torch.stack([torch.isfinite(parameter).all() for parameter in self._model.parameters()]).all():
            raise GroupError(
                f"training has diverged: weights are not finite after step {self._step}. To resume from the last training "
                f"checkpoint (step {self._saved_step}), lower training.learning_rate, both in the site's file and in "
                f"{self.spec.model_path.with_name(CONFIG_FILE)}"
            )

    def _resume(self, checkpoint: TrainingCheckpoint) -> None:
        self._step = self._saved_step = checkpoint.step
        restore_weights(self._model, checkpoint.shared["model"], keeps_frozen=self._offers.published == "all")
        self._optimizer.load_state_dict(checkpoint.shared["optimizer"])
        self._earlier_s = checkpoint.shared["duration_s"]
        if self._average is not None and checkpoint.shared["average"] is not None:
            self._average.load_state_dict(checkpoint.shared["average"])
        self._smoothing.load_state_dict(checkpoint.own["smoothing"], self._device)
        if checkpoint.earlier_ranks:
            self._resume_from_other_ranks(checkpoint)
            return
        self._task.load_state_dict(checkpoint.own["task"])
        self._state = map_tensors(lambda tensor: tensor.to(self._device), checkpoint.own["state"])
        self._codistiller.load_state_dict(checkpoint.own["codistiller"])
        restore_random_states(checkpoint.own["random"], self._device)

    def _resume_data(self, checkpoint: TrainingCheckpoint) -> None:
        """After a rollback, only the data go on: the batches that led to a spike do not come again."""
        if not checkpoint.earlier_ranks:
            self._task.load_state_dict(checkpoint.own["task"])
            restore_random_states(checkpoint.own["random"], self._device)
        elif self._offers.resume_from_ranks is not None:
            self._offers.resume_from_ranks([each["task"] for each in checkpoint.earlier_ranks])

    def _resume_from_other_ranks(self, checkpoint: TrainingCheckpoint) -> None:
        """The data are dealt anew, so carried states are dropped. A new rank draws random numbers from its own seed."""
        num_earlier = len(checkpoint.earlier_ranks)
        assert self._offers.resume_from_ranks is not None, "the checkpoint would have been refused"
        self._offers.resume_from_ranks([each["task"] for each in checkpoint.earlier_ranks])
        fragments = ChainMap(*(each["codistiller"].get("fragments", {}) for each in checkpoint.earlier_ranks))
        self._codistiller.load_state_dict(checkpoint.own["codistiller"] | {"fragments": fragments})
        self._codistiller.reset_state()
        if self._rank < num_earlier:
            restore_random_states(checkpoint.own["random"], self._device)
        before, now = (self._config.step_batch_size * each for each in (num_earlier, self.num_workers))
        self.warn(
            f"step {checkpoint.step} was saved by {num_earlier} rank(s), and there are {self.num_workers} now: the "
            f"site's batch changes from {before} to {now}"
        )
