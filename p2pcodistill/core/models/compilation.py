"""Disables and enables `torch.compile`d code, and compiles a copy of a model as the script has compiled the original.

Nothing here imports the compiler, which takes seconds: a process that has not imported Dynamo has compiled nothing.
Copies never get CUDA graphs, because to replay one would overwrite the outputs of the script's.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import inspect
import sys
from collections.abc import Callable, Iterator
from typing import Any, TypeAlias

import torch
from torch import nn

from p2pcodistill.core.checkpoint.snapshot import unwrap
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.models.trial_runs import in_one_line

Compile: TypeAlias = Callable[[Any], Any]
"""`torch.compile` with some settings."""

_MIN_GRAPHS = 32
"""Dynamo's `recompile_limit` is raised to this, because teachers and mixtures need graphs of their own."""
_suspended: list[tuple[Any, Any]] = []
"""For each `only_ours_compiled` that is in force: its stance, and the one that it has replaced."""


def compiler_stance(name: str) -> contextlib.AbstractContextManager[object]:
    """`torch.compiler.set_stance`."""
    if "torch._dynamo" not in sys.modules:
        return contextlib.nullcontext()
    stance: contextlib.AbstractContextManager[object] = torch.compiler.set_stance(name)
    return stance


@contextlib.contextmanager
def only_ours_compiled() -> Iterator[None]:
    """The script's compiled code runs eagerly. What is `without_cuda_graphs` goes on as before."""
    frames = sys.modules.get("torch._dynamo.eval_frame")
    if frames is None or (_suspended and frames._stance is _suspended[-1][0]):
        yield
        return
    before = frames._stance
    with compiler_stance("force_eager"):
        _suspended.append((frames._stance, before))
        try:
            yield
        finally:
            _suspended.pop()


def without_cuda_graphs(compiled: Callable[..., Any]) -> Callable[..., Any]:
    """Exempts a `compiled` function of ours from `only_ours_compiled`, but from no other stance."""

    @functools.wraps(compiled)
    def call(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or not _suspended:
            return compiled(*args, **kwargs)
        ours, before = _suspended[-1]
        if sys.modules["torch._dynamo.eval_frame"]._stance is not ours:
            return compiled(*args, **kwargs)
        with torch.compiler.set_stance(
            before.stance, skip_guard_eval_unsafe=before.skip_guard_eval_unsafe, force_backend=before.backend
        ):
            return compiled(*args, **kwargs)

    return call


def eagerly[T](run: Callable[[], T]) -> T:
    """What `run` returns if nothing is compiled, not even its caller."""

    def in_stance() -> T:
        with compiler_stance("force_eager"):
            return run()

    if "torch._dynamo" not in sys.modules:
        return run()
    result: T = torch.compiler.disable(in_stance)()  # type: ignore[no-untyped-call]
    return result


def allow_more_graphs() -> None:
    """Dynamo keeps eight graphs of a function, and then runs it eagerly, or raises. A compiled part of the model needs
    further ones as a teacher and in a mixture, for each shape, which must not use up those of the script."""
    if (dynamo := sys.modules.get("torch._dynamo")) is not None:
        dynamo.config.recompile_limit = max(dynamo.config.recompile_limit, _MIN_GRAPHS)


def compile_parts_like(original: nn.Module, copied: nn.Module) -> bool:
    """Compile those modules and methods within `copied` that are compiled within the `original`. Returns whether it has
    any."""
    if "torch._dynamo" not in sys.modules:
        return False
    theirs, has_any = dict(copied.named_modules()), False
    for path, own in original.named_modules():
        part = theirs.get(
            path, theirs.get(path.replace("._orig_mod", ""))
        )  # wrappers may be newer than the copy
        if not path or part is None:
            continue
        for name, compile_ in _compiled_attributes(own):
            has_any = True
            if _is_wrapper(part):
                if name == "forward":
                    vars(part)[name] = without_cuda_graphs(compile_(part._orig_mod).forward)
            elif name == "_compiled_call_impl":
                part._compiled_call_impl = without_cuda_graphs(compile_(part._call_impl))
            elif inspect.ismethod(method := getattr(part, name, None)):
                vars(part)[name] = without_cuda_graphs(compile_(method))
    return has_any


def compiler_of_whole(model: nn.Module) -> Compile | None:
    """How the unwrapped `model` is compiled as a whole; None if it is not, or if nothing compiled has run yet.

    A script may wrap it at any time, or pass the bare model to `join`. So all objects are searched, which takes a moment."""
    frames = sys.modules.get("torch._dynamo.convert_frame")
    if frames is None or not frames.FRAME_COUNTER:
        return None
    wrappers = (each for each in gc.get_objects() if _is_wrapper(each) and _wraps(each, model))
    for module in (model, *wrappers):
        for name, compile_ in _compiled_attributes(module):
            if name in ("forward", "_compiled_call_impl"):
                return compile_
    return None


class CompiledCalls:
    """Runs the student's copies compiled if the student is. Only these calls compile a whole model: other shapes and
    hooks, as in a validation, would each trigger a recompilation."""

    def __init__(self) -> None:
        self._call: Callable[..., Any] | None = None
        self._has_failed = False

    def follow(self, student: nn.Module) -> bool:
        """Call this once the unwrapped `student` has run. Returns whether it is compiled as a whole."""
        if self._call is None and (compile_ := compiler_of_whole(student)) is not None:
            self._call = without_cuda_graphs(compile_(_call))
        return self._call is not None

    def run[T](self, model: nn.Module, run: Callable[[], T]) -> T:
        """What `run` returns, which calls this copy. If the compiler fails on it, all copies run eagerly from then on."""
        if self._has_failed:
            return eagerly(run)
        try:
            return run() if self._call is None else self._as_whole(self._call, model, run)
        except Exception as error:
            errors = sys.modules.get("torch._dynamo.exc")
            if errors is None or not isinstance(error, errors.TorchDynamoException):
                raise
            why = in_one_line(error)
        result = eagerly(run)  # which raises if the model is at fault
        self._has_failed = True
        warn(
            f"teachers run uncompiled, and so take longer ({why}): see that the model compiles in eval mode, too"
        )
        return result

    @staticmethod
    def _as_whole[T](call: Callable[..., Any], model: nn.Module, run: Callable[[], T]) -> T:
        before, model._compiled_call_impl = model._compiled_call_impl, functools.partial(call, model)
        try:
            return run()
        finally:
            model._compiled_call_impl = before


def _call(model: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    """Dynamo keeps the graphs with this function, so they are not among those of the script's."""
    return model._call_impl(*args, **kwargs)  # type: ignore[no-untyped-call]


def _is_wrapper(value: object) -> bool:
    return issubclass(type(value), sys.modules["torch._dynamo"].OptimizedModule)


def _wraps(wrapper: nn.Module, model: nn.Module) -> bool:
    return "_modules" in vars(wrapper) and unwrap(wrapper) is model  # garbage may be half made


def _compiled_attributes(module: nn.Module) -> list[tuple[str, Compile]]:
    found = ((name, _compiler_of(value)) for name, value in vars(module).items() if inspect.isfunction(value))
    return [(name, compile_) for name, compile_ in found if compile_ is not None]


def _compiler_of(function: Callable[..., Any]) -> Compile | None:
    """With the backend and the options with which `function` has been compiled, if it has."""
    if not hasattr(function, "_torchdynamo_orig_callable"):
        return None
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    backend: Any = getattr(cells["self"].cell_contents, "callback", None) if "self" in cells else None
    while hasattr(backend, "_torchdynamo_orig_backend"):
        backend = backend._torchdynamo_orig_backend
    settings: dict[str, Any]
    if isinstance(backend, torch._TorchCompileInductorWrapper):
        settings = {"options": backend.config | {"triton.cudagraphs": False}}
    elif isinstance(backend, torch._TorchCompileWrapper) and backend.compiler_name != "cudagraphs":
        settings = {"backend": backend.compiler_fn, **backend.kwargs}
    elif isinstance(backend, torch._TorchCompileWrapper):
        settings = {"backend": "aot_eager"}  # the same without the graphs
    else:
        return None  # such as `torch.compiler.disable`
    return functools.partial(torch.compile, dynamic=backend.dynamic, **settings)
