"""A script in a mirror may read the runs that had finished before its own began, and no others."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from p2pcodistill.assembly.mirror.folders import own_folder
from p2pcodistill.assembly.mirror.guard import p2pcodistill_programs as programs
from p2pcodistill.assembly.mirror.originals import Originals
from p2pcodistill.assembly.mirror.start_files import StartFiles

RESULT = "kept-model.safetensors"
FINISHED = {"event": "training-ended", "finished": True}


def make_run(folder, *records, ago_s=100):
    folder.mkdir(parents=True)
    lines = [
        json.dumps(record | {"time_unix_s": time.time() - ago_s}, separators=(",", ":")) + "\n"
        for record in (
            {"event": "node-started"},
            {"event": "group-started"},
            {"event": "group-joined"},
            *records,
        )
    ]
    files = {"events.jsonl": "".join(lines), "config.json": "{}", "lock": "", "group.log": "log", RESULT: "1"}
    for name, text in files.items():
        (folder / name).write_text(text)
    return folder


def seen(project, root, site_folder, start=None):
    with own_folder(site_folder, project, root, [], start) as own:
        runs = own / root.relative_to(project)
        found = (path for depth in range(1, 5) for path in runs.glob("*/" * depth + RESULT))
        return {str(path.parent.relative_to(runs)) for path in found}


@pytest.mark.parametrize("place", ["runs", "out/of/runs"])
def test_a_baseline_sees_what_had_finished_before_its_run_began(tmp_path, place):
    root = tmp_path / place
    for name in ("january", "archive/december", "study/study-001", "simulation/alone/0/a"):
        make_run(root / name, FINISHED)
    make_run(root / "silent", {"event": "node-stopped", "reason": "finished"})
    make_run(root / "stopped", FINISHED | {"finished": False})
    make_run(root / "running")
    make_run(root / "later", FINISHED, ago_s=10)
    run = make_run(root / "february", FINISHED, ago_s=50)
    (root / "simulation/scenario.toml").touch()
    (root / "latest").symlink_to(run)
    (root / "loop").symlink_to(root)
    assert seen(tmp_path, root, run / "baseline", StartFiles(run)) == {
        *("january", "silent", "archive/december", "study/study-001", "simulation/alone/0/a")
    }
    assert not [*(run / "baseline").rglob("january")]


@pytest.mark.parametrize("mark", ["study.json", "scenario.toml"])
def test_other_folds_and_other_arms_stay_hidden(tmp_path, mark):
    root = tmp_path / "runs"
    for name in ("january", "own/first", "rehearsal/first"):
        make_run(root / name, FINISHED)
    (root / "own" / mark).touch()
    (root / "rehearsal/scenario.toml").touch()
    (root / "best").symlink_to(root / "own/first")
    expected = {"january", "rehearsal/first"} if mark == "study.json" else {"january"}
    assert seen(tmp_path, root, root / "own/second") == expected
    assert not seen(tmp_path, root / "own", root / "own/third")


@pytest.mark.parametrize("folder", ["runs/january", "{project}/runs/january"])
def test_an_earlier_run_is_read_and_never_written(tmp_path, folder):
    earlier = make_run(tmp_path / "runs/january", FINISHED)
    before = {path: path.read_text() for path in earlier.iterdir()}
    while time.time() < (earlier / RESULT).stat().st_mtime + 0.02:  # the file system's clock is coarse
        pass
    attempts = [
        f"open('{RESULT}', 'w')",
        f"os.remove('{RESULT}')",
        "os.rename('group.log', 'other.log')",
        "open('group.log', 'a').write('more')",
        "open('new.txt', 'w')",
        "os.mkdir('new')",
    ]
    if programs.landlock_version() and not folder.startswith("{"):
        attempts.append("subprocess.check_call(['touch', 'new.txt'])")
    code = f"""
import os, subprocess
os.chdir({folder.format(project=tmp_path)!r})
assert open({RESULT!r}).read() == "1"
for attempt in {attempts!r}:
    try:
        exec(attempt)
    except (PermissionError, subprocess.CalledProcessError):
        print("refused")
"""
    originals, site = Originals(None, [], tmp_path), tmp_path / "runs/february/baseline"
    with own_folder(site, tmp_path, earlier.parent, originals.roots) as own:
        variables = os.environ | originals.environment(site, None)
        said = subprocess.check_output([sys.executable, "-c", code], cwd=own, env=variables, text=True)
    assert said.split() == ["refused"] * len(attempts)
    assert {path: Path.read_text(path) for path in earlier.iterdir()} == before


def test_a_script_and_its_data_beside_the_run_folder_stay(tmp_path):
    """As for `node sites/berlin/berlin.toml` with `run_folder = "out"`."""
    root, files = tmp_path / "sites/berlin", ("train.py", "rows.csv", "base/config.json")
    run = make_run(root / "out", FINISHED, ago_s=50)
    (root / "base").mkdir()
    for name in files:
        (root / name).write_text(name)
    (root / "latest.safetensors").symlink_to(run / RESULT)
    with own_folder(run / "baseline", tmp_path, root, [], StartFiles(run)) as own:
        assert [(own / "sites/berlin" / name).read_text() for name in files] == [*files]
        assert {path.name for path in (own / "sites/berlin").iterdir()} == {"base", "rows.csv", "train.py"}


def test_other_folds_stay_hidden_if_the_study_lies_on_another_disk(tmp_path):
    root, study = tmp_path / "project/runs", tmp_path / "disk/study"
    for folder in (root / "january", study / "first"):
        make_run(folder, FINISHED)
    (study / "study.json").touch()
    (root / "own").symlink_to(study)
    assert seen(root.parent, root, root / "own/second") == {"january"}
