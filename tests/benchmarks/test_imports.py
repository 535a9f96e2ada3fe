"""Benchmarks, studies and tools run too rarely for a moved name to be noticed there, and mypy does not read them."""

import ast
import importlib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def has_name(module: str, name: str) -> bool:
    if hasattr(importlib.import_module(module), name):
        return True
    try:
        importlib.import_module(f"{module}.{name}")
    except ModuleNotFoundError:
        return False
    return True


@pytest.mark.parametrize("folder", ["benchmarks", "simulations", "tools"])
def test_all_that_is_imported_from_the_package_exists(folder: str) -> None:
    imports = [
        (file.name, node.module, alias.name)
        for file in sorted((ROOT / folder).rglob("*.py"))
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8")))
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("p2pcodistill")
        for alias in node.names
    ]
    assert imports
    assert [(file, module, name) for file, module, name in imports if not has_name(module, name)] == []
