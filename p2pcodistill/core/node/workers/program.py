"""Checks whether Python could start the user's script or module. None of it is run, since that would import PyTorch into
the node."""

from __future__ import annotations

import contextlib
import json
import re
import sys
import warnings
import zipfile
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path

from p2pcodistill.core.config.site import GroupConfig
from p2pcodistill.errors import GroupError, MachineError

_SHELL = re.compile(rb"#!.*\b(ba|da|k|z|t?c|fi)?sh\b")
_SHELL_SUFFIXES = (".sh", ".bash", ".sbatch", ".slurm")
_MAKES_MODULES = re.compile(rb"__path__|sys\.modules|meta_path|declare_namespace")
"""A package with such code may have modules that are no files in its folder."""


def require_program(group: GroupConfig, spec_path: Path | None = None, base_folder: Path = Path()) -> None:
    """Raise GroupError unless the script or module of `group`, if it has one, exists and is Python.

    A script's path starts from `base_folder`. Raises MachineError if it is gone although the last launch, which `spec_path`
    describes, had it.
    """
    if group.script is not None:
        _require_script((base_folder / group.script).absolute(), spec_path)
    elif group.module is not None:
        _require_module(group.module)


def _require_script(script: Path, spec_path: Path | None) -> None:
    if script.is_file():
        return _require_python(script)
    missing = f"the training script {script} does not exist"
    quoted = json.dumps(str(script), ensure_ascii=False)
    if spec_path and spec_path.exists() and quoted in spec_path.read_text(encoding="utf-8"):
        raise MachineError(f"{missing}, but this run has used it before: is its disk mounted?")
    raise GroupError(f"{missing}: correct group.script or --script")


def _require_module(name: str) -> None:
    package, *inner = name.split(".")
    PathFinder.invalidate_caches()
    spec = PathFinder.find_spec(package, [str(Path.cwd()), *sys.path]) or find_spec(package)
    if spec is None:
        raise GroupError(
            f"{package} is neither installed for {sys.executable} nor in the folder {Path.cwd()}: install it, "
            "start the node in its folder, or correct group.module or -m"
        )
    for part in (*inner, "__main__"):
        folders = [*(spec.submodule_search_locations or ())]
        if part == "__main__" and not folders:
            break
        if _may_hide_modules(spec, folders):
            return
        if (spec := PathFinder.find_spec(part, folders)) is None:
            raise GroupError(
                f"python -m {name} cannot start, as {package} has no module {part}: correct group.module or -m"
            )
        package += f".{part}"
    if spec.origin is not None and spec.origin.endswith(".py") and Path(spec.origin).is_file():
        _require_python(Path(spec.origin))


def _may_hide_modules(spec: ModuleSpec, folders: list[str]) -> bool:
    """Whether only an import could show what is in this package."""
    with contextlib.suppress(OSError):
        if folders and spec.origin is not None and _MAKES_MODULES.search(Path(spec.origin).read_bytes()):
            return True
    return not all(Path(folder).is_dir() for folder in folders)


def _require_python(path: Path) -> None:
    if path.suffix == ".pyc" or zipfile.is_zipfile(path):
        return
    source = path.read_bytes()
    try:
        with warnings.catch_warnings(action="ignore"):
            compile(source, path, "exec", dont_inherit=True)
    except (SyntaxError, ValueError) as error:
        if path.suffix in _SHELL_SUFFIXES or _SHELL.match(source):
            raise GroupError(
                f"{path} is a shell script, but the node starts Python: give --script the Python file that it runs, put "
                "its arguments after --, and export its variables before you start the node"
            ) from None
        raise GroupError(f"{path} is not valid Python: {error}; correct it") from None
