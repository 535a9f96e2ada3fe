"""Nodes import the `check.py` of a task."""

from __future__ import annotations

import subprocess
import sys

IMPORTS = """
import sys
from p2pcodistill.training.config import TASKS
from p2pcodistill.training.tasks.folder import check_module

for name in TASKS:
    check_module(name)
    assert not {"numpy", "torch"} & sys.modules.keys(), name
"""


def test_no_check_imports_numpy_or_torch_at_its_top() -> None:
    subprocess.run([sys.executable, "-c", IMPORTS], check=True)
