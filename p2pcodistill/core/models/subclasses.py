"""Handles tensor subclasses that carry metadata, such as those of MONAI, torchvision and fastai.

They have their own rules for slicing and combining, so this library computes on plain views. Models get their inputs
unchanged.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import torch
from torch import Tensor, nn


def has_metadata(value: object) -> bool:
    """Whether `value` is of such a subclass. Sharded and quantised tensors are not: they store their numbers otherwise."""
    if type(value) is Tensor or not isinstance(value, Tensor) or isinstance(value, nn.Parameter):
        return False
    is_stored = type(value).__torch_dispatch__ is Tensor.__torch_dispatch__
    return is_stored and not nn.parameter.is_lazy(value)


def strip_metadata[T](value: T) -> T:
    """`value` without its metadata, in the same memory and graph. What has none is returned as it is."""
    if not has_metadata(value):
        return value
    with torch._C.DisableTorchFunctionSubclass():
        return cast("T", Tensor.as_subclass(cast("Tensor", value), Tensor))


def with_metadata_of(original: Tensor, tensor: Tensor) -> Tensor:
    """The plain `tensor`, with the class and the attributes of `original` if that has metadata."""
    if has_metadata(original):
        tensor = tensor.as_subclass(type(original))
        vars(tensor).update(vars(original))
    return tensor


def call_and_strip_metadata(function: Callable[..., Any], *arguments: Any) -> Any:
    """What a script's `forward` or `criterion` returns, with plain logits or a plain loss."""
    result = function(*arguments)
    return (
        (strip_metadata(result[0]), *result[1:])
        if isinstance(result, tuple | list)
        else strip_metadata(result)
    )
