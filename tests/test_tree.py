"""The tree stays one that a newcomer can find their way in. The numbers are signs that something wants to be split."""

import ast
from pathlib import Path

PACKAGE = Path(__file__).parents[1] / "p2pcodistill"
FOLDERS = [path.parent for path in PACKAGE.rglob("__init__.py")]
MAX_LINES, MAX_MODULES, MAX_TOP_MODULES = 600, 18, 7


def modules_in(folder: Path) -> list[Path]:
    return [path for path in folder.glob("*.py") if not path.name.startswith("__")]


def test_no_module_is_too_long_to_read_in_one_sitting() -> None:
    assert [path for path in PACKAGE.rglob("*.py") if path.read_text().count("\n") > MAX_LINES] == []


def test_no_folder_is_a_heap() -> None:
    assert [folder for folder in FOLDERS if len(modules_in(folder)) > MAX_MODULES] == []
    assert len(modules_in(PACKAGE)) <= MAX_TOP_MODULES


def test_every_package_says_what_it_is_for() -> None:
    assert [
        folder for folder in FOLDERS if not ast.get_docstring(ast.parse((folder / "__init__.py").read_text()))
    ] == []
