"""Lets a model guess, without a trace: its layers answer with loud noise."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd
from torch.overrides import TorchFunctionMode

_LAYERS = (nn.Linear, nn.Bilinear, _ConvNd, nn.Embedding, nn.EmbeddingBag)
"""These may answer with any number, so the model's outputs keep their range."""
_NOISE = 1e3
"""So loud that a loss without an upper bound exceeds any score."""
_MAX_STATISTICS = 1 << 22
"""Buffers with more elements are masks or packed weights, which a forward pass does not change."""
_LOSS_ENDINGS = ("_loss", "entropy", "entropy_with_logits", "kl_div")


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
