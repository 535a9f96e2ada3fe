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
import os
import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any, Self

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checks.registry import checks_of_training
from p2pcodistill.core.codistill.finalization import Finalizer, FinalModelHandler
from p2pcodistill.core.codistill.loop_errors import LoopError, LoopErrors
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
from p2pcodistill.core.telemetry.training_events import Evaluated, LoopEnded, StepsCounted
from p2pcodistill.errors import ConfigError

POLL_S = 0.01
"""How often a site that waits for other members looks for their contributions, at first."""
_POLL_GROWTH = 1.05
"""A wait then ends a twentieth late at most, and leaves the interpreter to the threads that it waits for."""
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
        self._num_steps = 0
        self._has_ended = False
        self._failure: LoopError | None = None
        self.loop_errors = LoopErrors()
        """For `join`: finds the exception that has ended the loop."""
        self._pid = os.getpid()
        self._finished_in: int | None = None  # the process that has called `finish`
        self.exchange_s = 0.0
        """Seconds that the training thread has spent on the exchange: averaging, copying snapshots, agreeing, swapping
        teachers."""
        # The script's `make_teacher` may leave whole models behind as garbage.
        with contextlib.nullcontext() if given.make_teacher else without_collections():
            self._parts = parts = CodistillerComponents(model, config, given, self.report, self.hears_stop)
        self._collaboration, self._strategies = parts.collaboration, parts.strategies
        self._teaching = parts.teaching
        self._progress, self._stop_vote, self._ranks = parts.progress, parts.stop_vote, parts.context.ranks
        self._checks, self._start, self._stopwatch = parts.checks, parts.start, parts.stopwatch
        self.context = context = parts.context
        """What the strategies work with."""
        self.batches = parts.batches
        """For trainers: what `loss` does with a batch."""
        self.times = TimeLog(self._stopwatch, self.report, given.clock)
        """For trainers: tells the node what the run's time goes into."""
        self.reporter = StepReporter(context, self._collaboration, self._progress, self._planned_steps)
        """For trainers: what the node hears of the loop."""
        self.validations = self.reporter.validations
        """For trainers: the record of the site's validations."""
        has_budget = bool(self._progress.budget_tokens)
        self._checks.extend(
            checks_of_training(
                context, self._teaching, self.validations, distils=self.distils, has_budget=has_budget
            )
        )
        self.write_retries = WriteRetries(context.warn, self.hears_stop, given.sleep)
        """For trainers: repeats writes that fail at the end."""
        self.ending = Finalizer(
            context,
            self._collaboration,
            self._strategies,
            self.validations,
            self._publish,
            self._make_conclusion(),
            is_connected=self.is_connected,
            is_compared=self._is_compared,
        )
        """For trainers: what `finish` goes through."""
        self._collaboration.before_replacing = self.ending.save_replaced
        self._resuming = StateDictHandler(
            given.run, self._ranks, self._collaboration, self.ending, self._strategies, given.strategies
        )
        self._note_progress()

    def _note_progress(self, *, is_last: bool = False) -> None:
        self.ending.note_progress(self._num_steps, self._done_share, is_last=is_last)

    @property
    def _done_share(self) -> float | None:
        of_all = self._collaboration.progress
        return self._progress.known_share(self._num_steps) if of_all is None else of_all

    def _make_conclusion(self) -> FinalModelHandler:
        return FinalModelHandler()

    def __deepcopy__(self, memo: Any) -> Self:
        """A module may hold its codistiller and be copied: a copy is not trained, and an exchange cannot be copied."""
        return self

    @property
    def distils(self) -> bool:
        """Whether the site's file has this student learn from the predictions of its teachers."""
        return self._collaboration.distils

    @property
    def num_steps(self) -> int:
        """The number of completed updates."""
        return self._num_steps

    @property
    def progress(self) -> float:
        """How much of the run is done, from 0 to 1; the same on every rank. Derive the learning rate from it, and train
        until it is 1.

        In a global model with `num_tokens`, it counts the tokens of all members, so it jumps when a site joins late or comes
        back. Otherwise, it is the site's own share of the `num_tokens` or `num_steps` that `join` was given.

        Raises:
            ConfigError: The length of the run is not known.
        """
        if (of_all := self._collaboration.progress) is not None:
            return of_all
        return self._progress.done_share(self._num_steps)

    @property
    def has_budget(self) -> bool:
        """Whether a number of tokens ends the training, instead of a number of steps."""
        return self._collaboration.progress is not None or bool(self._progress.budget_tokens)

    @property
    def is_connected(self) -> bool:
        """Whether the student belongs to a site, and does not train on its own."""
        return self._exchange is not None

    @property
    def has_teachers(self) -> bool:
        """Whether this student is meant to have teachers at any time."""
        return bool(self.context.teachers.teachers)

    @property
    def stop_requested(self) -> bool:
        """Whether the ranks have agreed to stop after this step, because of SIGTERM or because the node asked them to."""
        return self._stop_vote.is_carried

    @property
    def is_held(self) -> bool:
        """Whether the site has to wait for other sites. `step` and `finish` do that by themselves."""
        return (self._collaboration.is_held or self.ending.is_running) and not self.stop_requested

    @property
    def teacher_versions(self) -> dict[str, Version]:
        """(incarnation, step) of each teacher whose checkpoint has been loaded; the same on every rank."""
        return self.context.teachers.versions

    @property
    def teacher_staleness_steps(self) -> dict[str, int]:
        """How many steps each teacher in use is behind the newest version that it has announced; the same on every rank."""
        return dict(self.context.limits.staleness_steps)

    @property
    def teacher_models(self) -> dict[str, nn.Module]:
        """The teachers whose checkpoint has been loaded, as models in eval mode. You may call them, but not change them.

        With shared examples, there are none: only their predictions are here. A neighbour that is only averaged gets its
        memory on the device when you first ask. If its model travels in fragments, ask on every rank."""
        if not self._parts.exchanges_weights:
            return {}
        return self.context.teachers.models(self.context.teachers.versions)

    @property
    def teacher_weights(self) -> dict[str, float]:
        """Who teaches in the next update, and with which weights, which add up to 1; the same on every rank.

        This leaves aside burn-in, the ramp, and teachers that the gate keeps out of a single batch.
        """
        return self._teaching.teacher_weights(self._num_steps)

    @property
    def num_running_teachers(self) -> int:
        """How many teachers' forward passes the next update computes; hardly any during burn-in. The same on every rank."""
        return self.batches.num_running_teachers(self._num_steps)

    @property
    def num_tokens(self) -> int:
        """The tokens of this site's completed updates, as `step` counts them; or else their examples."""
        return self._progress.num_tokens

    @property
    def counts_tokens(self) -> bool:
        """Whether `step` has been told of tokens, or `loss` has been given the logits of sequences."""
        return self._progress.counts_sequences

    @property
    def last_distillation_loss(self) -> Tensor | None:
        """The distillation loss of the last batch, unweighted and detached; None during burn-in and without teachers."""
        return self._teaching.last_loss

    def loss(
        self,
        logits: Tensor | HeadLogits | None,
        inputs: Any,
        targets: Any = None,
        *,
        mask: Tensor | None = None,
    ) -> Tensor:
        """The term to add to the loss of this batch: the weighted distillation loss, a float32 scalar.

        The teachers run here, under the current autocast. The first call also tries one out on the batch. With shared
        examples, the student runs on some of these here, and is compared with its teachers there instead.

        Unless `join` was given `validate`, call it on validation batches, too, without gradients: distillation weights
        are fitted on these. If the model is sharded, every rank has to. Do not call it on test data before training ends.

        A global model can do without this call. The site then does not distil from members that have left.

        Args:
            logits: The student's outputs, as `join` was told of them. In a global model, they may be None: the call then
                only counts the `targets` as tokens. Beside a fused loss, pass `HeadLogits`.
            inputs: What `forward` takes.
            targets: What the criterion takes. With them, the gate compares each teacher's loss on this batch with the
                student's. Without them, a teacher is only kept out if its predictions are not finite.
            mask: True or 1 at the positions that count, in the shape of `logits` without the classes: use it to leave out
                padding. Labels and numbers may also be masked one by one. Without it, all count equally.

        Returns:
            The term, to which those of the `strategies` of `join` are added. The teachers' part is 0 during burn-in and
            while there is no teacher. While gradients are disabled, as in a validation, all of it is 0.

        Raises:
            ConfigError: `logits` is no tensor, or a teacher cannot be run on the batch or compared with the student.
            ValueError: The mask has the wrong shape.
        """
        if not self._num_steps and torch.is_grad_enabled():
            self._collaboration.attempt.expect_update()
        if torch.is_grad_enabled():
            self.context.observer.before_backward()
        with self._in_call():
            return self.batches.loss(logits, inputs, targets, mask, self._num_steps)

    def step(self, *, is_last: bool = False, num_tokens: int | None = None) -> None:
        """Call this after every update, on every rank. When it is time, it publishes a snapshot and swaps teachers. With a
        global model, it takes the outer step instead. It may change the weights in place, and may wait for other sites.

        Args:
            is_last: Whether this update was the last. With an `averaging_share`, that saves `publish` a checkpoint that
                only tells so.
            num_tokens: The tokens (or examples) of this update, at all ranks of the site together; the same on every rank.
                They count for `progress`, and for the site's share under an outer optimizer. By default, they are the
                predictions that `loss` was given on this rank, times the number of ranks.

        Raises:
            ConfigError: The model has been wrapped with Opacus, or the run has a budget of tokens that cannot be counted.
        """
        self._check_call("step")
        with self._in_call():
            self._step(num_tokens, is_last=is_last)

    @contextlib.contextmanager
    def _in_call(self) -> Iterator[None]:
        """Around each call of the script in which a model may run."""
        with self._parts.tensors, preserving_graph_outputs(self.context.teachers.device):
            yield

    def _step(self, num_tokens: int | None, *, is_last: bool) -> None:
        note_update(self.context.teachers.device, self._num_steps + 1)
        self._stopwatch.switch("training")
        self.reporter.begin()
        self._num_steps += 1
        self.loop_errors.note_step()
        self.ending.note_update()
        num_tokens = self._progress.end_update(num_tokens, self._ranks)
        for check in self._checks:
            check.after_update(self._num_steps)
        self.context.observer.after_step()
        self._start.after_update()
        may_agree = self._ranks.world_size == 1 or agreement_is_due(self.context.config, self._num_steps)
        self.context.teachers.follow_local()
        self.context.judge.after_update(self._num_steps, may_agree=self.batches.needs_judge and may_agree)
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
        judge = self.context.judge
        # If the model is sharded, a function that fails ends the job, so it must be one that runs anyway.
        may_validate = judge.is_scripts and (self.ending.needs_validate or not judge.bank.student.is_sharded)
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
        """Whatever a script does once the training has ended is not the run's time."""
        self._stopwatch.switch("waiting" if self.is_held else None if self._has_ended else "training")
        self.times.tell(self._num_steps)

    def _planned_steps(self) -> int:
        return 0 if self.has_budget else self._progress.planned_steps

    def updates(
        self, schedule: Schedule | None = None, *, schedule_steps: int | None = None
    ) -> Iterator[int]:
        """The loop over updates, on every rank: it runs until `progress` is 1 or `stop_requested`, and sets the learning
        rates for the progress before each update. Its body makes one update, and calls `step`.

        After a restart, it goes on at the present of the run (see `skip_published_steps`).

        Args:
            schedule: A function that takes the progress, from 0 to 1, and returns the factor for the initial learning rates
                of the optimizers that `join` was given. Or a scheduler of PyTorch, or a list of schedulers, which the
                script then must not step itself.
            schedule_steps: The steps that the schedulers were made for; by default, the `num_steps` of `join`. They are
                spread over the run, however many updates this site makes.

        Returns:
            The numbers of this site's updates, from `num_steps` on.

        Raises:
            ConfigError: The length of the run is not known, or the schedule cannot follow the progress.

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
        """While the site `is_held`, on every rank: look for what it waits for, once."""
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
        """On every rank: return when the site is no longer held. Before the first update, this is optional: it gives the
        model the others' contributions, which `step` otherwise does at the cost of that update."""
        self.poll()
        pause_s = POLL_S
        while self.is_held and self._sleep is not None:
            self._sleep(pause_s)
            pause_s = min(_POLL_GROWTH * pause_s, _MAX_POLL_S)
            self.poll()

    def skip_published_steps(self) -> int:
        """After a restart, on every rank: `wait`, and count on from the last step that this site has contributed to the
        global model, if that is later than its training checkpoint.

        Returns:
            `num_steps`, from which the loop should go on.
        """
        if self.is_held:
            self.wait()
        if self._collaboration.published_steps > self._num_steps:
            self._count_from(self._collaboration.published_steps)
        return self._num_steps

    def finish(self, evaluate: Evaluate = unmeasured, *, has_trainer: bool = False) -> None:
        """After the last update, on every rank, whatever the site's file says: publish the last weights, and leave the
        site's final model in the model. Under a node, it is also written to the run folder, for `load_weights`.

        A member of a global model waits for the others, and calls `eval` of a schedule-free optimizer. A site that averages
        tries the final mean and publishes the result, or says why it cannot. After a stop, nothing waits, and only a site
        that has made all of its steps writes its model.

        If an exception has ended the loop before all declared steps are made, this acts as `close` does: the run has not
        finished. Trained weights that do not become the result, as then or after a stop, are saved under another name.
        With a global model, no `step` may follow.

        A site that has declared no length, and calls this without any update, only teaches: it offers its model as it is,
        and learns from nobody. That does not hold after a stop, or with `only_tests`, sums or a global model.

        If the site has used `validate`, or the weights change here, the final model's loss is logged, unless the script has
        logged one for these weights.
        Once this returns, the run has finished: the node does not restart a script that fails later. If the script does not
        call `close`, that happens when it exits.

        Args:
            evaluate: Returns the validation loss of the model as it is then, in place of `validate`. With it, members
                that make the global model much worse at this site are named. A score, for which higher is better, decides
                nothing.
            has_trainer: Only for the package's own integrations, which save their checkpoints before the result is written.

        Raises:
            ConfigError: The script has declared steps, and has made none.
        """
        if self._failure is not None or (self._loop_error() and not self._collaboration.is_trained):
            self._failure = self._failure or self._loop_error()
            self.close()
            return
        self._check_call("finish")
        if not self._collaboration.has_start:  # there has been no update
            self.poll()
        if self._owes_steps:
            self.wait()  # a global model may have the site's steps already, or no budget left
            self._stop_vote.poll()
            if self._owes_steps and not self.is_held:
                raise ConfigError(
                    "the script has declared the length of its training, and calls finish() without any step: does its "
                    "loader have fewer rows than one batch? A site that only teaches passes neither num_steps nor num_tokens"
                )
        if not self._num_steps and self._may_only_teach:
            self._stop_vote.poll()
            if not self.stop_requested:
                self.ending.teach_only()
        self._tell_end_of_loop()
        self.ending.begin(evaluate, self._num_steps, has_trainer=has_trainer)
        try:
            self.wait()
        except BaseException as error:
            self.ending.save_after_error(self._num_steps, type(error).__name__)
            raise
        self.context.observer.rest()
        self._finished_in = os.getpid()

    def _loop_error(self) -> LoopError | None:
        """The exception that has ended the loop. One that the script has dealt with only counts if steps are missing."""
        caught = self.loop_errors.caught if self._lacks_steps and not self.stop_requested else None
        return self.loop_errors.under_way() or caught

    @property
    def _lacks_steps(self) -> bool:
        return (share := self._done_share) is not None and share < 1

    def _tell_end_of_loop(self) -> None:
        if self.write_retries.patience_s and not (self.stop_requested or self.validations.is_closed):
            self.report(LoopEnded(self._num_steps, self._done_share, self.has_budget))

    @property
    def _owes_steps(self) -> bool:
        """Whether the site has declared a length, has made no step, and has no reason for that."""
        if self._num_steps or not self.is_connected or self.stop_requested:
            return False
        is_declared = self.has_budget or self._progress.planned_steps > 0
        is_declared |= self._progress.has_given_steps and self._may_only_teach
        return (
            is_declared
            and not self._collaboration.published_steps
            and (self._collaboration.progress or 0) < 1
        )

    @property
    def _may_only_teach(self) -> bool:
        """Whether a `finish` without any update has no other meaning at this site."""
        return self.is_connected

    def close_at_exit(self) -> None:
        """For `atexit`: `close`, if the script has called `finish` or has stopped for SIGTERM, and has not failed since."""
        if hasattr(sys, "last_value"):
            return
        if self._finished_in == os.getpid() or (
            preemption.is_signalled() and self.stop_requested and self._pid == os.getpid()
        ):
            self.close()
        elif not self.stop_requested:
            self.report(StepsCounted(self._num_steps, 0.0, 0.0, 0.0))
            self.validations.settle(self._num_steps)

    def start_from_teacher(self, *, last_step: int) -> int | None:
        """Before the first update, on every rank: give the student the weights of a teacher's newest checkpoint; of several
        teachers, the one in the middle by steps.

        It does not wait. The caller has to take care of the optimizer, and of anything else that depends on the weights.

        Args:
            last_step: The latest step to count on from.

        Returns:
            The checkpoint's step, at most `last_step`, from which this student's steps count on. None if no checkpoint has
            arrived yet: then try again, unless `stop_requested`.

        Raises:
            ConfigError: The sites exchange predictions on shared examples, and no weights.
        """
        if not self._parts.exchanges_weights:
            raise ConfigError(
                "a student with shared examples has no neighbour's weights to start from: train it from its own"
            )
        step = self._collaboration.start_from_teacher(self._num_steps, last_step=last_step)
        if step is not None:
            self._start.stop_watching()
            self._count_from(step)
        return step

    def plan_steps(self, num_steps: int | None) -> None:
        """For trainers that only learn the length of the run after `join`, and whenever it changes. What `join` was told
        stands.

        Args:
            num_steps: The updates that the site will make; None if they are unknown.
        """
        self._progress.plan(num_steps)
        self._collaboration.plan_steps(self._planned_steps())
        self._note_progress()

    def _count_from(self, step: int) -> None:
        self._num_steps = step
        self._note_progress()
        self.reporter.count_from(step, self.exchange_s)

    def note_held_out_loss(self, loss: Number) -> None:
        """Tell the gate how good the student is on data that it does not train on, in the unit of the gate's criterion.

        It counts on rank 0. Without it, teachers of classes only have to be better than guessing, because the student may
        know its own batches by heart.

        Args:
            loss: A number or a scalar tensor. The gate passes over one that is not finite.
        """
        if self.is_connected and not self.context.judge.is_asking:
            self._collaboration.note_held_out_loss(to_float(loss))

    def reset_state(self) -> None:
        """Let every teacher start its next batch without a carried state, as the student does after a document or an
        epoch."""
        for name in self.context.teachers.teachers:
            self.context.teachers.forget_state(name)

    def publish(self, *, has_changed: bool = False) -> None:
        """At the end of training, publish the student as it is now (or its average), unless `step` has just done so.

        Does nothing if training was stopped during burn-in: what the student has learned by then would harm its own
        students. If the model is sharded, every rank has to call it.

        Args:
            has_changed: Publish in any case, because the model has other weights since then, such as the best ones.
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
        """Whether the final mean may still change the student."""
        return self.ending.may_combine

    def hears_stop(self) -> bool:
        """Once training is over: look for the node's request to stop. This also counts as a sign of life.

        Returns:
            Whether the node or SIGTERM has asked this rank to stop.
        """
        if self._exchange is None:
            return False
        return self._exchange.inbox().stop_requested or preemption.is_signalled()

    def votes_to_stop(self) -> bool:
        """After `finish`, on every rank: vote on stopping further work, such as the site's own model.

        Returns:
            Whether any rank `hears_stop`. `stop_requested` stays as it is, so a script still saves its finished model.
        """
        return self._stop_vote.poll_after_training()

    def report(self, event: Event) -> None:
        """Add an event to the site's log. Does nothing on ranks other than 0 and without a node.

        Args:
            event: One of `telemetry.training_events`.
        """
        if self._exchange is not None:
            self._exchange.report(event)

    def log(self, *, loss: Number | None = None, val_loss: Number | None = None, **metrics: Number) -> None:
        """Show the losses of your own training loop in the node's live view and in reports. Call it after any update, as
        often as you like.

        Only the values on rank 0 count, and only if there is a node.

        Args:
            loss: The training loss since the last call that had one.
            val_loss: The loss on held-out data. Unless `join` was given a criterion, the gate takes it into account, too
                (see `note_held_out_loss`): it should be the mean cross-entropy per prediction in nats, or for numbers the
                mean squared error. A figure that rises as the model learns decides nothing.
            **metrics: Other measurements on the same held-out data, by name.

        Raises:
            ValueError: There are metrics without `val_loss`.
        """
        if metrics and val_loss is None:
            raise ValueError(
                f"{', '.join(metrics)} can only be logged together with the val_loss measured on the same data"
            )
        if self.context.judge.is_asking:
            return
        if self._exchange is not None and self._ranks.rank == 0:
            self.reporter.add_losses(self._num_steps, self.exchange_s, loss, self._teaching.last_loss)
        if val_loss is not None and self.is_connected:
            named = {name: to_float(value) for name, value in metrics.items() if self._ranks.rank == 0}
            self.validations.add(Evaluated(self._num_steps, to_float(val_loss), 0.0, named))

    def state_dict(self, *, sharded: bool = False) -> dict[str, Any]:
        """This rank's part of a training checkpoint, for `torch.save` or `torch.distributed.checkpoint`.

        With the latter, each rank writes the fragments of a global model that it owns. With `torch.save`, rank 0 fetches
        them all, so it may be the only rank that saves.

        Args:
            sharded: Rank 0 never fetches them. Every rank then has to save its state, with the model's present weights.

        Returns:
            Plain data and tensors, some of which are still in use. The teachers' weights are not included: the node's store
            has them.
        """
        self._check_call("state_dict")
        self.reporter.note_state_kept()
        counts = {"num_steps": self._num_steps, "num_tokens": self.num_tokens, "exchange_s": self.exchange_s}
        return self._resuming.save(counts | self._further_entries(), sharded=sharded)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`. Call it on every rank at the same time; it waits until the checkpoints that the node holds
        are loaded.

        Args:
            state: What `state_dict` returned on this rank or on rank 0.

        Raises:
            GroupError: The ranks' states are from different steps: at the end, some would wait for the others for ever.
            ValueError: A later step has already been published: students accept nothing older than what they have.
        """
        entries, is_same_run = self._resuming.open(state)
        self.exchange_s, self._progress.num_tokens = entries["exchange_s"], entries.get("num_tokens", 0)
        self._count_from(entries["num_steps"])
        self.reporter.note_state_kept()
        self._load_further_entries(entries if is_same_run else {})
        self._resuming.load(entries, is_same_run=is_same_run)
        if self._collaboration.has_start:
            self._start.stop_watching()

    def _further_entries(self) -> dict[str, Any]:
        """What a subclass adds to `state_dict`."""
        return {}

    def _load_further_entries(self, state: Mapping[str, Any]) -> None:
        """The inverse of `_further_entries`. `state` is empty if it is from another run."""

    def close(self) -> None:
        """Deliver what was published and end the exchange. Safe to call twice.

        If an exception has ended the loop, it saves the weights as `interrupted-model.safetensors`, and reports that
        training has not finished, unless `finish` has returned.
        """
        atexit.unregister(self.close_at_exit)
        self._start.stop_watching()
        error = self._failure or self._loop_error()
        self.loop_errors.close()
        has_failed = self._failure is not None or self._owes_steps
        is_early = self._lacks_steps and not self._collaboration.is_trained
        if error is not None and (has_failed or is_early or not error.is_clean_exit):
            has_failed = True
            self.ending.save_after_error(self._num_steps, error.kind)
        elif not has_failed and self._finished_in is None:
            self._tell_end_of_loop()
        if not self.validations.is_closed:
            self.ending.leave_loop(has_failed=has_failed)
        if error is None and not self.stop_requested:
            self.validations.settle(self._num_steps)
            if not self.validations.is_closed:
                for check in self._checks:
                    check.before_close(self._num_steps)
        self.validations.is_closed = True
        self._collaboration.close()
        self.context.observer.close()
        self.times.stop(self._num_steps)
        if self._exchange is not None:
            is_finished = self.ending.is_finished or (self.ending.is_over and not has_failed)
            self.reporter.end(self._num_steps, self.exchange_s, is_finished=is_finished)
            self._exchange.close()
            preemption.stop_listening()
