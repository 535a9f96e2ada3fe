"""The commands `examples` and `gpu-check`, and the files that a wheel gets for them."""

import errno
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from helpers.wording import Naming

from p2pcodistill.cli import examples
from p2pcodistill.cli.commands import main

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def files_here():
    return sorted(str(path) for path in Path().rglob("*") if not path.is_dir())


def in_the_wheel():
    patterns = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-data"]
    shipped = [
        each.partition("/")[2] for each in patterns["p2pcodistill"] if each.startswith("shipped-files/")
    ]
    return {file.relative_to(ROOT) for pattern in shipped for file in ROOT.glob(pattern)}


def test_the_list_says_what_each_file_is(capsys):
    assert main(["examples"]) == 0 and files_here() == []
    rows = dict(re.findall(r"(?m)^  (\S+) +(.*)", capsys.readouterr().out))
    assert rows["examples/fsdp.py"] == "A model sharded with FSDP2 that resumes after a crash"
    assert rows["nodes/paper.toml"].endswith("Algorithm 1") and "Slurm" in rows["nodes/services/site.sbatch"]
    assert all(3 <= len(summary.split()) <= 30 for summary in rows.values())
    wanted = [*ROOT.glob("examples/[!_]*.*"), *ROOT.glob("nodes/services/*")]
    assert {str(file.relative_to(ROOT)) for file in wanted} <= rows.keys()


def test_the_list_begins_with_five_scripts_names_each_file_once_and_fits_a_terminal(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert main(["examples"]) == 0
    shown = capsys.readouterr().out
    first, listed = (re.findall(r"(?m)^  (\S+)", part) for part in (shown.split("\n\n")[0], shown))
    assert len(first) == 5 and first[0] == "examples/minimal.py" and len(listed) == len(set(listed))
    assert max(map(len, shown.splitlines())) <= 80


@pytest.mark.parametrize(
    ("name", "written"),
    [
        *((name, ["examples/ddp.py"]) for name in ("ddp", "ddp.py", "examples/ddp.py", "./examples/ddp.py")),
        ("loop.py", ["examples/docstrings.py", "examples/loop.py"]),
        ("two-sites/", ["nodes/two-sites/berlin.toml", "nodes/two-sites/tokyo.toml"]),
        ("p2pcodistill@.service", ["nodes/services/p2pcodistill@.service"]),
    ],
)
def test_a_copy_has_the_path_that_the_manual_uses(name, written):
    for _ in range(2):
        assert main(["examples", name]) == 0 and files_here() == written
    assert all(Path(file).read_bytes() == (ROOT / file).read_bytes() for file in written)


@pytest.mark.parametrize(
    "make",
    [lambda path: path.write_text("mine"), Path.mkdir, lambda path: path.symlink_to("../elsewhere.py")],
)
def test_nothing_is_written_if_a_file_of_the_user_is_in_the_way(make, capsys):
    Path("examples").mkdir()
    make(own := Path("examples/ddp.py"))
    before = files_here(), own.lstat().st_mtime_ns
    assert main(["examples", "minimal.py", "ddp.py"]) == 2
    assert capsys.readouterr().err == Naming("examples/ddp.py", "move it away")
    assert (files_here(), own.lstat().st_mtime_ns) == before


def test_an_edited_import_is_kept():
    Path("examples").mkdir()
    Path("examples/docstrings.py").write_text("mine")
    assert main(["examples", "loop.py"]) == 0
    assert Path("examples/loop.py").exists() and Path("examples/docstrings.py").read_text() == "mine"


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("minmal.py", Naming("did you mean minimal.py")),
        ("berlin.toml", Naming("nodes/four-sites/berlin.toml", "nodes/two-sites/berlin.toml")),
        *((name, Naming("no example")) for name in ("", ".", "../pyproject.toml", "/", "benchmarks")),
    ],
)
def test_a_name_that_is_not_one_example_is_refused(name, said, capsys):
    assert main(["examples", "ddp.py", name]) == 2 and files_here() == []
    assert capsys.readouterr().err == said


def test_a_full_disk_leaves_no_half_of_a_file(monkeypatch):
    class Full:
        def __enter__(self):
            Path("examples/ddp.py").touch()

        def write(self, _):
            raise OSError(errno.ENOSPC, "No space left on device")

        def __exit__(self, *_):
            return False

    opened = Path.open
    monkeypatch.setattr(
        Path,
        "open",
        lambda path, mode="r", *more, **keys: Full() if "x" in mode else opened(path, mode, *more, **keys),
    )
    assert main(["examples", "ddp.py"]) == 2 and files_here() == []


def test_keys_and_runs_in_a_clone_are_no_examples(tmp_path, monkeypatch):
    for name in ("berlin.toml", "berlin.key", "runs/run-berlin/site.toml"):
        (file := tmp_path / "nodes/two-sites" / name).parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    monkeypatch.setattr(examples, "SHIPPED_FILES", tmp_path)
    assert [file.name for files in examples.listed_files().values() for file in files] == ["berlin.toml"]


def test_a_wheel_gets_the_listed_files():
    listed = {file for files in examples.listed_files().values() for file in files}
    assert listed == {file for file in in_the_wheel() if file.parts[0] != "benchmarks"}


def test_a_wheel_gets_all_that_the_gpu_check_imports_or_starts():
    reached, ahead = set(), [file.relative_to(ROOT) for file in ROOT.glob("benchmarks/gpu_check/**/*.py")]
    while ahead:
        if (file := ahead.pop()) not in reached:
            reached.add(file)
            text = (ROOT / file).read_text()
            modules = re.findall(r"\bbenchmarks(?:\.\w+)+", text.partition('"""\n')[2])
            for package, names in re.findall(r"from (benchmarks\S*) import (.*)", text):
                modules += [f"{package}.{name}" for name in names.split(", ")]
            ahead += [
                path for each in modules if (ROOT / (path := Path(f"{each.replace('.', '/')}.py"))).is_file()
            ]
    assert Path("benchmarks/cost/gpu_sites_site.py") in reached and reached <= in_the_wheel()


def test_the_gpu_check_runs_beside_the_users_own_benchmarks():
    Path("benchmarks.py").write_text("raise SystemExit('the wrong module')")
    command = [sys.executable, "-m", "p2pcodistill", "gpu-check", "--tiny", "--limit=3000", "device"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0 and done.stderr.count("1 of 1 checks have passed") == 1, done.stderr
    assert '"check": "device"' in done.stdout and files_here() == ["benchmarks.py"]


def test_the_costs_are_only_stored_in_a_clone(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("benchmarks.summary.FOLDER", tmp_path / "summaries")
    monkeypatch.setattr(sys, "path", [*sys.path])
    with pytest.raises(SystemExit, match="2"):
        main(["gpu-check", "--store"])
    assert capsys.readouterr().err.splitlines()[-1] == Naming(
        "p2pcodistill gpu-check", "--store needs a clone"
    )
