"""The page of benchmarks shows the stored summaries, and a run stores what it measured and where."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

import pytest

from benchmarks import __main__ as runner
from benchmarks import summary
from p2pcodistill import __version__
from tools import benchmark_tables as page
from tools import natural_sites, photos, unlike_sites
from tools.blocks import digest_in

NO_BENCHMARKS = {
    "__main__",
    "flower_peer",
    "natural_site",
    "photo_site",
    "wide_photo_site",
    "hivemind_peer",
    "topologies",
    "torchft_peer",
}
"""Programs that benchmarks start, and one that draws a picture."""


def shown() -> str:
    return page.with_benchmarks(page.PAGE.read_text(), page.stored())


def test_the_page_shows_the_summaries() -> None:
    assert page.PAGE.read_text() == shown(), "run `make docs`"
    names = (*page.TABLES, "natural-sites", "pretraining-runs")
    assert [name for name in names if f"<!-- benchmarks: {name} -->" not in page.PAGE.read_text()] == []


def test_the_picture_of_unlike_sites_shows_their_summary() -> None:
    losses = unlike_sites.losses_of(summary.stored("unlike_sites"))
    assert digest_in(unlike_sites.PICTURE) == unlike_sites.digest(losses), "run `make docs`"


def test_the_picture_of_natural_sites_shows_their_summary() -> None:
    results = natural_sites.results_of(summary.stored("natural_sites"))
    assert digest_in(natural_sites.PICTURE) == natural_sites.digest(results), "run `make docs`"


def test_the_picture_of_photos_shows_their_summary() -> None:
    digest = photos.digest(photos.means_of(summary.stored("photos")))
    assert digest_in(photos.GRAPHS_PICTURE) == digest, "run `make docs`"


def test_every_benchmark_has_a_summary_and_a_row() -> None:
    programs = {file.stem for file in page.PAGE.parent.rglob("*.py") if '"__main__"' in file.read_text()}
    assert programs - NO_BENCHMARKS == {*runner.BENCHMARKS}
    assert {file.stem for file in summary.FOLDER.glob("*.json")} == {*runner.BENCHMARKS}
    text = shown()
    assert [name for name in runner.BENCHMARKS if f"`{name}`, " not in text] == []


def test_each_name_leads_to_its_module() -> None:
    assert [name for name, module in runner.BENCHMARKS.items() if not find_spec(module)] == []


def test_no_row_has_lost_its_figure() -> None:
    assert [line for line in shown().splitlines() if page.NOT_MEASURED in line or "{" in line] == []


def test_a_row_names_the_versions_and_the_load_of_its_own_runs() -> None:
    idle = {"loss seed 0": {"value": 1, "sent": {"bytes": [1e6, 4e6]}}}
    busy = {"loss seed 1": {"value": 2}}
    summaries = {
        "pair": [
            summary.Run("", "", "under a load of 0.9 before the run", idle, version="0.4.0"),
            summary.Run("", "", "under a load of 12.0 before the run", busy, version="0.3.0"),
        ]
    }
    assert page.row(["sent {loss seed 0.sent.bytes:MB}"], summaries) == ["sent 2.5 MB", "`pair`, 0.4.0"]
    assert page.row(["{loss seed *:.2f}"], summaries) == ["1.50", "`pair`, 0.3.0 and 0.4.0†"]
    in_virtual_time = {"faults": summaries["pair"]}
    assert page.row(["{loss seed 1:.0f}"], in_virtual_time) == ["2", "`faults`, 0.3.0"]


@pytest.mark.parametrize(("percents", "is_busy"), [([3.0, 5.0], False), ([45.0, 45.0], True)])
def test_only_what_still_runs_makes_the_machine_busy(
    monkeypatch: pytest.MonkeyPatch, percents: list[float], is_busy: bool
) -> None:
    monkeypatch.setattr("os.getloadavg", lambda: (4.0, 4.0, 4.0))
    monkeypatch.setattr("psutil.cpu_percent", lambda *_, **__: percents)
    assert summary.begin("idle", []).was_busy == is_busy


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Works on a copy of the summaries, and sets the code that runs in place of a benchmark."""
    monkeypatch.setattr(summary, "FOLDER", shutil.copytree(summary.FOLDER, tmp_path / "summaries"))
    monkeypatch.setattr(summary, "current_commit", lambda *_: "aaaaaaa")
    monkeypatch.setattr(summary, "WATCH_S", 0.01)
    monkeypatch.chdir(page.PAGE.parents[1])

    def use(code: str) -> None:
        start = [sys.executable, "-c", f"import sys; from benchmarks.figure import print_figure; {code}"]
        monkeypatch.setattr(runner, "_command", lambda _name, arguments: [*start, *arguments])

    return use


def test_a_run_replaces_only_its_figures(program: Callable[[str], None], tmp_path: Path) -> None:
    before = {name for run in summary.stored("faults") for name in run.figures}
    program("print('other output'); print_figure('lost_gain', 0.251, '', on='', case=sys.argv[1])")
    assert runner.main(["--store", "faults", "kills", "--into", str(tmp_path)]) == 0
    assert sorted(name for run in summary.stored("faults") for name in run.figures) == sorted(before)
    run = summary.stored("faults")[-1]
    assert run.figures["lost_gain kills"]["value"] == 0.251
    assert run.command == f"python -m benchmarks faults kills --into {tmp_path.name}"
    assert (run.commit, run.version) == ("aaaaaaa", __version__)


def test_a_figure_that_the_same_command_no_longer_prints_is_dropped(program: Callable[[str], None]) -> None:
    program("print_figure('renamed', 1, '', on='')")
    assert runner.main(["--store", "idle"]) == 0
    assert page.row(["{idle_core_ratio:.1%}"], page.stored()) == [page.NOT_MEASURED, ""]


@pytest.mark.parametrize(
    ("words", "code", "status"),
    [
        (["idle"], "print_figure('idle_core_ratio', 0.5, '', on='')", 0),
        (["--store", "idle"], "print_figure('idle_core_ratio', 0.5, '', on=''); sys.exit(3)", 1),
        (["--store", "idle"], "print_figure('idle_core_ratio', None, '', on='', why='it needs root')", 0),
        (["--store", "idle", "idel"], "print_figure('idle_core_ratio', 0.5, '', on='')", 2),
    ],
    ids=["not asked", "failed", "not measured", "mistyped"],
)
def test_other_runs_store_nothing(
    program: Callable[[str], None], words: list[str], code: str, status: int
) -> None:
    before = summary.stored("idle")
    program(code)
    assert runner.main(words) == status
    assert summary.stored("idle") == before
