"""What the template of a training script imports."""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

_LIBRARIES = frozenset(
    {"torch", "torchvision", "torchaudio", "torchmetrics", "torch_geometric", "timm", "monai"}
    | {"transformers", "tokenizers", "datasets", "peft", "trl", "accelerate", "safetensors", "diffusers"}
    | {"sentence_transformers", "huggingface_hub", "lightning", "pytorch_lightning", "opacus", "einops"}
    | {"numpy", "scipy", "pandas", "sklearn", "PIL", "matplotlib", "networkx", "tqdm", "yaml"}
)
"""The template imports these without the guard on the user's files and without a site's variables. Any other
installed package may be the user's own, and write files or ask for its site while it is imported."""
_FOR_ANY_TRAINING = (
    "import torch",
    "import torch._dynamo",  # every optimizer loads it
    "import p2pcodistill.assembly.joining",
)


def imports_of(script: Path | None, environment: Mapping[str, str]) -> list[str]:
    """The import statements for the template of `script`, which is run in this `environment`.

    The script's own end at its first other statement, which may set what a later library reads, such as `HF_HOME`. They also
    end at the first module that is neither in the standard library nor in `_LIBRARIES`.
    """
    leading = _leading_imports(script, environment) if script is not None else ()
    return [*dict.fromkeys([*leading, *_FOR_ANY_TRAINING])]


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
    return name in sys.stdlib_module_names or (name in _LIBRARIES and find_spec(name) is not None)
