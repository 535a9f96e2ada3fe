"""What sites report about their links and peers: in the history, in lines, on the screen and in the report."""

from __future__ import annotations

import io

import pytest
from helpers.wording import Naming

from p2pcodistill.assembly.simulation_events import LinkCarried
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    FramePublished,
    FrameRelayed,
    LinkMeasured,
    MemberTrustChanged,
    NodeStarted,
    PeerConnected,
    PeerDisconnected,
    PeerQuarantined,
    PeerRecovered,
    PeerSuspected,
    Refused,
    RelayStarted,
    RelayStopped,
    TeacherRelayed,
    VersionAnnounced,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.diagnosis import quarantined_peers
from p2pcodistill.core.telemetry.training_events import TeacherSwapped, TrainingStarted
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.html.document import write_report
from p2pcodistill.report.link_words import link_rows, link_sentence, mbit
from p2pcodistill.report.summary import summarise
from p2pcodistill.report.terminal.plain import PlainView
from p2pcodistill.report.terminal.progress import describe
from p2pcodistill.report.terminal.screen import MAX_LINK_LINES, screen

STARTED = NodeStarted("berlin", "run", "tcp://127.0.0.1:1", 1, ["tokyo", "lima"], 1)
TRAINING = TrainingStarted(0, 100, 1000, 1, "cpu", "float32")
THIN = LinkMeasured("tokyo", 0.912, 1.04, 203.4, 3, 120_000)
WIDE = LinkMeasured("lima", 95.0, None, None, 0, 0)
QUARANTINED = PeerQuarantined("lima", "replayed", 20, 60.0)


def progress_of(*events: Event, times_s: float = 1000.0) -> SiteState:
    progress = SiteState()
    for event in events:
        progress.update(to_record(event, time_unix_s=times_s))
    return progress


def history_of(*events: Event) -> SiteHistory:
    return SiteHistory.of([to_record(event, time_unix_s=1000.0 + at_s) for at_s, event in enumerate(events)])


def test_a_link_in_words_says_what_was_measured_and_nothing_else() -> None:
    assert link_sentence(THIN) == (
        "0.91 Mbit/s up, 1.0 Mbit/s down, 203 ms round trip, 120.0 kB waiting, lost 3 times"
    )
    assert link_sentence(WIDE) == "95.0 Mbit/s up"
    assert link_sentence(LinkMeasured("oslo", None, None, None, 1, 0)) == "lost once"
    assert link_sentence(LinkMeasured("oslo", None, None, None, 0, 0)) == "not measured yet"
    assert [mbit(rate) for rate in (0.0123, 1.0, 12.34, 940.2)] == ["0.012", "1.0", "12.3", "940"]


def test_who_does_not_answer_is_known_until_it_does_or_is_gone() -> None:
    suspected = PeerSuspected("tokyo", 12.0)
    assert progress_of(STARTED, suspected).peers.suspected == {"tokyo": 12.0}
    for end in (PeerRecovered("tokyo", 30.0), PeerDisconnected("tokyo", "reset"), STARTED):
        assert progress_of(STARTED, suspected, end).peers.suspected == {}


def test_a_quarantine_is_over_when_its_time_is() -> None:
    progress = progress_of(STARTED, QUARANTINED)
    assert quarantined_peers(progress) == {
        "lima": "for 60 s, after 20 refusals, the last of them replayed",
    }
    progress.update(to_record(PeerConnected("tokyo"), time_unix_s=1059.0))
    assert quarantined_peers(progress)
    progress.update(to_record(PeerConnected("tokyo"), time_unix_s=1060.0))
    assert not quarantined_peers(progress)


def test_plain_lines_tell_at_once_what_peers_do() -> None:
    stream = io.StringIO()
    view = PlainView("title", stream, lambda: 1000.0)
    view.update("ring", "berlin", to_record(STARTED, time_unix_s=1000.0))
    num_before = len(stream.getvalue())
    for event in (
        PeerSuspected("tokyo", 12.0),
        PeerRecovered("tokyo", 31.0),
        QUARANTINED,
        MemberTrustChanged("lima", False, "its key was revoked"),
        TeacherRelayed("tokyo", "oslo"),
        TeacherRelayed("tokyo", None),
        TeacherRelayed("oslo", "lima"),
        RelayStarted("lima", "oslo"),
        RelayStopped("lima"),
    ):
        view.update("ring", "berlin", to_record(event, time_unix_s=1000.0))
    assert stream.getvalue()[num_before:].splitlines() == [
        "ring berlin: tokyo has not answered for 12 s: others are asked first",
        "ring berlin: tokyo answers again, after 31 s",
        "ring berlin: ignores lima for 60 s, after 20 refusals, the last of them replayed",
        "ring berlin: no longer trusts lima: its key was revoked",
        "ring berlin: cannot connect to tokyo: oslo relays its checkpoints",
        "ring berlin: cannot connect to tokyo: nobody relays its checkpoints",
        "ring berlin: is no neighbour of oslo: lima relays its checkpoints",
        "ring berlin: relays checkpoints of lima to oslo",
        "ring berlin: no longer relays checkpoints of lima",
    ]


def test_refusals_are_told_by_name_where_there_are_several_kinds() -> None:
    stream = io.StringIO()
    with PlainView("title", stream, lambda: 1000.0) as view:
        for reason, num_times in (("replayed", 1), ("bad-signature", 3), ("replayed", 1)):
            view.update("ring", "berlin", to_record(Refused("lima", reason, "so", num_times)))
    assert stream.getvalue().splitlines()[1:] == [
        "ring berlin: 1 refused so far; the last: replayed: from lima: so",
        "ring berlin: 5 (3 bad-signature, 2 replayed) refused so far; the last: replayed: from lima: so",
    ]


def lines_of(*events: Event, num_rows: int = 30, connected: tuple[str, ...] = ("tokyo", "lima")) -> list[str]:
    groups = {"ring": {"berlin": progress_of(STARTED, TRAINING, *map(PeerConnected, connected), *events)}}
    return [line.plain for line in screen("title", groups, 120, num_rows)]


def test_the_screen_names_who_is_not_listened_to_and_who_does_not_answer() -> None:
    lines = lines_of(QUARANTINED, PeerSuspected("tokyo", 12.0))
    assert lines[-2:] == [
        "! berlin ignores lima for 60 s, after 20 refusals, the last of them replayed",
        Naming("! berlin", "no answer", "tokyo"),
    ]


def test_the_screen_shows_the_thinnest_links_where_there_is_room() -> None:
    assert lines_of(WIDE, THIN, PeerDisconnected("tokyo", "lost"))[-2:] == [
        "~ berlin to tokyo: not connected",
        f"~ berlin to lima: {link_sentence(WIDE)}",
    ]
    lines = lines_of(WIDE, THIN)
    assert lines[-2:] == [
        f"~ berlin to tokyo: {link_sentence(THIN)}",
        f"~ berlin to lima: {link_sentence(WIDE)}",
    ]
    num_without = len(lines) - 2
    assert len(lines_of(WIDE, THIN, num_rows=num_without + 2)) == num_without + 1, "the cursor has the last"
    assert len(lines_of(WIDE, THIN, num_rows=num_without + 1)) == num_without
    many = [LinkMeasured(f"s{index}", 1.0 + index, None, None, 0, 0) for index in range(9)]
    shown = [
        line for line in lines_of(*(PeerConnected(link.peer) for link in many), *many) if line.startswith("~")
    ]
    assert len(shown) == MAX_LINK_LINES and "to s0:" in shown[0]


def test_what_was_measured_and_refused_adds_up_across_restarts_of_a_node() -> None:
    history = history_of(
        STARTED,
        THIN,
        LinkMeasured("tokyo", 0.5, 2.0, 190.0, 4, 7),
        Refused("lima", "replayed", "so", 2),
        Refused(None, "unknown-peer", "so"),
        QUARANTINED,
        STARTED,
        LinkMeasured("tokyo", None, None, 210.0, 1, 0),
        PeerSuspected("tokyo", 12.0),
        LinkCarried(["berlin", "tokyo"], 1000, 0, num_packets_lost=7),
        LinkCarried(
            ["tokyo", "berlin"], 1000, 0, num_packets_lost=2
        ),  # by the simulation that went on with it
    )
    tokyo, lima = history.peers["tokyo"], history.peers["lima"]
    assert (tokyo.upload_mbit, tokyo.download_mbit, tokyo.round_trip_ms) == (0.5, 2.0, 210.0), "measured last"
    assert (tokyo.num_connection_losses, tokyo.max_queued_bytes, tokyo.num_suspicions) == (5, 120_000, 1)
    assert (lima.num_refusals, lima.num_quarantines, lima.is_measured) == (2, 1, False)
    assert history.state.refusals.by_reason == {"replayed": 2, "unknown-peer": 1}
    assert link_rows({"berlin": history}) == [
        ["berlin", "tokyo", "0.5", "2.0", "210", "5", "120.0 kB", "0", "0", "1", "9"],
        ["berlin", "lima", "–", "–", "–", "0", "–", "2", "1", "0", "–"],
    ]


def test_what_is_fetched_for_others_is_not_from_a_teacher() -> None:
    relayed = FrameRelayed("oslo", 1, 50, "keyframe", 1000, 24, 0.5)
    events = STARTED, RelayStarted("oslo", "lima"), VersionAnnounced("oslo", 1, 50, 1000), relayed, relayed
    history = history_of(*events)
    assert history.state.fetched == {} and history.num_bytes_relayed == {"oslo": 2048}
    assert progress_of(*events).staleness_steps == {}


def test_whom_a_teacher_is_reached_through_is_known_until_it_is_connected() -> None:
    events = STARTED, TRAINING, PeerConnected("lima"), PeerConnected("oslo"), TeacherRelayed("tokyo", "oslo")
    progress = progress_of(*events)
    assert progress.peers.relays == {"tokyo": "oslo"}
    assert "1/2 peers (relayed: tokyo)" in describe(progress), "a relay is no neighbour"
    assert "~ berlin to tokyo: through oslo" in lines_of(*events[2:], connected=())
    progress.update(to_record(PeerConnected("tokyo")))
    assert progress.peers.relays == {} and "2/2 peers" in describe(progress)
    lost = *events, TeacherRelayed("tokyo", None)
    assert progress_of(*lost).peers.relays == {} and history_of(*lost).relays == {"tokyo": "oslo"}


@pytest.fixture
def told_arms(make_arms):
    arms = make_arms(sites=("berlin", "tokyo", "lima"))
    told = history_of(
        STARTED,
        THIN,
        Refused("lima", "replayed", "so", 2),
        QUARANTINED,
        PeerSuspected("tokyo", 9.0),
        TeacherRelayed("tokyo", "lima"),
        FrameRelayed("oslo", 1, 50, "keyframe", 1_000_000, 0, 0.5),
    )
    berlin = arms[0].sites["berlin"]
    berlin.relays, berlin.num_bytes_relayed = told.relays, told.num_bytes_relayed
    berlin.peers, berlin.state.refusals = told.peers, told.state.refusals
    return arms


def test_the_summary_has_it_by_peer_and_notes_say_what_is_odd(told_arms) -> None:
    summary = summarise("ring", told_arms, 2000)
    berlin = summary["arms"][0]["sites"]["berlin"]
    assert berlin["num_refusals_by_reason"] == {"replayed": 2}
    assert berlin["peers"]["tokyo"]["upload_mbit"] == 0.912
    assert berlin["peers"]["lima"]["num_quarantines"] == 1
    assert berlin["relay_by_teacher"] == {"tokyo": "lima"}
    assert berlin["bytes_relayed_by_origin"] == {"oslo": 1_000_000}
    notes = " ".join(summary["notes"])
    assert "berlin (codistilled) refused 2, the last: replayed: from lima: so." in notes
    assert "berlin (codistilled) ignored lima for a while, 1 time(s)" in notes
    assert notes == Naming("berlin (codistilled)", "no answer", "tokyo", "1 time(s)")
    assert (
        "berlin (codistilled) could not connect to its teacher tokyo: lima relayed its checkpoints" in notes
    )
    assert "berlin (codistilled) fetched 1.0 MB of checkpoints of oslo only to relay them" in notes


def test_a_member_that_is_no_neighbour_is_no_failed_connection(make_arms) -> None:
    arms = make_arms(sites=("berlin", "tokyo", "lima"))
    arms[0].sites["berlin"].relays = {"oslo": "lima"}
    summary = summarise("ring", arms, 2000)
    assert summary["arms"][0]["sites"]["berlin"]["relay_by_teacher"] == {"oslo": "lima"}
    assert "oslo" not in " ".join(summary["notes"])


@pytest.mark.usefixtures("without_curves")
def test_the_report_has_a_table_of_links_where_they_were_measured(told_arms, make_arms, tmp_path) -> None:
    path = tmp_path / "report.html"
    for arms, is_told in ((told_arms, True), (make_arms(), False)):
        write_report(
            path,
            title="ring",
            summary=summarise("ring", arms, 2000),
            arms=arms,
            configuration_text="",
            versions={},
        )
        assert ("measured of its links" in path.read_text()) == is_told
        assert ("<td>203</td>" in path.read_text()) == is_told


def test_nobody_misses_a_peer_that_has_finished_until_it_is_back_and_lost() -> None:
    connected = (STARTED, TRAINING, PeerConnected("tokyo"), PeerConnected("lima"))
    left = (
        PeerDisconnected("tokyo", "closed", has_finished=True),
        THIN,
        Refused("tokyo", "unanswered", "gone"),
    )
    assert "1/2 peers (finished: tokyo)" in describe(progress_of(*connected, *left))
    assert not any("not connected" in line for line in lines_of(*left))
    tokyo = history_of(*connected, *left).peers["tokyo"]
    assert (tokyo.num_connection_losses, tokyo.num_refusals) == (THIN.num_connection_losses - 1, 0)

    lost = (*left, PeerConnected("tokyo"), PeerDisconnected("tokyo", "reset"))
    assert "1/2 peers (without tokyo)" in describe(progress_of(*connected, *lost))


def test_a_peer_whose_name_is_a_number_does_not_read_as_a_count():
    progress = progress_of()
    progress.neighbours = ("1",)
    assert "0/1 peers (without site 1)" in describe(progress)


def test_a_site_is_not_said_to_train_before_its_first_step() -> None:
    assert describe(progress_of(STARTED, TRAINING)).startswith("starting")
    assert describe(progress_of(STARTED, TRAINING, FramePublished(1, 5, "keyframe", 1, 2))).startswith(
        "training"
    )


def test_a_teacher_is_shown_while_its_first_checkpoint_is_on_its_way() -> None:
    announced, swapped = VersionAnnounced("tokyo", 1, 50, 10), TeacherSwapped(60, "tokyo", 1, 50)
    assert not any("tokyo" in line for line in lines_of())
    (line,) = (line for line in lines_of(announced) if "tokyo" in line)
    assert line not in lines_of(announced, swapped)
    assert "tokyo" in describe(progress_of(STARTED, TRAINING, PeerConnected("tokyo"), announced))
