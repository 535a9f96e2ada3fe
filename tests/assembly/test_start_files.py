"""The lone script begins with the files that the run's script found, or what it has inherited is noted."""

import contextlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from p2pcodistill.assembly.mirror.folders import own_folder, project_paths
from p2pcodistill.assembly.mirror.originals import MAX_COPIED_FILE_BYTES, Originals
from p2pcodistill.assembly.mirror.start_files import StartFiles
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.script_result import pass_on_late_warning

LARGE = "x" * (MAX_COPIED_FILE_BYTES + 1)
RUN = Path("runs/first")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "home/project" / RUN).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "home/project")


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def log(*names):
    """Returns once the file system's coarse clock has passed these events."""
    now_s, events = time.time(), RUN / "events.jsonl"
    with events.open("a") as file:
        file.writelines(json.dumps({"event": name, "time_unix_s": now_s}) + "\n" for name in names)
    while events.stat().st_mtime <= now_s:
        events.touch()


@contextlib.contextmanager
def launch(*, keeps=True):
    if keeps:
        paths = project_paths(Path.cwd(), RUN.parent.absolute(), [])
        StartFiles(RUN.absolute()).keep(path for path, way in paths if way != "outside")
    log("node-started", "group-started", "group-joined")
    yield
    log("group-exited")


def mirror():
    run = RUN.absolute()
    return own_folder(run / "baseline", Path.cwd(), run.parent, [], StartFiles(run))


def contents(folder):
    return {str(path.relative_to(folder)): path.is_file() and path.read_text() for path in folder.rglob("*")}


def test_new_changed_replaced_and_deleted_files_are_as_they_were():
    before = {"trials.json": "1", "best": "2", "queue/todo": "3", "data.csv": "4", "site.key": "secret"}
    write(before)
    with launch():
        write(
            {
                "trials.json": "1 2",
                "new": "5",
                "out/9/.metadata": "",
                "out/9/__0_0.distcp": "",
                "unpacked": "",
                "model.pt": "",
            }
        )
        Path("new").replace("best")
        Path("queue").rename("done")
        os.utime("unpacked", (0, 0))
    with mirror() as own:
        assert contents(own) == before | {"queue": False}
    assert (Path("trials.json").read_text(), Path("queue").exists()) == ("1 2", False)
    assert not [*RUN.rglob("site.key")] and [*RUN.rglob("data.csv")]
    StartFiles(RUN.absolute()).drop_unchanged()
    assert [*RUN.rglob("trials.json")] and not [*RUN.rglob("data.csv")]


def test_the_users_corrections_stay():
    write({"settings.yaml": "wrong", "train.py": "old", "trials.json": "1"})
    with launch():
        pass
    write({"settings.yaml": "right"})
    with launch(keeps=False):
        pass
    write({"train.py": "new", "trials.json": "of a later run"})
    with mirror() as own:
        assert contents(own) == {"settings.yaml": "right", "train.py": "new", "trials.json": "1"}


@pytest.mark.parametrize(
    ("name", "before", "use", "inherits"),
    [
        ("trials", "1", "open(name).read()", False),
        ("trials", LARGE, "open(name).read()", True),
        ("model.pt", LARGE, "open(name, 'w').write('new'); open(name).read()", False),
        ("out.txt", LARGE, "open(name, 'a').write('more')", False),
        ("trials", LARGE, "open(name, 'a').write('more'); open(name).read()", True),
        ("{project}/trials", "1", "open(name).read()", True),
        ("../../trials", None, "open(name).read()", True),
        ("{top}/trials", None, "pathlib.Path(name).read_text()", True),
        ("{top}/study.db", None, "sqlite3.connect(name).close()", True),
        ("{top}/.cache/weights", None, "open(name).read()", False),
    ],
    ids=lambda value: str(value)[:20],
)
def test_reading_what_cannot_be_brought_back_spoils_the_comparison(tmp_path, name, before, use, inherits):
    name = name.format(project=Path.cwd(), top=tmp_path)
    write({name: before} if before else {})
    with launch():
        write({name: "of the first run"})
    assert any(Path(name).name in why for why in spoilers_of(f"name = {name!r}; {use}")) == inherits
    assert Path(name).read_text() == "of the first run"


@pytest.mark.parametrize("place", ["../bytecode", "bytecode"])
def test_bytecode_in_a_folder_of_its_own_spoils_nothing(place, monkeypatch):
    write({"helper.py": "RATE = 1"})
    monkeypatch.setenv("PYTHONPYCACHEPREFIX", str(Path(place).resolve()))
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    importing = f"import sys; sys.path[0] = {str(Path.cwd())!r}; import helper"
    with launch():
        subprocess.run([sys.executable, "-c", importing], check=True)
    assert [*Path(place).rglob("helper.*.pyc")] and not spoilers_of(importing)


def test_a_run_that_kept_no_files_does_not_pass_on_its_trials():
    write({"trials": "1"})
    with launch(keeps=False):
        write({"trials": "1 2", "more": "3"})
    reading = "assert not os.path.exists('more'); open('trials').read()"
    assert spoilers_of(reading)


def spoilers_of(code):
    folder, originals = RUN.absolute() / "baseline", Originals(None, [], Path.cwd())
    variables = originals.environment(folder, None, StartFiles(RUN).launches)
    with mirror() as own:
        command = [sys.executable, "-c", f"import os, pathlib, sqlite3; {code}"]
        subprocess.run(command, cwd=own, env=os.environ | variables, check=True)
    (folder / "group.log").touch()
    pass_on_late_warning(folder)
    return SiteHistory.read(folder / "events.jsonl").spoilers


def test_the_files_that_0_8_0_kept_are_restored() -> None:
    """The script had changed one of five files. Their folder has been renamed to `/site`, where none is left."""
    start = StartFiles(Path(__file__).parent / "stored-start")
    restored = [(path, way, copy.read_text()) for path, way, copy in start.restored([])]
    assert restored == [(Path("/site/notes.txt"), "file", "before")]
