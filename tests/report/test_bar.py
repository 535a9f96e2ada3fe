"""The single progress bar of a simulation."""

from __future__ import annotations

import io

import pytest

from p2pcodistill.core.telemetry.node_events import GroupStalled
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.report.terminal.bar import LINE_INTERVAL_S, MAX_WARNINGS, BarView
from p2pcodistill.report.terminal.run_progress import JobProgress, RunProgress

SITES = [str(number) for number in range(200)]


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def watch(stream: io.StringIO, *warnings: str) -> str:
    """200 sites make 4 of 10 steps, each of which takes half the time between two lines. A second job waits."""
    now_s = 0.0
    first, second = (JobProgress(name, (name,), 1.0, 1, len(SITES), name) for name in ("ring", "star"))
    progress = RunProgress([("", [first, second])], 1, lambda: now_s)
    with BarView(stream, lambda: now_s) as view:
        progress.begin(first)
        view.show_jobs(progress)
        for step in range(1, 5):
            for site in SITES:
                progress.advance(first, site, step, 10)
                view.update("ring", site, {"event": "steps-counted"})
                for why in warnings:
                    view.update("ring", site, to_record(WorkerWarned(why.format(site=site))))
            now_s += LINE_INTERVAL_S / 2
        view.update("ring", "0", {"event": "steps-counted"})
    return stream.getvalue()


def test_a_pipe_gets_a_line_now_and_then_for_all_sites() -> None:
    first, _, last = watch(io.StringIO()).splitlines()
    assert first.endswith(" 0% done: ring")
    assert " 20% done, about " in last and last.endswith("left: ring (step 4 of 10)")


def test_a_terminal_redraws_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    shown = watch(Terminal())
    assert "━" in shown and "0:01:00 20% done" in shown and shown.count("\n") <= 1


def test_a_warning_of_all_sites_is_shown_once_and_stays_text() -> None:
    shown = watch(io.StringIO(), "no seed\x1b[2J")
    assert shown.count("ring site 0: warning: no seed") == shown.count("no seed") == 1 and "\x1b" not in shown


def test_a_script_that_holds_up_the_simulation_is_named() -> None:
    with BarView(stream := io.StringIO()) as view:
        view.update("ring", "3", to_record(GroupStalled(90.0, "downloading")))
    assert "site 3: warning: " in stream.getvalue() and "no step for 90 s" in stream.getvalue()


def test_warnings_that_differ_by_site_are_cut_off() -> None:
    shown = watch(io.StringIO(), "{site} is late")
    assert shown.count("is late") == MAX_WARNINGS and shown.count("more warnings") == 1
