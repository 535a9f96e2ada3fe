"""Run folders: one node at a time, one configuration, nothing lost."""

import errno
import json
import os

import pytest

from p2pcodistill.core.runfolder import RunFolder, is_full_disk
from p2pcodistill.errors import MachineError, RunFolderError

DESCRIPTION = {"run": "pair", "training": {"num_steps": 2000}}


def test_reopened_by_the_same_configuration(tmp_path):
    RunFolder(tmp_path / "run", DESCRIPTION).close()
    again = RunFolder(tmp_path / "run", DESCRIPTION)
    assert again.training.is_dir()
    again.close()


def test_the_description_outlives_a_power_cut(tmp_path, monkeypatch):
    synced, fsync = set(), os.fsync

    def sync(descriptor):
        synced.add(os.fstat(descriptor).st_ino)
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", sync)
    RunFolder(tmp_path / "run", DESCRIPTION).close()
    assert {path.stat().st_ino for path in (tmp_path / "run", tmp_path / "run" / "config.json")} <= synced


def test_another_configuration_is_refused_by_its_first_differing_key(tmp_path):
    RunFolder(tmp_path / "run", DESCRIPTION).close()
    with pytest.raises(RunFolderError, match=r"training\.num_steps was 2000 and is now 10"):
        RunFolder(tmp_path / "run", {"run": "pair", "training": {"num_steps": 10}})
    with pytest.raises(RunFolderError, match=r"topology .*None .*'ring'"):
        RunFolder(tmp_path / "run", DESCRIPTION | {"topology": "ring"})
    RunFolder(tmp_path / "run", DESCRIPTION).close()


def test_an_older_release_had_the_defaults_of_what_it_did_not_know(tmp_path):
    RunFolder(tmp_path / "run", DESCRIPTION).close()
    newer = {"run": "pair", "training": {"num_steps": 2000, "gravity": 9.8}}
    defaults = {"training": {"num_steps": 5, "gravity": 1.6}}
    with pytest.raises(RunFolderError, match=r"training\.gravity .*1\.6 .*9\.8.*config\.json"):
        RunFolder(tmp_path / "run", newer, defaults=defaults)
    RunFolder(tmp_path / "run", newer, defaults={"training": {"gravity": 9.8}}).close()
    assert json.loads((tmp_path / "run" / "config.json").read_text()) == newer


def test_a_key_of_another_release_is_named_as_such(tmp_path):
    newer = {"run": "pair", "training": {"num_steps": 2000, "gravity": 9.8}}
    RunFolder(tmp_path / "run", newer).close()
    with pytest.raises(RunFolderError, match=r"another release.* training\.gravity"):
        RunFolder(tmp_path / "run", DESCRIPTION)


def test_fewer_keys_are_no_sign_of_another_release(tmp_path):
    before = {"task": {"architecture": "llama", "architecture_options": {"heads": 2}}}
    RunFolder(tmp_path / "run", before).close()
    with pytest.raises(RunFolderError, match=r"task\.architecture .*'llama' .*'gpt2'"):
        RunFolder(tmp_path / "run", {"task": {"architecture": "gpt2"}})


def test_a_disk_that_is_missing_is_no_mistake_of_the_users(tmp_path):
    (tmp_path / "runs").symlink_to(tmp_path / "scratch")
    with pytest.raises(MachineError, match=r"scratch.* mounted"):
        RunFolder(tmp_path / "runs" / "pair-berlin", DESCRIPTION)
    (tmp_path / "scratch").mkdir()
    RunFolder(tmp_path / "runs" / "pair-berlin", DESCRIPTION).close()


def test_files_that_this_user_cannot_change_are_named_before_anything_starts(tmp_path, monkeypatch):
    RunFolder(tmp_path / "run", DESCRIPTION).close()
    foreign, report = tmp_path / "run" / "training" / "partial", tmp_path / "run" / "report.html"
    foreign.mkdir()
    report.touch()
    denied = {report}
    monkeypatch.setattr(os, "access", lambda path, _: path not in denied)
    RunFolder(tmp_path / "run", DESCRIPTION).close()  # the node does not need the report
    denied.add(foreign)
    with pytest.raises(RunFolderError, match=r"cannot read and change .*/training/partial: .*chown -R"):
        RunFolder(tmp_path / "run", DESCRIPTION)


def test_what_may_change_is_written_down(tmp_path):
    RunFolder(tmp_path / "run", DESCRIPTION | {"teaching": {"weight": 1.0}}).close()
    changed = DESCRIPTION | {"teaching": {"weight": 2.0}}
    RunFolder(tmp_path / "run", changed, may_change=["teaching"]).close()
    assert json.loads((tmp_path / "run" / "config.json").read_text()) == changed


def test_a_second_node_is_kept_out(tmp_path):
    first = RunFolder(tmp_path / "run", DESCRIPTION)
    with pytest.raises(RunFolderError, match="another node is running"):
        RunFolder(tmp_path / "run", DESCRIPTION)
    first.close()
    RunFolder(tmp_path / "run", DESCRIPTION).close()


def test_a_damaged_description_is_not_overwritten(tmp_path):
    folder = RunFolder(tmp_path / "run", DESCRIPTION)
    folder.close()
    (folder.path / "config.json").write_text("{")
    with pytest.raises(RunFolderError, match="damaged"):
        RunFolder(tmp_path / "run", DESCRIPTION)
    assert (folder.path / "config.json").read_text() == "{"


def test_only_a_lack_of_room_is_a_full_disk():
    assert is_full_disk(OSError(errno.ENOSPC, "No space left on device"))
    assert not is_full_disk(OSError(errno.EIO, "Input/output error"))


def test_a_folder_that_cannot_be_made(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(RunFolderError, match="cannot use the run folder"):
        RunFolder(tmp_path / "file" / "run", DESCRIPTION)
