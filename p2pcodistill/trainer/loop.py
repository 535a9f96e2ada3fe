"""The reference training loop.

It is an ordinary PyTorch loop with DDP and autocast, plus the three lines of codistillation (`join`, `loss`, `step`). The
rest is what a run on unreliable machines needs: complete training checkpoints, an agreed stop, evaluation, events.

On the CPU and without peers, a resumed run is bit-identical to one that never stopped, given the same processor and versions
and at most two ranks. (With more ranks, the order of summation may differ in the first step after a resume.) On GPUs, a
resume is just as complete, but cuDNN may compute different last bits.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from p2pcodistill.assembly.joining import Join as Join
from p2pcodistill.assembly.joining import join
from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.codistill.ema import MovingAverage
from p2pcodistill.config.length import budget_of, of_length
from p2pcodistill.config.site import GroupSpec
from p2pcodistill.config.sums import takes_head
from p2pcodistill.config.tasks import CustomTaskConfig
from p2pcodistill.data.digest import digest_of_data
from p2pcodistill.errors import ConfigError, GroupError
from p2pcodistill.group.device import require_same_device
from p2pcodistill.runfolder import CONFIG_FILE
from p2pcodistill.sums.head import Head
from p2pcodistill.sums.summing import Steps
from p2pcodistill.tasks.base import Evaluation, Predictions
from p2pcodistill.teachers.bank import State, map_tensors
from p2pcodistill.telemetry.event import Event
from p2pcodistill.telemetry.training_events import (
    Evaluated,
    StartAwaited,
    TaskDescribed,
    TrainingCheckpointed,
    TrainingEnded,
    TrainingStarted,
)
from p2pcodistill.trainer.accumulation import accumulate_gradient
from p2pcodistill.trainer.checkpoints import TrainingCheckpoint, TrainingCheckpoints
from p2pcodistill.trainer.corrected_data import load_fitting
from p2pcodistill.trainer.ending import Ending
from p2pcodistill.trainer.from_sums.class_counts import (
    counts_to_add,
    enter_class_sum,
    pool_class_counts,
    tell_pooled_counts,
)
from p2pcodistill.trainer.from_sums.convergence import Convergence
from p2pcodistill.trainer.from_sums.fallback import Fallback
from p2pcodistill.trainer.from_sums.head import HeadStart
from p2pcodistill.trainer.from_sums.length import choose_length, offer_rows, rows_and_batch
from p2pcodistill.trainer.kept_weights import kept_state, restore_weights
from p2pcodistill.trainer.label_smoothing import LabelSmoothing
from p2pcodistill.trainer.learner import Learner
from p2pcodistill.trainer.meter import Meter
from p2pcodistill.trainer.optimizer import make_optimizer, set_step
from p2pcodistill.trainer.private import make_private
from p2pcodistill.trainer.rng import random_states, restore_random_states, seed_random_states

MAX_SAVING_RATIO = 0.05
"""The time that training a large model may spend on writing checkpoints, divided by that for training."""
LARGE_MODEL_PARAMETERS = 10_000_000
SEEK_INTERVAL_S = 0.2
"""How often to check whether a teacher's checkpoint has arrived to start from."""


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
        self._clock, self._spec, self._control_group = clock, spec, control_group
        self._config = config = spec.training
        self._device = device
        self._rank = 0 if control_group is None else dist.get_rank(control_group)
        self._num_ranks = 1 if control_group is None else dist.get_world_size(control_group)
        self._num_workers = self._num_ranks if num_workers is None else num_workers
        self._model_path = spec.model_path
        reader, num_readers = share or (self._rank, self._num_ranks)
        self.learner = learner = Learner(spec, device, reader=reader, num_readers=num_readers)
        self._task, self._offers, self._model = learner.task, learner.offers, learner.model
        head = HeadStart(learner) if spec.sums is not None and takes_head(spec.task) else None
        self._optimizer = make_optimizer(config, self._model)
        self._smoothing = LabelSmoothing(config)
        self._average: MovingAverage | None = None
        if config.average_decay > 0 and self._rank == 0:
            self._average = MovingAverage(self._model, config.average_decay)
        self._state: State = None
        self._measures_diversity = spec.codistillation.measures_diversity
        self._step = 0
        self._has_budget = budget_of(spec.global_model) > 0
        self._progress = 0.0 if self._has_budget else None  # before the next update
        self._rate = 0.0
        self._saved_step = 0
        self._may_diverge = may_diverge
        self._earlier_s = 0.0
        self._checkpoints = TrainingCheckpoints(
            spec.training_folder,
            control_group,
            kept_interval_steps=spec.training.kept_checkpoint_interval_steps,
            maps_files=device.type == "cuda",
        )
        checkpoint = load_fitting(self._checkpoints, self._model)
        if checkpoint is not None and spec.group.device == "auto":
            require_same_device(checkpoint.shared["device"], device)
        if checkpoint is not None and config.num_passes:
            self._take_length(checkpoint.shared.get("num_steps", config.num_steps))
        self._private = (
            None if spec.privacy is None else make_private(self._task, spec.task, self._model, spec.privacy)
        )
        self._codistiller = join(
            self._model,
            forward=self._task.forward,
            **self._offers.meaning(self._task, is_custom=isinstance(spec.task, CustomTaskConfig)),
            published=self._offers.published,
            optimizer=self._optimizer,
            weight=self.num_examples,
            class_counts=None if spec.task.is_balanced else self._offers.class_counts,
            num_steps=self._config.num_steps,
            private=self._private,
            shared=self._offers.shared,
            teacher_models={
                name: self._task.make_model(task)  # type: ignore[call-arg]  # only for built-in ones
                for name, task in spec.teacher_tasks.items()
            },
        )
        if self._rank == 0 and (exchanging := self._codistiller.exchanging) is not None:
            exchanging.describe_data(digest_of_data(spec.task.data))
        seed_random_states(config.seed, reader)
        if checkpoint is not None:
            self._resume(checkpoint)
        # DDP is not involved, as all ranks copy the same weights.
        self.seeks_start: bool = (
            checkpoint is None and spec.codistillation.start == "teacher" and self._codistiller.has_teachers
        )
        """Whether training still waits for a teacher's checkpoint to start from."""
        self.seeks_mean = False
        """Whether training is over but for a mean with the teachers' last weights."""
        self.seeks_members = self._codistiller.has_global_model
        """Whether training still waits for the other members of the global model, and for their contributions."""
        is_fresh = checkpoint is None and not self.seeks_start
        self._fallback = Fallback(learner, self._codistiller) if head and config.num_steps else None
        head = head if is_fresh else None
        self._pooled_counts = None if checkpoint is None else checkpoint.shared.get("pooled_counts")
        self._tell_pooled_counts()
        sums_classes = self._summed_counts is not None and checkpoint is None
        has_work = head is not None or self._config.num_passes or sums_classes
        self._summing = self._prepare(head, sums_classes) if has_work else None
        if not config.num_steps:  # nothing but sums leaves the site
            self.seeks_members, self._codistiller.own_model_share = False, 0.0
        self._ending = Ending(learner, self._codistiller, is_lead=self.is_lead)
        self.saves_model = True
        """Whether the final model is written; if not, the caller chooses what to keep."""
        self.student: nn.Module = self._model
        if control_group is not None:
            device_ids = [device.index] if device.type == "cuda" else None
            self.student = DistributedDataParallel(self._model, device_ids=device_ids)
        self._started_s = self._saved_s = clock()
        self._saving_took_s = [0.0]
        self._meter = Meter(clock, self._codistiller.exchange_s)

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
                if self.seeks_sums or self.seeks_start or self.seeks_mean or self.seeks_members:
                    time.sleep(SEEK_INTERVAL_S)
            self.end()
            if afterwards is not None and not self._codistiller.stop_requested:
                self._optimizer.state.clear()  # the checkpoint has it, and what follows may need the memory
                afterwards()
        finally:
            self._codistiller.close()

    def another(self, spec: GroupSpec, join: Join) -> Training:
        """On every rank: a second training on the same devices."""
        return Training(spec, self._device, self._control_group, join=join)

    @property
    def codistiller(self) -> Codistiller:
        """That of the model."""
        return self._codistiller

    @property
    def is_lead(self) -> bool:
        """Whether this is rank 0."""
        return self._rank == 0

    @property
    def model(self) -> nn.Module:
        """The model being trained."""
        return self._model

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

    @property
    def seeks_sums(self) -> bool:
        """Whether training waits for sums: of the head, the length and the classes, or of the validation loss."""
        return self._summing is not None

    @property
    def is_under_way(self) -> bool:
        """Whether `advance` has more to do: training has not ended, and the ranks have not agreed to stop."""
        is_over = self._is_trained and not (self.seeks_mean or self.seeks_members)
        return (self.seeks_sums or not is_over) and not self._codistiller.stop_requested

    @property
    def _is_trained(self) -> bool:
        """Whether the last update has been made: that of the site's steps, or of the run's budget of tokens."""
        return self._step >= self._config.num_steps if self._progress is None else self._progress >= 1

    def _follow_budget(self) -> None:
        """Once the budget is spent, the length is known that the site's own model and its baseline go by."""
        if self._has_budget:
            self._progress = self._codistiller.progress
            if self._is_trained:
                self._take_length(max(1, self._step))

    def begin(self) -> None:
        """Do what comes before the first update. `run` is this, then `advance` while training `is_under_way`, then `end`."""
        if not self.seeks_sums:
            self._offer_rows()
            if (counts := self._summed_counts) is not None:
                enter_class_sum(self._codistiller, counts, adds=False)
        if (self.seeks_sums and not self.seeks_start) or self.seeks_members:
            self._report_start()
            return
        if self._is_trained:
            self._codistiller.publish()
            self._evaluate()
            # They may be missing, for example if only the checkpoints were restored from a backup.
            self._save_results()
            self.seeks_mean = self._may_take_mean
            return
        if self.seeks_start:
            self.report(StartAwaited())
            return
        self._report_start()
        if self._step > 0 and self._step % self._config.evaluation_interval_steps == 0:
            # The last process may have been killed before its event reached the node. It evaluated before it saved.
            states = random_states(self._device)
            self._evaluate()
            restore_random_states(states, self._device)

    def advance(self) -> None:
        """Make one update, and do what is due after it. These are three calls, so that others can intervene in between.

        While training waits for a teacher's checkpoint to start from, or after the last update for their last ones, this
        looks for these instead.
        """
        if self._summing is not None:
            if next(self._summing, True):
                self._summing = None
            return
        if self.seeks_members and not self._seek_members():
            return
        if self.seeks_mean:
            self._seek_mean()
            return
        if self.seeks_start:
            self._seek_start()
            return
        if (convergence := self._convergence) is not None:
            convergence.before_step(self._step, self.kept_model)
        self.compute_gradient()
        self.update()
        self.conclude_step()

    def _prepare(self, head: HeadStart | None, sums_classes: bool) -> Steps[None]:
        """The sums before the first step. The head comes first: its sums bring the members together."""
        if head is not None:
            self._take_head((yield from head.take(self._codistiller)))
        codistiller, has_company = self._codistiller, True
        if self._config.num_passes:
            num_steps, has_company = yield from choose_length(codistiller, self._spec, self._rows_and_batch)
            self._take_length(num_steps)
            if codistiller.exchanging is not None:
                codistiller.exchanging.describe_site(num_steps=num_steps)
        else:
            self._offer_rows()
        if sums_classes and (counts := self._summed_counts) is not None:
            if self._tells_classes and has_company:
                self._pooled_counts = yield from pool_class_counts(codistiller, counts)
                self._tell_pooled_counts()
            else:
                enter_class_sum(codistiller, counts, adds=head is not None and not self._tells_classes)
        self._meter = Meter(self._clock, codistiller.exchange_s)

    @functools.cached_property
    def _summed_counts(self) -> Sequence[float] | None:
        """The site's class counts, if the members have a sum of these."""
        has_sum = self._codistiller.sums.config is not None and self._codistiller.has_global_model
        return counts_to_add(self.learner) if has_sum and self._config.num_steps else None

    @property
    def _tells_classes(self) -> bool:
        exchanging = self._codistiller.exchanging
        return exchanging is not None and exchanging.wants_class_counts and not self._spec.task.is_balanced

    def _tell_pooled_counts(self) -> None:
        own, pooled = self._offers.class_counts, self._pooled_counts
        if own is not None and pooled is not None and self._tells_classes:
            tell_pooled_counts(self._codistiller, own, pooled)

    def _offer_rows(self) -> None:
        if self._codistiller.sums.config is not None and self._config.num_steps:
            offer_rows(self._codistiller, self._rows_and_batch)

    @property
    def _rows_and_batch(self) -> tuple[int, int]:
        return rows_and_batch(self._spec, self.num_examples, self._num_workers)

    def _take_length(self, num_steps: int) -> None:
        self._config = of_length(self._config, num_steps)
        self._spec = self.learner.spec = self._spec.model_copy(update={"training": self._config})

    def _take_head(self, head: Head) -> None:
        if not head.members and not self._config.num_steps:
            raise ConfigError(f"without a step, there is no model: {head.in_words}")
        self.report(TaskDescribed([*self._offers.description_lines, head.in_words]))
        if self._fallback is not None:
            self._fallback.keep_start(has_head=bool(head.members))
        self.note_replacement()
        self._evaluate()
        self._meter = Meter(self._clock, self._codistiller.exchange_s)
        if not self._config.num_steps:
            self._ending.save_head(self.kept_model, head)

    def _seek_members(self) -> bool:
        """Look for the other members of the global model. Returns whether training can begin."""
        self._codistiller.poll()
        if self._codistiller.is_held or self._codistiller.stop_requested:
            return False
        self.seeks_members = False
        self._step = self._codistiller.skip_published_steps()
        if not self._has_budget:
            self._step = min(self._step, self._config.num_steps)
        self._follow_budget()
        self._meter = Meter(self._clock, self._codistiller.exchange_s)
        self.seeks_mean = self._is_trained
        return True

    def _seek_start(self) -> None:
        start_step = self._codistiller.start_from_teacher(last_step=self._config.num_steps - 1)
        if start_step is None:
            return
        self.seeks_start = False
        self._step = start_step
        if self._average is not None:
            self._average = MovingAverage(self._model, self._config.average_decay)
        self._started_s = self._clock()
        self._meter = Meter(self._clock, self._codistiller.exchange_s)
        self._report_start()

    @property
    def _may_take_mean(self) -> bool:
        # A moving average is kept in place of the weights that the mean would be taken of.
        return self._config.average_decay == 0 and self._codistiller.may_take_final_mean

    def _seek_mean(self) -> None:
        is_taken = self._codistiller.try_final_mean(self._ending.measure_held_out_loss)
        if is_taken is None:
            return
        self.seeks_mean = False
        if is_taken:
            if not self._codistiller.has_global_model:  # which its members' frames hold
                self._saved_step = 0  # the checkpoint has other weights
            self._evaluate()
            self._save_results()
        if self._codistiller.has_global_model and (convergence := self._convergence) is not None:
            self._summing = None if self._codistiller.stop_requested else self._judge_together(convergence)

    def _judge_together(self, convergence: Convergence) -> Steps[None]:
        """The sums after the last step of a global model."""
        yield from convergence.judge_together(self.model)
        if self._fallback is not None:
            yield from self._fallback.judge_together()

    @functools.cached_property
    def _convergence(self) -> Convergence | None:
        """Only with `[sums]`, and if the steps are planned. It is first needed once the length is known."""
        if self._codistiller.sums.config is None or self._has_budget:
            return None
        return Convergence(self.learner, self._codistiller)

    def note_replacement(self) -> None:
        """An arm has given the model other weights, which are no step of this training: its average begins anew."""
        if self._average is not None:
            self._average.restart()

    def conclude_step(self) -> None:
        """Do what is due after an update: average, publish, report, evaluate, save."""
        config = self._config
        if self._average is not None:
            self._average.update()  # also with what an arm has made of the model since the update
        is_last = self._is_trained
        if is_last:
            self._refuse_divergence()
            self._codistiller.publish()
        if is_last or self._step % config.report_interval_steps == 0:
            self._report_progress()
        if is_last or self._step % config.evaluation_interval_steps == 0:
            self._evaluate()
        if is_last and not self._codistiller.has_global_model:
            self._save_results()
            if self._convergence is not None:
                self._convergence.judge_alone(self.kept_model)
        if is_last or (self._step % config.checkpoint_interval_steps == 0 and self._may_save()):
            self._save_checkpoint()
        self.seeks_mean = is_last and (self._may_take_mean or self._codistiller.has_global_model)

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

    def _save_results(self) -> None:
        if self.saves_model:
            self._ending.save_results(self.kept_model)

    def end(self) -> None:
        """Do what comes after the last update of this process."""
        self._save_checkpoint()
        lacks_model = self._codistiller.has_global_model and (self.seeks_mean or self.seeks_members)
        finished = self._is_trained and not (lacks_model or self.seeks_sums)
        if finished and self.saves_model and self._fallback is not None:
            self._keep_better(self._fallback)
        exchange_s = self._codistiller.exchange_s
        self.report(TrainingEnded(self._step, finished, exchange_s, self._duration_s))

    def _keep_better(self, fallback: Fallback) -> None:
        """Save the head from sums in place of the trained model, if the steps have not improved on it."""
        if not self._codistiller.has_global_model:
            fallback.judge_alone(self.kept_model)
        if fallback.conclude():
            self._average = None  # it is of the steps, too
            self._evaluate()
            self._ending.save_results(self.kept_model, has_steps=False)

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
                self._num_workers,
                self._device.type,
                precision,
                num_frozen=sum(own.numel() for own in self._model.parameters() if not own.requires_grad),
            )
        )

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
                logits, state = self._task.forward(self.student, inputs, self._state)
                corrected = self._codistiller.correct(logits)
                loss = self._task.loss(corrected, targets)
                distillation = self._codistiller.loss(logits, inputs, targets)
            self._state = map_tensors(Tensor.detach, state)
            losses.append(loss.detach())
            if (distillation_loss := self._codistiller.last_distillation_loss) is not None:
                distillation_losses.append(distillation_loss)
            return self._smoothing.smooth(loss, corrected, targets) + distillation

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
            self._optimizer, self._config, self._step, num_workers=self._num_workers, progress=self._progress
        )
        self._optimizer.step()
        self._codistiller.step(is_last=self._step + 1 == self._config.num_steps)
        self._step += 1
        self._follow_budget()

    def _report_progress(self) -> None:
        if self._rank != 0:
            return
        self.report(self._meter.measure(self._step, self._rate, self._codistiller.exchange_s))

    def _evaluate(self) -> None:
        """Evaluate on rank 0, while the other ranks go on to the next all-reduce."""
        if self._rank != 0:
            return
        start_s = self._clock()
        evaluation = self.evaluate(self.kept_model)
        self._codistiller.note_held_out_loss(evaluation.loss)
        metrics = evaluation.metrics
        if self._average is not None:
            metrics = metrics | {"unaveraged_loss": self.evaluate(self._model).loss}
        if self._measures_diversity and (teachers := self._codistiller.teacher_models):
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
            "device": self._device.type,
            "num_steps": self._config.num_steps,
            "pooled_counts": self._pooled_counts,
        }
        own = {
            "task": self._task.state_dict(),
            "state": self._state,
            "smoothing": self._smoothing.state_dict(),
            "codistiller": self._codistiller.state_dict(),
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
                f"{self._model_path.with_name(CONFIG_FILE)}"
            )

    def _resume(self, checkpoint: TrainingCheckpoint) -> None:
        self._step = self._saved_step = checkpoint.step
        restore_weights(self._model, checkpoint.shared["model"], keeps_frozen=self._offers.published == "all")
        self._optimizer.load_state_dict(checkpoint.shared["optimizer"])
        self._earlier_s = checkpoint.shared["duration_s"]
        if self._average is not None and checkpoint.shared["average"] is not None:
            self._average.load_state_dict(checkpoint.shared["average"])
        self._task.load_state_dict(checkpoint.own["task"])
        self._state = map_tensors(lambda tensor: tensor.to(self._device), checkpoint.own["state"])
        self._smoothing.load_state_dict(checkpoint.own["smoothing"], self._device)
        self._codistiller.load_state_dict(checkpoint.own["codistiller"])
        restore_random_states(checkpoint.own["random"], self._device)
