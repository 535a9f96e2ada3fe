"""Seeded draws of what a mirrored script does to whose file. Outside its folder, all keeps its digest."""

import hashlib
import json
import os
import pickle
import random
import subprocess
import sys
import time

import pytest
import safetensors.torch
import torch

from p2pcodistill.assembly.mirror import folders
from p2pcodistill.assembly.mirror.guard import p2pcodistill_programs as programs
from p2pcodistill.assembly.mirror.originals import Originals

PLACES = [
    "project",
    "project/out",
    "project/many",
    "project/linked",
    "project/.cache",
    "beside",
    "far/a b",
    ".cache",
]
NAMES = ["pytorch_model.bin", "checkpoint.tar", "best", "m.pt", "net.log", "m.lock", "größe.pkl"]
FORMATS = {
    "torch": torch.save,
    "legacy": lambda state, path: torch.save(state, path, _use_new_zipfile_serialization=False),
    "safetensors": safetensors.torch.save_file,
    "pickle": lambda state, path: path.write_bytes(pickle.dumps(state)),
}
WRITERS = [
    "torch.save(1, path)",
    "safetensors.torch.save_file({}, path)",
    "joblib.dump(1, path)",
    "open(path, 'w').write('new')",
    "numpy.savetxt(path, [1])",
    "zipfile.ZipFile(path, 'w').close()",
    "shutil.copy(os.__file__, path)",
    "open('part', 'w').close(); os.replace('part', path)",
    "os.remove(path)",
    "os.truncate(path, 1)",
    "os.symlink(path, f'link{number}'); open(f'link{number}', 'w')",
]
OF_OLD_FILES = ["open(path, 'r+b').write(b'new')", "open(path, 'a').write('new')", "os.rename(path, 'moved')"]
PLAYER = """
import json, os, shutil, subprocess, sys, zipfile, joblib, numpy, torch, safetensors.torch
for number, line in enumerate(sys.stdin):
    path, code = json.loads(line)
    try:
        exec(code)
        print("done", flush=True)
    except (PermissionError, subprocess.CalledProcessError):
        print("refused", flush=True)
"""


@pytest.fixture
def home(tmp_path, monkeypatch):
    (tmp_path / "home/project").mkdir(parents=True)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def digests(home):
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in home.rglob("*") if path.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("NUM_FILE_SEEDS", "1"))))
def test_no_draw_changes_a_model(home, monkeypatch, seed):
    draw, project, site = random.Random(seed), home / "project", home.parent / "runs/site"
    monkeypatch.setattr(folders, "_MAX_MIRRORED_FILES", 100)
    (home / "disk").mkdir()
    (project / "linked").symlink_to(home / "disk")
    for place in PLACES:
        (home / place).mkdir(parents=True, exist_ok=True)
    for number in range(101):
        (project / f"many/{number}").touch()
    files = [home / draw.choice(PLACES) / f"{number}-{draw.choice(NAMES)}" for number in range(300)]
    formats = {file: draw.choice([*FORMATS]) for file in files}

    def save(file):
        FORMATS[formats[file]]({"w": torch.rand(draw.choice([1, 9, 999, 300_000]))}, file)

    for file in (old := files[:200]):
        save(file)
    originals, expected, answers = Originals(None, [], project), digests(home), []
    with (
        folders.own_folder(site, project, site.parent, originals.roots) as own,
        subprocess.Popen(
            [sys.executable, "-c", PLAYER],
            cwd=own,
            env=os.environ | originals.environment(site, None),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as script,
    ):
        for file in files:
            writers = [*WRITERS]
            if file not in old or draw.random() < 0.2:  # the user saves it while the script runs
                save(file)
                expected[file.resolve()] = hashlib.sha256(file.read_bytes()).digest()
            else:
                writers += OF_OLD_FILES
            if programs.landlock_version() and formats[file] != "pickle" and ".cache" not in file.parts[-2:]:
                writers.append("subprocess.check_call(['cp', os.__file__, path])")
            path = os.path.relpath(file, project) if file in old and draw.random() < 0.5 else str(file)
            print(json.dumps([path, code := draw.choice(writers)]), file=script.stdin, flush=True)
            answers.append(script.stdout.readline().strip())
            assert hashlib.sha256(file.read_bytes()).digest() == expected[file.resolve()], (path, code)
    assert digests(home) == expected
    assert {*answers} == {"done", "refused"}


def in_library(code: str) -> str:
    """The same code, as an installed package runs it."""
    return f"exec(compile({code!r}, '/site-packages/tool.py', 'exec'), dict(os=os, __name__='tool'))"


def play(originals, name, code, launches=()):
    site = originals.started_in / "runs" / name
    with folders.own_folder(site, originals.started_in, site.parent, originals.roots) as own:
        variables = os.environ | originals.environment(site, None, launches)
        command = [
            sys.executable,
            "-c",
            f"import logging, os, shutil, tempfile; os.chdir(os.environ['HOME']); {code}",
        ]
        return subprocess.run(command, cwd=own, env=variables, capture_output=True, text=True).stderr


@pytest.mark.parametrize(
    "code",
    [
        "open('scores.json', 'w').write('1')",
        "open('part', 'w').write('1'); os.replace('part', 'best')",
        "os.mkdir('new'); open('new/a', 'w').write('1'); shutil.rmtree('out', True); os.rename('new', 'out')",
    ],
)
def test_a_run_replaces_its_own_files_and_not_those_of_another(home, code):
    originals = Originals(None, [], home / "project")
    assert play(originals, "first", f"{code}; {code}") == ""
    before = digests(home)
    assert "site().folder" in play(originals, "second", code.replace("1", "2"))
    assert before.items() <= digests(home).items()


@pytest.mark.parametrize(
    "code",
    [
        "open('scores.csv', 'a').write('1')",
        "open('train_log.txt', 'w').write('1')",
        "logging.basicConfig(filename='told', filemode='w'); logging.error('1')",
        in_library("open('.settings', 'w').write('1')"),
        in_library(
            "os.environ['HF_HOME'] = 'hub'; os.makedirs('hub', exist_ok=True); open('hub/main', 'w').write('1')"
        ),
        "import filelock; filelock.FileLock('busy').acquire()",
        "folder = tempfile.mkdtemp(dir='.'); os.system(f'echo > {folder}/a.pt'); shutil.rmtree(folder)",
    ],
)
def test_logs_and_caches_go_on_working(home, code):
    begun_s = time.time() - 1
    assert play(Originals(None, [], home / "project"), "real", code) == ""
    assert play(Originals(None, [], home / "project"), "lone", code, [(begun_s, time.time())]) == ""


@pytest.mark.parametrize(
    ("name", "mode", "left"), [("a.log", "a", "12"), ("a.log", "w", "1"), ("a.csv", "a", "1")]
)
def test_of_the_users_files_a_run_only_adds_to_logs(home, name, mode, left):
    (file := home / "project" / name).write_text("1")
    play(Originals(None, [], home / "project"), "a", f"open('project/{name}', '{mode}').write('2')")
    assert file.read_text() == left


def test_a_link_to_nothing_is_not_written_through(home):
    (home / "project/latest").symlink_to(home / "gone")
    assert play(Originals(None, [], home / "project"), "a", "open(os.environ['PWD'] + '/latest', 'w')") == ""
    assert not (home / "gone").exists()
