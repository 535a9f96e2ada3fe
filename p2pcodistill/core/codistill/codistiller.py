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
import functools
import math
import os
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Self, TypeVar, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checks.base import Checks
from p2pcodistill.core.checks.registry import checks_of_training, checks_of_weights
from p2pcodistill.core.codistill.calling import needs_targets
from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.ending import Conclusion, Ending
from p2pcodistill.core.codistill.exchange import Exchange
from p2pcodistill.core.codistill.late_weights import StartWatch
from p2pcodistill.core.codistill.progress import Progress
from p2pcodistill.core.codistill.saved_state import pack, unpack
from p2pcodistill.core.codistill.schedule import PeakRates, Schedule, follower_of
from p2pcodistill.core.codistill.selection import Predictions, with_added
from p2pcodistill.core.codistill.training_log import Number, TimeLog, TrainingLog, to_float
from p2pcodistill.core.codistill.validations import Validations
from p2pcodistill.core.codistill.with_teachers import WithTeachers
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.distributed import preemption
from p2pcodistill.core.distributed.ranks import Ranks, new_gloo_group
from p2pcodistill.core.distributed.stopping import StopVote
from p2pcodistill.core.losses.criterion import Criterion
from p2pcodistill.core.losses.head_logits import HeadLogits, gather_logits
from p2pcodistill.core.losses.outputs import OutputKind, Outputs
from p2pcodistill.core.models.changed_tensors import TENSOR_ERRORS, TensorWatch
from p2pcodistill.core.models.device_memory import note_update
from p2pcodistill.core.models.forward import Forward, forward_stateless
from p2pcodistill.core.models.part import ModelPart, Published
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.core.models.stopwatch import Stopwatch
from p2pcodistill.core.models.subclasses import call_plainly, plain
from p2pcodistill.core.strategies.base import Batch, Context, Evaluate, Strategy, Teaching, unmeasured
from p2pcodistill.core.strategies.offers import TakesShare
from p2pcodistill.core.strategies.optimizers import GivenOptimizers, Optimizers
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.core.teachers.gate import Gate
from p2pcodistill.core.teachers.generation import Write
from p2pcodistill.core.teachers.schedule import agreement_is_due
from p2pcodistill.core.teachers.staleness import Limits
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import Evaluated, StateKept, StepsCounted
from p2pcodistill.core.validation.judge import Judge, Validate, check_validate
from p2pcodistill.errors import ConfigError, GroupError

POLL_S = 0.01
"""How often a site that waits for other members looks for their contributions, at first."""
_POLL_GROWTH = 1.05
"""A wait then ends a twentieth late at most, and leaves the interpreter to the threads that it waits for."""
_MAX_POLL_S = 0.1
_Method = TypeVar("_Method", bound=Callable[..., Any])


def _explained(method: _Method) -> _Method:
    """For the methods that fail if the script has changed the model's tensors."""

    @functools.wraps(method)
    def explained(self: CoreCodistiller, *args: Any, **kwargs: Any) -> Any:
        try:
            return method(self, *args, **kwargs)
        except TENSOR_ERRORS as error:
            self._tensors.explain(error)
            raise

    return cast("_Method", explained)


class CoreCodistiller:
    """One student's side of codistillation. `p2pcodistill.Codistiller` adds the methods of the features.

    That class also describes the arguments.
    """

    _is_compared = False

    def __init__(
        self,
        model: nn.Module | ModelPart,
        config: CodistillationConfig,
        *,
        exchange: Exchange | None,
        teachers: Sequence[Mapping[str, float]],
        num_students: int = 1,
        forward: Forward | None = None,
        criterion: Criterion | None = None,
        validate: Validate | None = None,
        outputs: OutputKind | None = None,
        class_axis: int = -1,
        clock: Callable[[], float] = time.monotonic,
        process_group: dist.ProcessGroup | None = None,
        snapshots_on_device: bool = False,
        run: str = "",
        published: Published = "all",
        shared: Predictions | None = None,
        teacher_models: Mapping[str, nn.Module | ModelPart] = MappingProxyType({}),
        make_teacher: Callable[[], nn.Module] | None = None,
        write: Write | None = None,
        strategies: Sequence[Strategy] = (),
        sleep: Callable[[float], None] | None = time.sleep,
        collaboration: Collaboration | None = None,
        progress: Progress | None = None,
        optimizer: GivenOptimizers | None = None,
    ) -> None:
        check_validate(validate)
        self._finished_in: int | None = None  # the process that has called `finish`
        self._exchange = exchange
        self._run = run
        self._sleep = sleep
        self._progress = progress or Progress()
        self._optimizers = Optimizers.of(optimizer)
        self._peak_rates = PeakRates(self._optimizers)
        if process_group is None and (exchange is not None or self._progress.budget_tokens):
            process_group = new_gloo_group()
        self._ranks = Ranks(process_group)
        if collaboration is None and exchange is not None:
            collaboration = WithTeachers(
                exchange,
                teachers,
                teacher_models,
                published=published,
                has_students=num_students > 0,
                on_host=config.keeps_neighbours_on_host and not strategies,
                snapshots_on_device=snapshots_on_device,
                progress=self._progress,
                optimizers=self._optimizers,
            )
        self._collaboration = collaboration = collaboration or Collaboration()

        self._own_strategies = strategies
        self._strategies = strategies = with_added(collaboration.strategies(config, shared), strategies)
        self._teaching = next((each for each in strategies if isinstance(each, Teaching)), Teaching())
        stand_in = next((each.stand_in for each in strategies if each.stand_in is not None), None)
        self._exchanges_weights = stand_in is None
        self._are_logits_left_as_given = stand_in is None and all(
            each.gathers_logits or type(each).loss is Strategy.loss for each in strategies
        )
        self._passes_targets = None if forward is None and stand_in is None else False

        part = ModelPart.of(model, published, config.local) if stand_in is None else stand_in.part
        if stand_in is None and make_teacher is not None:
            part = replace(part, make_copy=make_teacher)
        # Ranks may join before DDP has given them all the same weights.
        part = part.with_digest_of(self._ranks.broadcast_object)
        student = part.module if stand_in is None else stand_in.student
        if exchange is not None and has_shards(student):
            _check_for_shards(config, has_predictions=stand_in is not None)
        warn = Warner(self.report, is_muted=self._ranks.rank > 0)
        self._checks = Checks()
        if exchange is not None and stand_in is None:
            takes_weights = collaboration.writes_weights or any(each.tries_weights for each in strategies)
            self._checks.add(
                *checks_of_weights(part, self._ranks, self._optimizers, warn, takes_weights=takes_weights)
            )

        self._tensors = TensorWatch(part if exchange is not None and stand_in is None else None)
        self._num_steps = 0
        self._has_ended = self._has_told_state = False
        self._stop_vote = StopVote(self._ranks, self.hears_stop, config.agreement_interval_steps, clock)
        collaboration.stop_vote = self._stop_vote
        self._log = TrainingLog(student, self.report, clock=clock)
        self.tells_progress = False
        """Whether `step` tells the node the step, the speed and the loss of `validate`. `join` switches that on, and a
        loop that reports all of this itself switches it off."""
        self.exchange_s = 0.0
        """Seconds that the training thread has spent on the exchange: averaging, copying snapshots, agreeing, swapping
        teachers."""
        no_teachers = TeacherBank(part, (), forward_stateless)
        no_gate = Gate((), config.gate_margin, no_teachers.device, criterion=criterion, loss=config.loss)
        self._stopwatch = Stopwatch(clock, no_teachers.device)
        self._time_log: TimeLog | None = None
        forward = functools.partial(call_plainly, forward) if forward else forward_stateless
        judge_of = functools.partial(
            Judge,
            ranks=self._ranks,
            forward=forward,
            validate=validate if stand_in is None else None,
            stopwatch=self._stopwatch,
            report=self.report,
            warn=warn,
            judges_weights=config.averaging_share == "auto",
        )
        alone = Context(
            model=student,
            config=config.model_copy(
                update={"weight": config.fixed_weight}
            ),  # strategies may compute with it
            schedule=[],
            teachers=no_teachers,
            gate=no_gate,
            judge=judge_of(no_teachers, no_gate),
            limits=Limits(config),
            ranks=self._ranks,
            link=None,
            clock=clock,
            report=self.report,
            warn=warn,
            forward=forward,
            write=write,
            exchange=exchange,
        )
        context = collaboration.setup(alone, strategies)
        self.context = replace(context, judge=judge_of(context.teachers, context.gate))
        """What the strategies work with."""
        if exchange is not None:
            _check_teacher_models(
                teacher_models, self.context.teachers.teachers, has_predictions=stand_in is not None
            )
        self.set_outputs(outputs, class_axis=class_axis, criterion=criterion)
        for strategy in strategies:
            strategy.setup(self.context)
        self._start = StartWatch(
            self.context, collaboration, part if exchange is not None and stand_in is None else None
        )
        self.context = replace(self.context, fit=self._teaching.fit)
        self._needs_judge = (
            self.has_teachers
            and stand_in is None
            and bool(
                self._teaching.fit or self._own_strategies or any(each.tries_weights for each in strategies)
            )
        )

        self.validations = Validations(self.context, collaboration, self._report_validation)
        """For trainers: the record of the site's validations."""
        has_budget = bool(self._progress.budget_tokens)
        self._checks.add(
            *checks_of_training(
                self.context, self._teaching, self.validations, distils=self.distils, has_budget=has_budget
            )
        )
        self.ending = Ending(
            self.context,
            collaboration,
            strategies,
            self.validations,
            self._publish,
            self._make_conclusion(),
            is_connected=self.is_connected,
            is_compared=self._is_compared,
        )
        """For trainers: what `finish` goes through."""
        self._note_progress()

    def _note_progress(self, *, is_last: bool = False) -> None:
        of_all = self._collaboration.progress
        self.ending.note_progress(
            self._progress.known_share(self._num_steps) if of_all is None else of_all, is_last=is_last
        )

    def tell_times(self) -> None:
        """For a site whose clock is real: tell the node, until `stop_timing`, what the run's time goes into."""
        self._time_log = TimeLog(self._stopwatch, self.report, self.context.clock)

    def stop_timing(self) -> None:
        """The run is over: tell the node of the rest of its time."""
        self._stopwatch.switch(None)
        time_log, self._time_log = self._time_log, None
        if time_log is not None:
            time_log.tell(self._num_steps, is_last=True)

    def _make_conclusion(self) -> Conclusion:
        return Conclusion()

    def __deepcopy__(self, memo: Any) -> Self:
        """A module may hold its codistiller and be copied: a copy is not trained, and an exchange cannot be copied."""
        return self

    def set_outputs(
        self, outputs: OutputKind | None, *, class_axis: int = -1, criterion: Criterion | None = None
    ) -> None:
        """Say what `join` takes under these names, if that is only known at the first batch. Call it before `loss`.

        Args:
            outputs: What the model predicts.
            class_axis: The axis of the logits that has the classes.
            criterion: The gate's loss; None keeps the present one.

        Raises:
            ConfigError: No way of learning is left with such outputs.
        """
        said = Outputs.of(outputs, class_axis)
        if not self._exchanges_weights:
            if not said.are_classes or class_axis not in (-1, 1):
                raise ConfigError(
                    "shared= is for classifiers, with one class for each example: exchange weights instead"
                )
            said = Outputs("classes")
        only_distils = (
            self.has_teachers and self.context.config.fixed_weight > 0 and len(self._strategies) == 1
        )
        if said.kind == "none" and only_distils:
            raise ConfigError(
                'with outputs="none", no predictions are compared, so this site would learn nothing from its teachers: set '
                "averaging_share under [codistillation], or add the table [global_model]"
            )
        gate = self.context.gate
        gate.outputs = said
        gate.criterion = functools.partial(call_plainly, criterion) if criterion else gate.criterion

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
    def finished_teachers(self) -> frozenset[str]:
        """On rank 0: the teachers that have finished, and whose last checkpoint has been loaded or refused."""
        return frozenset() if self.context.link is None else self.context.link.finished

    @property
    def teacher_staleness_steps(self) -> dict[str, int]:
        """How many steps each teacher in use is behind the newest version that it has announced; the same on every rank."""
        return dict(self.context.limits.staleness_steps)

    @property
    def teacher_models(self) -> dict[str, nn.Module]:
        """The teachers whose checkpoint has been loaded, as models in eval mode. You may call them, but not change them.

        With shared examples, there are none: only their predictions are here. A neighbour that is only averaged gets its
        memory on the device when you first ask. If its model travels in fragments, ask on every rank."""
        if not self._exchanges_weights:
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
        return sum(
            len(each.running(self._num_steps)) for each in self._strategies if isinstance(each, Teaching)
        )

    @property
    def wants_batch(self) -> bool:
        """For trainers: whether `loss` has any use for the next batch; the same on every rank."""
        return self.num_running_teachers > 0 or any(
            each.wants_batch(self._num_steps) for each in self._strategies
        )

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

    @_explained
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
        needs_logits = self.has_teachers or bool(self._own_strategies)
        if logits is None and needs_logits:
            raise ConfigError(
                "loss got None instead of logits, but this site learns from the predictions of others: let the model "
                "return its logits, or add the table [global_model] to the files of all sites"
            )
        if not isinstance(logits, Tensor | HeadLogits | None):
            raise ConfigError(
                f"loss got a {type(logits).__name__} instead of logits: pass the tensor alone, such as output.logits"
            )
        logits = cast("Tensor | None", plain(logits))  # from here on, `HeadLogits` pass for a tensor
        labels = targets if self.context.gate.criterion else plain(targets)
        terms: list[Tensor | None] = []
        if torch.is_grad_enabled():
            self._progress.note_batch(logits, plain(targets), self.context.gate.outputs.class_axis)
            is_compared = needs_logits or self.distils
            if logits is not None and (needs_logits or self._collaboration.takes_batches):
                if self._passes_targets is None:
                    self._passes_targets = is_compared and needs_targets(
                        self.context.model, logits, inputs, targets
                    )
                if self._passes_targets:
                    inputs = (inputs, targets)
                given = logits if self._are_logits_left_as_given else gather_logits(logits, keeps_head=False)
                terms = self._terms(Batch(given, inputs, labels, plain(mask)))
        elif self._needs_judge and logits is not None:
            inputs = (inputs, targets) if self._passes_targets else inputs
            batch = Batch(logits, inputs, labels, plain(mask))
            self.context.judge.show(batch, self._num_steps, is_trainers=isinstance(inputs, TakesShare))
        if found := [term for term in terms if term is not None]:
            return sum(found[1:], found[0])
        return torch.zeros(
            (), dtype=torch.float32, device=self.context.teachers.device if logits is None else logits.device
        )

    def _terms(self, batch: Batch) -> list[Tensor | None]:
        self.context.judge.shown.note_training()
        self.context.judge.time.note_batch(math.prod(batch.logits.shape))
        checked = self._checks.before_loss(batch)
        with self._stopwatch.teaching() if self.num_running_teachers else contextlib.nullcontext():
            terms = {each.name: each.loss(checked, self._num_steps) for each in self._strategies}
        self._checks.after_loss(batch, terms.get(self._teaching.name))
        return [*terms.values()]

    @_explained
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
        note_update(self.context.teachers.device, self._num_steps + 1)
        self._stopwatch.switch("training")
        self._begin_log()
        self._num_steps += 1
        self.ending.note_update()
        num_tokens = self._progress.end_update(num_tokens, self._ranks)
        self._checks.after_update(self._num_steps)
        self._start.after_update()
        may_agree = self._ranks.world_size == 1 or agreement_is_due(self.context.config, self._num_steps)
        self.context.teachers.follow_local()
        self.context.judge.after_update(self._num_steps, may_agree=self._needs_judge and may_agree)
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
        if self.tells_progress:
            self._tell_progress(is_last=is_last)
        self._stop_vote.before_script()
        self._checks.before_update()

    def _note_state(self) -> None:
        """Whatever a script does once the training has ended is not the run's time."""
        self._stopwatch.switch("waiting" if self.is_held else None if self._has_ended else "training")
        if self._time_log is not None:
            self._time_log.tell(self._num_steps)

    @property
    def _planned_steps(self) -> int:
        return 0 if self.has_budget else self._progress.planned_steps

    def _begin_log(self) -> None:
        if self.tells_progress:
            self._log.begin(self._planned_steps, is_counted=True)

    def _tell_progress(self, *, is_last: bool) -> None:
        step, judge = self._num_steps, self.context.judge
        self._log.count(step, self.exchange_s, is_last=is_last or step == self._planned_steps)
        if is_last or self.stop_requested:
            return
        # If the model is sharded, a function that fails ends the job, so it must be one that runs anyway.
        if judge.is_scripts and (self.ending.needs_validate or not judge.bank.student.is_sharded):
            self.validations.extend_curve(step, self._planned_steps)

    def _report_validation(self, event: Evaluated) -> None:
        self._begin_log()
        self._log.begin()
        self.report(event)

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
        follow = follower_of(schedule, self._optimizers, length_steps)
        if callable(schedule) and (why := self._peak_rates.recover()):
            self.context.warn(why)
        while True:
            step = self.skip_published_steps()
            if self.stop_requested or (progress := self.progress) >= 1:
                return
            follow(progress)
            yield step

    def _check_call(self, method: str) -> None:
        """A subclass raises ConfigError here if `method`, which reads or changes the weights, must not be called now."""

    @_explained
    def poll(self) -> None:
        """While the site `is_held`, on every rank: look for what it waits for, once."""
        if self.ending.is_running:
            with self._stopwatch.doing("exchanges"):
                self.ending.poll()
        elif self._collaboration.is_held:
            self._start.before_poll()
            self._checks.before_poll()
            self._collaboration.poll()
            self._checks.before_update()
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

        A site that calls this without any update only teaches: it offers its model as it is, and learns from nobody.
        That does not hold after a stop, or with `only_tests`, sums or a global model.

        If the site has used `validate`, or the weights change here, the final model's loss is logged, unless the script has
        logged one for these weights.
        Once this returns, the run has finished: the node does not restart a script that fails later. If the script does not
        call `close`, that happens when it exits.

        Args:
            evaluate: Returns the validation loss of the model as it is then, in place of `validate`. With it, members
                that make the global model much worse at this site are named. A score, for which higher is better, decides
                nothing.
            has_trainer: Only for the package's own integrations, which save their checkpoints before the result is written.
        """
        self._check_call("finish")
        if not self._collaboration.has_start:  # there has been no update
            self.poll()
        if not self._num_steps and self._may_only_teach:
            self._stop_vote.poll()
            if not self.stop_requested:
                self.ending.teach_only()
        self.ending.begin(evaluate, self._num_steps, has_trainer=has_trainer)
        self.wait()
        self._finished_in = os.getpid()

    @property
    def _may_only_teach(self) -> bool:
        """Whether a `finish` without any update has no other meaning at this site."""
        return self.is_connected

    def close_at_exit(self) -> None:
        """For `atexit`: `close`, if the script has called `finish`, and has not failed since."""
        if hasattr(sys, "last_value"):
            return
        if self._finished_in == os.getpid():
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
        if not self._exchanges_weights:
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
        self._collaboration.plan_steps(self._planned_steps)
        self._note_progress()

    def _count_from(self, step: int) -> None:
        self._num_steps = step
        self._note_progress()
        self._log = TrainingLog(
            self.context.model,
            self.report,
            step,
            self.exchange_s,
            num_tokens=self._progress.num_tokens,
            clock=self.context.clock,
        )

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
        self._publish(has_changed)

    def _publish(self, has_changed: bool) -> None:
        if not (self._has_ended or self.stop_requested):
            self._checks.after_training(self._num_steps)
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
            self._begin_log()
            self._log.add(
                self._num_steps,
                loss=loss,
                distillation_loss=self._teaching.last_loss,
                exchange_s=self.exchange_s,
                num_tokens=self.num_tokens if self.counts_tokens else None,
            )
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
        self._tell_of_state()
        entries = {
            "run": self._run,
            "num_steps": self._num_steps,
            "num_tokens": self._progress.num_tokens,
            "exchange_s": self.exchange_s,
            **self._collaboration.state_dict(sharded=sharded),
            **self._further_entries(),
            **self.ending.state_dict(),
            **{each.name: state for each in self._strategies if (state := each.state_dict()) is not None},
        }
        return pack(entries, self._ranks.rank, [each.name for each in self._own_strategies])

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`. Call it on every rank at the same time; it waits until the checkpoints that the node holds
        are loaded.

        Args:
            state: What `state_dict` returned on this rank or on rank 0.

        Raises:
            GroupError: The ranks' states are from different steps: at the end, some would wait for the others for ever.
            ValueError: A later step has already been published: students accept nothing older than what they have.
        """
        state = unpack(state)
        is_same_run = state.get("run", self._run) == self._run
        sys.audit("p2pcodistill.resume", state, not is_same_run)  # a study's run may only resume itself
        published_step = self._collaboration.earliest_resumed_step
        _check_resumed_steps(*self._ranks.min_max(state["num_steps"]), published_step=published_step)
        self.exchange_s = state["exchange_s"]
        self._progress.num_tokens = state.get("num_tokens", 0)
        self._count_from(state["num_steps"])
        self._tell_of_state()
        self.ending.load_state_dict(state if is_same_run else {})
        self._load_further_entries(state if is_same_run else {})
        for strategy in self._strategies:
            if (saved := state.get(strategy.name)) is not None and (
                is_same_run or not strategy.is_tied_to_run
            ):
                strategy.load_state_dict(saved)
        self._collaboration.load_state_dict(state, is_same_run=is_same_run)
        if self._collaboration.has_start:
            self._start.stop_watching()
        for strategy in self._strategies:
            strategy.restart(self._num_steps, teacher=None)

    def _tell_of_state(self) -> None:
        if self.tells_progress and not self._has_told_state:
            self._has_told_state = True
            self.report(StateKept())

    def _further_entries(self) -> dict[str, Any]:
        """What a subclass adds to `state_dict`."""
        return {}

    def _load_further_entries(self, state: Mapping[str, Any]) -> None:
        """The inverse of `_further_entries`. `state` is empty if it is from another run."""

    def close(self) -> None:
        """Deliver what was published and end the exchange. Safe to call twice.

        If an exception is being handled, it reports that training has not finished, unless `finish` has returned.
        """
        atexit.unregister(self.close_at_exit)
        self._start.stop_watching()
        error = sys.exception()
        has_failed = error is not None and not (isinstance(error, SystemExit) and not error.code)
        if not self.validations.is_closed:
            self.ending.leave_loop(has_failed=has_failed)
        if sys.exception() is None and not self.stop_requested:
            self.validations.settle(self._num_steps)
            if not self.validations.is_closed:
                self._checks.before_close(self._num_steps)
        self.validations.is_closed = True
        self._collaboration.close()
        self.stop_timing()
        if self._exchange is not None:
            is_finished = self.ending.is_finished or (self.ending.is_over and not has_failed)
            self._log.end(self._num_steps, is_finished=is_finished, exchange_s=self.exchange_s)
            self._exchange.close()
            preemption.stop_listening()


# --- what is refused, because the keywords of `join`, the site's file and a saved state do not go together ---------------


def _check_resumed_steps(lowest: int, highest: int, *, published_step: int) -> None:
    """Raise GroupError unless all ranks resume from one step, and ValueError if a later one has been published."""
    if lowest != highest:
        raise GroupError(
            f"the ranks resume from different steps, {lowest} and {highest}: let all load states of the same step, from "
            "a folder that all their machines see"
        )
    if published_step > highest:
        raise ValueError(
            f"step {published_step} has been published, and students accept nothing older: to go back to step "
            f"{highest}, end the script with an error; the node restarts it, and it can load that step"
        )


def _check_for_shards(config: CodistillationConfig, *, has_predictions: bool) -> None:
    """Raise ConfigError for what only works if every rank has the whole model."""
    if has_predictions:
        raise ConfigError(
            "shared= needs the whole model on every rank: use DistributedDataParallel, or exchange weights"
        )
    if config.published_average_decay > 0:
        raise ConfigError(
            "codistillation.published_average_decay needs the whole model on every rank: remove the key"
        )


def _check_teacher_models(
    models: Collection[str], teachers: Collection[str], *, has_predictions: bool
) -> None:
    """Raise ConfigError if there are models for others than the `teachers`, or for neighbours that only send predictions."""
    if models and has_predictions:
        raise ConfigError(
            "teacher_models= is for checkpoints, but with shared examples, neighbours only send predictions: leave it out, "
            "as models may differ anyway"
        )
    for name in models:
        if name not in teachers:
            listed = ", ".join(teachers) or "it has none"
            raise ConfigError(
                f"teacher_models= names {name!r}, who does not teach this site ({listed}): correct it"
            )
