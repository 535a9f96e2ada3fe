"""Calls a site's own validation function, so that it neither disturbs the training nor takes much of its time."""

from __future__ import annotations

import contextlib
import inspect
import math
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn

from p2pcodistill.core.distributed.meeting import has_any_failed
from p2pcodistill.core.teachers.copying import in_eval_mode
from p2pcodistill.core.teachers.ensemble import Ensemble
from p2pcodistill.core.teachers.measurements import mean_of_ranks
from p2pcodistill.core.teachers.sharding import reshard
from p2pcodistill.core.teachers.weighing import Conditions, search
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import ConfigError

if TYPE_CHECKING:
    from p2pcodistill.core.strategies.base import Context

Validate: TypeAlias = Callable[[nn.Module], float | Tensor | None]
"""model -> the site's validation loss. A rank that has no part in the validation returns None."""

MAX_TIME_SHARE = 0.09
"""Of the time spent on training. It leaves room under a tenth for a fit that takes longer than the last."""
_SAME_DATA = 0.02
"""Two passes over the same rows may differ by this share of the loss, if the rows come in other batches."""


class UnusableError(Exception):
    """The validation cannot compare mixtures. All ranks raise this together, and say why."""


def check_validate(validate: Validate | None) -> None:
    """Raise ConfigError now, and not after burn-in, unless `validate` can be called with a model."""
    try:
        if validate is not None:
            inspect.signature(validate).bind(nn.Module())
    except TypeError as error:
        raise ConfigError(
            f"validate= cannot be called with a model alone ({error}): pass a function that takes one, and returns its loss"
        ) from None


class OwnValidation:
    """All ranks make the same calls. If `validate` is a trainer's, and not the script's, it `may_fail`."""

    def __init__(self, context: Context, validate: Validate, *, may_fail: bool) -> None:
        self._context = context
        self._validate = validate
        self._may_fail = may_fail and not context.teachers.student.is_sharded
        self._may_be_score = not may_fail
        self._start: tuple[int, float] | None = None
        self._spent_s = 0.0
        self._last_s = 0.0
        self.next_step = 0
        """The step from which there should be time for another fit."""

    def note_update(self, step: int) -> None:
        """Training time counts from the end of the first update, which may have compiled the model."""
        if self._start is None:
            self._start = (step, self._context.clock())

    def has_time(self, step: int) -> bool:
        """Whether all fits would stay within `MAX_TIME_SHARE` with one more. The clock of rank 0 counts."""
        assert self._start is not None, "there has been an update"
        if step < self.next_step:
            return False
        first_step, start_s = self._start
        trained_s = self._context.clock() - start_s - self._spent_s
        lacking_s = (self._spent_s + self._last_s) / MAX_TIME_SHARE - trained_s
        wait_steps = math.ceil(lacking_s * (step - first_step) / max(trained_s, 1e-9))
        self.next_step = self._context.ranks.broadcast_object(step + wait_steps)
        return step >= self.next_step

    @contextlib.contextmanager
    def fitting(self) -> Iterator[None]:
        """The context for the methods below. Compiled code would not notice a mixture, or would keep it."""
        eager = torch.compiler.set_stance("force_eager")  # its first use imports the compiler
        start_s = self._context.clock()
        try:
            with eager, torch.no_grad(), in_eval_mode(self._context.model):
                yield
            reshard(self._context.model)
        finally:
            torch.clear_autocast_cache()  # a later pass would get no gradient through weights that were cast here
            self._last_s = self._context.clock() - start_s
            self._spent_s += self._last_s

    def loss(self) -> float:
        """The mean of what the ranks' validations return. Raises UnusableError, or what the script's function raises."""
        ranks = self._context.ranks
        try:
            with _same_random_numbers(self._context.teachers.device):
                self._context.model.eval()  # a validation may end with `train`
                losses = _as_losses(self._validate(self._context.model))
        except Exception as error:
            if not self._may_fail:
                raise
            has_any_failed(ranks, error)
            raise UnusableError(f"{type(error).__name__}: {error}") from error
        if self._may_fail and has_any_failed(ranks, None):
            raise UnusableError("it has failed on another rank")
        return mean_of_ranks(losses, ranks)

    def search(
        self, teachers: Sequence[str], conditions: Conditions, num_classes: int | None, expected: float | None
    ) -> dict[str, float]:
        """See `weighing.search`. The student's loss is `expected`, if it has just been measured. Raises UnusableError."""
        context = self._context
        if context.teachers.carries_state:
            raise UnusableError("the model carries a state from batch to batch")
        if context.gate.outputs.kind is None and context.gate.outputs.are_squared(context.config.loss):
            raise UnusableError("join was given no outputs=")
        ensemble = Ensemble(context.teachers, context.gate.outputs, num_classes)
        losses: list[float] = []  # the student's comes first

        def on_any_rank(holds: Tensor | bool) -> bool:
            return mean_of_ranks([bool(holds)], context.ranks) > 0

        def loss_of(odds: Mapping[str, float]) -> float:
            with ensemble.mixing(odds):
                loss = self.loss()
            if not odds:
                _check_student_loss(loss, expected, has_predictions=on_any_rank(ensemble.has_predictions))
            if on_any_rank(ensemble.has_mismatch):
                raise UnusableError("a teacher's outputs have another shape than the student's")
            if on_any_rank(ensemble.is_broken):
                loss = math.nan
            losses.append(loss)
            return loss

        weights = search(loss_of, teachers, conditions)
        if len(set(losses)) == 1 and on_any_rank(ensemble.has_other_outputs):
            raise UnusableError("its loss does not depend on the logits that the model returns")
        if self._may_be_score and context.gate.outputs.kind != "numbers":
            self._may_be_score = False
            self._warn_if_score(ensemble, losses[0])
        return weights

    def _warn_if_score(self, ensemble: Ensemble, student_loss: float) -> None:
        """A function that returns an accuracy would choose the worst teachers. A poor student may look the same."""
        with ensemble.mixing({}, is_reversed=True):
            reversed_loss = self.loss()
        if 0 <= reversed_loss < student_loss / 2:
            self._context.report(
                WorkerWarned(
                    f"validate gives the model {student_loss:.3g}, and the opposite predictions {reversed_loss:.3g}. If "
                    "higher is better, as for an accuracy, the worst teachers are chosen: return 1 minus the score"
                )
            )


def _check_student_loss(loss: float, expected: float | None, *, has_predictions: bool) -> None:
    if not has_predictions:
        raise UnusableError("it gets no logits from a call of the model that it is given")
    if not math.isfinite(loss):
        raise UnusableError("it gives no finite loss")
    if expected is not None and not math.isclose(loss, expected, rel_tol=_SAME_DATA):
        raise UnusableError(f"it reads other data in each call: one model had {expected:.3g} and {loss:.3g}")


def _as_losses(result: Any) -> list[float]:
    if result is None:
        return []
    try:
        return [float(result)]
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError(
            f"validate has returned a {type(result).__name__}: let it return one number, the validation loss"
        ) from None


@contextlib.contextmanager
def _same_random_numbers(device: torch.device) -> Iterator[None]:
    """Rewind the global generators afterwards: each mixture draws the same batches, and training draws its own."""
    of_python = random.getstate()
    of_numpy = np.random.get_state()
    try:
        with torch.random.fork_rng(devices=[device] if device.type == "cuda" else []):
            yield
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
