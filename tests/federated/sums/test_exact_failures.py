"""An exact fit goes on when a member fails in the middle of its sums."""

import pytest
from federated.sums.withholding import withhold
from training.tasks.table.test_exact import LOGISTIC, SIZES, Sites, assert_pooled, patients

from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.terminal.progress import describe

pytestmark = pytest.mark.usefixtures("shared_plots")


def test_a_member_that_alone_has_completed_a_middle_sum_is_awaited_until_its_part_arrives(
    tmp_path, monkeypatch
):
    withhold(monkeypatch, "tokyo", "newton-0")
    faults = [
        {"kind": kind, "sites": ["tokyo"], "at_s": at_s} for kind, at_s in (("kill", 70.0), ("restart", 71.0))
    ]
    sites = Sites(tmp_path, patients(), LOGISTIC, faults)
    sites.copies.network.clock.call_at(70.5, monkeypatch.undo)
    sites.copies.run()
    events = sites.events
    assert_pooled(tmp_path, [*SIZES], patients())
    assert {(event.number, len(event.members)) for _, event in events["sum-taken"]} == {(0, 3)}
    told = [
        event for name in ("training-started", "evaluated") for site, event in events[name] if site == "lima"
    ]
    assert describe(SiteHistory.of(map(to_record, told)).state).startswith("fitting, exact fit, val loss")


def test_one_of_two_dies_in_the_middle_and_the_other_fits_with_a_latecomer_once_it_has_retired_the_first(
    tmp_path,
):
    frame = patients()
    faults = [
        {"kind": "kill", "sites": ["tokyo"], "at_s": 61.15},  # the two have waited for lima, and begun
        {"kind": "join", "sites": ["lima"], "at_s": 70.0},
    ]
    sites = Sites(tmp_path, frame, LOGISTIC, faults, min_members=2)
    sites.copies.network.clock.call_at(80.0, lambda: sites.copies.revoke("tokyo", keeps_contribution=True))
    sites.copies.run()
    events = sites.events
    assert any("tokyo" in event.members for _, event in events["sum-taken"])
    assert_pooled(tmp_path, ["berlin", "lima"], frame[frame["site"] != "tokyo"])
