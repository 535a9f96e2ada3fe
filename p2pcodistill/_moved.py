"""The import paths of earlier versions. Each leads to the module that has its names today.

Type checkers cannot follow an import hook, so the folder `p2pcodistill-stubs` tells them of the paths that manuals showed.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "assembly.codistiller": "federated.codistiller",
    "checkpoint": "core.checkpoint",
    "codistill": "core.codistill",
    "codistill.codistiller": "federated.codistiller",
    "codistill.criterion": "core.losses.criterion",
    "codistill.outside": "core.codistill.exchange",
    "codistill.own_model": "federated.own_model.own_model",
    "codistill.part": "core.models.part",
    "codistill.preemption": "core.distributed.preemption",
    "codistill.shared": "core.strategies.shared_examples",
    "codistill.teachers": "core.teachers.bank",
    "config": "assembly.config",
    "config.global_model": "federated.global_model.config",
    "config.privacy": "federated.privacy.config",
    "config.site": "assembly.config",
    "config.strict": "core.config.strict",
    "config.sums": "federated.sums.config",
    "config.tasks": "assembly.config.tasks",
    "core.codistill.preemption": "core.distributed.preemption",
    "core.codistill.transfers": "core.distributed.transfers",
    "core.teachers.criterion": "core.losses.criterion",
    "core.teachers.ensemble": "core.validation.ensemble",
    "core.teachers.part": "core.models.part",
    "data": "training.data",
    "federation": "consortium.cards",
    "files": "core.files",
    "gossip": "core.gossip",
    "group": "core.group",
    "group.task": "training.tasks.base",
    "group.training": "training.trainer.loop",
    "identity": "core.identity",
    "metrics.choice": "federated.own_model.choice",
    "node": "core.node",
    "privacy": "federated.privacy",
    "regression": "training.regression",
    "runfolder": "core.runfolder",
    "simulation.scenario_file": "simulation.scenario.file",
    "simulation.virtual.synthetic_run": "simulation.synthetic.run",
    "strategies": "core.strategies",
    "strategies.global_model": "federated.global_model",
    "strict": "core.config.strict",
    "sums": "federated.sums",
    "task_configs": "assembly.config.tasks",
    "tasks": "training.tasks",
    "teachers": "core.teachers",
    "telemetry": "core.telemetry",
    "topology": "core.topology",
    "trainer": "training.trainer",
    "training.config": "assembly.config.tasks",
    "training.config.loop": "assembly.config.training",
    "training.metrics": "metrics",
    "training.metrics.choice": "federated.own_model.choice",
    "transport": "core.transport",
}
"""A package takes its modules along, unless they have entries of their own."""
_PREFIX = "p2pcodistill."


def path_today(name: str) -> str | None:
    """Where the module with this full name has moved; None if it has not."""
    if not name.startswith(_PREFIX):
        return None
    parts = name.removeprefix(_PREFIX).split(".")
    for length in range(len(parts), 0, -1):
        if (new := MOVED.get(".".join(parts[:length]))) is not None:
            return ".".join([_PREFIX + new, *parts[length:]])
    return None


class MovedModules:
    """A finder and loader for `sys.meta_path`.

    It has to come first there: after an update, a clone may still have the old folders with nothing but `__pycache__` in
    them, and Python would take these for namespace packages.
    """

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        today = path_today(name)
        if today is None or (found := _find(today)) is None:
            return None
        below = name.removeprefix(_PREFIX) + "."
        is_package = found.submodule_search_locations is not None or any(
            old.startswith(below) for old in MOVED
        )
        return ModuleSpec(name, self, loader_state=today, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        """An old module is today's module itself: Python hands the importer whatever is in `sys.modules` afterwards.

        An old package stays an object of its own that forwards names, because its modules may have gone different ways.
        """
        assert module.__spec__ is not None
        today = importlib.import_module(module.__spec__.loader_state)
        if module.__spec__.submodule_search_locations is None:
            sys.modules[module.__name__] = today
        else:
            vars(module)["__getattr__"] = functools.partial(_forward, module.__name__, today)


def _find(name: str) -> ModuleSpec | None:
    try:
        return importlib.util.find_spec(name)
    except ModuleNotFoundError:  # its parent is no package
        return None


def _forward(package: str, today: ModuleType, name: str) -> object:
    """The attribute `name` of an old `package`: one of its modules, or else a name of the module `today`."""
    if not name.startswith("__") and _find(f"{package}.{name}") is not None:
        return importlib.import_module(f"{package}.{name}")
    return getattr(today, name)
