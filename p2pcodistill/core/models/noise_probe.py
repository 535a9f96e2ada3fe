"""Temporarily injects strong noise into a model's activations, so that its predictions are random. The model is left
unchanged."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd
from torch.overrides import TorchFunctionMode

from p2pcodistill.core.models.compilation import compiler_stance

_LAYERS = (nn.Linear, nn.Bilinear, _ConvNd, nn.Embedding, nn.EmbeddingBag)
"""These may answer with any number, so the model's outputs keep their range."""
_NOISE = 1e3
"""So loud that a loss without an upper bound exceeds any score."""
_MAX_STATISTICS = 1 << 22
"""Buffers with more elements are masks or packed weights, which a forward pass does not change."""
_LOSS_ENDINGS = ("_loss", "entropy", "entropy_with_logits", "kl_div")
_INDEXING = ("gather", "scatter", "index_select", "index_add")


@contextlib.contextmanager
def injecting_noise(model: nn.Module, sign: int, note_loss: Callable[[Tensor], None]) -> Iterator[None]:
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
        with compiler_stance("force_eager"), _Losses(note_loss):  # compiled code ignores new hooks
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
        name = getattr(function, "__name__", "")
        if not torch.compiler.is_compiling() and not _are_valid(name, [*args, *(kwargs or {}).values()]):
            raise ValueError(f"the noise has put an operand of {name} out of its range")
        result = function(*args, **(kwargs or {}))
        if name in ("item", "__float__"):
            self._note(args[0])
        elif name.endswith(_LOSS_ENDINGS) and isinstance(result, Tensor) and result.ndim == 0:
            self._note(result)
        return result


def _are_valid(function: str, operands: list[Any]) -> bool:
    """Whether they pass the checks that CUDA makes within its kernels. A CPU raises an ordinary error there, but after
    a failed assertion on a GPU, every later call of the process fails.

    The noise may overflow into NaN, and a model may round it to an index."""
    match function, operands:
        case "binary_cross_entropy", [Tensor() as predicted, Tensor() as target, *_]:
            return _is_within(predicted, 0, 1) and _is_within(target, 0, 1)
        case ("bernoulli", [Tensor() as chances, *_]) | ("bernoulli_", [_, Tensor() as chances, *_]):
            return _is_within(chances, 0, 1)
        case "multinomial", [Tensor() as odds, *_]:
            return _is_within(odds, 0, torch.finfo(odds.dtype).max) and bool(odds.sum(-1).all())
        case "poisson", [Tensor() as rates, *_]:
            return _is_within(rates, 0, math.inf)
        case "embedding" | "embedding_bag", [Tensor() as index, Tensor() as table, *_] if (
            table.is_floating_point()
        ):
            return _is_within(index, 0, len(table) - 1)
        case "one_hot", [Tensor() as index, int(num_classes)] if num_classes > 0:
            return _is_within(index, 0, num_classes - 1)
        case _, [Tensor() as table, int(axis), Tensor() as index, *_] if function.startswith(_INDEXING):
            return _is_within(index, 0, table.shape[axis] - 1)
        case "__getitem__" | "__setitem__", [Tensor() as table, key, *_]:
            return _are_indices(key if isinstance(key, tuple) else (key,), table.shape)
    return True


def _are_indices(key: tuple[Any, ...], shape: Sequence[int]) -> bool:
    for place, part in enumerate(key):
        if part is Ellipsis:  # the rest counts from the last axis
            return _are_indices(key[:place:-1], shape[::-1])
        is_mask = isinstance(part, Tensor) and part.dtype in (torch.bool, torch.uint8)
        if isinstance(part, Tensor) and not is_mask and not _is_within(part, -shape[0], shape[0] - 1):
            return False
        shape = shape[part.ndim if is_mask else int(part is not None) :]
    return True


def _is_within(values: Tensor, lowest: float, highest: float) -> bool:
    if torch._C._functorch.is_batchedtensor(
        values
    ):  # under `vmap`, which builds attention masks, none can be read
        return True
    return bool(((values >= lowest) & (values <= highest)).all())
