"""Replacing a file, all or nothing."""

import pytest

from p2pcodistill.core.files.atomic import replacing, write_whole


def test_a_writer_that_fails_leaves_the_old_file_and_nothing_else(tmp_path):
    path = tmp_path / "model"
    path.write_text("old")
    with pytest.raises(KeyboardInterrupt), replacing(path) as staged:
        staged.write_text("half")
        raise KeyboardInterrupt
    assert [*tmp_path.iterdir()] == [path] and path.read_text() == "old"


def test_what_a_kill_has_left_passes_on_neither_its_content_nor_its_mode(tmp_path):
    path, staged = tmp_path / "model", tmp_path / "model.part"
    staged.write_text("left")
    staged.chmod(0o666)
    with replacing(path, staged, is_synced=True), staged.open("a") as file:
        file.write("new")
    assert [*tmp_path.iterdir()] == [path] and path.read_text() == "new"
    assert path.stat().st_mode & 0o777 == 0o600


def test_an_error_names_the_file_and_not_its_stand_in(tmp_path):
    path = tmp_path / "gone" / "summary.json"
    with pytest.raises(FileNotFoundError) as raised:
        write_whole(path, b"")
    assert raised.value.filename == str(path)
