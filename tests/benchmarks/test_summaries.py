"""The page of benchmarks shows the stored summaries, and a run stores what it measured and where."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from benchmarks import __main__ as runner
from benchmarks import rows, summary
from benchmarks.figure import print_figure
from tools import benchmark_tables as page

ROWS = [row for table in rows.tables().values() for row in table]
NO_BENCHMARKS = {"__main__", "codec_memory", "flower_peer", "hivemind_peer", "topologies", "torchft_peer"}
"""Programs that benchmarks start, and one that draws a picture."""


def shown() -> str:
    return page.with_benchmarks(page.PAGE.read_text(), page.stored())


def test_the_page_shows_the_summaries() -> None:
    assert page.PAGE.read_text() == shown(), "run `make docs`"
    names = (*rows.tables(), "headline", "flower-runs", "pretraining-runs", "origins")
    assert [name for name in names if f"<!-- benchmarks: {name} -->" not in page.PAGE.read_text()] == []


def test_the_page_begins_with_five_results() -> None:
    first = page.PAGE.read_text().partition("\n## ")[0]
    assert sum(f"| {row.headline} | {row.bound} | " in first for row in ROWS if row.headline) == 5


def test_every_benchmark_has_a_summary_and_a_row() -> None:
    programs = {file.stem for file in page.PAGE.parent.glob("*.py") if '"__main__"' in file.read_text()}
    assert programs - NO_BENCHMARKS == {*runner.BENCHMARKS}
    assert {file.stem for file in summary.FOLDER.glob("*.json")} == {*runner.BENCHMARKS}
    for name, runs in page.stored().items():
        assert any(row.figure in run.figures for run in runs for row in ROWS), f"{name} has no row"


def test_no_row_has_lost_its_figure() -> None:
    lines = {
        name: line for runs in page.stored().values() for run in runs for name, line in run.figures.items()
    }
    assert {row.figure for row in ROWS} - lines.keys() == set()
    for row in ROWS:
        row.value_in(lines[row.figure])


@pytest.mark.parametrize(
    ("figure", "value", "details", "holds"),
    [
        ("cap_ratio", 0.94, {}, False),
        ("cap_ratio", 1.02, {}, True),
        ("cap_ratio", 1.03, {}, False),
        ("node_start", 0.1, {"resident_mib": 50, "torch_loaded": False}, True),
        ("node_start", 0.1, {"resident_mib": 500, "torch_loaded": False}, False),
        ("node_start", 0.1, {"resident_mib": 50, "torch_loaded": True}, False),
        ("lost_gain", 0.9, {"case": "flood"}, False),
        ("time_versus_flower", None, {}, False),
        ("job_step", None, {"why": "it needs root"}, None),
        ("gpu_encode_mb_s", 1, {}, None),
    ],
)
def test_a_printed_figure_is_judged_by_the_bounds_of_its_rows(
    figure: str,
    value: float | None,
    details: dict[str, Any],
    holds: bool | None,
    capsys: pytest.CaptureFixture[str],
) -> None:
    print_figure(figure, value, "", on="", **details)
    assert json.loads(capsys.readouterr().out)["holds"] is holds


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Works on a copy of the summaries, and sets the code that runs in place of a benchmark."""
    monkeypatch.setattr(summary, "FOLDER", shutil.copytree(summary.FOLDER, tmp_path / "summaries"))
    monkeypatch.setattr(summary, "current_commit", lambda *_: "aaaaaaa")
    monkeypatch.chdir(page.PAGE.parents[1])

    def use(code: str) -> None:
        start = [sys.executable, "-c", f"import sys; from benchmarks.figure import print_figure; {code}"]
        monkeypatch.setattr(runner, "_command", lambda _name, arguments: [*start, *arguments])

    return use


def test_a_run_replaces_only_its_figures_and_a_miss_is_bold(
    program: Callable[[str], None], tmp_path: Path
) -> None:
    before = {name for run in summary.stored("faults") for name in run.figures}
    program("print('other output'); print_figure('lost_gain', 0.251, '', on='', case=sys.argv[1])")
    assert runner.main(["--store", "faults", "flood", "--into", str(tmp_path)]) == 0
    assert sorted(name for run in summary.stored("faults") for name in run.figures) == sorted(before)
    assert "| the gain that is lost with `flood` | at most 25% | **25.1%** | `faults`, `aaaaaaa` |" in shown()
    assert f"| `faults flood --into {tmp_path.name}` | `aaaaaaa` | " in shown()


def test_a_figure_that_the_same_command_no_longer_prints_is_dropped(program: Callable[[str], None]) -> None:
    assert "| 95 to 102% |" in shown()
    program("print_figure('renamed', 1, '', on='')")
    assert runner.main(["--store", "cap"]) == 0
    assert "| 95 to 102% |" not in shown()


@pytest.mark.parametrize(
    ("words", "code", "status"),
    [
        (["cap"], "print_figure('cap_ratio', 0.5, '', on='')", 0),
        (["--store", "cap"], "print_figure('cap_ratio', 0.5, '', on=''); sys.exit(3)", 1),
        (["--store", "cap"], "print_figure('cap_ratio', None, '', on='', why='it needs root')", 0),
        (["--store", "cap", "idel"], "print_figure('cap_ratio', 0.5, '', on='')", 2),
    ],
    ids=["not asked", "failed", "not measured", "mistyped"],
)
def test_other_runs_store_nothing(
    program: Callable[[str], None], words: list[str], code: str, status: int
) -> None:
    before = summary.stored("cap")
    program(code)
    assert runner.main(words) == status
    assert summary.stored("cap") == before
