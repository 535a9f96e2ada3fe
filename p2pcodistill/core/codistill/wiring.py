"""Builds the components of a codistiller from the keyword arguments of `join`: its training mode, strategies, context and
checks."""

from __future__ import annotations

import functools
import itertools
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import torch
import torch.distributed as dist
from torch import nn

from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.checks.registry import checks_of_weights
from p2pcodistill.core.codistill.batches import BatchRouter
from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.exchange import Exchange
from p2pcodistill.core.codistill.late_loading import InitialWeightsTracker
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.codistill.schedule import PeakRates
from p2pcodistill.core.codistill.selection import Predictions, with_added
from p2pcodistill.core.codistill.teacher_collaboration import TeacherCollaboration
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.distributed.ranks import Ranks, new_gloo_group
from p2pcodistill.core.distributed.stopping import StopVote
from p2pcodistill.core.losses.criterion import Criterion
from p2pcodistill.core.losses.outputs import OutputKind
from p2pcodistill.core.models.changed_tensors import TensorChangeExplainer
from p2pcodistill.core.models.forward import Forward, forward_stateless
from p2pcodistill.core.models.part import ModelPart, Published
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.core.models.stopwatch import Stopwatch
from p2pcodistill.core.models.subclasses import call_and_strip_metadata
from p2pcodistill.core.observer.observer import UpdateObserver
from p2pcodistill.core.strategies.base import Context, Strategy, TeachingStrategy, require_members
from p2pcodistill.core.strategies.optimizers import GivenOptimizers, Optimizers
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.core.teachers.gate import Gate
from p2pcodistill.core.teachers.generation import Write
from p2pcodistill.core.teachers.staleness import StalenessLimits
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.validation.validator import Validate, Validator, check_validate
from p2pcodistill.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class CodistillerOptions:
    """The keyword arguments of a codistiller. Those without a docstring here are described in `p2pcodistill.join`."""

    exchange: Exchange | None
    """The connection to the node; None for a student on its own."""
    teachers: Sequence[Mapping[str, float]]
    """For each exchange interval, a mapping from the neighbours that are teachers then to their positive weights. The
    mappings are cycled through. There is a single one if the graph is static, and none without teachers."""
    members: Sequence[str] = ()
    """The sites that a script may name besides the teachers."""
    num_students: int = 1
    """The number of neighbours that learn from this student. If there are none, it publishes nothing."""
    clock: Callable[[], float] = time.monotonic
    """Monotonic seconds, for the age of teachers and the time of steps."""
    sleep: Callable[[float], None] | None = time.sleep
    """The sleep function. It is None if no call may block, as in virtual time: the caller then has to `poll` while the
    student `is_held`."""
    end_update: Callable[[], None] | None = None
    """For a script in virtual time, a function that advances the `clock` by the duration of the next update."""
    process_group: dist.ProcessGroup | None = None
    """A gloo group of all ranks. By default, one is created if there is more than one rank."""
    snapshots_on_device: bool = False
    """Whether published snapshots stay on the model's device, as with `frames.device`."""
    run: str = ""
    """The name of the run that the teachers' versions belong to."""
    shared: Predictions | None = None
    """The predictions on shared examples, if the sites exchange these instead of weights."""
    collaboration: Collaboration | None = None
    """The training mode. By default, the site learns from its `teachers`."""
    progress: TrainingProgress | None = None
    """Tracks the site's own progress. By default, the length of the training is unknown."""
    forward: Forward | None = None
    criterion: Criterion | None = None
    validate: Validate | None = None
    outputs: OutputKind | None = None
    class_axis: int = -1
    published: Published = "all"
    teacher_models: Mapping[str, nn.Module | ModelPart] = field(default_factory=dict)
    make_teacher: Callable[[], nn.Module] | None = None
    write: Write | None = None
    strategies: Sequence[Strategy] = ()
    optimizer: GivenOptimizers | None = None

    @property
    def all_members(self) -> list[str]:
        """The `members` and the `teachers`."""
        return [*dict.fromkeys(itertools.chain(self.members, *self.teachers))]


class CodistillerComponents:
    """The components of one codistiller. All ranks create them at the same time. Raises ConfigError."""

    def __init__(
        self,
        model: nn.Module | ModelPart,
        config: CodistillationConfig,
        given: CodistillerOptions,
        report: Callable[[Event], None],
        has_stop_request: Callable[[], bool],
    ) -> None:
        check_validate(given.validate)
        self._config, self._given, self._report = config, given, report
        self.progress = given.progress or TrainingProgress()
        self.optimizers = Optimizers.of(given.optimizer)
        self.peak_rates = PeakRates(self.optimizers)
        group = given.process_group
        if group is None and (given.exchange is not None or self.progress.budget_tokens):
            group = new_gloo_group()
        ranks = Ranks(group)
        self.collaboration = given.collaboration or self._with_teachers(config, given)
        self.strategies = with_added(self.collaboration.strategies(config, given.shared), given.strategies)
        self.teaching = next(
            (each for each in self.strategies if isinstance(each, TeachingStrategy)), TeachingStrategy()
        )
        stand_in = next((each.stand_in for each in self.strategies if each.stand_in is not None), None)
        self.exchanges_weights = stand_in is None
        """False if the sites exchange predictions instead of weights."""

        part = ModelPart.of(model, given.published, config.local) if stand_in is None else stand_in.part
        if given.exchange is not None:
            _check_teacher_models(given, has_predictions=stand_in is not None)
            if self.collaboration.writes_weights:
                _require_one_architecture(part, given)
        if stand_in is None and given.make_teacher is not None:
            part = replace(part, make_copy=given.make_teacher)
        # Ranks may join before DDP has given them all the same weights.
        part = part.with_digest_of(ranks.broadcast_object)
        student = part.module if stand_in is None else stand_in.student
        if given.exchange is not None and has_shards(student):
            _check_for_shards(config, has_predictions=stand_in is not None)
        warn = Warner(report, is_muted=ranks.rank > 0)
        exchanged_part = part if given.exchange is not None and stand_in is None else None
        self.checks: list[Check] = []
        """The checks of the script, in the order in which they are called. The codistiller adds those that run during
        training."""
        takes_weights = self.collaboration.writes_weights or any(
            each.tries_weights for each in self.strategies
        )
        if exchanged_part is not None:
            self.checks += checks_of_weights(part, ranks, self.optimizers, warn, takes_weights=takes_weights)
        self.tensors = TensorChangeExplainer(exchanged_part)
        self.observer = UpdateObserver(
            None if given.exchange is None else exchanged_part or ModelPart(student),
            observes=ranks.rank == 0,
            detects_rollbacks=takes_weights and exchanged_part is not None,
            min_updates=config.min_interval_steps,
        )
        self.stop_vote = StopVote(ranks, has_stop_request, config.agreement_interval_steps, given.clock)
        self.collaboration.stop_vote = self.stop_vote
        no_teachers = TeacherBank(part, (), forward_stateless)
        timed_on = no_teachers.device if given.end_update is None else torch.device("cpu")
        self.stopwatch = Stopwatch(given.clock, timed_on)  # a GPU's events measure real time

        context = self._context(student, no_teachers, ranks, warn)
        self.batches = BatchRouter(
            context,
            self.strategies,
            self.teaching,
            self.collaboration,
            self.checks,
            self.progress,
            self.stopwatch,
            has_own_strategies=bool(given.strategies),
            has_forward=given.forward is not None,
        )
        self.batches.set_outputs(given.outputs, class_axis=given.class_axis, criterion=given.criterion)
        for strategy in self.strategies:
            strategy.setup(context)
        self.start = InitialWeightsTracker(context, self.collaboration, exchanged_part)
        self.context = replace(context, fit=self.teaching.fit)

    def _with_teachers(self, config: CodistillationConfig, given: CodistillerOptions) -> Collaboration:
        if given.exchange is None:
            return Collaboration()
        return TeacherCollaboration(
            given.exchange,
            given.teachers,
            of_teachers(given.teacher_models, given.teachers),
            published=given.published,
            has_students=given.num_students > 0,
            on_host=config.keeps_neighbours_on_host and not given.strategies,
            snapshots_on_device=given.snapshots_on_device,
            progress=self.progress,
            optimizers=self.optimizers,
        )

    def _context(self, student: nn.Module, no_teachers: TeacherBank, ranks: Ranks, warn: Warner) -> Context:
        """Build the context of a student without teachers, and let the training mode's `setup` complete it."""
        config, given, report = self._config, self._given, self._report
        no_gate = Gate(
            (), config.gate_margin, no_teachers.device, criterion=given.criterion, loss=config.loss
        )
        forward = (
            functools.partial(call_and_strip_metadata, given.forward) if given.forward else forward_stateless
        )
        make_validator = functools.partial(
            Validator,
            ranks=ranks,
            forward=forward,
            validate=given.validate if self.exchanges_weights else None,
            stopwatch=self.stopwatch,
            report=report,
            warn=warn,
            validates_weights=config.averaging_share == "auto",
        )
        alone = Context(
            model=student,
            config=config.model_copy(update={"weight": config.fixed_weight}),  # strategies compute with it
            schedule=[],
            teachers=no_teachers,
            gate=no_gate,
            validator=make_validator(no_teachers, no_gate),
            limits=StalenessLimits(config),
            ranks=ranks,
            link=None,
            clock=given.clock,
            report=report,
            warn=warn,
            forward=forward,
            write=given.write,
            exchange=given.exchange,
            observer=self.observer,
            teaching=self.teaching,
            members=None if given.exchange is None else given.all_members,
        )
        context = self.collaboration.setup(alone, self.strategies)
        return replace(context, validator=make_validator(context.teachers, context.gate))


def _check_for_shards(config: CodistillationConfig, *, has_predictions: bool) -> None:
    """Raise ConfigError for options that only work if every rank has the whole model."""
    if has_predictions:
        raise ConfigError(
            "shared= needs the whole model on every rank: use DistributedDataParallel, or exchange weights"
        )
    if config.published_average_decay > 0:
        raise ConfigError(
            "codistillation.published_average_decay needs the whole model on every rank: remove the key"
        )


def of_teachers[Model](
    models: Mapping[str, Model], schedule: Sequence[Mapping[str, float]]
) -> dict[str, Model]:
    """Those of the members' `models` whose sites teach in any table of the `schedule`."""
    return {name: model for name, model in models.items() if any(name in table for table in schedule)}


def _require_one_architecture(part: ModelPart, given: CodistillerOptions) -> None:
    """Raise ConfigError if `teacher_models` shows that a member of a global model has another model than `part`."""
    for name, model in of_teachers(given.teacher_models, given.teachers).items():
        if ModelPart.of(model, given.published).schema() != part.schema():
            raise ConfigError(
                f"teacher_models= gives {name!r} another architecture, but a global model needs the same at all sites: "
                "codistil instead, or let all sites build the same model"
            )


def _check_teacher_models(given: CodistillerOptions, *, has_predictions: bool) -> None:
    """Raise ConfigError if there are models for others than the members, or for neighbours that only send predictions."""
    if given.teacher_models and has_predictions:
        raise ConfigError(
            "teacher_models= is for checkpoints, but with shared examples, neighbours only send predictions: leave it out, "
            "as models may differ anyway"
        )
    require_members(given.teacher_models, given.all_members, "teacher_models")
