from __future__ import annotations

import io
import os
import re
import subprocess
import sys
import threading
from datetime import datetime
from itertools import takewhile

import pytest
from helpers.wording import Naming
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.console import Console

from p2pcodistill.assembly.simulation_events import FaultInjected, SyntheticMeasured
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.node_events import (
    ConfigReloaded,
    GroupExited,
    GroupStarted,
    NodeStopped,
    NodeStopping,
    PeerConnected,
    Refused,
    TrafficMeasured,
    VersionAnnounced,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    SnapshotSkipped,
    StepMeasured,
    TeacherExpired,
    TeacherGated,
    TeacherReadmitted,
    TeacherSwapped,
    TeachersWeighed,
    TrainingStarted,
    WorkerWarned,
)
from p2pcodistill.report.terminal.live import LiveView
from p2pcodistill.report.terminal.plain import PlainView
from p2pcodistill.report.terminal.screen import screen
from p2pcodistill.report.terminal.view import make_view

TRAINING_STARTED = TrainingStarted(0, 2000, 1000, 1, "cpu", "float32")
GATED = TeacherGated(60, "tokyo", 1, 50, 5.5, 1.5, "its loss is worse")
REFUSED = Refused(None, "unknown-peer", "a key that is not on the list \x1b[31mtried to connect")


class Clock:
    def __init__(self) -> None:
        self.now_s = 1000.0

    def __call__(self) -> float:
        return self.now_s


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def measured(step: int) -> StepMeasured:
    return StepMeasured(step, 1.25, None, 1e-3, 10.0, 0.0, 1.0)


# --- plain lines -----------------------------------------------------------------------------------------------------


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def stream() -> io.StringIO:
    return io.StringIO()


def test_plain_lines_come_with_changes_of_state_and_at_evaluations(clock, stream):
    with PlainView("title", stream, clock, interval_s=10) as view:
        view.update("alone", "berlin", to_record(TRAINING_STARTED))
        for step in range(50, 550, 50):  # every 4 s
            clock.now_s += 4
            view.update("alone", "berlin", to_record(measured(step)))
            view.update("alone", "berlin", to_record(Evaluated(step, 2.0, 0.1)))
        view.update("alone", "berlin", to_record(NodeStopped("berlin", "finished")))
    lines = stream.getvalue().splitlines()
    assert lines[0] == "title"
    assert lines[1] == "alone berlin: starting, step 0/2000"
    assert [line.split("step ")[1].split("/")[0] for line in lines[2:-1]] == ["50", "200", "350", "500"]
    assert lines[-1] == "alone berlin: finished, step 500/2000, loss 1.250, val loss 2.000"


@pytest.mark.parametrize(("status", "num_lines"), [(137, 1), (0, 0)])
def test_workers_that_had_to_be_killed_are_told_of(clock, stream, status, num_lines):
    view = PlainView("title", stream, clock, interval_s=10)
    for event in (TRAINING_STARTED, NodeStopping("SIGTERM"), GroupExited(status, None)):
        view.update("pair", "berlin", to_record(event))
    assert stream.getvalue().count("its workers were killed") == num_lines


def test_a_killed_worker_and_a_reload_are_told_in_full(stream):
    view = PlainView("title", stream, stamp=lambda: "12:00 ")
    ignored = [f"task.option_{index}" for index in range(50)]
    for event in (
        GroupExited(1, 2.0, "step 7", "SIGKILL"),
        ConfigReloaded(["address of tokyo"], ignored),
        Refused(None, "configuration", f"not reloaded: {'x' * 400} is unknown"),
        Refused(None, "configuration", "not reloaded: berlin.toml is gone"),
    ):
        view.update("run", "berlin", to_record(event))
    lines = stream.getvalue().splitlines()
    assert all(line.startswith("12:00 run berlin: ") for line in lines)
    assert lines[0] == Naming("SIGKILL", "out of memory")
    told = "\n".join(lines)
    assert told == Naming("in force", "address of tokyo", "restart", "task.option_0")
    assert "task.option_49" in told
    assert told.count("is unknown") == 1
    assert told.count("not reloaded") == 2


def test_lines_for_logs_say_when_they_were_written(stream):
    with make_view("title", stream):
        pass
    stamp, _, line = stream.getvalue().strip().partition(" ")
    assert datetime.fromisoformat(stamp).utcoffset() is not None
    assert line == "title"


def test_a_site_that_rarely_evaluates_is_heard_of_too(clock, stream):
    view = PlainView("title", stream, clock, interval_s=10)
    view.update("alone", "berlin", to_record(TRAINING_STARTED))
    for step in (10, 20, 30):
        clock.now_s += 20
        view.update("alone", "berlin", to_record(measured(step)))
    assert re.findall(r"step (\d+)", stream.getvalue()) == ["0", "10", "30"]


def test_a_flood_of_refusals_is_told_but_does_not_flood_the_log(clock, stream):
    with PlainView("title", stream, clock, interval_s=10) as view:
        for _ in range(100):
            view.update("pair", "berlin", to_record(REFUSED))
        assert stream.getvalue().count("refused so far") == 1
        clock.now_s += 11
        view.update("pair", "berlin", to_record(REFUSED))
        view.update("pair", "berlin", to_record(REFUSED))
    told = [line for line in stream.getvalue().splitlines() if "refused so far" in line]
    assert [line.split(": ")[1].split()[0] for line in told] == ["1", "101", "102"]
    assert all("unknown-peer: a key that is not on the list" in line for line in told)
    assert "\x1b" not in stream.getvalue()


def test_plain_lines_tell_at_once_who_does_not_teach(clock, stream):
    view = PlainView("title", stream, clock, interval_s=10)
    for event in (
        GATED,
        TeacherReadmitted(70, "tokyo", 1, 50, 1.5, 1.5),
        TeacherExpired(80, "tokyo", 1, 50, 9, 1.0, "stale"),
    ):
        view.update("pair", "berlin", to_record(event))
    assert stream.getvalue().splitlines() == [
        "pair berlin: does not learn from tokyo for now: its loss is worse",
        "pair berlin: learns from tokyo again",
        "pair berlin: does not learn from tokyo for now: stale",
    ]


def test_plain_lines_tell_once_what_cannot_be_published(clock, stream):
    view = PlainView("title", stream, clock, interval_s=10)
    for step in (50, 100):
        view.update("pair", "berlin", to_record(SnapshotSkipped(step, "non-finite", "weight holds NaN")))
    assert stream.getvalue().splitlines() == ["pair berlin: could not publish step 50: weight holds NaN"]
    lines = screen("title", {"pair": {"berlin": view._sites["pair berlin: "].progress}}, 100, 24)
    assert "! berlin could not publish step 100: weight holds NaN" in [line.plain for line in lines]


def test_warnings_of_workers_are_shown_until_they_are_started_again(clock, stream):
    view = PlainView("title", stream, clock, interval_s=10)
    view.update("pair", "berlin", to_record(WorkerWarned("training on the CPU")))
    progress = view._sites["pair berlin: "].progress
    lines = screen("title", {"pair": {"berlin": progress}}, 100, 24)
    assert "! berlin warns: training on the CPU" in [line.plain for line in lines]
    view.update("pair", "berlin", to_record(GroupStarted(1, 1, 10)))
    assert progress.warnings == []
    assert stream.getvalue().splitlines()[0] == "pair berlin: warning: training on the CPU"


@pytest.mark.parametrize("reason", ["finished", "stopped", "failed"])
def test_a_site_without_a_result_keeps_its_warnings_in_view(reason: str) -> None:
    berlin = site_progress(WorkerWarned("column 3 differs"), NodeStopped("berlin", reason))
    lines = plain(screen("title", {"pair": {"berlin": berlin}}, 100, 24))
    assert ("! berlin warns: column 3 differs" in lines) == (reason != "finished")


def test_workers_that_fail_while_stopping_are_told_of(clock, stream):
    view = PlainView("title", stream, clock, interval_s=10)
    for event in (NodeStopping("SIGTERM"), GroupExited(1, None)):
        view.update("pair", "berlin", to_record(event))
    assert stream.getvalue() == Naming("pair berlin", "failed while stopping", "status 1", "group.log")


def test_why_workers_failed_is_told_at_once(clock, stream):
    view = PlainView("title", stream, clock, interval_s=10)
    view.update("pair", "berlin", to_record(GroupExited(1, 2.0, "OutOfMemoryError: tried to allocate 2 GiB")))
    assert stream.getvalue().splitlines()[0] == (
        Naming(
            "pair berlin",
            "failed",
            "status 1",
            "again in 2 s",
            "group.log",
            "OutOfMemoryError: tried to allocate 2 GiB",
        )
    )


def test_unknown_records_are_passed_over(clock, stream):
    PlainView("title", stream, clock).update("pair", "berlin", {"event": "from-the-future"})
    assert stream.getvalue() == ""


# --- redrawn in place ------------------------------------------------------------------------------------------------


def site_progress(*events) -> SiteState:
    progress = SiteState()
    for event in events:
        progress.update(to_record(event))
    return progress


def plain(lines) -> list[str]:
    return [line.plain.rstrip() for line in lines]


@pytest.fixture
def groups(make_events):
    def progress_of(kind: str, site: str, peers=()) -> SiteState:
        until_1200 = takewhile(
            lambda event: getattr(event, "step", 0) <= 1200, make_events(kind, site, peers=peers)
        )
        return site_progress(*until_1200)

    return {
        "codistilled": {"berlin": progress_of("codistilled", "berlin", ("tokyo",)),
                        "tokyo": progress_of("codistilled", "tokyo", ("berlin",))},
        "alone": {"berlin": progress_of("alone", "berlin"), "tokyo": progress_of("alone", "tokyo")},
        "pooled": {"pooled": progress_of("pooled", "pooled")},
    }  # fmt: skip


def test_the_screen_shows_everything_at_100_columns(groups):
    lines = plain(screen("title", groups, 100, 30))
    assert max(map(len, lines)) <= 100
    row = lines[4]
    for shown in ("berlin", "━", "1200/2000", "1.533", "1.610", "tokyo 50", "1/1", "38.7 MB", "14.9", "0:5"):
        assert shown in row
    assert [line for line in lines if line in groups] == list(groups)


@pytest.mark.parametrize(("num_columns", "gone"), [(80, ["peers"]), (60, ["peers", "received", "/s"])])
def test_a_narrow_screen_goes_without_what_is_dispensable(groups, num_columns, gone):
    lines = plain(screen("title", groups, num_columns, 24))
    assert max(map(len, lines)) <= num_columns
    for heading in ("step", "loss", "sent", "left"):
        assert heading in lines[2]
    assert "val" in lines[1] and "1.533" not in lines[4]
    assert not any(heading in lines[2] for heading in gone)
    assert "1.610" in lines[4] and "tokyo 50" in lines[4]


def test_refusals_are_on_the_screen(groups):
    for _ in range(3):
        groups["codistilled"]["tokyo"].update(to_record(REFUSED))
    lines = plain(screen("title", groups, 120, 30))
    assert lines[-1].startswith("! tokyo (codistilled) refused 3, the last: unknown-peer: a key")
    assert all(line.isprintable() for line in lines)


ADVICE = "tokyo at tcp://10.0.0.2:5600 does not know our key: add this site's public identity to its list"


@pytest.mark.parametrize("num_columns", [60, 80, 130])
def test_what_to_do_about_a_refusal_is_on_the_screen_until_its_peer_has_connected(groups, num_columns):
    berlin = groups["codistilled"]["berlin"]
    berlin.update(to_record(Refused("tokyo", "unknown-peer", ADVICE)))
    lines = plain(screen("title", groups, num_columns, 24))
    notice = lines[next(i for i, line in enumerate(lines) if line.startswith("!")) :]
    assert " ".join(line.strip() for line in notice).endswith(f"the last: unknown-peer: {ADVICE}")
    assert 2 <= len(notice) <= 4 and all(len(line) <= num_columns for line in lines)
    berlin.update(to_record(PeerConnected("tokyo")))
    assert not any(line.startswith("!") for line in plain(screen("title", groups, num_columns, 24)))


def test_many_long_notices_leave_room_for_the_sites(groups):
    for sites in groups.values():
        for site in sites.values():
            site.update(to_record(Refused("tokyo", "unknown-peer", 2 * ADVICE)))
    lines = plain(screen("title", groups, 60, 24))
    first = next(i for i, line in enumerate(lines) if line.startswith("!"))
    assert len(lines) <= 23 and len(lines) - first <= 12
    assert "1200/2000" in "".join(lines[:first])


def test_teachers_that_are_kept_from_teaching_are_on_the_screen_while_it_lasts(groups):
    groups["codistilled"]["berlin"].update(to_record(GATED))
    line = "! berlin (codistilled) does not learn from tokyo: its loss is worse"
    assert line in plain(screen("title", groups, 100, 30))
    groups["codistilled"]["berlin"].update(to_record(NodeStopped("berlin", "finished")))
    assert line not in plain(screen("title", groups, 100, 30))


@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_teacher_that_only_rests_is_no_trouble(groups, is_waiting):
    groups["codistilled"]["berlin"].update(
        to_record(TeachersWeighed(1200, {"tokyo": 0.0}, "validation", is_waiting))
    )
    lines = plain(screen("title", groups, 100, 30))
    assert not any(line.startswith("!") for line in lines)
    assert any(line.startswith("~") and "tokyo is 0.00" in line for line in lines)


def test_names_that_are_numbers_do_not_pass_for_figures():
    swaps = TeacherSwapped(55, "1", 1, 50), TeacherSwapped(55, "2", 1, 50), VersionAnnounced("2", 1, 75, 10)
    site = site_progress(
        TRAINING_STARTED, *swaps, TeacherGated(60, "1", 1, 50, 5.5, 1.5, "its loss is worse")
    )
    *_, row, notice = plain(screen("pair: 0", {"pair": {"0": site}}, 80, 24))
    assert row.startswith("  site 0") and " 0–25 " in row
    assert notice.startswith("! site 0 does not learn from site 1")


def test_what_has_ended_folds_first(groups):
    for site in groups["alone"].values():
        site.update(to_record(NodeStopped("x", "finished")))
    lines = plain(screen("title", groups, 100, 11))
    assert len(lines) <= 10
    assert any(line.startswith("alone  2 sites finished, val loss 1.7") for line in lines)
    assert sum("━" in line for line in lines) == 3


def test_the_groups_at_work_stay_when_nothing_else_fits(groups):
    many = {
        f"seed{n}": {"berlin": site_progress(NodeStopped("berlin", "finished"))} for n in range(30)
    } | groups
    lines = plain(screen("title", many, 100, 12))
    assert len(lines) <= 11
    assert lines[-1].startswith("pooled")


@pytest.mark.parametrize(("num_teachers", "expected"), [(1, "teacher0 50"), (4, "50")])
def test_staleness_of_few_and_of_many_teachers(num_teachers, expected):
    events = [TRAINING_STARTED]
    for index in range(num_teachers):
        teacher = f"teacher{index}"
        events += [TeacherSwapped(60, teacher, 1, 50), VersionAnnounced(teacher, 1, 100, 10)]
    lines = plain(screen("title", {"full": {"berlin": site_progress(*events)}}, 120, 30))
    assert f" {expected} " in lines[4]


NUM_SITES = st.lists(st.integers(1, 6), max_size=8)


@settings(max_examples=60, deadline=None)
@given(NUM_SITES, st.integers(20, 160), st.integers(6, 50), st.booleans())
def test_the_screen_never_outgrows_the_terminal(num_sites, num_columns, num_rows, refusing):
    events = [TRAINING_STARTED, measured(10), TrafficMeasured(10**9, 10**12, {}, {})] + [REFUSED] * refusing
    groups = {
        f"group{index}": {f"site-with-a-long-name-{n}": site_progress(*events) for n in range(count)}
        for index, count in enumerate(num_sites)
    }
    lines = plain(screen("a title that is rather long for a title", groups, num_columns, num_rows))
    assert len(lines) < max(num_rows, 8)  # below that, refusals stay and scroll
    assert all(len(line) <= num_columns for line in lines)


def test_the_live_view_draws_and_cleans_up():
    terminal = Terminal()
    console = Console(file=terminal, force_terminal=True, width=100, height=30, legacy_windows=False)
    threads_before = set(threading.enumerate())
    with LiveView("the title", console) as view:
        view.update("pair", "berlin", to_record(TRAINING_STARTED))
        view.update("pair", "berlin", to_record(measured(1234)))
        view.update("pair", "berlin", to_record(PeerConnected("[bold]tokyo")))
    output = terminal.getvalue()
    assert "the title" in output and "1234/2000" in output
    assert output.endswith("\x1b[?25h")  # the cursor is back
    assert set(threading.enumerate()) == threads_before


def test_the_live_view_cleans_up_after_an_error():
    terminal = Terminal()
    threads_before = set(threading.enumerate())
    with (
        pytest.raises(ZeroDivisionError),
        LiveView("title", Console(file=terminal, force_terminal=True, width=80, height=24)),
    ):
        raise ZeroDivisionError
    assert terminal.getvalue().endswith("\x1b[?25h")
    assert set(threading.enumerate()) == threads_before


def test_a_reader_that_pauses_holds_up_nobody():
    reader, writer = os.pipe()
    with os.fdopen(reader), os.fdopen(writer, "w") as stream, PlainView("title", stream) as view:
        for _ in range(5000):  # far more than a pipe holds
            view._print("x" * 100)


def test_make_view_chooses_by_the_stream(monkeypatch):
    monkeypatch.setenv("TERM", "xterm-256color")
    assert isinstance(make_view("title", Terminal()), LiveView)
    assert isinstance(make_view("title", io.StringIO()), PlainView)
    monkeypatch.setenv("TERM", "dumb")
    assert isinstance(make_view("title", Terminal()), PlainView)


def test_the_live_view_costs_a_node_nothing_heavy():
    heavy = "{'matplotlib', 'jinja2', 'torch', 'numpy'}"
    code = f"import sys, p2pcodistill.report.terminal.live; sys.exit(bool({heavy} & set(sys.modules)))"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_a_whole_simulation_without_training_is_one_line_with_what_there_is_to_show(stream):
    measured = SyntheticMeasured(1200, 2000, 1000, 998, 34.2, 150, 0.9655, 312_000, 12_300_000_000)
    fault = FaultInjected("7", "kill", 800)
    progress = site_progress(measured, fault)
    lines = plain(screen("title", {"synthetic": {"1000 sites": progress}}, 100, 20))
    assert lines[2].split() == ["site", "state", "step", "behind", "sent"]
    assert lines[4].split()[:2] == ["1000", "sites"] and lines[4].endswith("34, at most 150  12.3 GB")
    assert "1200/2000" in lines[4] and "━" in lines[4]
    told = "998 sites up, 97% of all pairs of sites know of each other, 312,000 versions delivered"
    assert lines[5] == f"synthetic: {told}"
    assert lines[6].endswith("the last: kill of 7 at step 800")
    view = PlainView("title", stream)
    view.update("synthetic", "1000 sites", to_record(measured))
    view.update("synthetic", "1000 sites", to_record(fault))
    assert stream.getvalue().splitlines() == [
        "synthetic 1000 sites: simulating, step 1200/2000, steps behind: 34, at most 150, "
        "998 sites up, sent 12.3 GB",
        "synthetic 1000 sites: fault: kill of 7 at step 800",
    ]
