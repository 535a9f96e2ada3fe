"""An exact fit goes on when a member fails in the middle of its sums."""

from sums.withholding import withhold
from tasks.table.test_exact import LOGISTIC, SIZES, assert_pooled, fit, patients

from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.terminal.progress import describe
from p2pcodistill.telemetry.records import to_record


def test_a_member_that_alone_has_completed_a_middle_sum_finds_the_others_again(tmp_path, monkeypatch):
    withhold(monkeypatch, "tokyo", "newton-0")
    frame = patients()
    events = fit(tmp_path, frame, LOGISTIC)
    (members,) = {(*event.steps,) for _, event in events["global-model-finished"]}
    assert_pooled(tmp_path, [*SIZES], frame[frame["site"].isin(members)])
    told = [
        event for name in ("training-started", "evaluated") for site, event in events[name] if site == "lima"
    ]
    assert describe(SiteHistory.of(map(to_record, told)).state).startswith("training, exact fit, held-out")


def test_one_of_two_dies_in_the_middle_and_the_other_fits_with_a_member_that_has_come_since(tmp_path):
    frame = patients()
    faults = [
        {"kind": "kill", "sites": ["tokyo"], "at_s": 61.15},  # the two have waited for lima, and begun
        {"kind": "join", "sites": ["lima"], "at_s": 70.0},
    ]
    events = fit(tmp_path, frame, LOGISTIC, faults)
    assert any("newton-0" in event.title and "tokyo" in event.members for _, event in events["sum-taken"])
    assert_pooled(tmp_path, ["berlin", "lima"], frame[frame["site"] != "tokyo"])
