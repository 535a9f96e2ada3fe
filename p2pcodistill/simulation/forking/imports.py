"""What the template of a training script imports."""

from __future__ import annotations

import ast
import json
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from p2pcodistill.simulation.forking.variables import variables_before_torch

_LIBRARIES = frozenset(
    {"torch", "torchvision", "torchaudio", "torchmetrics", "torch_geometric", "timm", "monai"}
    | {"transformers", "tokenizers", "datasets", "peft", "trl", "accelerate", "safetensors", "diffusers"}
    | {"sentence_transformers", "huggingface_hub", "lightning", "pytorch_lightning", "opacus", "einops"}
    | {"numpy", "scipy", "pandas", "sklearn", "PIL", "matplotlib", "networkx", "tqdm", "yaml"}
)
"""The template imports these without the guard on the user's files and without a site's variables. Any other
installed package may be the user's own, and write files or ask for its site while it is imported."""
_FOR_ANY_TRAINING = (
    "torch",
    "torch._dynamo",  # every optimizer loads it
    "p2pcodistill.assembly.joining",
)


def imports_of(
    program: Path | str | None,
    environment: Mapping[str, str],
    also: Sequence[str] = (),
    started_in: Path = Path(),
) -> list[str]:
    """The statements for the template of `program`, a script or a module's name, which is run in this `environment`.

    A script's own imports end at its first other statement, which may set what a later library reads, such as `HF_HOME`.
    They also end at the first module that is neither in the standard library nor in `_LIBRARIES`. Then come the variables
    that the program sets before it imports torch, and then torch and the modules in `also`. If these variables are not
    known in advance, each fork has to import torch itself.
    """
    folder = program.resolve().parent if isinstance(program, Path) else started_in.absolute()
    own_folders = [str(folder), *filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))]
    try:
        code = ast.parse(
            program.read_bytes()
            if isinstance(program, Path)
            else f"import {program}.__main__"
            if program
            else ""
        )
    except OSError, SyntaxError, ValueError:  # the fork reports it
        code = ast.parse("")
    statements = [*_leading_imports(code, own_folders)] if isinstance(program, Path) else []
    if (variables := variables_before_torch(code, own_folders, environment)) is not None:
        statements += [json.dumps(variables)] if variables else []
        statements += [f"import {name}" for name in (*_FOR_ANY_TRAINING, *also)]
    return [*dict.fromkeys(statements)]


def _leading_imports(module: ast.Module, own_folders: Sequence[str]) -> Iterator[str]:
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
            if not _is_library(name.partition(".")[0], own_folders):
                return
            yield text


def _is_library(name: str, own_folders: Sequence[str]) -> bool:
    if name == "p2pcodistill":
        return True
    # A folder without `__init__.py`, such as one of data, loses against a library of its name.
    if (own := PathFinder.find_spec(name, own_folders)) is not None and own.origin is not None:
        return False
    return name in sys.stdlib_module_names or (name in _LIBRARIES and find_spec(name) is not None)
