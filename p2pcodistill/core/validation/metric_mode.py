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
"""Two validations of one model on the same rows differ by less than this share."""
_MARGIN = 0.1
"""A share of the figure. A model that is closer to guessing is inconclusive."""
_FIRST_CHECK_STEP = 10
"""From then on, it is checked ever more rarely whether the function gives a loss."""
_SCORE_ADVICE = "a loss, such as 1 minus the score"


class MetricMode:
    """The detected mode of one function. Bounded metrics can mislead before the model has learnt, so it may be revised."""

    def __init__(self, *, is_certain: bool = False) -> None:
        self.is_loss: bool | None = is_certain or None
        self.is_certain = is_certain
        self.step = -1
        """Of the last check."""
        self._curve: list[float] = []
        self._given: deque[float] = deque(maxlen=64)

    def check(self, own: float, guessed: float, step: int) -> None:
        """The function has given the model `own`, and `guessed` while it guessed. NaN stands for a failure."""
        self.step = step
        self._curve.append(self.note(own))
        if guessed == own or math.isnan(guessed):
            # It validates another model, or the noise did not get through.
            self.is_loss = falls(self._curve)
        elif not math.isfinite(own) or math.isclose(own, guessed, rel_tol=_MARGIN):
            self.is_loss = self.is_loss or None  # an earlier score may have been chance
        elif own < guessed:
            self.is_loss, self.is_certain = True, guessed > MAX_SCORE
        elif own <= MAX_SCORE:  # or else the model has diverged
            self.is_loss = False

    def note_default_loss(self) -> None:
        """The function's figure is the default loss, so the passes of further checks can be spared."""
        if self.is_loss:
            self.is_certain = True

    def note(self, figure: float) -> float:
        """Remember that the function has given this `figure`, and return it."""
        self._given.append(figure)
        return figure

    def has_given(self, figure: float) -> bool:
        """Whether this is one of the function's last results."""
        return any(math.isclose(figure, each, rel_tol=SAME_FIGURE) for each in self._given)


class MetricModes:
    """The modes of all metrics at the site of the validator `judge`: those of its function, of `evaluate`, and of its
    log."""

    def __init__(self, judge: Validator) -> None:
        self._judge = judge
        self.of_function, self._evaluation = MetricMode(), MetricMode()
        self._of_trainer: MetricMode | None = None  # of what a trainer logs and evaluates
        self._step, self._check_step = 0, _FIRST_CHECK_STEP
        self._first_step: int | None = None
        self.mixed_step = -1
        """When mixtures were last asked for, other than on trial."""
        self._has_told_score = False
        self._logged: list[float] = []
        self._logs_plain_loss: bool | None = None

    def serve(self, *, is_loss: bool) -> None:
        """A trainer validates and logs. `is_loss` is False if it does not know what."""
        self._of_trainer = MetricMode(is_certain=is_loss)
        if not self._judge.is_scripts:
            self.of_function = self._of_trainer

    @property
    def _may_be_score(self) -> bool:
        return self._judge.returns_metric and not self.of_function.is_certain

    def after_update(self, step: int, *, may_agree: bool) -> None:
        """On every rank: check the function if that is due."""
        self._step, known = step, self.of_function
        if self._first_step is None:
            self._first_step = step
        if may_agree and step >= self._check_step and self._may_be_score:
            is_due = known.step < max(0, self.mixed_step) or (
                known.is_loss is False and not self._has_told_score
            )
            if is_due or self._judge.time.allows("score"):
                self.check_function(is_last=False)
                wait_steps = max(_FIRST_CHECK_STEP, step - self._first_step)
                self._check_step = step + wait_steps * (3 if known.is_loss else 1)

    def confirm_function(self) -> None:
        """On every rank, before the function chooses weights: check it again if the steps have doubled since. Noise can
        beat the F1 of a model that has learnt little, which then passes for a loss."""
        last = self.of_function.step
        if last < 0 or self._step >= last + max(last, _FIRST_CHECK_STEP):
            self.check_function(is_last=False)

    def check_function(self, *, is_last: bool = True) -> None:
        """On every rank: detect whether the function gives a loss, and the same one twice. An early score may be
        chance, so the node is notified when it is found again, or if this check `is_last`."""
        if not self._may_be_score:
            return
        with self._judge.asking(None if is_last else "score"):
            guessed = self._while_guessing(self._judge.try_function)
            if (own := self._judge.call_plainly()) is None or guessed is None:
                return
            is_first = self.of_function.step < 0
            if (
                is_first
                and not is_last
                and abs((again := self._judge.candidate_loss()) - own) > SAME_FIGURE * abs(own)
            ):
                self._judge.warn(
                    f"the validation gives one model {own:.5g} and {again:.5g}, so neighbours are judged partly by chance: "
                    "let it read the same examples with the same masks or crops, like a loader without persistent_workers",
                    topic="repeat",
                )
        was_score = self._judge.has_score
        self.of_function.check(own, guessed, self._step)
        if self._judge.has_score and (was_score or is_last):
            self._tell_score("validate" if self._judge.is_scripts else "the validation", own, guessed)
        elif was_score and self.of_function.is_loss:
            self._judge.warn.withdraw("score")

    def checked(self, evaluate: Callable[[], float]) -> Callable[[], float] | None:
        """On every rank: the `evaluate` that ends a training, or None if it gives a score."""
        found = self._of_trainer or self._evaluation
        measure = functools.partial(self._judge.try_evaluate, evaluate)
        if self._of_trainer is None and found.step != self._step and not self._judge.bank.student.is_sharded:
            with self._judge.asking(None):
                guessed, own = self._while_guessing(measure), measure()
            assert guessed is not None, "it always gives a number"
            found.check(own, guessed, self._step)
            if found.is_loss is False:
                self._tell_score("evaluate", own, guessed)
        return None if found.is_loss is False else lambda: _noted(found, evaluate())

    def _while_guessing(self, measure: Callable[[], float | None]) -> float | None:
        """The higher figure of two opposite guesses, as one may be unlucky on few rows. A sharded model does not guess: a
        failure at one rank would end the job."""
        if self._judge.bank.student.is_sharded:
            return math.nan
        with injecting_noise(self._judge.bank.student.module, 1, self._judge.check_precision):
            first = measure()
        if first is None or not first <= MAX_SCORE:
            return first
        with injecting_noise(self._judge.bank.student.module, -1, self._judge.check_precision):
            return max(first, measure() or first)

    def _tell_score(self, name: str, own: float, guessed: float) -> None:
        self._has_told_score = True
        found = f"gives the model {own:.3g}, and random predictions {guessed:.3g}"
        found = found if guessed < own else f"has risen to {own:.3g} in training"
        self._judge.warn(
            f"{name} {found}, so higher is better, and it decides nothing: let it give {_SCORE_ADVICE}",
            topic="score",
        )

    def note_logged(self, figure: float, step: int) -> bool:
        """On any rank: the script has logged this `val_loss`. Returns whether it may count as a loss."""
        if math.isfinite(figure):  # `falls` only needs the ends and the extremes
            first, *later = *self._logged, figure
            self._logged = [first, *([min(later), max(later), figure] if len(later) > 1 else later)]
        if (is_same := self._judge.compare_with_cached(figure, step)[1]) is not None:
            self._logs_plain_loss = is_same and self._logs_plain_loss is not False
        if (is_loss := self.is_loss(figure)) is not None:
            return is_loss
        if falls(self._logged) is not False:
            return not (self._judge.has_score and falls(self._logged) is None)
        if len(self._logged) > 2 and not self._judge.returns_metric:
            self._judge.warn(
                f"the logged val_loss has risen from {self._logged[0]:.3g} to {figure:.3g}, so it decides nothing: if "
                f"higher is better, log {_SCORE_ADVICE}; if the model overfits, also log it before the first step",
                topic="logged score",
            )
        return False

    def is_loss(self, figure: float) -> bool | None:
        """Whether this figure of the site's log is known to be a loss, or to be a score."""
        for each in (self.of_function, self._evaluation):
            if each.has_given(figure):
                return each.is_loss
        return (self._logs_plain_loss or None) if self._of_trainer is None else self._of_trainer.is_loss


def _noted(direction: MetricMode, figure: Any) -> Any:
    """Ranks other than 0 may return anything."""
    if isinstance(figure, float | Tensor):
        direction.note(float(figure.detach() if isinstance(figure, Tensor) else figure))
    return figure
