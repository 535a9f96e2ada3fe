"""Import paths that earlier manuals and examples showed. Each imports the module that has those names today."""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "codistill.criterion": "teachers.criterion",
    "codistill.outside": "codistill.exchange",
    "codistill.part": "teachers.part",
    "codistill.shared": "strategies.shared_examples",
    "codistill.teachers": "teachers.bank",
    "group.task": "tasks.base",
    "group.training": "trainer.loop",
    "simulation.scenario_file": "simulation.scenario.file",
    "simulation.virtual.synthetic_run": "simulation.synthetic.run",
    "strict": "config.strict",
    "task_configs": "config.tasks",
}
_PREFIX = "p2pcodistill."


class MovedModules:
    """A finder and loader for `sys.meta_path`. As the last one there, it is only asked for modules that have no file."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name.startswith(_PREFIX) and name.removeprefix(_PREFIX) in MOVED:
            return ModuleSpec(name, self)  # type: ignore[arg-type]
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        """Python hands the importer whatever is in `sys.modules` afterwards."""
        today = _PREFIX + MOVED[module.__name__.removeprefix(_PREFIX)]
        sys.modules[module.__name__] = importlib.import_module(today)
