"""Wraps functions of libraries as these are imported, so that the guard sees calls that raise no audit event."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Iterable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any, NamedTuple


class Wrapper(NamedTuple):
    """`call` replaces the dotted `function` of `module`. It gets the guard, that function, and its arguments."""

    module: str
    function: str
    call: Callable[..., Any]


class Wrapping:
    """Applies the `wrappers` to the modules that are imported from now on. They have no effect until `guard` is set."""

    def __init__(self, wrappers: Iterable[Wrapper]) -> None:
        self.guard: object = None
        self._wrappers: dict[str, list[Wrapper]] = {}
        for wrapper in wrappers:
            self._wrappers.setdefault(wrapper.module, []).append(wrapper)
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        """For `sys.meta_path`."""
        if name not in self._wrappers or (spec := PathFinder.find_spec(name, path)) is None:
            return None
        if spec.loader is None:  # a folder of that name, such as `tables/`
            return None
        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_wrap(module: ModuleType) -> None:
            execute(module)
            for wrapper in self._wrappers[name]:
                # Another release may lack the function, and a native class may allow no subclass.
                with contextlib.suppress(AttributeError, TypeError):
                    self._wrap(module, wrapper)

        loader.exec_module = execute_and_wrap
        return spec

    def _wrap(self, module: ModuleType, wrapper: Wrapper) -> None:
        *owners, name = wrapper.function.split(".")
        owner: Any = functools.reduce(getattr, owners, module)
        function = getattr(owner, name)

        @functools.wraps(function)
        def wrapped(*arguments: Any, **options: Any) -> Any:
            if self.guard is None:
                return function(*arguments, **options)
            return wrapper.call(self.guard, function, *arguments, **options)

        try:
            setattr(owner, name, wrapped)
        except TypeError:
            namespace = {name: wrapped, "__module__": module.__name__}
            setattr(module, owners[0], _Substitute(owners[0], (owner,), namespace))


class _Substitute(type):
    """The type of a subclass that takes the place of an immutable native class, and accepts that class's instances."""

    def __instancecheck__(cls, instance: object) -> bool:
        native = cls.__bases__[0]
        return super().__instancecheck__(instance) or (type(native) is type and isinstance(instance, native))
