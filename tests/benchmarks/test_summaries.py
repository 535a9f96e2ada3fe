"""The page of benchmarks shows the stored summaries, and a run stores what it measured and where."""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

import pytest

from benchmarks import __main__ as runner
from benchmarks import kept_runs, plan, summary
from p2pcodistill import __version__
from tools import benchmark_tables as page
from tools import natural_sites
from tools.blocks import digest_in

NO_BENCHMARKS = {
    "__main__",
    "script",
    "bus_traffic_site",
    "gpu_sites_site",
    "flower_peer",
    "flower_simulation_peer",
    "many_sites_site",
    "many_sites_trainer_site",
    "natural_site",
    "photo_site",
    "hivemind_peer",
    "torchft_peer",
}
"""Programs that benchmarks start."""


def shown() -> str:
    return page.with_benchmarks("".join(each.read_text() for each in page.PAGES), page.stored())


def test_the_pages_show_the_summaries() -> None:
    text = "".join(each.read_text() for each in page.PAGES)
    assert text == shown(), "run `make docs`"
    assert text.count("<!-- benchmarks: choice -->") == 2
    names = (*page.TABLES, "natural-sites", "random-jobs short", "random-jobs long")
    assert [name for name in names if f"<!-- benchmarks: {name} -->" not in text] == []


def test_the_picture_of_natural_sites_shows_their_summary() -> None:
    results = natural_sites.results_of(summary.stored("natural_sites"))
    assert digest_in(natural_sites.PICTURE) == natural_sites.digest(results), "run `make docs`"


def test_every_benchmark_has_a_summary_a_row_and_a_part_in_the_plan() -> None:
    programs = {file.stem for file in page.PAGE.parent.rglob("*.py") if '"__main__"' in file.read_text()}
    assert programs - NO_BENCHMARKS == {*runner.BENCHMARKS}
    assert {file.stem for file in summary.FOLDER.glob("*.json")} == {*runner.BENCHMARKS}
    text = shown()
    assert [name for name in runner.BENCHMARKS if not re.search(rf"(: |\| |; )`{name}`(, |\n)", text)] == []
    assert {part.name for part in plan.parts(None)} == {*runner.BENCHMARKS}


def test_each_name_leads_to_its_module() -> None:
    assert [name for name, module in runner.BENCHMARKS.items() if not find_spec(module)] == []


def test_no_row_has_lost_its_figure() -> None:
    assert [line for line in shown().splitlines() if page.NOT_MEASURED in line or "{" in line] == []


def test_a_row_names_the_versions_and_the_load_of_its_own_runs() -> None:
    idle = {"loss seed 0": {"value": 1, "sent": {"bytes": [1e6, 4e6]}}}
    busy = {"loss seed 1": {"value": 2}}
    summaries = {
        "photos": [
            summary.Run("", "", "under a load of 0.9 before the run", idle, version="0.4.0"),
            summary.Run("", "", "under a load of 12.0 before the run", busy, version="0.3.0"),
        ]
    }
    assert page.row(["sent {loss seed 0.sent.bytes:MB}"], summaries) == ["sent 2.5 MB", "`photos`, 0.4.0"]
    assert page.row(["{loss seed *:.2f}"], summaries) == ["1.50", "`photos`, 0.3.0 and 0.4.0†"]
    assert page.row(["{loss seed *:+.0%±}, {loss seed 0:.1f±}"], summaries)[0] == "+150% ± 50, 1.0"
    in_virtual_time = {"faults": summaries["photos"]}
    assert page.row(["{loss seed 1:.0f}"], in_virtual_time) == ["2", "`faults`, 0.3.0"]


@pytest.mark.parametrize(("percents", "is_busy"), [([3.0, 5.0], False), ([45.0, 45.0], True)])
def test_only_what_still_runs_makes_the_machine_busy(
    monkeypatch: pytest.MonkeyPatch, percents: list[float], is_busy: bool
) -> None:
    monkeypatch.setattr("os.getloadavg", lambda: (4.0, 4.0, 4.0))
    monkeypatch.setattr("psutil.cpu_percent", lambda *_, **__: percents)
    assert summary.begin("price", []).was_busy == is_busy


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
    assert runner.main(["--store", "fused_loss"]) == 0
    assert page.row(["{fused_loss_memory frozen head:.1f}"], page.stored()) == [page.NOT_MEASURED, ""]


@pytest.mark.parametrize(
    ("words", "code", "status"),
    [
        (["fused_loss"], "print_figure('fused_loss_memory', 0.5, '', on='')", 0),
        (["--store", "fused_loss"], "print_figure('fused_loss_memory', 0.5, '', on=''); sys.exit(3)", 1),
        (
            ["--store", "fused_loss"],
            "print_figure('fused_loss_memory', None, '', on='', why='it needs root')",
            0,
        ),
        (["--store", "fused_loss", "fused_los"], "print_figure('fused_loss_memory', 0.5, '', on='')", 2),
    ],
    ids=["not asked", "failed", "not measured", "mistyped"],
)
def test_other_runs_store_nothing(
    program: Callable[[str], None], words: list[str], code: str, status: int
) -> None:
    before = summary.stored("fused_loss")
    program(code)
    assert runner.main(words) == status
    assert summary.stored("fused_loss") == before


def test_a_benchmark_gets_arguments_that_its_part_of_the_plan_lacks(program: Callable[[str], None]) -> None:
    program("sys.exit(sys.argv[1:] != ['20'])")
    assert runner.main(["rehearsal", "20"]) == 0


def test_one_command_tells_its_time_and_what_it_lacks_and_resumes(
    program: Callable[[str], None],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    parts = [
        {"command": "fused_loss", "minutes": 100},
        {"command": "graphs photos {cifar}", "minutes": 20},
        {"command": "sparse_steps {novels}", "minutes": 500},
    ]
    monkeypatch.setitem(plan.PLAN, "parts", parts)
    monkeypatch.setattr(kept_runs, "FOLDER", tmp_path / "runs")
    (photos := tmp_path / "my {data}" / "cifar-10-batches-bin").mkdir(parents=True)
    words = ["--store", "--data", str(photos.parent)]

    program("print_figure('first', 1, '', on=''); sys.exit(len(sys.argv) > 1)")
    assert runner.main(words) == 1
    lack, duration, *_, failure = capsys.readouterr().err.splitlines()
    assert "sparse_steps" in lack and "has no novels" in lack
    assert "2 parts takes about 2.0 hours" in duration and "graphs photos" in failure

    program("print_figure('second', 1, '', on='', given=sys.argv[1:])")
    assert runner.main(words) == 0
    assert "about 20 minutes" in capsys.readouterr().err
    assert [*summary.stored("fused_loss")[-1].figures] == ["first"]
    assert summary.stored("graphs")[-1].figures["second"]["given"] == ["photos", str(photos)]


def test_a_part_that_has_measured_nothing_is_tried_again(
    program: Callable[[str], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(plan.PLAN, "parts", [{"command": "fused_loss", "minutes": 1}])
    monkeypatch.setattr(kept_runs, "FOLDER", tmp_path / "runs")
    program("print_figure('late', None, '', on='', why='it needs root')")
    assert runner.main(["--store"]) == 1
    program("print_figure('late', 1, '', on='')")
    assert runner.main(["--store"]) == 0
    assert [*summary.stored("fused_loss")[-1].figures] == ["late"]
