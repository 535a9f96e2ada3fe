"""The environment variables that a script sets before it imports torch. Its template has to import torch with these.

They are read from the source of the script, and of the local modules that it imports until then.
"""

from __future__ import annotations

import ast
import contextlib
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

_READ_AT_IMPORT = re.compile(
    r"(PY)?TORCH|TRITON|ATEN|C10|GLOG|[GK]?OMP|KMP|MKL|\w*BLAS_NUM|OPENBLAS|VECLIB|ONEDNN|DNNL|NUMEXPR|NUMPY|NPY|BLOSC"
)
"""How the variables begin that torch, or a library that it or this package imports, may read during its import."""
_PATH = re.compile(r"_(DIR|HOME|PATH|FILE|OUT|TRACE)$")
"""A template must not write there, since it has neither the site's working folder nor the guard."""
_IMPORTS_TORCH = re.compile(
    r"torch.*|timm|monai|.*transformers|peft|trl|accelerate|diffusers|.*lightning|opacus"
)
_WITHOUT_TORCH = {"numpy", "scipy", "pandas", "sklearn", "PIL", "matplotlib", "tqdm", "yaml"}


class _UnknownError(Exception):
    """Only running the script would show what it sets."""


def variables_before_torch(
    code: ast.Module, own_folders: Sequence[str], environment: Mapping[str, str]
) -> dict[str, str] | None:
    """What `code` has assigned when it imports torch, if it starts with this `environment`. None if it computes such a
    variable, or only sets it under a condition. Its local modules are in `own_folders`, or installed as editable."""
    reader = _Reader(own_folders, environment)
    try:
        reader.read(code, None, is_certain=True)
    except _UnknownError:
        return None
    return reader.variables


class _Reader:
    def __init__(self, own_folders: Sequence[str], environment: Mapping[str, str]) -> None:
        self._own_folders, self._environment = own_folders, environment
        self._seen: set[Path] = set()
        self._may_have_torch = False
        self.variables: dict[str, str] = {}

    def read(self, code: ast.Module, folder: Path | None, *, is_certain: bool) -> bool:
        """Read a module in `folder` up to its import of torch, and return whether it has one. Without `is_certain`, the
        module may run at any time, or never."""
        for statement in code.body:
            is_import = isinstance(statement, ast.Import | ast.ImportFrom)
            for node in ast.walk(statement):
                is_whole = is_certain and (
                    node is statement or (isinstance(statement, ast.Expr) and node is statement.value)
                )
                for name, value, is_default in _assignments(node):
                    self._assign(name, value if is_whole else None, is_default=is_default)
                for name, level in _imports(node):
                    if self._import(name, level, folder, is_certain=is_whole) and is_import:
                        return True
        return False

    def _assign(self, name: str | None, value: str | None, *, is_default: bool) -> None:
        if name is not None and (
            not _READ_AT_IMPORT.match(name)
            or (is_default and name in {**self._environment, **self.variables})
        ):
            return
        if name is None or value is None or self._may_have_torch or _PATH.search(name):
            raise _UnknownError
        self.variables[name] = value

    def _import(self, name: str, level: int, folder: Path | None, *, is_certain: bool) -> bool:
        """Whether this module imports torch."""
        top = name.partition(".")[0]
        if top == "p2pcodistill":
            return False
        if level:
            files = [*_files_of(name, [str(folder.joinpath(*[".."] * (level - 1)))])] if folder else []
        else:
            files = [*_files_of(name, self._own_folders)] or [*_files_of(name, _editable_folder(top))]
        for file in files:
            if file not in self._seen:
                self._seen.add(file)
                try:
                    code = ast.parse(file.read_bytes())
                except OSError, SyntaxError, ValueError:  # the fork reports it
                    continue
                if self.read(code, file.parent, is_certain=is_certain):
                    return True
        if files or level or top in sys.stdlib_module_names or top in _WITHOUT_TORCH:
            return False
        self._may_have_torch = True
        return bool(_IMPORTS_TORCH.fullmatch(top))


def _files_of(name: str, folders: Sequence[str]) -> Iterator[Path]:
    """The sources that the import of this dotted `name` runs, as far as it is found in `folders`."""
    for part in name.split("."):
        if (spec := PathFinder.find_spec(part, folders)) is None:
            return
        if spec.origin is not None and spec.origin.endswith(".py"):
            yield Path(spec.origin).resolve()
        folders = [str(Path(each, part)) for each in folders]


def _editable_folder(name: str) -> list[str]:
    """The folder that holds this top-level module, if it is installed from the user's own sources."""
    with contextlib.suppress(ValueError):  # it is loaded, and has no spec
        spec = None if name in sys.stdlib_module_names else find_spec(name)
        if spec is not None and spec.origin is not None and "-packages/" not in spec.origin:
            return [str(Path(spec.origin).parents[spec.submodule_search_locations is not None])]
    return []


def _imports(node: ast.AST) -> Iterator[tuple[str, int]]:
    """The dotted names that `node` may import as modules, each with its number of leading dots."""
    if isinstance(node, ast.Import):
        yield from ((each.name, 0) for each in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from ((".".join(filter(None, (node.module, each.name))), node.level) for each in node.names)


def _assignments(node: ast.AST) -> Iterator[tuple[str | None, str | None, bool]]:
    """The name and the value of each variable that `node` sets, as far as they are literals, and whether it is a default."""
    match node:
        case ast.Assign(targets=targets, value=value):
            names = (
                each.slice
                for each in targets
                if isinstance(each, ast.Subscript) and _is(each.value, "environ")
            )
            yield from ((_text(name), _text(value), False) for name in names)
        case ast.AugAssign(target=ast.Subscript(value=owner, slice=name)) if _is(owner, "environ"):
            yield _text(name), None, False
        case ast.AugAssign(target=owner, value=value) if _is(owner, "environ"):
            yield from _entries(value)
        case ast.Delete(targets=[ast.Subscript(value=owner, slice=name)]) if _is(owner, "environ"):
            yield _text(name), None, False
        case ast.Call(func=ast.Attribute(value=owner, attr=method), args=given) if _is(owner, "environ"):
            if method == "update":
                yield from (entry for each in given for entry in _entries(each))
                yield from ((each.arg, _text(each.value), False) for each in node.keywords)
            elif method in ("setdefault", "pop") and given:
                yield (
                    _text(given[0]),
                    _text(given[-1]) if method == "setdefault" else None,
                    method == "setdefault",
                )
        case ast.Call(func=function, args=given) if _is(function, "putenv") or _is(function, "load_dotenv"):
            yield _text(given[0]) if _is(function, "putenv") and given else None, None, False


def _entries(node: ast.expr) -> list[tuple[str | None, str | None, bool]]:
    if isinstance(node, ast.Dict):
        return [
            (_text(name), _text(value), False) for name, value in zip(node.keys, node.values, strict=True)
        ]
    return [(None, None, False)]


def _is(node: ast.expr, name: str) -> bool:
    return name in (getattr(node, "id", None), getattr(node, "attr", None))


def _text(node: ast.expr | None) -> str | None:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else None
