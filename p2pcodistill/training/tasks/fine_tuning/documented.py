"""Documented functions of the standard library: text that every machine has, from which tasks make their example data."""

from __future__ import annotations

import ast
import sysconfig
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

_MODULES = (
    *(
        "base64",
        "calendar",
        "codecs",
        "configparser",
        "ftplib",
        "gzip",
        "imaplib",
        "inspect",
        "ipaddress",
        "mailbox",
    ),
    *("os", "shutil", "smtplib", "statistics", "subprocess", "tarfile", "tempfile", "threading"),
)


@dataclass(frozen=True, slots=True)
class Documented:
    """A public function or method."""

    module: str
    name: str
    parameters: frozenset[str]
    docstring: str


def documented_functions() -> Iterator[Documented]:
    """Yield the public functions with a docstring in some modules, always in the same order."""
    root = Path(sysconfig.get_path("stdlib"))
    for module in _MODULES:
        if not (file := root / f"{module}.py").is_file():
            continue
        with warnings.catch_warnings(action="ignore"):  # of escapes in old sources
            tree = ast.parse(file.read_bytes())
        classes = [node for node in tree.body if isinstance(node, ast.ClassDef)]
        for prefix, body in [("", tree.body), *((f"{node.name}.", node.body) for node in classes)]:
            for node in body:
                if (
                    isinstance(node, ast.FunctionDef)
                    and not node.name.startswith("_")
                    and (text := ast.get_docstring(node))
                ):
                    names = {part.arg for part in ast.walk(node.args) if isinstance(part, ast.arg)}
                    yield Documented(module, prefix + node.name, frozenset(names - {"self", "cls"}), text)
