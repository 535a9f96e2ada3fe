"""A user's own task: imported by name, and checked for everything the training loop needs before training starts."""

from __future__ import annotations

import importlib
import inspect
from typing import Any

import torch

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.config.custom import CustomTaskConfig
from p2pcodistill.training.tasks.base import Task


def make_task(spec: GroupSpec, *, rank: int, num_ranks: int, device: torch.device) -> Task:
    """An instance of the user's class."""
    assert isinstance(spec.task, CustomTaskConfig)
    task: Task = find_task_class(spec.task.task)(spec, rank=rank, num_ranks=num_ranks, device=device)
    return task


def make_model(config: CustomTaskConfig) -> None:
    """Only the user's task can make its model, so the class just has to exist."""
    find_task_class(config.task)


def find_task_class(path: str) -> Any:
    """Import the class that `package.module:Class` names, and check that it has the methods of a `Task`.

    The module may be in the folder where the command was given, or anywhere Python finds it. Raises ConfigError, with one
    line that says what is missing.
    """
    module_name, _, name = path.partition(":")
    try:
        module = importlib.import_module(module_name)
    except ImportError as error:
        raise ConfigError(
            f"task.task {path!r}: cannot import {module_name!r} ({error}): start the node in the module's folder, "
            "install it, or set PYTHONPATH"
        ) from None
    except Exception as error:  # any error in the user's code
        why = f"{type(error).__name__}: {error}".splitlines()[0]
        raise ConfigError(
            f"task.task {path!r}: {module_name!r} cannot be imported ({why}): correct the module"
        ) from None
    try:
        found = getattr(module, name)
    except AttributeError:
        raise ConfigError(f"task.task {path!r}: {module_name!r} has no {name!r}") from None
    if not isinstance(found, type):
        raise ConfigError(f"task.task {path!r}: {name!r} is not a class")
    _require_parameters(path, name, found, ["spec"], ["rank", "num_ranks", "device"])
    for method, wanted in vars(Task).items():
        if method.startswith("_"):
            continue
        own = getattr(found, method, None)
        parameters = list(inspect.signature(wanted).parameters)
        if not callable(own) or own is wanted:  # inherited from the protocol, it does nothing
            raise ConfigError(f"task.task {path!r}: {name!r} has no method {method}({', '.join(parameters)})")
        _require_parameters(path, f"{name}.{method}", own, parameters, [])
    return found


def _require_parameters(path: str, name: str, function: Any, positional: list[str], named: list[str]) -> None:
    try:
        inspect.signature(function).bind(*positional, **dict.fromkeys(named))
    except TypeError, ValueError:
        wanted = ", ".join([*positional, "*", *named] if named else positional)
        raise ConfigError(f"task.task {path!r}: {name!r} does not take ({wanted})") from None
