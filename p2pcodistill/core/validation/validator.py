"""Evaluates a candidate on the site's validation data: averaged weights, or an ensemble (*mixture*) of predictions.
Strategies only validate through the `Validator`, which is `judge` in their context:

    if judge.is_available and judge.time.allows("mean"):
        with judge.asking("mean"):
            before = judge.loss()
            ...  # put other weights into the student
            after = judge.candidate_loss()

The validation is a function of the model, or batches that a loop has passed in or can supply. All ranks make the same
calls, between two updates, and get the same results. A function that turns out to return a score, for which higher is
better, is ignored.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import statistics
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn

from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.distributed.barriers import has_any_failed
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.models.batch import Batch, CachedBatch
from p2pcodistill.core.models.copying import in_eval_mode, same_random_numbers
from p2pcodistill.core.models.forward import Forward, forward_stateless
from p2pcodistill.core.models.sharding import reshard
from p2pcodistill.core.models.stopwatch import Stopwatch
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.core.teachers.gate import Gate
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.validation.cached_batches import CachedValidationBatches
from p2pcodistill.core.validation.ensemble import Ensemble, UnusableError, changes_outputs
from p2pcodistill.core.validation.label_shift import LabelShift
from p2pcodistill.core.validation.metric_mode import SAME_FIGURE, MetricModes
from p2pcodistill.core.validation.predictions import ROUNDING, CachedPredictions, mean_of_ranks
from p2pcodistill.core.validation.replay import ReplayCheck, ReplayResult
from p2pcodistill.core.validation.time_budget import Purpose, TimeBudget
from p2pcodistill.errors import ConfigError

Validate: TypeAlias = Callable[[nn.Module], float | Tensor | None]
"""model -> the site's validation loss. A rank that has no part in the validation returns None."""
Draw: TypeAlias = Callable[[int], Iterable[tuple[Any, Any]]]
"""step -> the inputs and targets of this rank's part of a sample of the validation batches."""

_RETRY_STEPS = 100
"""A way of validating that has failed is retried at twice the current step plus this number."""
_OTHER_LOSS = 0.1
"""A logged validation loss counts as another kind of loss if it differs from the default loss by more than this
fraction."""
_ADVICE = "pass join validate=, a function from a model to your validation loss"


class MixtureLosses(NamedTuple):
    """The validation losses of ensembles of the student and some teachers."""

    loss_at: Callable[[Mapping[str, float], float], float]
    """A `MixtureLoss` that also takes the student's temperature."""
    source: str
    """The name of the data on which the losses are computed, as `TeachersWeighed` reports it."""
    label_loss: float
    """The student's default loss; NaN if that is not known."""
    temperatures: Sequence[float]
    """The candidate temperatures for calibrating the student, in ascending order."""
    num_positions: int
    """The number of positions in this rank's part of the validation data."""

    def loss_of(self, odds: Mapping[str, float]) -> float:
        """The `MixtureLoss` with the student at a temperature of 1."""
        return self.loss_at(odds, 1.0)


def check_validate(validate: Validate | None) -> None:
    """Raise ConfigError now, and not after burn-in, unless `validate` can be called with a model."""
    try:
        if validate is not None:
            inspect.signature(validate).bind(nn.Module())
    except TypeError as error:
        raise ConfigError(
            f"validate= cannot be called with a model alone ({error}): pass a function that takes one, and returns its loss"
        ) from None


class Validator:
    """Computes validation losses for the student of `bank`."""

    def __init__(
        self,
        bank: TeacherBank,
        gate: Gate,
        ranks: Ranks,
        *,
        forward: Forward,
        validate: Validate | None,
        stopwatch: Stopwatch,
        report: Callable[[Event], None],
        warn: Warner,
        validates_weights: bool = False,
    ) -> None:
        self.bank, self.gate, self.ranks = bank, gate, ranks
        self._model, self.forward, self.report = bank.student.module, forward, report
        self._validate, self.warn = validate, warn
        self.is_scripts = validate is not None
        """Whether the function is the `validate` of `join`, and not a trainer's."""
        self.draw: Draw | None = None
        """Samples validation batches on demand. Only the built-in training loop provides this function."""
        self.advice = _ADVICE
        """How the user of this training loop can provide validation data."""
        self.classes = LabelShift()
        self.stopwatch = stopwatch
        self.time = TimeBudget(stopwatch, ranks, is_learning=bool(bank.teachers))
        self.is_asking = False
        """Whether an `asking` context is active. The student may then hold candidate weights, whose losses must not be
        logged."""
        self.wants_batches = False
        """Whether the batches that the running validation function passes to `show` are cached."""
        self.has_been_served = validate is not None
        """Whether a validation function or validation batches have ever been provided."""
        self._new_batches = functools.partial(CachedValidationBatches, bank, gate, ranks, forward)
        self.shown = self._new_batches(-1)
        self.shown_step = -1
        """The last step at which any rank received validation batches, as of the ranks' last agreement."""
        self._step = self._check_step = 0
        self._replay = ReplayResult.SAME
        self._due: frozenset[str] = frozenset()
        self._have_due_run = self._only_passes_batches = self._changes_outputs = False
        # If a replay check is inconclusive, as on a diverged teacher, replays are only used if `forward` is trusted.
        self._trusts_forward = forward is forward_stateless
        self._validates_weights = validates_weights
        self._retry_steps = {"function": 0, "batches": 0, "mixing": 0}
        self._trusts_criterion = True
        self._has_mixed = False
        self.directions = MetricModes(self)
        self.known_loss = -1, math.nan
        """The last step at which a fit computed the student's loss with the validation function, and that loss."""

    # --- what a training loop supplies -----------------------------------------------------------------------------------

    def serve(
        self, *, advice: str, validate: Validate | None = None, draw: Draw | None = None, is_loss: bool = True
    ) -> None:
        """Use a trainer's validation, unless the script has passed its own function. A failure of the trainer's
        validation only causes a warning.

        `is_loss` is False if the metric that the trainer computes and logs may be a score."""
        self.advice, self.draw = advice, draw
        self.has_been_served |= validate is not None or draw is not None
        if not self.is_scripts:
            self._validate = validate
        self.directions.serve(is_loss=is_loss)

    def show(self, batch: Batch, step: int, *, is_trainers: bool) -> None:
        """Cache a validation batch. The batches of one step form one validation, which replaces the previous one. A
        single rank may call this."""
        has_loss = self.gate.criterion is not None or self.gate.outputs.kind != "none"
        if (self.wants_batches or not self.is_asking) and batch.targets is not None and has_loss:
            if step != self.shown.step:
                last, self.shown = self.shown, self._new_batches(step)
                if not is_trainers:  # with a trainer, `forward` cannot read variables of a loop
                    self._check_replay_if_due(last, batch)
            self.shown.add(batch)

    def _check_replay_if_due(self, last: CachedValidationBatches, batch: Batch) -> None:
        """Start a replay check for the new validation if one is due, and run the expected teachers immediately while
        replays are in doubt. A sharded model cannot be checked, since a replay that fails on one rank would end the
        job."""
        shown, is_sharded = self.shown, self.bank.student.is_sharded
        is_open = last.replay == ReplayResult.UNKNOWN and not self._trusts_forward
        is_due = is_open or shown.step >= self._check_step
        if ReplayResult.OTHER in (self._replay, last.replay) or (
            is_sharded and self.forward is not forward_stateless
        ):
            shown.replay = ReplayResult.OTHER
        elif is_due and self.bank.teachers and not is_sharded:
            shown.check, self._check_step = ReplayCheck(self.bank, needs_copy=is_open), 2 * shown.step
        else:
            return
        if self._due:
            shown.at_once = sorted(self._due), self.new_predictions(last.kept or [batch])

    def check_forward(self, inputs: Any) -> None:
        """On every rank, with the first training batch: check whether the script's `forward` post-processes the model's
        outputs. Mixtures that are evaluated by the script's validation function would lack that processing."""
        if self.is_scripts and self.forward is not forward_stateless and self.gate.outputs.kind != "none":
            with same_random_numbers(self.bank.device):
                found = [
                    changes_outputs(self.bank, name, inputs, self._returned_outputs)
                    for name in self.bank.kinds
                ]
            self._changes_outputs = any(found)

    @property
    def _returned_outputs(self) -> OutputSpec:
        """The meaning of the outputs before the training loop rearranges them."""
        outputs = self.gate.outputs
        return OutputSpec(outputs.kind, self.gate.rearrangement.source_axis(outputs.class_axis))

    def after_update(self, step: int, *, may_agree: bool) -> None:
        """Call this on every rank after each update, before the strategies' hooks. With `may_agree`, the ranks also agree
        on whether there are validation batches."""
        self._step = step
        self.time.note_update()
        self.shown.end_check()
        if self.draw is not None:
            self.shown_step = step
        elif may_agree:
            self._agree_on_batches()
        self.directions.after_update(step, may_agree=may_agree)

    def _agree_on_batches(self) -> None:
        """Agree among the ranks on the step of the newest validation batches, and on the worst result that any rank got
        from replaying them."""
        shown = self.shown
        shown.end_check()
        self.shown_step, found = divmod(
            self.ranks.min_max(shown.step * len(ReplayResult) + shown.replay)[1], len(ReplayResult)
        )
        self.has_been_served |= self.shown_step >= 0
        if self._replay != ReplayResult.OTHER:
            self._trusts_forward |= found == ReplayResult.SAME and self.shown_step >= 0
            is_harmless = found == ReplayResult.UNKNOWN and self._trusts_forward
            self._replay = ReplayResult.SAME if is_harmless else ReplayResult(found)
        if self._replay != ReplayResult.SAME:
            self._have_due_run = self.ranks.min_max(int(shown.at_once is not None))[1] > 0
        if self._replay == ReplayResult.OTHER and self._validates_weights and not self.is_available:
            self.warn(
                "validation batches cannot be run later, as forward may read variables of the loop, so only the gate "
                f"evaluates the neighbours' weights: {_ADVICE}",
                topic="replay",
            )

    def check_logged_loss(self, loss: float, step: int) -> None:
        """Warn if the script logs another kind of validation loss than the one that is computed on its cached batches."""
        plain, is_same = self.compare_with_cached(loss, step)
        if is_same is False and self._validate is None and self.gate.criterion is None:
            self.warn(
                f"the logged val_loss is {loss:.3g}, but the distillation weights are fitted by the unweighted loss "
                f"on the labels, which is {plain:.3g}, so teachers may make yours worse: {self.advice}",
                topic="other loss",
            )

    def compare_with_cached(self, loss: float, step: int) -> tuple[float, bool | None]:
        """Return the loss of the validation batches passed at this step, and whether `loss` is close to it. Without such
        batches, return NaN and None."""
        losses = self.shown.losses() if step == self.shown.step else []
        if not losses:
            return math.nan, None
        plain, noise = statistics.fmean(losses), 2 * statistics.pstdev(losses) / math.sqrt(len(losses))
        return plain, math.isclose(loss, plain, rel_tol=_OTHER_LOSS, abs_tol=noise)

    def check_precision(self, loss: Tensor) -> None:
        """Warn if the validation has computed this loss in 16 bits."""
        if loss.dtype in (torch.float16, torch.bfloat16):
            self.warn(
                f"the validation computes its loss in {loss.dtype}, which is too coarse to show what a neighbour adds: "
                "compute it from logits.float()",
                topic="precision",
            )

    # --- the interface for strategies -----------------------------------------------------------------------------------

    @property
    def is_available(self) -> bool:
        """Whether there is a validation. That may change: batches may come later, and a trainer's validation may fail."""
        if self._replay != ReplayResult.SAME:
            return self.has_function and not self._only_passes_batches
        return self.has_function or self._has_batches

    @property
    def has_function(self) -> bool:
        """Whether the site has a usable validation function, whose cost is not known in advance."""
        return self._can_call and not self.has_score

    @property
    def has_score(self) -> bool:
        """Whether the function seems to return a score, for which higher is better. It is then not used for any
        decision."""
        return self.directions.of_function.is_loss is False

    @property
    def returns_metric(self) -> bool:
        """Whether there is a function that returns a loss or a score, instead of only passing batches to
        `Codistiller.loss`."""
        return self._can_call and not self._only_passes_batches

    @property
    def _can_call(self) -> bool:
        return self._validate is not None and self._works("function")

    @property
    def _has_batches(self) -> bool:
        return self.shown_step >= 0 and self._works("batches")

    @contextlib.contextmanager
    def asking(self, purpose: Purpose | None) -> Iterator[None]:
        """The context for `loss`, without gradients. Its time is charged to `purpose`. Within it, all candidates are
        evaluated on the same examples."""
        self.is_asking = True
        try:
            with self.time.spending(purpose), torch.no_grad():
                if self.draw is not None and self.shown.step != self._step:
                    self.shown = self._new_batches(self._step)
                    with same_random_numbers(self.bank.device):
                        drawn = self.draw(self._step)
                        self.shown.kept = [CachedBatch(*each, None, self.bank.device) for each in drawn]
                yield
        finally:  # a loop may catch the error and continue
            self.is_asking = False

    def loss(self) -> float:
        """Return the validation loss of the student's current weights. It is NaN if they have diverged, or if the
        validation has failed, after which it is unavailable. Errors of the script's own function propagate."""
        if self.has_function and (loss := self.call_plainly()) is not None:
            return loss
        return self._loss_on_batches()

    def figure(self) -> float | None:
        """Return the value to log: the `loss`, or the function's score. It is None if there is no validation."""
        if self.has_score and self._can_call:
            return self.call_plainly()
        loss = self.loss()
        return loss if self.is_available else None

    def candidate_loss(self) -> float:
        """Like `loss`, for candidate weights, after `loss` has succeeded for the student's own. If the function fails
        now, the failure is attributed to the candidate, and the result is NaN."""
        try:
            loss = self._call(may_fail=True) if self.has_function else None
        except UnusableError:
            return math.nan
        return self._loss_on_batches() if loss is None else loss

    def _loss_on_batches(self) -> float:
        predictions = self._predict(())
        return math.nan if predictions is None else predictions.loss({})

    def expect(self, teachers: Collection[str]) -> None:
        """Announce the teachers of the next `mixtures` call, since they may have to run as soon as the loop passes its
        validation batches. All ranks have to call this."""
        if self._due != {*teachers}:
            self._due, self.shown.at_once, self._have_due_run = frozenset(teachers), None, False

    @property
    def can_mix(self) -> bool:
        """Whether `mixtures` can be expected to succeed."""
        if self.has_function:
            return self._works("mixing") or self._has_batches
        return self._has_batches and (self._replay == ReplayResult.SAME or self._have_due_run)

    @property
    def can_validate_student(self) -> bool:
        """Whether `mixtures` can be called without teachers at any step."""
        return self.has_function or (self.draw is not None and self._has_batches)

    @property
    def awaits_batches(self) -> bool:
        """Whether the loop has passed validation batches recently enough that more are expected."""
        return self._has_batches and self._step < 2 * self.shown_step + _RETRY_STEPS

    def mixtures(
        self,
        teachers: Collection[str],
        num_classes: int | None,
        *,
        is_trial: bool = False,
        finds_label_loss: bool = False,
    ) -> MixtureLosses:
        """Return the losses of the student's mixtures with these teachers. Call this within `asking`. This method and the
        returned loss functions may raise UnusableError, for which the caller need not give a warning."""
        tempers = bool(teachers) and self.gate.outputs.kind != "numbers"
        by_function = functools.partial(
            self._mixtures_by_function,
            num_classes,
            is_trial=is_trial,
            finds_label_loss=finds_label_loss,
            tempers=tempers,
        )
        if not is_trial:
            self.directions.mixed_step = self._step
        if self._has_mixed:
            return by_function(None)
        loss = self.call_plainly() if self.has_function else None
        if is_trial and loss is not None and not math.isfinite(loss):
            raise UnusableError("a score may be undefined for an untrained model")
        if loss is not None and self._works("mixing") and not self._matches_batches(loss):
            with contextlib.suppress(UnusableError):
                return by_function(loss)
        predictions = self._predict(teachers)
        if predictions is None:
            raise UnusableError("there are no batches")
        if math.isnan(predictions.loss({})):
            error = UnusableError("it gives no finite loss")
            self._give_up("batches", "a validation batch", error, self.advice)
            raise error
        label_loss, temperatures = predictions.label_loss(), predictions.temperatures() if tempers else ()
        return MixtureLosses(
            predictions.loss, "validation", label_loss, temperatures, predictions.num_positions
        )

    # --- the validation function ----------------------------------------------------------------------------------------

    def call_plainly(self) -> float | None:
        """Return the function's result for the student alone. It is None if the function fails, or only passes batches to
        `Codistiller.loss`."""
        self.wants_batches = self.shown.step != self._step
        try:
            with self.time.one_pass():
                loss = self._call(may_fail=not self.is_scripts)
            self._only_passes_batches = loss is None
            self._agree_on_batches()
            if loss is None and not (self._has_batches and self.shown_step == self._step):
                raise UnusableError("it gives no loss")
            return None if loss is None else self.directions.of_function.note(loss)
        except UnusableError as error:
            self._give_up("function", "the validation", error, self.advice)
            return None
        finally:
            self.wants_batches = False

    def _call(self, *, may_fail: bool) -> float | None:
        """Call the function, and return the mean over the ranks on which it returns a value, or None if there are
        none."""
        with self._running(may_fail=may_fail):
            result = self._validate_in_eval_mode()
            try:
                total = 0.0 if result is None else float(result)
            except TypeError, ValueError, RuntimeError:
                raise ConfigError(
                    f"validate has returned a {type(result).__name__}: let it return one number, the validation loss"
                ) from None
        if isinstance(result, Tensor):
            self.check_precision(result)
        return self._mean_of_given(None if result is None else total)

    def try_function(self) -> float | None:
        """Return the function's result, or NaN if it fails. Such a failure does not disable the function."""
        return self._mean_of_given(self._result_of(self._validate_in_eval_mode))

    def try_evaluate(self, evaluate: Callable[[], float]) -> float:
        """Like `try_function`, for the `evaluate` of the final model selection. The result is that of rank 0."""
        figure: float | None = self.ranks.broadcast_object(self._result_of(evaluate))
        return math.nan if figure is None else figure

    def _result_of(self, function: Callable[[], float | Tensor | None]) -> float | None:
        """Return the function's result on this rank, or NaN if it fails."""
        figure: float | None = math.nan
        with contextlib.suppress(UnusableError), self._running(may_fail=True):
            try:
                figure = None if (result := function()) is None else float(result)
            except OverflowError:  # as from the `exp` of a perplexity
                figure = math.inf
        return figure

    def _mean_of_given(self, figure: float | None) -> float | None:
        share = mean_of_ranks(self.ranks, figure is not None)
        return mean_of_ranks(self.ranks, figure or 0.0) / share if share else None

    def _validate_in_eval_mode(self) -> float | Tensor | None:
        assert self._validate is not None, "there is a function"
        with in_eval_mode(self._model):
            return self._validate(self._model)

    def _matches_batches(self, loss: float) -> bool:
        """Whether the function has passed batches at this step, and its `loss` is not known to differ from the loss on
        them."""
        if self.shown_step != self._step or not self._has_batches:
            return False
        losses = self.shown.losses()
        of_batches = mean_of_ranks(self.ranks, sum(losses), len(losses))
        return math.isnan(loss - of_batches) or math.isclose(loss, of_batches, rel_tol=ROUNDING)

    def _mixtures_by_function(
        self,
        num_classes: int | None,
        expected: float | None,
        *,
        is_trial: bool,
        finds_label_loss: bool,
        tempers: bool,
    ) -> MixtureLosses:
        """Evaluate mixtures with the validation function. `expected` is the student's loss if it has just been measured,
        and is used to check that the function reads the same data in each call."""
        call = functools.partial(self._call, may_fail=True)  # it has already succeeded without a mixture
        ensemble = Ensemble(
            self.bank, self._returned_outputs, num_classes, call, self.ranks, self.time.mixing
        )
        with self._falling_back():
            with self.time.one_pass():
                own = ensemble.student_loss(expected, finds_label_loss=finds_label_loss, tempers=tempers)
            if self._changes_outputs:
                self.warn(
                    "forward= changes the teachers' outputs, but validate= weighs them by what their models return: move "
                    "that change into the model, or let validate pass its batches to codistiller.loss and return None"
                )
            # Skip this in the dry run: inverting an untrained student's logits may not change its loss.
            if not (self._has_mixed or is_trial):
                ensemble.require_dependence(own)
                self._has_mixed = True
        if not is_trial and math.isclose(own, ensemble.label_loss, rel_tol=SAME_FIGURE):
            self.directions.of_function.note_default_loss()

        @self._falling_back()
        def loss_at(odds: Mapping[str, float], temperature: float) -> float:
            return ensemble.loss(odds, temperature) if odds or temperature != 1 else own

        return MixtureLosses(
            loss_at, "own validation", ensemble.label_loss, ensemble.temperatures, ensemble.num_positions
        )

    @contextlib.contextmanager
    def _falling_back(self) -> Iterator[None]:
        try:
            yield
        except UnusableError as error:
            advice = "correct that, or let it pass its batches to codistiller.loss"
            advice = "they go by the batches that are passed to loss" if self._has_batches else advice
            self._give_up("mixing", "the validation's own loss", error, advice)
            raise

    # --- batches ---------------------------------------------------------------------------------------------------------

    def new_predictions(self, like: Sequence[Batch | CachedBatch] = ()) -> CachedPredictions:
        """An empty collection of predictions, which evaluates them with the site's loss. It corrects for the label shift
        of batches `like` these."""
        criterion = self.gate.criterion if self._trusts_criterion else None
        shift_C = self.classes.correction(each.targets for each in like) if like else None
        return CachedPredictions(self.gate.outputs, criterion, self.ranks, shift_C)

    def check_criterion(self, predictions: CachedPredictions) -> bool:
        """Whether the criterion gives the same losses when it is called again on these predictions. If not, the default
        loss replaces it from now on."""
        if predictions.is_repeatable():
            return True
        self._trusts_criterion = False
        why = "the criterion depends on more than its arguments, so neighbours are evaluated by the default loss"
        self.warn(f"{why}: {_ADVICE}", topic="criterion")
        return False

    def _predict(self, teachers: Collection[str]) -> CachedPredictions | None:
        """Return the predictions of the student and these teachers on the cached batches. Returns None if there are no
        batches, or if the models cannot run on them."""
        if not self._has_batches:
            return None
        if self.draw is None:
            self._agree_on_batches()
        self.check_criterion(self.shown.first)
        predictions = self.new_predictions(self.shown.kept if teachers else ())
        try:
            if self._replay == ReplayResult.SAME:
                # `forward` and the criterion are only required to work on training batches.
                with self._running(may_fail=True):
                    self.shown.predict(teachers, predictions)
            elif teachers and self._have_due_run:
                predictions = self.shown.at_once[1] if self.shown.at_once else predictions
                self.expect(())
                if not self.check_criterion(predictions):
                    return None
            else:
                return None
            if not mean_of_ranks(self.ranks, predictions.num_positions):
                raise UnusableError(self.shown.failure)
            if not self.has_function:
                self.time.note_batches(self.shown.size, 1 + len(teachers))
        except UnusableError as error:
            self._give_up(
                "batches", "a validation batch", error, f"{_ADVICE}, which may use windows or patches"
            )
            return None
        return predictions

    # --- the script's code, and its failures -----------------------------------------------------------------------------

    @contextlib.contextmanager
    def _running(self, *, may_fail: bool) -> Iterator[None]:
        """A context for running the script's code. With `may_fail`, an error on any rank raises UnusableError on all
        ranks. That is impossible for a sharded model: the other ranks are in an all-gather, with which this rank's next
        collective would be mismatched."""
        may_fail = may_fail and not self.bank.student.is_sharded
        torch.clear_autocast_cache()  # inside the script's autocast, it may hold casts of earlier weights
        try:
            with same_random_numbers(self.bank.device):
                yield
        except Exception as error:
            if not may_fail:
                raise
            has_any_failed(self.ranks, error)
            raise UnusableError(f"{type(error).__name__}: {error}") from error
        finally:
            torch.clear_autocast_cache()  # it now holds casts that were made without gradients
        if may_fail and has_any_failed(self.ranks, None):
            raise UnusableError("it has failed on another rank")
        reshard(self._model)

    def _works(self, way: str) -> bool:
        return self._step >= self._retry_steps[way]

    def _give_up(self, way: str, data: str, error: Exception, advice: str) -> None:
        self._retry_steps[way] = 2 * self._step + _RETRY_STEPS
        self._has_mixed = False
        why = " ".join(str(error).split())[:120]
        self.warn(f"the teachers cannot be evaluated on {data} ({why}): {advice}", topic=way)
