"""Packages say what they are for, docstrings list all arguments, and a class name means one thing."""

import ast
import re
from collections import defaultdict
from pathlib import Path

PACKAGE = Path(__file__).parents[1] / "p2pcodistill"
FOLDERS = [path.parent for path in PACKAGE.rglob("__init__.py")]


def test_a_list_of_arguments_has_all_of_them() -> None:
    """Those of a class are the arguments of its `__init__`."""
    wrong = []
    for path in PACKAGE.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())) if "Args:" in path.read_text() else ():
            if not isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                continue
            listed = re.search(r"^Args:\n((?: .*\n?)*)", ast.get_docstring(node) or "", re.MULTILINE)
            called = node
            if isinstance(node, ast.ClassDef):
                called = next((each for each in node.body if getattr(each, "name", "") == "__init__"), None)
            if listed and called:
                named = ast.iter_child_nodes(called.args)  # not those of a lambda among the defaults
                taken = {each.arg for each in named if isinstance(each, ast.arg)} - {"self", "cls"}
                if lacking := taken - set(re.findall(r"\w+", listed[1])):
                    wrong.append(f"{path.name}: {node.name} lacks {sorted(lacking)}")
    assert wrong == []


def test_every_package_says_what_it_is_for() -> None:
    assert [
        folder for folder in FOLDERS if not ast.get_docstring(ast.parse((folder / "__init__.py").read_text()))
    ] == []


def test_no_two_classes_share_a_name() -> None:
    """The manual shows both classes called `Evaluation` and both called `Site`, so they keep their names."""
    fixed = {
        "Evaluation": ["notebook/model.py", "training/tasks/base.py"],
        "Site": ["assembly/this_site.py", "testing/federation.py"],
    }
    homes = defaultdict(list)
    for path in sorted(PACKAGE.rglob("*.py")):
        for name in re.findall(r"^class ([A-Z]\w*)", path.read_text(), re.MULTILINE):
            homes[name].append(path.relative_to(PACKAGE).as_posix())
    assert {name: paths for name, paths in homes.items() if len(paths) > 1} == fixed
