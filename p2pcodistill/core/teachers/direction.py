"""Finds out whether a function gives a loss, or a score for which higher is better.

It is called once more while the model guesses: its layers then answer with loud noise. That makes a loss higher and a
score lower, also if the model overfits, or has never seen some of the classes.
"""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd
from torch.overrides import TorchFunctionMode

from p2pcodistill.core.teachers.trend import MAX_SCORE, falls

SAME_FIGURE = 1e-4
"""Two validations of one model on the same rows differ by less than this share."""
_LAYERS = (nn.Linear, nn.Bilinear, _ConvNd, nn.Embedding, nn.EmbeddingBag)
"""These may answer with any number, so the model's outputs keep their range."""
_NOISE = 1e3
"""So loud that a loss without an upper bound exceeds any score."""
_MARGIN = 0.1
"""A share of the figure. A model that is closer to guessing tells nothing."""
_MAX_STATISTICS = 1 << 22
"""Buffers with more elements are masks or packed weights, which a forward pass does not change."""
_LOSS_ENDINGS = ("_loss", "entropy", "entropy_with_logits", "kl_div")


class Direction:
    """What is known of one function. Bounded figures can mislead before the model has learnt, so it may be revised."""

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
        if guessed == own or math.isnan(
            guessed
        ):  # it validates another model, or the noise did not get through
            self.is_loss = falls(self._curve)
        elif not math.isfinite(own) or math.isclose(own, guessed, rel_tol=_MARGIN):
            self.is_loss = self.is_loss or None  # an earlier score may have been chance
        elif own < guessed:
            self.is_loss, self.is_certain = True, guessed > MAX_SCORE
        elif own <= MAX_SCORE:  # or else the model has diverged
            self.is_loss = False

    def note(self, figure: float) -> float:
        """Remember that the function has given this `figure`, and return it."""
        self._given.append(figure)
        return figure

    def has_given(self, figure: float) -> bool:
        """Whether this is one of the function's last results."""
        return any(math.isclose(figure, each, rel_tol=SAME_FIGURE) for each in self._given)


@contextlib.contextmanager
def guessing(model: nn.Module, sign: int, note_loss: Callable[[Tensor], None]) -> Iterator[None]:
    """Let `model` guess, with noise of this `sign`. `note_loss` sees what loss functions return, and the tensors
    that become numbers."""

    def noise(_: nn.Module, __: Any, output: Any) -> Any:
        is_dense = isinstance(output, Tensor) and output.is_floating_point() and not output.is_nested
        return sign * _NOISE * torch.randn_like(output) if is_dense else output

    with contextlib.ExitStack() as hooks:
        for module in model.modules():
            hooks.enter_context(_with_spare_buffers(module))
            if isinstance(module, _LAYERS):
                hooks.enter_context(module.register_forward_hook(noise))
        with torch.compiler.set_stance("force_eager"), _Losses(note_loss):  # compiled code ignores new hooks
            yield


@contextlib.contextmanager
def _with_spare_buffers(module: nn.Module) -> Iterator[None]:
    """Batch norm in training mode, and the observers of quantisation in any mode, would learn the noise."""
    own = {
        name: each
        for name, each in module._buffers.items()
        if each is not None and each.numel() <= _MAX_STATISTICS
    }
    module._buffers.update({name: each.clone() for name, each in own.items()})
    try:
        yield
    finally:
        module._buffers.update(own)


class _Losses(TorchFunctionMode):
    def __init__(self, note: Callable[[Tensor], None]) -> None:
        self._note = note

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result, name = function(*args, **(kwargs or {})), getattr(function, "__name__", "")
        if name in ("item", "__float__"):
            self._note(args[0])
        elif name.endswith(_LOSS_ENDINGS) and isinstance(result, Tensor) and result.ndim == 0:
            self._note(result)
        return result
