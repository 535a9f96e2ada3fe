"""Control characters in names reach no terminal."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from p2pcodistill.errors import DataError
from p2pcodistill.report.results import tell
from p2pcodistill.report.terminal.view import make_view
from p2pcodistill.training.data.left_out import warn_of_left_out
from p2pcodistill.training.data.tables import open_table

RED, SHOWN = "\x1b[31mrot\x9b\r", r"\x1b[31mrot\x9b\r"


def test_in_errors_and_warnings(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(DataError) as refusal:
        open_table(tmp_path / f"{RED}.csv")
    assert SHOWN in str(refusal.value)
    warn_of_left_out(RED, {Path(RED): "empty"})
    assert caplog.messages == [f"left out of {SHOWN}: {SHOWN} (empty)"]


def test_in_titles_and_notes(tmp_path: Path) -> None:
    stream = io.StringIO()
    with make_view(RED, stream):
        tell([], [RED], tmp_path, stream)
    assert stream.getvalue().count(SHOWN) == 2
