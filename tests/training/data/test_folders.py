"""No file of a folder of data is left out in silence."""

import os
from pathlib import Path

import pytest

from p2pcodistill.errors import DataError
from p2pcodistill.training.data.folders import distinct_files, files_in


def test_links_that_lead_nowhere_are_no_files(tmp_path: Path) -> None:
    (file := tmp_path / "rows.csv").touch()
    (tmp_path / "dangling").symlink_to("gone")
    (tmp_path / "loop").symlink_to("loop")
    assert files_in(tmp_path) == [file]


@pytest.mark.skipif(os.geteuid() == 0, reason="root may enter every folder")
def test_a_file_in_a_folder_that_cannot_be_entered_is_named(tmp_path: Path) -> None:
    (closed := tmp_path / "north").mkdir()
    (file := closed / "rows.csv").touch()
    closed.chmod(0o644)
    try:
        with pytest.raises(DataError, match=r"cannot read .*rows\.csv \(Permission denied"):
            files_in(tmp_path)
        with pytest.raises(DataError, match=r"cannot read .*rows\.csv \(Permission denied"):
            distinct_files([file], files_in)
    finally:
        closed.chmod(0o755)
