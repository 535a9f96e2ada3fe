"""Serialises the remote calls from rank 0 to the other ranks (see `rpc`), and their results.

Nothing is pickled. A message can hold plain data, arrays, references to per-rank objects (*counterparts*), and what is
marked with `remote`: functions, and classes with their public methods. Anything else is refused, so no message can make a
rank run other code.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgpack
import numpy as np
import torch
from pydantic import BaseModel

from p2pcodistill import errors

_MIN_ATTACHED_BYTES = 1 << 16
_MARKED: dict[str, Any] = {}
_NAMES: dict[object, str] = {}
_COLLECTIONS: dict[str, Callable[[Any], object]] = {"list": list, "tuple": tuple, "frozenset": frozenset}
_PASSED_ON: list[type[Exception]] = [
    MemoryError,
    errors.RefusedError,
    *errors.RefusedError.__subclasses__(),
    errors.OtherArchitectureError,
]
_ERRORS = {kind.__name__: kind for kind in _PASSED_ON}
_DTYPES = {str(dtype): dtype for dtype in (torch.float32, torch.float16, torch.int8)}


def remote[T](marked: T) -> T:
    """Let a function run at the owners, or let a class be made there, be passed by value, and have its methods called."""
    name = f"{marked.__module__}.{marked.__qualname__}"  # type: ignore[attr-defined]
    _MARKED[name], _NAMES[marked] = marked, name
    return marked


def is_marked(function: object) -> bool:
    """Whether a message can name `function`."""
    if isinstance(function, functools.partial):
        return is_marked(function.func)
    if inspect.ismethod(function):
        return type(function.__self__) in _NAMES and not function.__name__.startswith("_")
    return function in _NAMES


def encode(message: object, keys: Mapping[int, int]) -> list[bytes]:
    """The parts of a message: its structure, and then its long bytes, such as frames, which are not copied. `keys` name
    the objects that have counterparts, by their ids. Raises TypeError for what no message can hold."""
    attached: list[bytes] = []

    def plain(value: Any) -> object:
        if (key := keys.get(id(value))) is not None:
            return ["counterpart", key]
        if type(value) is int:
            return value if value.bit_length() < 64 else ["int", str(value)]
        if type(value) is bytes and len(value) >= _MIN_ATTACHED_BYTES:
            attached.append(value)
            return ["attached", len(attached)]
        if value is None or type(value) in (bool, float, str, bytes):
            return value
        kind, *parts = _taken_apart(value)
        return [kind, *map(plain, parts)]

    encoded = [msgpack.packb(plain(message)), *attached]
    attached.clear()  # `plain` refers to itself, and so lives until the next collection
    return encoded


def _taken_apart(value: Any) -> tuple[Any, ...]:
    kind = type(value)
    if kind in (list, tuple, frozenset):
        return (kind.__name__, *value)
    if kind is dict:
        return ("dict", *value.items())
    if kind is slice:
        return "slice", value.start, value.stop
    if kind is np.ndarray:
        return "array", value.dtype.name, value.tobytes()
    if kind is torch.dtype:
        return "dtype", str(value)
    if kind is torch.Tensor and not value.ndim:
        return "scalar", value.item(), value.dtype
    if kind is functools.partial:
        return "partial", value.func, value.args, value.keywords
    if isinstance(value, OSError):
        return "os-error", value.errno, value.strerror or str(value)
    if isinstance(value, Exception):
        return "error", kind.__name__, str(value)
    if inspect.ismethod(value):
        return "method", value.__self__, value.__name__
    if kind not in _NAMES:
        if not (callable(value) and value in _NAMES):
            raise TypeError(f"this {kind.__name__} has no counterparts, and cannot go to another rank")
        return "marked", _NAMES[value]
    if isinstance(value, BaseModel):
        return "fields", kind, value.model_dump(exclude_unset=True)
    if isinstance(value, tuple):
        return "fields", kind, value._asdict()  # type: ignore[attr-defined]
    if dataclasses.is_dataclass(value):
        return "fields", kind, {each.name: getattr(value, each.name) for each in dataclasses.fields(value)}
    return "object", kind, vars(value)


def decode(encoded: Sequence[bytes], counterparts: Mapping[int, object]) -> Any:
    """The inverse of `encode`, with this rank's `counterparts` by their keys. Raises TypeError, ValueError or KeyError."""

    return _rich(
        msgpack.unpackb(encoded[0]), {"counterpart": counterparts, "attached": dict(enumerate(encoded))}
    )


def _rich(value: Any, named: Mapping[str, Mapping[int, object]]) -> Any:
    if type(value) is not list:
        return value
    kind, *parts = value
    return (
        named[kind][parts[0]]
        if kind in named
        else _put_together(kind, [_rich(part, named) for part in parts])
    )


def _put_together(kind: str, parts: list[Any]) -> object:
    if kind in _COLLECTIONS:
        return _COLLECTIONS[kind](parts)
    whole: list[Any] = [kind, *parts]
    match whole:
        case "dict", *items:
            return dict(items)
        case "int", digits:
            return int(digits)
        case "slice", start, stop:
            return slice(start, stop)
        case "array", dtype, data:
            return np.frombuffer(bytearray(data), dtype)
        case "dtype", name:
            return _DTYPES[name]
        case "scalar", number, dtype:
            return torch.tensor(number, dtype=dtype, device="cpu")
        case "partial", function, arguments, keywords if is_marked(function):
            return functools.partial(function, *arguments, **keywords)
        case "os-error", number, why:
            return OSError(number, why)
        case "error", name, why:
            return _ERRORS[name](why) if name in _ERRORS else RuntimeError(f"{name} at another rank: {why}")
        case "method", owner, name if type(owner) in _NAMES and not name.startswith("_"):
            return getattr(owner, name)
        case "marked", name:
            return _MARKED[name]
        case "fields", marked, fields if marked in _NAMES:
            return marked(**fields)
        case "object", marked, attributes if marked in _NAMES:
            made = object.__new__(marked)
            vars(made).update(attributes)
            return made
    raise TypeError(f"a message between ranks cannot hold this {kind}")
