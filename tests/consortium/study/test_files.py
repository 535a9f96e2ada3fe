"""No run of a study gets another's files, and each finds its own again."""

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from p2pcodistill.assembly.config import GroupConfig, NodeConfig
from p2pcodistill.assembly.config.study import StudyConfig
from p2pcodistill.cli.consortium.study_run import config_of_run, in_mirror, require_no_inheritance
from p2pcodistill.consortium.study.documents import Entry
from p2pcodistill.errors import GroupError


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Gives the folder of a run, and the context in which its script starts."""
    (project := tmp_path / "home/project").mkdir(parents=True)
    monkeypatch.chdir(project)
    for name in ("train.py", "rows.csv", "notes.txt"):
        (project / name).write_text("original")
    study = NodeConfig(name="a", study=StudyConfig(max_runs=9), group=GroupConfig(script=Path("train.py")))

    def of(number):
        config = config_of_run(study, project, number, Entry(values={}, members=("a", "b")))
        config.run_folder.parent.mkdir(parents=True, exist_ok=True)
        for name in ("lock", "study.json"):  # by which the search for the user's files skips the mirrors
            (config.run_folder.parent / name).touch()
        return config.run_folder, in_mirror(config, project)

    return of


def test_a_killed_run_finds_its_own_files_and_the_next_run_none_of_them(run, tmp_path):
    folder, mirror = run(1)
    with mirror:
        Path("runs").mkdir()
        for name in ("model.pt", "notes.txt", "runs/log"):
            Path(name).write_text("first")
        os.utime("notes.txt", (1, 1))
        stamp = Path("rows.csv").stat().st_mtime_ns
        Path("rows.csv").write_text("")  # as a power failure may leave a copy
        os.utime("rows.csv", ns=(stamp, stamp))
        shutil.copytree(folder, tmp_path / "killed", symlinks=True)
    shutil.rmtree(folder)
    (tmp_path / "killed").rename(folder)
    with run(1)[1]:
        assert [Path(name).read_text() for name in ("model.pt", "notes.txt", "rows.csv")] == [
            "first",
            "first",
            "original",
        ]
    assert {path.name for path in (folder / "work/project").iterdir()} == {"model.pt", "notes.txt", "runs"}
    with run(2)[1]:
        assert [path.read_text() for path in Path().iterdir()] == ["original"] * 3


def test_a_model_at_an_absolute_path_is_neither_inherited_in_silence_nor_overwritten(run, tmp_path):
    (model := tmp_path / "last.pt").write_text("first")
    (first := run(1)[0]).mkdir(parents=True)
    times = {"node-started": -9, "group-started": -8, "group-joined": -7, "group-exited": 0}
    lines = [json.dumps({"event": name, "time_unix_s": time.time() + at}) for name, at in times.items()]
    (first / "events.jsonl").write_text("\n".join(lines) + "\n")
    second, mirror = run(2)
    with mirror:
        code = f"open({str(model)!r}).read(); open({str(model)!r}, 'w')"
        assert b"PermissionError" in subprocess.run([sys.executable, "-c", code], capture_output=True).stderr
    assert model.read_text() == "first"
    with pytest.raises(GroupError, match=r"last\.pt"):
        require_no_inheritance(second)
