"""The fork server's templates for the ranks of tests. They outlast a test, so that the next one need not import PyTorch."""

from __future__ import annotations

import atexit
import contextlib
import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

from p2pcodistill.core.node.workers.group_process import BRIEF_SPINNING, same_hashes
from p2pcodistill.simulation.forking.imports import imports_of
from p2pcodistill.simulation.forking.template import CAN_FORK, Template
from p2pcodistill.testing.commands import Plan

MAX_IDLE_TEMPLATES = 3
"""Each holds several hundred MB."""
_OF_ONE_TEST = ("PYTEST_CURRENT_TEST", "PWD", "OLDPWD")

type _Key = tuple[tuple[str, ...], frozenset[tuple[str, str]]]

_templates: dict[_Key, Template] = {}
"""The most recently used one is the last."""
_num_users = Counter[Template]()
_lock = threading.Lock()


@contextlib.contextmanager
def template_for(plan: Plan, environment: Mapping[str, str]) -> Iterator[Template | None]:
    """The template for the ranks of this site; None on a system that cannot fork them. Raises MachineError."""
    if not CAN_FORK:
        yield None
        return
    group = plan.table["group"]
    variables = {**BRIEF_SPINNING, "OMP_NUM_THREADS": "1", **environment, **same_hashes(environment)}
    program = Path(str(group["script"])) if "script" in group else group.get("module")
    also = ["torch.distributed.run", *([] if program else ["p2pcodistill.training.trainer.loop"])]
    imports = imports_of(program, variables, also)
    variables = {name: value for name, value in variables.items() if name not in _OF_ONE_TEST}
    key = (*imports,), frozenset(variables.items())
    with _lock:
        template = _templates.pop(key, None)
        if template is not None and not template.is_running:
            template.close()
            template = None
        _templates[key] = template = template or Template(imports, variables, is_lazy=True, is_detached=True)
        _num_users[template] += 1
    try:
        yield template
    finally:
        with _lock:
            _num_users[template] -= 1
        close_idle_templates(keep=MAX_IDLE_TEMPLATES)


@atexit.register
def close_idle_templates(keep: int = 0) -> None:
    """End the templates that no site uses, except for the `keep` most recently used ones."""
    with _lock:
        idle = [key for key, template in reversed(_templates.items()) if not _num_users[template]]
        for key in idle[keep:]:
            del _num_users[_templates[key]]
            _templates.pop(key).close()
