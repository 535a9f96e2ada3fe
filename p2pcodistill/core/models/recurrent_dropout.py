"""Keeps this library's forward passes from advancing the dropout of cuDNN's recurrent layers, which has its own random
state.

That state cannot be read or rewound. And it draws a new seed whenever the state of the GPU's default generator has been
set, even to what it was.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import nn

from p2pcodistill.core.distributed.devices import is_capturing


@contextlib.contextmanager
def without_reseeding_cudnn() -> Iterator[None]:
    """In this context, the state of a GPU's generator is set through an alias, which shares its numbers, but not the flag
    that makes cuDNN reseed."""
    generators: Any = torch.cuda.default_generators
    if not generators or is_capturing():
        yield
        return
    aliases: Any = tuple(each.graphsafe_get_state() for each in generators)
    torch.cuda.default_generators = aliases
    try:
        yield
    finally:
        torch.cuda.default_generators = generators


@contextlib.contextmanager
def without_cudnn_dropout(modules: Iterable[nn.Module]) -> Iterator[None]:
    """In this context, these `modules` drop by the default generator."""
    was_enabled = torch._C._get_cudnn_enabled()
    drops = any(isinstance(each, nn.RNNBase) and each.training and each.dropout for each in modules)
    torch._C._set_cudnn_enabled(was_enabled and not drops)
    try:
        yield
    finally:
        torch._C._set_cudnn_enabled(was_enabled)
