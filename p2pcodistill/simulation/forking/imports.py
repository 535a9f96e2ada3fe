"""What the template of a training script imports."""

from __future__ import annotations

import ast
import os
import site
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib.machinery import PathFinder
from pathlib import Path

_FOR_ANY_TRAINING = (
    "import torch._dynamo",  # every optimizer loads it
    "import p2pcodistill.assembly.joining",
)


def imports_of(script: Path | None, environment: Mapping[str, str]) -> list[str]:
    """The import statements for the template of `script`, which is run in this `environment`.

    The script's own end at its first other statement, which may set what a later library reads, such as `HF_HOME`. They also
    end at the first module that is not installed, since the user's code may do anything, and may change between two runs.
    """
    leading = _leading_imports(script, environment) if script is not None else ()
    return [*dict.fromkeys(["import torch", *leading, *_FOR_ANY_TRAINING])]


def _leading_imports(script: Path, environment: Mapping[str, str]) -> Iterator[str]:
    try:
        module = ast.parse(script.read_bytes())
    except OSError, SyntaxError, ValueError:  # the fork reports it
        return
    own_folders = [str(script.resolve().parent), *environment.get("PYTHONPATH", "").split(os.pathsep)]
    for statement in module.body[ast.get_docstring(module) is not None :]:
        match statement:
            case ast.ImportFrom(module="__future__"):
                continue
            case ast.ImportFrom(module=str(name), level=0):
                imports = {name: ast.unparse(statement)}
            case ast.Import():
                imports = {each.name: f"import {each.name}" for each in statement.names}
            case _:
                return
        for name, text in imports.items():
            if not _is_library(name.partition(".")[0], [*filter(None, own_folders)]):
                return
            yield text


def _is_library(name: str, own_folders: Sequence[str]) -> bool:
    if name == "p2pcodistill":
        return True
    # A folder without `__init__.py`, such as one of data, loses against a library of its name.
    if (own := PathFinder.find_spec(name, own_folders)) is not None and own.origin is not None:
        return False
    installed = [each for each in sys.path if Path(each).name in ("site-packages", "dist-packages")]
    return name in sys.stdlib_module_names or bool(
        PathFinder.find_spec(name, [*installed, *site.getsitepackages()])
    )
