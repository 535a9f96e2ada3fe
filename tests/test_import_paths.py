"""Import paths that the manuals and examples of earlier versions showed keep working, also for type checkers."""

import importlib
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from p2pcodistill._moved import MOVED, path_today

ROOT = Path(__file__).parents[1]
OLD_IMPORTS = ROOT / "tests/old_imports.py"


def test_each_path_that_was_shown_has_its_names() -> None:
    assert runpy.run_path(str(OLD_IMPORTS)).keys() >= {"ExampleOrder", "NodeConfig", "Task"}


def test_an_old_path_is_the_same_module_as_the_new_one() -> None:
    import p2pcodistill.group.task
    import p2pcodistill.tasks.base
    from p2pcodistill.group import task

    import p2pcodistill.training.tasks.base

    assert p2pcodistill.group.task is p2pcodistill.tasks.base is task is p2pcodistill.training.tasks.base
    assert task.__spec__.name == "p2pcodistill.training.tasks.base"


@pytest.mark.parametrize("path", ["group.tusk", "config.sight", "tasks.base.task"])
def test_a_path_that_never_existed_is_not_found(path: str) -> None:
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"p2pcodistill.{path}")


def test_each_entry_leads_from_no_file_to_a_file() -> None:
    def exists(path: str) -> bool:
        place = ROOT / "p2pcodistill" / path.replace(".", "/")
        return place.with_suffix(".py").exists() or (place / "__init__.py").exists()

    assert [old for old, new in MOVED.items() if exists(old) or not exists(new)] == []


def test_old_paths_work_in_an_updated_clone_and_as_attributes(tmp_path: Path) -> None:
    """Git leaves a folder behind if it has `__pycache__` in it."""
    shutil.copytree(ROOT / "p2pcodistill", tmp_path / "p2pcodistill", symlinks=True)
    (tmp_path / "p2pcodistill/config/__pycache__").mkdir(parents=True, exist_ok=True)
    program = (
        "import p2pcodistill; p2pcodistill.config.tasks.base.DataSource; p2pcodistill.errors.UserError\n"
        "from p2pcodistill.config import NodeConfig; print(p2pcodistill.__file__)"
    )
    run = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert run.stdout.startswith(str(tmp_path)), run.stderr


def test_type_checkers_have_a_stub_for_each_shown_path_that_has_moved() -> None:
    folder = ROOT / "p2pcodistill-stubs"
    stubs = {
        "p2pcodistill."
        + ".".join(path.relative_to(folder).with_suffix("").parts).removesuffix(".__init__"): text
        for path in folder.rglob("*.pyi")
        if (text := path.read_text())
    }
    today = {name: path_today(name) for name in re.findall(r"^from (\S+)", OLD_IMPORTS.read_text(), re.M)}
    assert stubs == {old: f"from {new} import *\n" for old, new in today.items() if new}


def test_the_project_itself_uses_no_old_path() -> None:
    """An old path would take an import past the contracts in pyproject.toml."""
    folders = ("p2pcodistill", "benchmarks", "docs", "examples", "simulations", "tools")
    used = [
        f"{path.relative_to(ROOT)}: {name}"
        for folder in folders
        for suffix in ("py", "md")
        for path in (ROOT / folder).rglob(f"*.{suffix}")
        for name in re.findall(r"\bp2pcodistill(?:\.\w+)+", path.read_text(encoding="utf-8"))
        if path_today(name)
    ]
    assert used == []
