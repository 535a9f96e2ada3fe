"""Detects whether a validation function returns a loss (lower is better) or a score (higher is better).

The function is called once more while strong noise is injected into the model's activations. That raises a loss and
lowers a score, even if the model overfits, or has never seen some of the classes.
"""

from __future__ import annotations

import functools
import math
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from torch import Tensor

from p2pcodistill.core.models.noise_probe import injecting_noise
from p2pcodistill.core.validation.trend import MAX_SCORE, falls

if TYPE_CHECKING:
    from p2pcodistill.core.validation.validator import Validator

SAME_FIGURE = 1e-4
"""The relative tolerance between two validations of the same model on the same examples."""
_MARGIN = 0.1
"""The check is inconclusive if the metric with and without noise differs by less than this fraction."""
_FIRST_CHECK_STEP = 10
"""The step of the first check of whether the function returns a loss. Later checks follow at growing intervals."""
_SCORE_ADVICE = "a loss, such as 1 minus the score"


class MetricMode:
    """The detected mode of one function. Bounded metrics can mislead before the model has learnt, so it may be revised."""

    def __init__(self, *, is_certain: bool = False) -> None:
        self.is_loss: bool | None = is_certain or None
        self.is_certain = is_certain
        self.step = -1
        """The step of the last check."""
        self._curve: list[float] = []
        self._given: deque[float] = deque(maxlen=64)

    def check(self, own: float, guessed: float, step: int) -> None:
        """Update the mode from the function's result for the model (`own`), and its result with injected noise
        (`guessed`). NaN stands for a failed call."""
        self.step = step
        self._curve.append(self.note(own))
        if guessed == own or math.isnan(guessed):
            # The function evaluates another model, or the noise had no effect.
            self.is_loss = falls(self._curve)
        elif not math.isfinite(own) or math.isclose(own, guessed, rel_tol=_MARGIN):
            self.is_loss = self.is_loss or None  # an earlier detection of a score may have been chance
        elif own < guessed:
            self.is_loss, self.is_certain = True, guessed > MAX_SCORE
        elif own <= MAX_SCORE:  # a higher value means that the model has diverged
            self.is_loss = False

    def note_default_loss(self) -> None:
        """Record that the function's result equals the default loss. If it was detected as a loss, no further checks are
        needed."""
        if self.is_loss:
            self.is_certain = True

    def note(self, figure: float) -> float:
        """Record a result of the function, and return it."""
        self._given.append(figure)
        return figure

    def has_given(self, figure: float) -> bool:
        """Whether this is one of the function's last results."""
        return any(math.isclose(figure, each, rel_tol=SAME_FIGURE) for each in self._given)


class MetricModes:
    """The modes of a site's metrics: those of its validation function, of the final `evaluate`, and of its logged
    `val_loss`."""

    def __init__(self, validator: Validator) -> None:
        self._validator = validator
        self.of_function, self._evaluation = MetricMode(), MetricMode()
        self._of_trainer: MetricMode | None = None  # for the metric that a trainer logs and evaluates
        self._step, self._check_step = 0, _FIRST_CHECK_STEP
        self._first_step: int | None = None
        self.mixed_step = -1
        """The last step at which mixtures were evaluated, not counting the dry run."""
        self._has_warned_of_score = False
        self._logged: list[float] = []
        self._logs_plain_loss: bool | None = None

    def serve(self, *, is_loss: bool) -> None:
        """Record that a trainer runs the validation and logs its result. `is_loss` is False if that may be a score."""
        self._of_trainer = MetricMode(is_certain=is_loss)
        if not self._validator.is_scripts:
            self.of_function = self._of_trainer

    @property
    def _may_be_score(self) -> bool:
        return self._validator.returns_metric and not self.of_function.is_certain

    def after_update(self, step: int, *, may_agree: bool) -> None:
        """Check the function's mode if that is due. All ranks have to call this."""
        self._step, known = step, self.of_function
        if self._first_step is None:
            self._first_step = step
        if may_agree and step >= self._check_step and self._may_be_score:
            is_due = known.step < max(0, self.mixed_step) or (
                known.is_loss is False and not self._has_warned_of_score
            )
            if is_due or self._validator.time.allows("score"):
                self.check_function(is_last=False)
                wait_steps = max(_FIRST_CHECK_STEP, step - self._first_step)
                self._check_step = step + wait_steps * (3 if known.is_loss else 1)

    def confirm_function(self) -> None:
        """Check the function's mode again if the steps have doubled since the last check. All ranks call this before the
        function is used to select weights. Early in training, noise can raise a score such as F1, which is then mistaken
        for a loss."""
        last = self.of_function.step
        if last < 0 or self._step >= last + max(last, _FIRST_CHECK_STEP):
            self.check_function(is_last=False)

    def check_function(self, *, is_last: bool = True) -> None:
        """Detect whether the function returns a loss, and whether it is deterministic. An early detection of a score may
        be chance, so the warning is only given at the second one, or if this check `is_last`. All ranks have to call
        this."""
        if not self._may_be_score:
            return
        with self._validator.asking(None if is_last else "score"):
            guessed = self._measure_with_noise(self._validator.try_function)
            if (own := self._validator.call_plainly()) is None or guessed is None:
                return
            is_first = self.of_function.step < 0
            if (
                is_first
                and not is_last
                and abs((again := self._validator.candidate_loss()) - own) > SAME_FIGURE * abs(own)
            ):
                self._validator.warn(
                    f"the validation gives one model {own:.5g} and {again:.5g}, so neighbours are ranked partly by chance: "
                    "let it read the same examples with the same masks or crops, like a loader without persistent_workers",
                    topic="repeat",
                )
        was_score = self._validator.has_score
        self.of_function.check(own, guessed, self._step)
        if self._validator.has_score and (was_score or is_last):
            self._warn_of_score("validate" if self._validator.is_scripts else "the validation", own, guessed)
        elif was_score and self.of_function.is_loss:
            self._validator.warn.withdraw("score")

    def checked(self, evaluate: Callable[[], float]) -> Callable[[], float] | None:
        """Wrap the `evaluate` for the final model selection, or return None if it returns a score. All ranks have to call
        this."""
        found = self._of_trainer or self._evaluation
        measure = functools.partial(self._validator.try_evaluate, evaluate)
        if (
            self._of_trainer is None
            and found.step != self._step
            and not self._validator.bank.student.is_sharded
        ):
            with self._validator.asking(None):
                guessed, own = self._measure_with_noise(measure), measure()
            assert guessed is not None, "it always gives a number"
            found.check(own, guessed, self._step)
            if found.is_loss is False:
                self._warn_of_score("evaluate", own, guessed)
        return None if found.is_loss is False else lambda: _noted(found, evaluate())

    def _measure_with_noise(self, measure: Callable[[], float | None]) -> float | None:
        """Call `measure` with injected noise of both signs, and return the higher result, since one sign may be
        unrepresentative on few examples. This returns NaN for a sharded model, where a failure on one rank would end the
        job."""
        if self._validator.bank.student.is_sharded:
            return math.nan
        with injecting_noise(self._validator.bank.student.module, 1, self._validator.check_precision):
            first = measure()
        if first is None or not first <= MAX_SCORE:
            return first
        with injecting_noise(self._validator.bank.student.module, -1, self._validator.check_precision):
            return max(first, measure() or first)

    def _warn_of_score(self, name: str, own: float, guessed: float) -> None:
        self._has_warned_of_score = True
        found = f"gives the model {own:.3g}, and random predictions {guessed:.3g}"
        found = found if guessed < own else f"has risen to {own:.3g} in training"
        self._validator.warn(
            f"{name} {found}, so higher is better, and it decides nothing: let it give {_SCORE_ADVICE}",
            topic="score",
        )

    def note_logged(self, figure: float, step: int) -> bool:
        """Record a `val_loss` that the script has logged, and return whether it can be treated as a loss. A single rank
        may call this."""
        if math.isfinite(figure):  # `falls` only needs the ends and the extremes
            first, *later = *self._logged, figure
            self._logged = [first, *([min(later), max(later), figure] if len(later) > 1 else later)]
        if (is_same := self._validator.compare_with_cached(figure, step)[1]) is not None:
            self._logs_plain_loss = is_same and self._logs_plain_loss is not False
        if (is_loss := self.is_loss(figure)) is not None:
            return is_loss
        if falls(self._logged) is not False:
            return not (self._validator.has_score and falls(self._logged) is None)
        if len(self._logged) > 2 and not self._validator.returns_metric:
            self._validator.warn(
                f"the logged val_loss has risen from {self._logged[0]:.3g} to {figure:.3g}, so it decides nothing: if "
                f"higher is better, log {_SCORE_ADVICE}; if the model overfits, also log it before the first step",
                topic="logged score",
            )
        return False

    def is_loss(self, figure: float) -> bool | None:
        """Return True if this logged value is known to be a loss, False if it is known to be a score, and otherwise
        None."""
        for each in (self.of_function, self._evaluation):
            if each.has_given(figure):
                return each.is_loss
        return (self._logs_plain_loss or None) if self._of_trainer is None else self._of_trainer.is_loss


def _noted(direction: MetricMode, figure: Any) -> Any:
    """Record `figure` if it is a float or a tensor, and return it. On ranks other than 0, `evaluate` may return
    anything."""
    if isinstance(figure, float | Tensor):
        direction.note(float(figure.detach() if isinstance(figure, Tensor) else figure))
    return figure
