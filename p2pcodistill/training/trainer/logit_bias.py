"""Gives a task's model the site's class frequencies for a while, through the bias of its logits."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator

import torch
from torch import Tensor, nn

from p2pcodistill.training.tasks.base import Predictions

_TOLERANCE = 0.05
"""Of probabilities, which may have been computed in bfloat16."""


class LogitBias:
    """Finds that bias in `model` by trial. `predict` runs the model, as it is then, on validation data."""

    def __init__(self, model: nn.Module, predict: Callable[[], Predictions]) -> None:
        self._model, self._predict = model, predict
        self._find_bias = functools.cache(self._try_biases)

    def shifted(self, shift_C: Tensor | None) -> contextlib.AbstractContextManager[None]:
        """Add the correction for label shift to the bias of the model's logits, if there are both."""
        bias_C = None if shift_C is None else self._find_bias(len(shift_C))
        return contextlib.nullcontext() if bias_C is None or shift_C is None else _shifted(bias_C, shift_C)

    def _try_biases(self, num_classes: int) -> Tensor | None:
        """The trained weights that are added to the logits; None if there are none."""
        rows = [
            own.detach()
            for own in self._model.parameters()
            if own.requires_grad and own.shape[:1] == (num_classes,)
        ]
        # A linear model may have its bias as the weight of a last input that is always 1.
        trained = [own[:, -1] for own in rows if own.ndim == 2] + [own for own in rows if own.ndim == 1]
        before_NC = self._predict().probabilities_NC if trained else None
        if before_NC is None or before_NC.shape[1:] != (num_classes,):
            return None
        probe_C = 2.0 * (torch.arange(num_classes, device="cpu") % 2)
        expected_NC = (before_NC.log() + probe_C).softmax(1)
        for bias_C in reversed(trained):
            with _shifted(bias_C, probe_C):
                if torch.allclose(self._predict().probabilities_NC, expected_NC, atol=_TOLERANCE):
                    return bias_C
        return None


@contextlib.contextmanager
def _shifted(bias_C: Tensor, shift_C: Tensor) -> Iterator[None]:
    before_C = bias_C.detach().clone()
    bias_C.detach().add_(shift_C.to(bias_C))
    try:
        yield
    finally:
        bias_C.detach().copy_(before_C)
