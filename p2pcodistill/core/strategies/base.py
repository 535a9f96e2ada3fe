"""The base class of *strategies*, the pluggable methods by which a model learns from other sites: their context, and
their hooks.

    class Decay(Strategy):
        def setup(self, context):
            self.model = context.model

        def loss(self, batch, step):
            return 1e-4 * sum(weight.square().sum() for weight in self.model.parameters())

    codistiller = p2pcodistill.join(model, strategies=[Decay()])

The codistiller publishes checkpoints, loads those of the neighbours as *teachers*, and keeps the ranks in agreement. The
strategies decide how the site's model, the *student*, uses these teachers. Every `step` is the number of completed
updates.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeAlias

import torch
from torch import Tensor, nn

from p2pcodistill.core import diagnostics
from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.batch import Batch as Batch
from p2pcodistill.core.models.forward import Forward
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.observer.observer import UpdateObserver
from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.core.teachers.gate import Gate
from p2pcodistill.core.teachers.generation import Write
from p2pcodistill.core.teachers.rollbacks import RollbackMarks
from p2pcodistill.core.teachers.run_clock import RunClock
from p2pcodistill.core.teachers.schedule import teachers_due
from p2pcodistill.core.teachers.staleness import StalenessLimits
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.validation.fit import TeacherWeightFit
from p2pcodistill.core.validation.validator import Validator
from p2pcodistill.errors import ConfigError

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import Exchange
    from p2pcodistill.core.strategies.distillation.further_inputs import FurtherInputs

_NUM_LISTED = 12

Evaluate: TypeAlias = Callable[[], float]
"""Returns the validation loss of the student's current weights. Only the value on rank 0 is used."""
Teachers: TypeAlias = Collection[str] | Mapping[str, float]
"""The names of some teachers, or their weights by name."""


def unmeasured() -> float:
    """The `Evaluate` of a site without validation data."""
    return math.nan


def require_members(names: Iterable[str], members: Sequence[str], argument: str) -> None:
    """Raise ConfigError unless all `names`, which the script passed as `argument`, are `members`."""
    for name in names:
        if name not in members:
            listed = ", ".join(map(repr, members[:_NUM_LISTED])) + ", ..." * (len(members) > _NUM_LISTED)
            raise ConfigError(
                f"{argument}= names {name!r}, which is no member of this run: use the sites' names ({listed})"
            )


class StrategyLink(Protocol):
    """The interface through which a strategy controls the exchange with the neighbours."""

    @property
    def start(self) -> InitFingerprint:
        """The fingerprint of the student's initial weights."""

    @property
    def start_frame(self) -> InitialKeyframe | None:
        """On rank 0, the student's complete initial weights, if the site has stored them."""

    @property
    def run_clock(self) -> RunClock:
        """The progress of the site and of its teachers."""

    @property
    def rollbacks(self) -> RollbackMarks:
        """Tracks which sites have rolled back to earlier weights, which lack the other sites' training."""

    @property
    def newest(self) -> Mapping[str, Version]:
        """The newest version that each teacher had announced at the last sync; the same on every rank."""

    @property
    def finished(self) -> frozenset[str]:
        """On rank 0: the teachers that have finished, and whose last checkpoint has been loaded or refused."""

    @property
    def refused(self) -> frozenset[str]:
        """The teachers whose latest received checkpoint was refused. It is the same on every rank."""

    @property
    def stop_requested(self) -> bool:
        """Whether the ranks have agreed to stop."""

    def sync(self, step: int) -> None:
        """Agree among the ranks on which checkpoints have arrived, and load those that are ready. All ranks have to call
        this. It does not wait for the network.

        Args:
            step: The number of completed optimizer steps.
        """

    def hold(self, teachers: Collection[str]) -> None:
        """Load no newer checkpoints of these `teachers` until the next call. All ranks have to call this.

        Args:
            teachers: The teachers' names. They replace the names of the previous call.
        """

    def awaits_last(self, step: int, teachers: Collection[str]) -> bool:
        """Check whether to keep waiting for the final weights of some teachers, as `codistillation.wait_s` allows. All
        ranks have to call this, after `sync`.

        Args:
            step: The number of completed optimizer steps.
            teachers: The teachers whose final weights are needed.

        Returns:
            Whether any of them is still training, and the wait for it has not timed out.
        """

    def optimizers(self) -> Optimizers:
        """The script's optimizers.

        Returns:
            The optimizers that were passed to `join`, or else those that have made a step since then.
        """

    def follows_moves(self) -> bool:
        """Check whether `note_move` has to be called. All ranks have to call this.

        Returns:
            Whether any rank keeps a moving average of the student's tensors.
        """

    def note_move(self, amounts: Mapping[str, Tensor]) -> None:
        """Apply a strategy's change of the student's tensors to their moving averages, too: the published average, and
        the average of a schedule-free optimizer.

        Args:
            amounts: The delta that the strategy adds to each tensor, by name.
        """


@dataclass(frozen=True, slots=True)
class Context:
    """The objects that a strategy can use. The teachers' versions, the gate's decisions and the staleness limits are the
    same on every rank."""

    model: nn.Module
    """The student, without wrappers such as DDP."""
    config: CodistillationConfig
    """The site's table `[codistillation]`."""
    schedule: Sequence[Mapping[str, float]]
    """The teachers and their weights, in one table for each exchange interval. Empty without teachers."""
    teachers: TeacherBank
    """The neighbours' models, of which there may be none. Its `student` is the part of the model that is exchanged."""
    gate: Gate
    judge: Validator
    """Evaluates the student's current weights on the site's validation data."""
    limits: StalenessLimits
    ranks: Ranks
    """The site's ranks, and the collectives among them."""
    link: StrategyLink | None
    """Controls the exchange with the teachers. It is None if the site exchanges no checkpoints with teachers."""
    clock: Callable[[], float]
    """Returns monotonic seconds, which are virtual in simulations. The time differs between ranks."""
    report: Callable[[Event], None]
    """Adds an event to the site's log. Does nothing on ranks other than 0."""
    forward: Forward
    """Runs the student, or a teacher, on the inputs of a batch."""
    exchange: Exchange | None
    """The connection to the node, if a strategy has replaced the exchange with teachers; otherwise None."""
    observer: UpdateObserver
    """Tracks optimizer updates and the script's other writes to the weights. A strategy has to change the weights inside
    `observer.writing()`."""
    teaching: TeachingStrategy
    """The strategy that runs the teachers on the training batches."""
    members: Sequence[str] | None
    """The site names that a script may use. It is None without a node, and then any name is accepted."""
    fit: TeacherWeightFit | None = None
    """The fit of the distillation weights, for use by training loops. It is None if the weights are fixed, and in the
    context that strategies receive."""
    write: Write | None = None
    """The script's function for sampling text from a teacher, if it has passed one."""
    warn: diagnostics.Warner = diagnostics.warn
    """Shows a warning to the user, and drops duplicates. Only the warnings of rank 0 are shown."""

    def burn_in_steps(self, step: int) -> int:
        """Return the number of steps before the student learns from teachers.

        Args:
            step: The number of completed optimizer steps. A default burn-in may get shorter as the run goes on.

        Returns:
            `codistillation.burn_in_steps`, or the current value of its default.
        """
        return self.config.burn_in_steps if self.link is None else self.link.run_clock.burn_in_steps(step)

    def neighbours(self, step: int) -> dict[str, float]:
        """Return the sites from which this one learns, with the weights of their edges in the communication graph.

        Args:
            step: The number of completed optimizer steps. It selects the graph of a time-varying topology.

        Returns:
            The edge weights by the site's name, not normalised, whether or not a checkpoint has arrived yet. It is empty
            if the site has no teachers, as in the local-only baseline and with a global model.
        """
        if self.schedule and self.link is not None and self.config.averaging_share:
            return dict(self.schedule[self.link.run_clock.exchange_number(step) % len(self.schedule)])
        return dict(teachers_due(self.config, self.schedule, step))

    def trusted_teachers(self) -> dict[str, nn.Module]:
        """Return the loaded teachers with the student's architecture that are not gated, expired or revoked.

        From the first call on, all teachers run in each update, so that the gate can evaluate them.

        Returns:
            Their models by the site's name. Do not change them.
        """
        self.gate.judges_all = True
        bank, left_out = self.teachers, self.gate.gated | self.limits.expired
        if bank.student.module is not self.model:
            return {}  # the sites exchange something other than weights
        return bank.models(
            name for name in bank.versions if name not in left_out and bank.is_like_student(name)
        )

    def distil(self, inputs: Any, *, teachers: Teachers | None = None, mask: Tensor | None = None) -> Tensor:
        """Return the distillation loss on further inputs, such as augmented or unlabelled ones. Call it in a strategy's
        `loss`, equally often on every rank if the model is sharded or has `SyncBatchNorm`.

        This runs the teachers and the student on the inputs, also under DDP and FSDP2. The student keeps its present
        mode, so its batch norm statistics include these inputs. All models start without a recurrent state, and the
        carried states stay as they are. No tokens are counted, and neither the gate nor the fit of the distillation
        weights sees the predictions. The first call runs even if no teacher is active, so that errors show at once.

        Args:
            inputs: What the `forward` of `join` takes, like the inputs of a training batch.
            teachers: By default, the teachers of the present step, with the same distillation weight as the training
                batch. A list of site names selects these teachers instead, with equal shares of a weight of 1, and a
                dictionary gives each its own weight. Burn-in, the gate and the fit do not apply to named teachers, but
                those that are not loaded, too old or revoked are left out.
            mask: The positions to include, as for `Codistiller.loss`.

        Returns:
            A scalar, which is 0 without any teacher, as in the local-only baseline and with a global model.

        Raises:
            ConfigError: The site has `shared=` or `outputs="none"`, or `teachers` names a site that is no member.
        """
        further_inputs = self.teaching.further_inputs
        loss = None if further_inputs is None else further_inputs.loss(inputs, teachers, mask)
        return torch.zeros((), dtype=torch.float32, device=self.teachers.device) if loss is None else loss


class WeightSubstitute(NamedTuple):
    """A `part` that is exchanged in place of the weights of a `student`. Teachers are then copies of that part."""

    student: nn.Module
    part: ModelPart


class Strategy:
    """The base class for a custom method of learning from other sites. Subclass it, and pass an instance to `join`.

    Its methods are hooks that do nothing by default. Each rank has its own instance. Except for `loss` and
    `before_last_publish`, all ranks call the same hooks at the same steps. A hook that changes the student's weights
    must make the same change on every rank.
    """

    tries_weights = False
    """Whether the strategy mixes the teachers' parameters into the student's. Frames then have a higher precision and
    include a fingerprint of the initial weights, and the gate gets a spare model in which to evaluate mixed weights."""
    stand_in: WeightSubstitute | None = None
    """What the site exchanges instead of the student's weights, if anything."""
    is_tied_to_run = False
    """Whether the strategy's state refers to checkpoint versions of other sites. Such a state is not loaded in a run with
    another name."""
    gathers_logits: bool = False
    """Whether `loss` receives the logits as the script passed them, possibly sharded or as `HeadLogits`, and gathers them
    itself."""

    @property
    def name(self) -> str:
        """The strategy's key in the codistiller's `state_dict`. By default, it is the name of the class."""
        return type(self).__name__

    def setup(self, context: Context) -> None:
        """Called once, before any other hook.

        Args:
            context: Gives access to the student, its teachers and the ranks. Store what you need.
        """

    def loss(self, batch: Batch, step: int) -> Tensor | None:
        """Return an extra loss term for this batch. It is not called while gradients are disabled.

        Args:
            batch: The arguments that the training loop passed to `Codistiller.loss`.
            step: The number of completed optimizer steps.

        Returns:
            A scalar that requires a gradient, or None to add nothing.
        """
        return None

    def wants_batch(self, step: int) -> bool:
        """Request a call of `loss`. Trainers only call `loss` of a built-in strategy if a teacher runs, or if this
        returns True.

        Args:
            step: The number of completed updates.

        Returns:
            Whether `loss` needs a batch of the next update.
        """
        return False

    def after_update(self, step: int) -> None:
        """Called after each optimizer step, before any checkpoint is loaded or published.

        Args:
            step: The number of completed optimizer steps.
        """

    def before_publish(self, step: int) -> bool:
        """Called when an exchange is due, even if no site learns from this one.

        Args:
            step: The number of completed optimizer steps.

        Returns:
            False to skip this exchange.
        """
        return True

    def keep_copies(self, step: int) -> Sequence[Snapshot]:
        """Called after `before_publish` of all strategies, when the student has the weights that will be published. This
        hook must not change them.

        Args:
            step: The number of completed updates.

        Returns:
            Host copies of some of the student's tensors that this hook has just made. They are reused for publishing, so
                they must never be modified.
            further copies, so they must never change.
        """
        return ()

    def before_last_publish(self, step: int) -> None:
        """Called before the final weights are published, possibly on rank 0 only.

        Args:
            step: The number of completed optimizer steps.
        """

    def after_load(self, teacher: str, step: int) -> None:
        """Called after a teacher's newer checkpoint is loaded, before the gate has checked it.

        Args:
            teacher: The name of the site that sent the checkpoint.
            step: The number of completed optimizer steps.
        """

    def after_sync(self, step: int) -> None:
        """Called every few steps, after the ranks have agreed on which teachers are loaded, excluded by the gate, or
        expired.

        Args:
            step: The number of completed optimizer steps.
        """

    def restart(self, step: int, *, teacher: str | None) -> None:
        """Called when the student's weights were replaced, as when training resumes from a checkpoint.

        Args:
            step: The step from which training continues.
            teacher: The site whose weights the student now has, or None if they come from a training checkpoint.
        """

    @property
    def has_ending(self) -> bool:
        """Whether `finish` is to be called; by default, if a subclass defines it."""
        return type(self).finish is not Strategy.finish

    def finish(self, evaluate: Evaluate, step: int) -> bool | None:
        """Called after the last optimizer step, once the last weights are published.

        Args:
            evaluate: Returns the student's current validation loss. Only rank 0's value is valid.
            step: The number of completed optimizer steps.

        Returns:
            Whether the hook has changed the student's weights, or None to be called again.
        """
        return False

    def finish_unjudged(self) -> bool:
        """Called instead of `finish` if there is no validation to select the final weights, before these are published.

        Returns:
            Whether this has changed the student.
        """
        return False

    def state_dict(self) -> dict[str, Any] | None:
        """Return the strategy's state for this rank's training checkpoint.

        Returns:
            Plain data and tensors, or None if there is nothing to save.
        """
        return None

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the state from a training checkpoint. The teachers are loaded afterwards.

        Args:
            state: What `state_dict` returned.
        """


class TeacherLoss(Strategy):
    """The base class for a custom distillation loss, which replaces the built-in one.

    Subclass it, implement `distil`, and pass an instance to `join` in `strategies`. It applies to training batches,
    written text and `Context.distil`. Burn-in, the fitted distillation weights and the gate still apply.
    """

    def distil(
        self, batch: Batch, predictions: Sequence[Tensor], weights: Sequence[float | Tensor]
    ) -> Tensor:
        """Compute the distillation loss between the student and its teachers. It is called whenever a teacher is
        active, and in a dry run on the first batch.

        Args:
            batch: The examples on which the teachers were run. Its `mask` is the script's, or else leaves out
                the targets of -100. It has the same axes as the `logits`. On written text and other further inputs,
                its `targets` are None.
            predictions: Each teacher's logits.
            weights: Each teacher's weight. The weights sum to 1.

        Returns:
            A scalar, which is then multiplied by the distillation weight.
        """
        raise NotImplementedError


class TeachingStrategy(Strategy):
    """A strategy that runs teachers during the updates. The codistiller exposes the state of the first such strategy."""

    fit: TeacherWeightFit | None = None
    """The fit of the distillation weights, or None if they are fixed."""
    last_loss: Tensor | None = None
    """The distillation loss of the last batch, unweighted and detached. It is None if no teacher was distilled from."""
    further_inputs: FurtherInputs | None = None
    """Distils on other inputs than the training batch; None if this strategy has no teacher bank."""

    def teacher_weights(self, step: int) -> dict[str, float]:
        """Return the teachers of the next update with their weights, which sum to 1. The result is the same on every
        rank."""
        return {}

    def loss_weights(self, step: int) -> dict[str, float]:
        """The coefficient of each teacher's distillation loss in the next update; the same on every rank."""
        return {}

    def running(self, step: int) -> Collection[str]:
        """Return the names of the models besides the student that run in the next update, the same on every rank."""
        return ()
