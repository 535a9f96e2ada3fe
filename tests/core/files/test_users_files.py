"""Nothing of the user's is replaced, and what a run creates is private."""

import json
import os
import stat
import struct
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from torch import nn

from p2pcodistill.assembly import this_site
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.runfolder import RunFolder, open_job_folder
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.errors import RunFolderError
from p2pcodistill.own_model.recommendation import retire_unless_for
from p2pcodistill.report.results import require_room_for_report
from p2pcodistill.training.data.writing import write_table
from p2pcodistill.training.trainer.model_file import save_model

RUN = {"run": "trial", "name": "berlin"}


@pytest.fixture(autouse=True)
def usual_umask() -> Iterator[None]:
    before = os.umask(0o022)
    yield
    os.umask(before)


def put(path: Path, text: str = "{}") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def public(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.stat().st_mode & 0o077]


def save_weights(_model: nn.Module, folder: Path) -> None:
    put(folder / "inner/weights.bin")
    put(folder / "p2pcodistill.json")


@pytest.mark.parametrize(
    "name",
    ["model/net.py", "training/loop.py", "model.safetensors", "table1.csv", "config.json", "start-files/a"],
)
def test_a_folder_with_the_users_files_under_a_runs_names_is_refused(tmp_path: Path, name: str) -> None:
    own = put(tmp_path / name)
    for _ in range(2):
        with pytest.raises(RunFolderError, match=f"{Path(name).parts[0]} would be replaced.*move it away"):
            RunFolder(tmp_path, RUN, may_be_corrected=True)
    assert own.read_text() == "{}"


def test_in_a_folder_that_existed_all_that_is_new_is_private_and_the_rest_stays(tmp_path: Path) -> None:
    log = put(tmp_path / "run/slurm-7.out")
    (log.parent / "model").mkdir()
    folder = RunFolder(log.parent, RUN)
    EventLog(folder.events).close()
    make_folder(folder.store / "a/b")
    save_model(nn.Linear(1, 1), folder.model, None)
    save_model(nn.Linear(1, 1), folder.model, save_weights)
    folder.close()
    RunFolder(log.parent, RUN).close()
    assert public(log.parent) == [log] and stat.S_IMODE(log.parent.stat().st_mode) == 0o700


@pytest.mark.parametrize("kind", ["working", "home", "sticky", "foreign"])
def test_an_open_folder_that_is_not_the_runs_alone_is_refused_as_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    (inner := (folder := tmp_path / "project") / "inner").mkdir(parents=True)
    if kind == "working":
        monkeypatch.chdir(inner)
    elif kind == "home":
        monkeypatch.setenv("HOME", str(folder))
    elif kind == "sticky":
        folder.chmod(0o1777)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: folder.stat().st_uid + 1)
    mode = folder.stat().st_mode
    for open_it in (lambda: RunFolder(folder, RUN), lambda: open_job_folder(folder)):
        with pytest.raises(RunFolderError, match=r"others could read.*chmod 700"):
            open_it()
    assert folder.stat().st_mode == mode and [*folder.iterdir()] == [inner]
    folder.chmod(0o700)
    RunFolder(folder, RUN).close()


@pytest.mark.parametrize("is_inherited", [False, True])
def test_an_account_keeps_its_access_only_if_the_owner_has_let_it_in(
    tmp_path: Path, is_inherited: bool
) -> None:
    RunFolder(folder := tmp_path / "run", RUN).close()
    no_id = 2**32 - 1
    entries = [
        (0x01, 7, no_id),
        (0x02, 5, os.geteuid()),
        (0x04, 0, no_id),
        (0x10, 5, no_id),
        (0x20, 0, no_id),
    ]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *each) for each in entries)
    try:
        for name in ("access", "default")[: 1 + is_inherited]:
            os.setxattr(folder, f"system.posix_acl_{name}", acl)
    except OSError, AttributeError:
        pytest.skip("this file system has no access lists")
    RunFolder(folder, RUN).close()
    assert stat.S_IMODE(folder.stat().st_mode) == (0o700 if is_inherited else 0o750)


@pytest.mark.parametrize("exists", [False, True])
def test_the_folder_of_a_job_is_private(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exists: bool
) -> None:
    if exists:
        (tmp_path / "job").mkdir()
    monkeypatch.setattr(this_site, "read_job", lambda: SimpleNamespace(key=SimpleNamespace(site="berlin")))
    for name, value in {
        "NODE": "node",
        "SITE_NUMBER": 0,
        "NUM_SITES": 1,
        "RUN_FOLDER": tmp_path / "job",
    }.items():
        monkeypatch.setenv(f"P2PCODISTILL_{name}", str(value))
    assert stat.S_IMODE(this_site.site().folder.stat().st_mode) == 0o700


@pytest.mark.parametrize("names", [("notes.txt", "p2pcodistill.json"), ("inner/weights.bin",)])
def test_a_models_folder_with_files_of_the_users_is_kept(tmp_path: Path, names: tuple[str, ...]) -> None:
    for name in names:
        put(tmp_path / "model" / name, "mine")
    for _ in range(2):
        save_model(nn.Linear(1, 1), tmp_path / "model.safetensors", save_weights)
    (aside,) = tmp_path.glob("earlier-results/*/model")
    assert (aside / names[0]).read_text() == "mine"


def test_a_trainers_folder_keeps_the_users_own_model(tmp_path: Path) -> None:
    places = tmp_path / "recommendation.json", tmp_path / "own-model", tmp_path / "global-model"
    put(tmp_path / "own-model/weights.pt")
    retire_unless_for("new", *places)
    put(tmp_path / "own-model/weights.pt")
    put(tmp_path / "global-model/global-model.json", json.dumps({"digest": "old"}))
    retire_unless_for("new", *places)
    kept = [str(path.relative_to(tmp_path / "earlier-results")) for path in sorted(tmp_path.glob("*/*/*"))]
    assert kept == ["1/own-model", "2/global-model", "2/own-model"]


def test_a_report_replaces_no_summary_of_the_users(tmp_path: Path) -> None:
    put(tmp_path / "summary.json")
    with pytest.raises(RunFolderError, match=r"summary\.json would be replaced"):
        require_room_for_report(tmp_path)


@pytest.mark.parametrize("suffix", [".csv", ".jsonl", ".parquet", ".xlsx"])
def test_written_rows_are_private(tmp_path: Path, suffix: str) -> None:
    write_table(put(tmp_path / f"rows{suffix}"), [{"name": ["Ada"]}])
    assert not public(tmp_path)
