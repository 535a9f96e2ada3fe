"""A data set that needs no download: the docstrings of Python's standard library, labelled by their package."""

import ast
import sysconfig
from pathlib import Path

PACKAGES = ("asyncio", "email", "logging", "unittest")


def read(site: int) -> list[tuple[str, int]]:
    """The texts of site 0 or 1, which the other one does not have, with the index of each one's package."""
    found = []
    for label, package in enumerate(PACKAGES):
        for file in sorted(Path(sysconfig.get_path("stdlib"), package).glob("*.py")):
            for part in ast.walk(ast.parse(file.read_bytes())):
                if isinstance(part, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef | ast.Module):
                    found.append((ast.get_docstring(part), label))
    return [(text, label) for text, label in found if text][site::2]
