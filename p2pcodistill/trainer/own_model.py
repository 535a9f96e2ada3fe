"""A site's own model, beside the global one: its last weights and running statistics, and its class frequencies."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator

import torch
from torch import Tensor, nn

from p2pcodistill.metrics.intervals import mean_of
from p2pcodistill.metrics.scores import FEW_ROWS
from p2pcodistill.tasks.base import Predictions

_TOLERANCE = 0.05
"""Of probabilities, which may have been computed in bfloat16."""


def is_clearly_better(own: Predictions, other: Predictions) -> bool:
    """Whether `own` has the lower log loss beyond chance: on enough rows, and by the 95 % interval of the row-wise gain."""
    if len(own.labels_N) < FEW_ROWS:
        return False
    own_N, other_N = (
        of.probabilities_NC.gather(1, of.labels_N[:, None])[:, 0].clamp_min(1e-12).log()
        for of in (own, other)
    )
    low = mean_of((own_N - other_N).numpy()).low
    return low is not None and low > 0


class OwnModel:
    """Turns `model` into the site's own for a while. `predict` runs it, as it is then, on validation data."""

    def __init__(self, model: nn.Module, predict: Callable[[], Predictions]) -> None:
        self._model, self._predict = model, predict
        self._kept: list[Tensor] | None = None
        self._find_bias = functools.cache(self._try_biases)

    def keep(self) -> None:
        """The model is now the site's own, and is about to become the global one."""
        self._kept = self._copy()

    @contextlib.contextmanager
    def in_place(self, shift_C: Tensor | None) -> Iterator[None]:
        """Give the model what was kept, if anything was, and the site's class frequencies."""
        before = self._copy()
        try:
            self._put(self._kept or before)
            with self.with_class_frequencies(shift_C):
                yield
        finally:
            self._put(before)

    def with_class_frequencies(self, shift_C: Tensor | None) -> contextlib.AbstractContextManager[None]:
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

    def _tensors(self) -> list[Tensor]:
        trained = [own.detach() for own in self._model.parameters() if own.requires_grad]
        saved = self._model.state_dict().keys()
        return [*trained, *(buffer for name, buffer in self._model.named_buffers() if name in saved)]

    def _copy(self) -> list[Tensor]:
        return [tensor.to("cpu", copy=True) for tensor in self._tensors()]

    def _put(self, tensors: list[Tensor]) -> None:
        for own, tensor in zip(self._tensors(), tensors, strict=True):
            own.copy_(tensor)


@contextlib.contextmanager
def _shifted(bias_C: Tensor, shift_C: Tensor) -> Iterator[None]:
    before_C = bias_C.detach().clone()
    bias_C.detach().add_(shift_C.to(bias_C))
    try:
        yield
    finally:
        bias_C.detach().copy_(before_C)
