"""Codistillation as a training loop sees it: one loss term, and one call after each update.

    loss = criterion(logits, targets) + codistiller.loss(logits, inputs, targets)
    loss.backward(); optimizer.step()
    codistiller.step()

This is Algorithm 1 of Anil et al. 2018: after burn-in, the student also learns to agree with the mean prediction of its
neighbours' last checkpoints. Unless `wait_s` is set, nothing here waits for a neighbour: snapshots are copied and
decoded checkpoints are swapped in, by every rank of the group at the same step.
"""

from __future__ import annotations

import atexit
import contextlib
import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any, Self

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checks.registry import checks_of_training
from p2pcodistill.core.codistill.finalization import Finalizer, FinalModelHandler
from p2pcodistill.core.codistill.loop_end import LoopEnd
from p2pcodistill.core.codistill.loop_errors import LoopErrors
from p2pcodistill.core.codistill.metrics import MetricsCollector
from p2pcodistill.core.codistill.reporter import StepReporter
from p2pcodistill.core.codistill.schedule import Schedule, follower_of
from p2pcodistill.core.codistill.state_dict import StateDictHandler
from p2pcodistill.core.codistill.training_log import Number, TimeLog, to_float
from p2pcodistill.core.codistill.wiring import CodistillerComponents, CodistillerOptions
from p2pcodistill.core.codistill.write_retries import WriteRetries
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed import preemption
from p2pcodistill.core.distributed.gpu_memory import note_update
from p2pcodistill.core.losses.head_logits import HeadLogits
from p2pcodistill.core.models.cuda_graphs import preserving_graph_outputs
from p2pcodistill.core.models.garbage import without_collections
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.base import Evaluate, unmeasured
from p2pcodistill.core.teachers.schedule import agreement_is_due
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import Evaluated, MetricsLogged, StepsCounted
from p2pcodistill.errors import ConfigError

POLL_S = 0.01
"""The initial polling interval of a site that waits for other members."""
_POLL_GROWTH = 1.05
"""The interval grows by this factor. A wait then ends at most 5% late, and leaves the GIL to the background threads."""
_MAX_POLL_S = 0.1


class CoreCodistiller:
    """One student's side of codistillation. `p2pcodistill.Codistiller` adds the methods of the features.

    It counts the updates, and calls its `CodistillerComponents` in the right order. The `options` are those of
    `CodistillerOptions`.
    """

    _is_compared = False

    def __init__(self, model: nn.Module | ModelPart, config: CodistillationConfig, **options: Any) -> None:
        given = CodistillerOptions(**options)
        self._exchange, self._run, self._sleep = given.exchange, given.run, given.sleep
        self._end_update = given.end_update or (lambda: None)
        self._num_steps = 0
        self._metrics = MetricsCollector(given.exchange)
        self._has_ended = False
        self._loop_errors = LoopErrors()
        self.exchange_s = 0.0
        """Seconds that the training thread has spent on the exchange: averaging, copying snapshots, agreeing, swapping
        teachers."""
        # The script's `make_teacher` may leave whole models behind as garbage.
        with contextlib.nullcontext() if given.make_teacher else without_collections():
            self._parts = parts = CodistillerComponents(
                model, config, given, self.report, self.has_stop_request
            )
        self._collaboration, self._strategies = parts.collaboration, parts.strategies
        self._teaching = parts.teaching
        self._progress, self._stop_vote, self._ranks = parts.progress, parts.stop_vote, parts.context.ranks
        self._checks, self._start, self._stopwatch = parts.checks, parts.start, parts.stopwatch
        self.context = context = parts.context
        """The `Context` that the strategies get."""
        self.batches = parts.batches
        """For trainers: routes the batches that are passed to `loss`."""
        self.times = TimeLog(self._stopwatch, self.report, given.clock)
        """For trainers: reports the time spent on each activity to the node."""
        self.reporter = StepReporter(context, self._collaboration, self._progress, self._planned_steps)
        """For trainers: reports the loop's steps, speed and losses to the node."""
        self.validations = self.reporter.validations
        """For trainers: the record of the site's validations."""
        has_budget = bool(self._progress.budget_tokens)
        self._checks.extend(
            checks_of_training(
                context, self._teaching, self.validations, distils=self.distils, has_budget=has_budget
            )
        )
        self.write_retries = WriteRetries(context.warn, self.has_stop_request, given.sleep)
        """For trainers: retries writes that fail at the end of the run."""
        conclusion = self._make_conclusion()
        self.ending = Finalizer(
            context,
            self._collaboration,
            self._strategies,
            self.validations,
            self._publish,
            conclusion,
            is_connected=self.is_connected,
            is_compared=self._is_compared,
        )
        """For trainers: selects, saves and tests the final model in `finish`."""
        self._loop_end = LoopEnd(
            parts,
            self._loop_errors,
            self.ending,
            self.validations,
            self.write_retries,
            has_to_train=self.is_connected and not conclusion.only_tests,
            may_only_teach=self._may_only_teach,
        )
        self._collaboration.before_replacing = self.ending.save_replaced
        self._collaboration.save_uncontributed = lambda: conclusion.save_uncontributed(self._num_steps)
        self._state_dicts = StateDictHandler(
            given.run, self._ranks, self._collaboration, self.ending, self._strategies, given.strategies
        )
        self._note_progress()

    def _note_progress(self, *, is_last: bool = False) -> None:
        self.ending.note_progress(
            self._num_steps, self._loop_end.done_share(self._num_steps), is_last=is_last
        )

    @property
    def _may_only_teach(self) -> bool:
        """Whether calling `finish` without any update means that this site only acts as a teacher."""
        return self.is_connected

    def _make_conclusion(self) -> FinalModelHandler:
        return FinalModelHandler()

    def __deepcopy__(self, memo: Any) -> Self:
        """Return the same codistiller, so that a module that holds it can be copied. The copy of the module is not trained,
        and the connection to the node cannot be copied."""
        return self

    @property
    def distils(self) -> bool:
        """Whether the site's configuration makes this student learn from the predictions of its teachers."""
        return self._collaboration.distils

    @property
    def num_steps(self) -> int:
        """The number of optimizer steps completed so far."""
        return self._num_steps

    @property
    def progress(self) -> float:
        """The completed fraction of the run, from 0 to 1, and the same on every rank. Base the learning rate
        schedule on it, and train until it is 1.

        For a global model with a token budget, it counts the tokens of all members, so it jumps when a site joins
        late or reconnects. Otherwise, it is the fraction of the `num_tokens` or `num_steps` passed to `join` that
        this site has completed.

        Raises:
            ConfigError: The length of the run is unknown.
        """
        if (of_all := self._collaboration.progress) is not None:
            return of_all
        return self._progress.done_share(self._num_steps)

    @property
    def has_budget(self) -> bool:
        """Whether the length of the run is a token budget rather than a number of steps."""
        return self._loop_end.has_budget

    @property
    def is_connected(self) -> bool:
        """Whether the script is connected to a node. If not, it trains locally."""
        return self._exchange is not None

    @property
    def has_teachers(self) -> bool:
        """Whether this student is meant to have teachers at any time."""
        return bool(self.context.teachers.teachers)

    @property
    def stop_requested(self) -> bool:
        """Whether the loop should save a training checkpoint and exit now, because of SIGTERM or a request from the
        node.

        It becomes True after the same step on every rank.
        """
        return self._stop_vote.is_carried

    @property
    def is_held(self) -> bool:
        """Whether the site has to wait for other sites. `step` and `finish` do that by themselves."""
        return (self._collaboration.is_held or self.ending.is_running) and not self.stop_requested

    @property
    def teacher_versions(self) -> dict[str, Version]:
        """The `(incarnation, step)` of each teacher's loaded checkpoint, by site name, and the same on every rank.

        The incarnation identifies one launch of that site's ranks.
        """
        return self.context.teachers.versions

    @property
    def teacher_staleness_steps(self) -> dict[str, int]:
        """For each teacher, how many steps its loaded checkpoint is behind the newest one that its site has
        announced.

        It is the same on every rank.
        """
        return dict(self.context.limits.staleness_steps)

    @property
    def teacher_models(self) -> dict[str, nn.Module]:
        """The loaded teachers by site name, as models in eval mode. You may run them, but must not modify them.

        It is empty if the sites exchange predictions on shared examples instead of weights. A neighbour that is only
        used for averaging gets device memory when you first read this property. If its model is sent in fragments,
        read the property on every rank.
        """
        if not self._parts.exchanges_weights:
            return {}
        return self.context.teachers.models(self.context.teachers.versions)

    @property
    def teacher_weights(self) -> dict[str, float]:
        """The weight of each teacher in the next step, by site name. The weights sum to 1, and are the same on every
        rank.

        They do not reflect burn-in, the ramp-up of the distillation loss, or teachers that the gate excludes from a
        single batch.
        """
        return self._teaching.teacher_weights(self._num_steps)

    @property
    def num_running_teachers(self) -> int:
        """How many teachers' forward passes the next update computes; hardly any during burn-in. The same on every rank."""
        return self.batches.num_running_teachers(self._num_steps)

    @property
    def num_tokens(self) -> int:
        """The number of tokens that this site has trained on, as counted by `step`. For data without tokens, it
        counts examples."""
        return self._progress.num_tokens

    @property
    def counts_tokens(self) -> bool:
        """Whether `step` has been passed `num_tokens`, or `loss` has been passed the logits of sequences."""
        return self._progress.counts_sequences

    @property
    def last_distillation_loss(self) -> Tensor | None:
        """The distillation loss of the last batch, unweighted and detached; None during burn-in and without
        teachers."""
        return self._teaching.last_loss

    def loss(
        self,
        logits: Tensor | HeadLogits | None,
        inputs: Any,
        targets: Any = None,
        *,
        mask: Tensor | None = None,
    ) -> Tensor:
        """Return the weighted distillation loss of this batch, to be added to your training loss.

        This runs the teachers' forward passes, under the current autocast. The first call also checks that a teacher
        can run on the batch. If the sites exchange predictions on shared examples, it runs the student on some of
        those examples instead, and compares it with the teachers' predictions there.

        If you did not pass `validate` to `join`, also call this on validation batches under `torch.no_grad()`,
        because the distillation weights are fitted on them. With a sharded model, every rank must do so. Do not call
        it on test data before training has ended.

        The call is optional with a global model. Without it, the site does not distil from members that have left
        the run.

        Args:
            logits: The model's outputs, as described by `outputs` and `class_axis` in `join`. With a fused loss that
                never materialises logits, pass `HeadLogits`. With a global model, it may be None; the call then only
                counts `targets` as tokens. With `outputs="none"` and no `criterion`, it may be anything.
            inputs: The batch's inputs, which are passed to the teachers through the `forward` of `join`.
            targets: The batch's targets, as the `criterion` of `join` takes them. With them, the gate compares each
                teacher's loss on this batch with the student's. Without them, it only excludes teachers whose
                predictions are not finite.
            mask: True or 1 at the positions to include, for example to exclude padding. Its shape is that of
                `logits` without the class dimension. Multi-label and regression outputs may also be masked per
                element. By default, all positions count equally.

        Returns:
            A float32 scalar, which includes the losses of any custom `strategies`. The distillation term is 0 during
            burn-in and while no teacher is loaded. With gradients disabled, as in validation, the whole result is 0.

        Raises:
            ConfigError: `logits` is not a tensor, or a teacher cannot be run on the batch or compared with the
                student.
            ValueError: `mask` has the wrong shape.

        Examples:
            ```python
            logits = model(input_ids)
            loss = criterion(logits, labels) + codistiller.loss(logits, input_ids, labels, mask=labels != -100)
            ```
        """
        if not self._num_steps and torch.is_grad_enabled():
            self._collaboration.attempt.expect_update()
        if torch.is_grad_enabled():
            self.context.observer.before_backward()
        with self._in_call():
            return self.batches.loss(logits, inputs, targets, mask, self._num_steps)

    def step(self, *, is_last: bool = False, num_tokens: int | None = None) -> None:
        """Advance the codistiller by one step. Call it on every rank, after every `optimizer.step()`.

        When an exchange is due, it publishes a snapshot of the weights and loads newer teachers, or takes the outer
        step of the global model. It may modify the model's weights in place, and may block to wait for other sites.

        Args:
            is_last: Whether this was the last optimizer step. With averaging, passing it saves sending one more
                checkpoint that only marks the end of training.
            num_tokens: The number of tokens (or examples) in this step, summed over the site's ranks; pass the same
                value on every rank. It counts towards `progress`, and towards the site's weight under an outer
                optimizer. The default is the number of predictions passed to `loss` on this rank, times the number
                of ranks.

        Raises:
            ConfigError: The model is wrapped by Opacus, or the run has a token budget and the tokens cannot be
                counted.
        """
        self._check_call("step")
        with self._in_call():
            self._step(num_tokens, is_last=is_last)
        self._end_update()

    @contextlib.contextmanager
    def _in_call(self) -> Iterator[None]:
        """The context for each of the script's calls in which a model may run."""
        with self._parts.tensors, preserving_graph_outputs(self.context.teachers.device):
            yield

    def _step(self, num_tokens: int | None, *, is_last: bool) -> None:
        note_update(self.context.teachers.device, self._num_steps + 1)
        self._stopwatch.switch("training")
        self.reporter.begin()
        self._num_steps += 1
        self._metrics.after_update(self._teaching.last_loss)
        self._loop_errors.note_step()
        self.ending.note_update()
        num_tokens = self._progress.end_update(num_tokens, self._ranks)
        for check in self._checks:
            check.after_update(self._num_steps)
        self.context.observer.after_step()
        self._start.after_update()
        may_agree = self._ranks.world_size == 1 or agreement_is_due(self.context.config, self._num_steps)
        self.context.teachers.follow_local()
        self.context.validator.after_update(
            self._num_steps, may_agree=self.batches.needs_validator and may_agree
        )
        for strategy in self._strategies:
            strategy.after_update(self._num_steps)
        if self.is_connected:
            self._stop_vote.after_step(self._num_steps)
        with self._stopwatch.doing("exchanges"):
            self.exchange_s += self._collaboration.step(self._num_steps, num_tokens, is_last=is_last)
        self._note_state()
        if self.is_held:
            start_s = time.perf_counter()
            self.wait()
            self.exchange_s += time.perf_counter() - start_s
        if self.context.fit is not None and not (is_last or self.stop_requested):
            self.context.fit.after_step(self._num_steps)
        self._note_progress(is_last=is_last)
        validator = self.context.validator
        # With a sharded model, an error in `validate` ends the job. So it is only used for the learning curve if it would be
        # called anyway.
        may_validate = validator.is_scripts and (
            self.ending.needs_validate or not validator.bank.student.is_sharded
        )
        self.reporter.after_update(
            self._num_steps,
            self.exchange_s,
            is_last=is_last,
            may_validate=may_validate and not self.stop_requested,
        )
        self.context.teachers.rest()
        self._stop_vote.before_script()
        for check in self._checks:
            check.before_update()

    def _note_state(self) -> None:
        """Switch the stopwatch to the present activity. Time after the end of training is not counted for the run."""
        self._stopwatch.switch("waiting" if self.is_held else None if self._has_ended else "training")
        self.times.report_if_due(self._num_steps)

    def _planned_steps(self) -> int:
        return 0 if self.has_budget else self._progress.planned_steps

    def updates(
        self, schedule: Schedule | None = None, *, schedule_steps: int | None = None
    ) -> Iterator[int]:
        """Iterate over the optimizer steps of the run, and set the learning rates from `progress` before each.

        Use it on every rank in place of `range(num_steps)`. The loop's body takes one optimizer step and calls
        `step`. The iteration ends when `progress` is 1 or `stop_requested` is set. After a restart, it continues
        from the run's current position (see `skip_published_steps`).

        Args:
            schedule: A function that maps the progress, from 0 to 1, to a factor for the initial learning rates of
                the optimizers passed to `join`. You can also pass a PyTorch learning rate scheduler or a list of
                them, which your script must then not step itself.
            schedule_steps: The number of steps that the schedulers were built for; by default, the `num_steps` of
                `join`. The schedule is stretched over the run, however many steps this site takes.

        Returns:
            An iterator over this site's step numbers, starting at `num_steps`.

        Raises:
            ConfigError: The length of the run is unknown, or the schedule cannot be driven by the progress.

        Examples:
            ```python
            for step in codistiller.updates(lambda progress: min(20 * progress, 1 - progress)):
                model(inputs, targets).loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                codistiller.step(num_tokens=targets.numel())
            ```
        """
        length_steps = self._progress.planned_steps if schedule_steps is None else schedule_steps
        follow = follower_of(schedule, self._parts.optimizers, length_steps)
        if callable(schedule) and (why := self._parts.peak_rates.recover()):
            self.context.warn(why)
        while True:
            step = self.skip_published_steps()
            if self.stop_requested or (progress := self.progress) >= 1:
                return
            follow(progress)
            yield step

    def _check_call(self, method: str) -> None:
        """A subclass raises ConfigError here if `method`, which reads or changes the weights, must not be called now."""

    def poll(self) -> None:
        """Check once for the data that the site is waiting for. Call it on every rank while the site `is_held`."""
        with self._in_call():
            if self.ending.is_running:
                with self._stopwatch.doing("exchanges"):
                    self.ending.poll()
            elif self._collaboration.is_held:
                self._start.before_poll()
                for check in self._checks:
                    check.before_poll()
                self._collaboration.poll()
                for check in self._checks:
                    check.before_update()
                if not self.is_held:
                    self._start.after_wait()
            else:
                return
        self._note_state()

    def wait(self) -> None:
        """Block until this site no longer has to wait for other sites. Call it on every rank.

        `step` and `finish` wait by themselves, so the call is optional. Before the first step, it loads the other
        members' contributions to the global model. Otherwise, the first `step` loads them, and adds the updates that
        were made until then, unless these repeat earlier training.
        """
        self.poll()
        pause_s = POLL_S
        while self.is_held and self._sleep is not None:
            self._sleep(pause_s)
            pause_s = min(_POLL_GROWTH * pause_s, _MAX_POLL_S)
            self.poll()

    def skip_published_steps(self) -> int:
        """After a restart, skip the steps that this site has already contributed to the global model.

        Call it on every rank. It calls `wait`, and then advances `num_steps` to the last contributed step if the
        training checkpoint is older than that.

        Returns:
            The new `num_steps`, from which the loop should continue.
        """
        if self.is_held:
            self.wait()
        if self._collaboration.published_steps > self._num_steps:
            self._count_from(self._collaboration.published_steps)
        return self._num_steps

    def finish(self, evaluate: Evaluate = unmeasured, *, has_trainer: bool = False) -> None:
        """End the training, and load the site's final weights into the model. Call it on every rank after the last
        step, in every training mode.

        It publishes the last weights to the other sites. With a node, it also saves the final model in the run
        folder, for `load_weights`. Save or evaluate the model yourself only after this call, because it may change
        the weights.

        With a global model, it waits for the other members and loads the final global model. It calls `eval` on a
        schedule-free optimizer, and no `step` may follow. With averaging, it tries one final average with the
        neighbours and publishes the result, or reports why it cannot.

        Updates since the last `step` go into the global model, too. Weights with other changes, such as a restored best
        epoch, are saved as `replaced-model.safetensors` before the global model replaces them.

        After a stop request, it waits for nobody, and only saves a final model if all steps are complete. If it is
        called in a `finally` or `except` clause for an exception other than `StopIteration`, before the declared
        number of steps, it acts like `close`, and the run is not finished. In both cases, weights that would
        otherwise be lost are saved as `interrupted-model.safetensors`.

        A script that declares no length and calls this without any step only acts as a teacher: it publishes its
        model unchanged, and learns from nobody. This does not apply after a stop request, or with `only_tests`,
        `[sums]` or a global model.

        If the site has used `validate`, or if this call changes the weights, the final model's validation loss is
        logged, unless the script has already logged one for these weights.

        Once it returns, the run is finished, and the node does not restart a script that fails later. If the script
        does not call `close`, that is called when the process exits.

        Args:
            evaluate: A function without arguments that returns the model's current validation loss, to be used
                instead of `validate`. With it, the site also reports members that make the global model much worse
                on its data. A metric for which higher is better is detected and ignored.
            has_trainer: Internal. Set by the integrations with trainers, which save their checkpoints before the
                final model is written.

        Raises:
            ConfigError: The script has declared a number of steps, but has taken none.
        """
        if self._loop_end.find_failure():
            self.close()
            return
        self._check_call("finish")
        if not self._collaboration.has_start:  # there has been no update
            self.poll()
        self._loop_end.confirm(self._num_steps, self.wait, lambda: self.is_held)
        self.ending.begin(evaluate, self._num_steps, has_trainer=has_trainer)
        try:
            self.wait()
        except BaseException as error:
            self.ending.save_after_error(self._num_steps, type(error).__name__)
            raise
        self.context.observer.release()
        self._loop_end.note_finish()

    def close_at_exit(self) -> None:
        """The `atexit` handler. It calls `close` if the script has called `finish` or has stopped for SIGTERM, and has not
        raised an exception since."""
        if hasattr(sys, "last_value"):
            return
        if self._loop_end.closes_at_exit:
            self.close()
        elif not self.stop_requested:
            self.report(StepsCounted(self._num_steps, 0.0, 0.0, 0.0))
            self.validations.settle(self._num_steps)

    def start_from_teacher(self, *, last_step: int) -> int | None:
        """Initialise the model from a teacher's newest checkpoint. Call it on every rank, before the first step.

        With several teachers, it takes the one with the median step. The call does not block. You have to reset the
        optimizer and anything else that depends on the weights.

        Args:
            last_step: An upper bound for the step from which training continues.

        Returns:
            The checkpoint's step, capped at `last_step`, which becomes `num_steps`. None if no checkpoint has
            arrived yet; then try again, unless `stop_requested` is set.

        Raises:
            ConfigError: The sites exchange predictions on shared examples instead of weights.
        """
        if not self._parts.exchanges_weights:
            raise ConfigError(
                "a student with shared examples has no neighbour's weights to start from: train it from its own"
            )
        step = self._collaboration.start_from_teacher(self._num_steps, last_step=last_step)
        if step is None:
            self._end_update()  # nothing else would let virtual time pass before the next try
        else:
            self._start.stop_watching()
            self._count_from(step)
        return step

    def plan_steps(self, num_steps: int | None) -> None:
        """Declare the length of the run if it only becomes known after `join`, and again whenever it changes.

        A length that was passed to `join` takes precedence.

        Args:
            num_steps: The total number of optimizer steps that this site will take, or None if it is unknown.
        """
        self._progress.plan(num_steps)
        self._collaboration.plan_steps(self._planned_steps())
        self._note_progress()

    def _count_from(self, step: int) -> None:
        self._num_steps = step
        self._note_progress()
        self.reporter.count_from(step, self.exchange_s)

    def note_held_out_loss(self, loss: Number) -> None:
        """Give the student's validation loss to the gate, which uses it to exclude teachers that would do harm.

        Only rank 0's value is used. Without it, a teacher that predicts classes only has to beat guessing, because
        the student's loss on training batches may reflect memorisation.

        Args:
            loss: A number or a scalar tensor, in the unit of the `criterion` of `join`. A value that is not finite
                is ignored.
        """
        if self.is_connected and not self.context.validator.is_asking:
            self._collaboration.note_held_out_loss(to_float(loss))

    def reset_state(self) -> None:
        """Reset the recurrent state of all teachers. Call it where you reset the student's, as after a document or
        an epoch."""
        for name in self.context.teachers.teachers:
            self.context.teachers.runner.forget_state(name)

    def publish(self, *, has_changed: bool = False) -> None:
        """Publish the final weights at the end of training, unless `step` has just done so. `finish` does this for
        you.

        With `published_average_decay`, the moving average of the weights is published. Nothing is published if
        training was stopped during burn-in, because such an early model would harm the sites that distil from it.
        With a sharded model, call it on every rank.

        Args:
            has_changed: Publish in any case, because the weights have changed since the last `step`, for example by
                loading the best checkpoint.
        """
        if has_changed:
            self.validations.note_change()
        with self._in_call():
            self._publish(has_changed)

    def _publish(self, has_changed: bool) -> None:
        if not (self._has_ended or self.stop_requested):
            for check in self._checks:
                check.after_training(self._num_steps)
        self._has_ended = True
        with self._stopwatch.doing("exchanges"):
            self.exchange_s += self._collaboration.publish_last(self._num_steps, has_changed=has_changed)

    @property
    def may_take_final_mean(self) -> bool:
        """Whether the final average may still change the student."""
        return self.ending.may_combine

    def has_stop_request(self) -> bool:
        """Check for a stop request after training has ended. This also serves as a heartbeat to the node.

        Returns:
            Whether the node or SIGTERM has asked this rank to stop.
        """
        if self._exchange is None:
            return False
        return self._exchange.inbox().stop_requested or preemption.is_signalled()

    def votes_to_stop(self) -> bool:
        """After `finish`, on every rank: vote on stopping further work, such as the site's own model.

        Returns:
            Whether any rank has a stop request. `stop_requested` stays as it is, so a script still saves its finished model.
        """
        return self._stop_vote.poll_after_training()

    def report(self, event: Event) -> None:
        """Add an event to the site's log. Does nothing on ranks other than 0 and without a node.

        Args:
            event: One of `telemetry.training_events`.
        """
        self._metrics.note_event(event)
        if self._exchange is not None:
            self._exchange.report(event)

    def log(self, *, loss: Number | None = None, val_loss: Number | None = None, **metrics: Number) -> None:
        """Record your loop's losses and metrics for the node's live view and for reports. Call it after any step, as
        often as you like.

        Only rank 0's values are used. Without a node, nothing is recorded.

        Args:
            loss: The training loss since the last call that passed one.
            val_loss: The validation loss. Unless you passed a `criterion` to `join`, the gate uses it too (see
                `note_held_out_loss`), so it should be the mean cross-entropy per prediction in nats, or the mean
                squared error for regression. A metric for which higher is better is detected, and not used for
                decisions.
            **metrics: Other validation metrics, by name, with or without `val_loss`. They decide nothing. To see them
                in the tables of a simulation, log them for the final model, after `finish()`. Without
                `val_loss`, they are never published on a card.

        Examples:
            ```python
            codistiller.log(loss=loss, val_loss=val_loss, accuracy=accuracy)
            ```
        """
        if self.context.validator.is_asking:
            return
        if self._exchange is not None and self._ranks.rank == 0:
            self.reporter.add_losses(self._num_steps, self.exchange_s, loss, self._teaching.last_loss)
        if not self.is_connected:
            return
        named = {name: to_float(value) for name, value in metrics.items() if self._ranks.rank == 0}
        if val_loss is not None:
            self.validations.add(Evaluated(self._num_steps, to_float(val_loss), 0.0, named))
        elif named:
            self.validations.add_metrics(MetricsLogged(self._num_steps, named))

    def metrics(self) -> dict[str, float]:
        """The latest metrics of the federated training, as a flat dictionary of numbers for any logger.

        It uses no collective and does not synchronize with the GPU, so any rank may call it alone, at any time, also
        without a node. Log it on rank 0, which is the only rank that knows the traffic and the totals of earlier launches.

        Returns:
            Those of `distillation_loss`, `teacher_weight/NAME`, `teacher_staleness_steps/NAME`, `averaging_steps`,
            `outer_steps`, `sent_bytes`, `received_bytes` and `waiting_seconds` that apply to the training mode. The keys
            contain the neighbours' names.

        Examples:
            ```python
            wandb.log(codistiller.metrics())
            ```
        """
        return self._metrics.read(self._parts, self._num_steps)

    def state_dict(self, *, sharded: bool = False) -> dict[str, Any]:
        """Return this rank's state, to be saved with the model and the optimizer in a training checkpoint.

        It works with `torch.save` and with `torch.distributed.checkpoint`. With the latter, each rank writes the
        shards of the global model that it owns. With `torch.save`, rank 0 gathers all shards, so it is enough to
        save on rank 0.

        Args:
            sharded: Never gather the shards on rank 0. Every rank must then save its own state, together with the
                model's current weights.

        Returns:
            A dictionary of plain data and tensors. Some tensors are not copies, so save it before the next step. It
            does not contain the teachers' weights, which the node stores.

        Examples:
            ```python
            parts = {"model": model, "optimizer": optimizer, "codistiller": codistiller}
            torch.save({name: part.state_dict() for name, part in parts.items()}, path)
            ```
        """
        self._check_call("state_dict")
        self.reporter.note_state_kept()
        counts = {"num_steps": self._num_steps, "num_tokens": self.num_tokens, "exchange_s": self.exchange_s}
        return self._state_dicts.save(counts | self._extra_entries(), sharded=sharded)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved state. Call it on every rank at the same point.

        It blocks until the other sites' checkpoints that the node has stored are loaded.

        Args:
            state: What `state_dict` returned on this rank or on rank 0.

        Raises:
            GroupError: The ranks' states are from different steps, which would deadlock at the end of training.
            ValueError: This launch has already published a later step, and other sites reject older checkpoints than
                they have.
        """
        entries, is_same_run = self._state_dicts.open(state)
        self.exchange_s, self._progress.num_tokens = entries["exchange_s"], entries.get("num_tokens", 0)
        self._count_from(entries["num_steps"])
        self.reporter.note_state_kept()
        self._load_extra_entries(entries if is_same_run else {})
        self._state_dicts.load(entries, is_same_run=is_same_run)
        if self._collaboration.has_start:
            self._start.after_resuming()

    def _extra_entries(self) -> dict[str, Any]:
        """Return the entries that a subclass adds to `state_dict`."""
        return {}

    def _load_extra_entries(self, state: Mapping[str, Any]) -> None:
        """Load the entries of `_extra_entries`. `state` is empty if it is from another run."""

    def close(self) -> None:
        """Send what is still queued, and disconnect from the node. It is safe to call twice.

        If an exception has ended the loop before `finish` returned, this saves the weights as
        `interrupted-model.safetensors`, and reports the run as unfinished.
        """
        atexit.unregister(self.close_at_exit)
        self._start.stop_watching()
        has_failed = self._loop_end.close(self._num_steps)
        self._collaboration.close()
        self.context.observer.close()
        self.times.stop(self._num_steps)
        if self._exchange is not None:
            is_finished = self.ending.is_finished or (self.ending.is_over and not has_failed)
            self.reporter.end(self._num_steps, self.exchange_s, is_finished=is_finished)
            self._exchange.close()
            preemption.stop_listening()
