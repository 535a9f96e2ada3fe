"""Measures the plain loss on the labels inside a user's validation function, whatever that returns: a sum, a perplexity
or a smoothed loss.

It intercepts the function's calls of PyTorch's loss functions. That puts the validation and training losses into the same
unit.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, overrides
from torch.nn import functional

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.losses.criterion import IGNORED_CLASS
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.models.subclasses import strip_metadata
from p2pcodistill.core.validation.predictions import LabelLoss, mean_of_ranks
from p2pcodistill.core.validation.temperature import SOFT, TemperatureSearch, tempered_losses

LOSS_FUNCTIONS: dict[str, tuple[Callable[..., Tensor], ...]] = {
    "classes": (functional.cross_entropy, functional.nll_loss),
    "multi-label": (functional.binary_cross_entropy_with_logits,),
    "numbers": (functional.mse_loss, functional.l1_loss, functional.smooth_l1_loss, functional.huber_loss),
}
_SAME = 0.05
"""The relative tolerance between two means of the same values, which may weight batches of unequal size differently."""


class LabelLossProbe(overrides.TorchFunctionMode):
    """The context manager for one call of the validation function, in which only the student predicts. With `tempers`, it
    also searches for the student's best temperature."""

    def __init__(self, outputs: OutputSpec, num_classes: int | None, *, tempers: bool) -> None:
        self._kind, self._num_classes = outputs.kind or "classes", num_classes
        self._loss = LabelLoss()
        self._search = TemperatureSearch() if tempers else None
        self._has_unreduced = False
        self._squares: dict[str, list[tuple[Tensor, int]]] = {"returned": [], "scored": []}
        self._note = torch.compiler.disable(self._note_call)  # type: ignore[no-untyped-call]

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        if function in LOSS_FUNCTIONS[self._kind]:
            self._note(strip_metadata(args[0]), strip_metadata(args[1]), kwargs or {})
        return result

    def paused(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context that disables this mode, for the forward pass of a model that computes no loss. Intercepting
        its operations would be slow, and would cause recompilations."""
        is_on_top = overrides._get_current_function_mode() is self  # type: ignore[no-untyped-call]
        return overrides._pop_mode_temporarily() if is_on_top else contextlib.nullcontext()

    def note_returned(self, predicted: Tensor) -> None:
        """Record the predictions that the model has returned."""
        self._note_squares("returned", strip_metadata(predicted))

    def _note_squares(self, what: str, numbers: Tensor) -> None:
        if self._kind == "numbers" and type(numbers) is Tensor:
            self._squares[what].append((numbers.detach().float().square().sum(), numbers.numel()))

    def _note_call(self, predicted: Tensor, targets: Tensor, options: dict[str, Any]) -> None:
        if type(predicted) is not Tensor or type(targets) is not Tensor:
            return
        outputs = OutputSpec(self._kind, 1 if self._kind == "classes" and predicted.ndim > 2 else -1)
        if self._kind == "classes":
            if predicted.shape[outputs.class_axis] != self._num_classes:
                return
            if predicted.ndim == 1:  # a single row
                predicted, targets = predicted[None], targets[None]
            if not targets.is_floating_point():
                is_ignored = targets == options.get("ignore_index", IGNORED_CLASS)
                targets = targets.long().masked_fill(is_ignored, IGNORED_CLASS)
        with contextlib.suppress(ValueError):  # for example, if the function relies on broadcasting
            self._loss.add(outputs, predicted, labels := outputs.labels(targets, predicted))
            if self._search is not None:
                self._search.add(tempered_losses(outputs, predicted.detach(), labels))
            self._note_squares("scored", predicted)
            self._has_unreduced |= options.get("reduction") == "none"

    def temperatures(self, ranks: Ranks) -> Sequence[float]:
        """Return the candidate temperatures for calibrating the student. All ranks have to call this."""
        # Unreduced losses may include padding that the function masks afterwards.
        if self._search is None or mean_of_ranks(ranks, self._has_unreduced):
            return SOFT
        return self._search.candidates(ranks)

    def loss(self, ranks: Ranks, returned: float) -> float:
        """Return the plain loss on the labels, or NaN if its unit may differ from that of the training loss. All ranks
        have to call this, with the value that the function has `returned`."""
        loss = self._loss.mean(ranks)
        # The function may have masked or weighted the losses of single positions.
        if mean_of_ranks(ranks, self._has_unreduced) and not math.isclose(loss, returned, rel_tol=_SAME):
            return math.nan
        if self._kind != "numbers":
            return loss
        # The function may have converted standardised predictions back to the unit of the targets.
        of_model, of_loss = (
            mean_of_ranks(ranks, sum(float(total) for total, _ in seen), sum(count for _, count in seen))
            for seen in self._squares.values()
        )
        return loss if math.isclose(of_model, of_loss, rel_tol=_SAME) else math.nan
