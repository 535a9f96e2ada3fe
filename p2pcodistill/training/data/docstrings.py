"""Labelled text that every machine has: docstrings of the standard library, each labelled with its package."""

from __future__ import annotations

import ast
import sysconfig
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path

from p2pcodistill.errors import DataError
from p2pcodistill.training.data.folders import files_in

_MIN_CHARACTERS = 20
"""Shorter ones hardly tell anything."""
_DOCUMENTED = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)


def read_docstrings(packages: Sequence[str]) -> Iterator[tuple[str, int]]:
    """Yield the docstrings of these packages and modules, each with the index of its package, without repetitions.

    Raises DataError for one that this Python does not have.
    """
    root = Path(sysconfig.get_path("stdlib"))
    seen: set[str] = set()
    for index, package in enumerate(packages):
        folder, module = root / package, root / f"{package}.py"
        files = files_in(folder) if folder.is_dir() else [module]
        if not (folder.is_dir() or module.is_file()):
            raise DataError(
                f"the standard library has no package {package!r}: without task.data, the classes are names of packages "
                "whose docstrings are told apart; list your own data in task.data"
            )
        for file in sorted(file for file in files if file.suffix == ".py"):
            for text in _docstrings_in(file):
                if text not in seen:
                    seen.add(text)
                    yield text, index


def _docstrings_in(file: Path) -> Iterator[str]:
    with warnings.catch_warnings(action="ignore"):  # of escapes in old sources
        tree = ast.parse(file.read_bytes())
    for node in ast.walk(tree):
        text = ast.get_docstring(node) if isinstance(node, _DOCUMENTED) else None
        if text is not None and len(text) >= _MIN_CHARACTERS:
            yield text
