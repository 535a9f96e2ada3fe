from __future__ import annotations

import math
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    ConfigReloaded,
    FrameFetched,
    FramePublished,
    GroupExited,
    GroupStarted,
    JobAwaited,
    NodeStarted,
    NodeStopped,
    PeerConnected,
    PeerDisconnected,
    Refused,
    TrafficMeasured,
    VersionAnnounced,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.diagnosis import frame_ratio, resting_teachers
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    SnapshotSkipped,
    StepMeasured,
    TeacherExpired,
    TeacherGated,
    TeacherReadmitted,
    TeacherRefused,
    TeacherSwapped,
    TrainingEnded,
    TrainingStarted,
)
from p2pcodistill.core.words import MAX_SENTENCE_CHARACTERS, duration, printable
from p2pcodistill.federated.sums.events import SumAwaited
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.figure_words import against_fp16
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.summary import summarise
from p2pcodistill.report.terminal.progress import describe

NODE_STARTED = NodeStarted("berlin", "run", "tcp://127.0.0.1:1", 1, ["tokyo"], 1)
TRAINING_STARTED = TrainingStarted(0, 100, 1000, 1, "cpu", "float32")


def measured(step: int, steps_per_s: float = 10.0) -> StepMeasured:
    return StepMeasured(step, 1.25, None, 1e-3, steps_per_s, 0.0, 1.0)


def progress_of(*events: Event) -> SiteState:
    progress = SiteState()
    for event in events:
        progress.update(to_record(event))
    return progress


@pytest.mark.parametrize(
    ("events", "state"),
    [
        ([], "waiting"),
        ([NODE_STARTED], "starting"),
        ([TRAINING_STARTED, JobAwaited("tcp://0.0.0.0:5610", "the last one has gone")], "no job"),
        ([NODE_STARTED, TRAINING_STARTED], "training"),
        ([TRAINING_STARTED, GroupExited(1, 2.0)], "restarting"),
        ([TRAINING_STARTED, GroupExited(1, 2.0), GroupStarted(1, 1, 1)], "starting"),
        ([TRAINING_STARTED, GroupExited(1, None)], "failed"),
        ([TRAINING_STARTED, TrainingEnded(40, False, 0.0, 1.0)], "stopping"),
        (
            [NODE_STARTED, TRAINING_STARTED, TrainingEnded(100, True, 0.0, 1.0), GroupExited(0, None)],
            "serving",
        ),
        ([TRAINING_STARTED, TrainingEnded(100, True, 0.0, 1.0)], "finished"),
        ([NodeStopped("berlin", "finished")], "finished"),
        ([NodeStopped("berlin", "stopped")], "stopped"),
        ([NodeStopped("berlin", "failed")], "failed"),
    ],
)
def test_state(events, state):
    assert progress_of(*events).state == state


def test_what_training_tells():
    progress = progress_of(NODE_STARTED, TRAINING_STARTED, measured(40), Evaluated(40, 1.5, 0.1))
    assert (progress.step, progress.num_steps, progress.loss, progress.val_loss) == (40, 100, 1.25, 1.5)
    assert progress.time_left_s == pytest.approx(6.0)


def test_the_time_left_follows_the_recent_speed():
    progress = progress_of(TRAINING_STARTED, measured(10, 10.0), *[measured(20, 5.0)] * 40)
    assert progress.steps_per_s == 5.0
    assert progress.time_left_s == pytest.approx(80 / 5.0, rel=0.01)
    progress.update(to_record(TrainingEnded(100, True, 0.0, 1.0)))
    assert progress.time_left_s is None


def test_values_that_are_not_finite_are_absent():
    progress = progress_of(TRAINING_STARTED, measured(10, math.inf), Evaluated(10, math.nan, 0.1))
    assert progress.val_loss is None
    assert progress.time_left_s is None


def test_peers_staleness_and_traffic():
    progress = progress_of(
        NODE_STARTED,
        PeerConnected("tokyo"),
        VersionAnnounced("tokyo", 1, 50, 10),
        TeacherSwapped(55, "tokyo", 1, 50),
        VersionAnnounced("tokyo", 1, 100, 10),
        TrafficMeasured(100, 200, {}, {}),
    )
    assert progress.peers.connected == {"tokyo"}
    assert progress.staleness_steps == {"tokyo": 50}
    assert (progress.num_bytes_sent, progress.num_bytes_received) == (100, 200)
    progress.update(to_record(PeerDisconnected("tokyo", "gone")))
    assert not progress.peers.connected
    progress.update(to_record(NODE_STARTED))
    progress.update(to_record(TrafficMeasured(5, 5, {}, {})))
    assert (progress.num_bytes_sent, progress.num_bytes_received) == (105, 205)


def test_what_was_learnt_from_is_compared_with_fp16_as_in_the_report():
    published = FramePublished(1, 50, "keyframe", 80, 100)
    keyframe, delta = (
        FrameFetched("tokyo", 1, 50, "keyframe", 70, 10, 0.1),
        FrameFetched("tokyo", 1, 100, "delta", 20, 0, 0.1),
    )
    first, second = TeacherSwapped(55, "tokyo", 1, 50), TeacherSwapped(105, "tokyo", 1, 100)
    assert frame_ratio(progress_of(published, keyframe)) is None, "nothing was learnt from yet"
    events = [published, keyframe, first, delta, second]
    assert frame_ratio(progress_of(*events[:3])) == pytest.approx(1.25)
    assert frame_ratio(progress_of(*events)) == pytest.approx(2.0)
    assert frame_ratio(progress_of(*events, second)) == pytest.approx(2.0), "once more, from the store"
    assert frame_ratio(progress_of(published, first, delta, second)) == pytest.approx(5.0), (
        "the first version was in the store"
    )
    history = SiteHistory.of([to_record(event) for event in events])
    summary = summarise("pair", [ArmResult("pair", "codistilled", 0, {"berlin": history})], 100)
    assert summary["arms"][0]["sites"]["berlin"]["bytes_vs_fp16_ratio"] == frame_ratio(progress_of(*events))


def test_checkpoints_that_took_more_than_fp16_are_not_called_smaller():
    assert against_fp16(20.04) == "checkpoints compressed to 5% of the size of 16-bit weights"
    assert against_fp16(1 / 1.2) == "checkpoints 20% larger than 16-bit weights"
    assert against_fp16(1.04) == "checkpoints as large as 16-bit weights"


def test_refusals_are_counted_and_the_last_is_kept():
    progress = progress_of(
        Refused("tokyo", "malformed", "the manifest does not parse"),
        TeacherRefused(60, "tokyo", 1, 50, "non-finite", "weight holds NaN"),
    )
    assert progress.refusals.by_reason.total() == 2
    assert progress.refusals.last == "non-finite: teacher tokyo of step 50: weight holds NaN"
    assert progress_of(Refused("tokyo", "malformed", "x")).refusals.last == "malformed: from tokyo: x"
    named = Refused("tokyo", "malformed", "tokyo sent x")
    assert progress_of(named).refusals.last == "malformed: tokyo sent x"
    assert progress_of(Refused(None, "unknown-peer", "x")).refusals.last == "unknown-peer: x"


def test_a_site_says_why_it_could_not_publish_until_it_can():
    busy, ruined = SnapshotSkipped(50, "busy", "x"), SnapshotSkipped(60, "non-finite", "weight holds NaN")
    assert progress_of(busy).unpublished is None
    assert progress_of(ruined).unpublished == "step 60: weight holds NaN"
    published = FramePublished(1, 70, "delta", 10, 100)
    assert progress_of(ruined, published).unpublished is None
    earlier = FramePublished(1, 40, "keyframe", 10, 100)  # as when the ranks leave
    assert progress_of(ruined, earlier).unpublished is not None
    assert progress_of(ruined, GroupStarted(1, 1, 1), earlier).unpublished is None


def test_frames_that_are_numbered_past_the_last_step_are_no_steps():
    closing = FramePublished(1, 101, "keyframe", 10, 100)
    assert "step 100/100" in describe(progress_of(NODE_STARTED, TRAINING_STARTED, closing))
    of_script = progress_of(NODE_STARTED, FramePublished(1, 100, "keyframe", 10, 100), closing)
    assert "step 100" in describe(of_script)


def test_a_key_that_was_refused_matters_until_its_peer_has_connected():
    unknown, malformed = Refused("tokyo", "unknown-peer", "add this"), Refused("tokyo", "malformed", "x")
    assert progress_of(NODE_STARTED, unknown).refusals.last_open == "unknown-peer: from tokyo: add this"
    refusals = progress_of(NODE_STARTED, malformed, unknown, PeerConnected("tokyo")).refusals
    assert (refusals.last_open, refusals.open_by_reason) == ("malformed: from tokyo: x", {"malformed": 1})
    assert refusals.by_reason == {"malformed": 1, "unknown-peer": 1}, "all that was refused is still counted"
    again = progress_of(NODE_STARTED, unknown, PeerConnected("tokyo"), unknown).refusals
    assert again.open_by_reason == {"unknown-peer": 1}
    others = progress_of(NODE_STARTED, unknown, PeerConnected("oslo")).refusals
    assert others.last_open is not None


def test_an_unknown_key_matters_until_nobody_is_missing():
    started = replace(NODE_STARTED, neighbours=["tokyo", "oslo"])
    knocked, other = Refused(None, "unknown-peer", "key a0…", 5), Refused(None, "unknown-peer", "key b1…")
    one_missing = progress_of(started, knocked, PeerConnected("oslo"))
    assert one_missing.refusals.open_by_reason == {"unknown-peer": 5}
    one_missing.update(to_record(PeerConnected("tokyo")))
    assert one_missing.refusals.last_open is None
    one_missing.update(to_record(knocked))
    assert one_missing.refusals.last_open is None, "it was reported late"
    one_missing.update(to_record(other))
    assert one_missing.refusals.last_open == "unknown-peer: key b1…"


GATED = TeacherGated(60, "tokyo", 1, 50, 5.5, 1.5, "its loss on local batches is 5.500, the student's 1.500")


def test_teachers_that_are_kept_from_teaching_are_named_until_they_teach_again():
    swapped, expired = (
        TeacherSwapped(55, "tokyo", 1, 50),
        TeacherExpired(60, "tokyo", 1, 50, 90, 1.0, "stale\x1b"),
    )
    assert resting_teachers(progress_of(swapped)) == {}
    assert resting_teachers(progress_of(swapped, GATED)) == {"tokyo": GATED.why}
    newer = TeacherSwapped(70, "tokyo", 1, 100)
    assert resting_teachers(progress_of(swapped, GATED, newer)) == {"tokyo": GATED.why}, (
        "gated until it recovers"
    )
    assert resting_teachers(progress_of(GATED, TeacherReadmitted(75, "tokyo", 1, 100, 1.5, 1.4))) == {}
    assert resting_teachers(progress_of(swapped, expired)) == {"tokyo": "stale\N{REPLACEMENT CHARACTER}"}
    assert resting_teachers(progress_of(swapped, expired, newer)) == {}
    assert resting_teachers(progress_of(GATED, expired, TRAINING_STARTED)) == {}, (
        "training starts from scratch"
    )
    resumed = replace(TRAINING_STARTED, start_step=60)
    assert resting_teachers(progress_of(GATED, resumed)) == {"tokyo": GATED.why}
    line = describe(progress_of(NODE_STARTED, swapped, GATED))
    assert "teacher tokyo is not used for now" in line


def test_unknown_records_change_nothing():
    progress = SiteState()
    assert progress.update({"event": "from-the-future"}) is None
    assert describe(progress) == "waiting"


def test_describe_says_what_is_known_and_nothing_else():
    assert describe(SiteState()) == "waiting"
    progress = progress_of(
        NODE_STARTED,
        TRAINING_STARTED,
        PeerConnected("tokyo"),
        FrameFetched("tokyo", 1, 50, "delta", 100, 0, 0.1),
        TeacherSwapped(55, "tokyo", 1, 50),
        TrafficMeasured(1_600_000, 800_000, {}, {}),
        FramePublished(1, 50, "delta", 100, 1800),
        measured(60),
        Evaluated(60, 1.5, 0.1),
    )
    assert describe(progress) == (
        "training, step 60/100, loss 1.250, val loss 1.500, teacher tokyo is loaded, 1/1 peers, "
        "sent 1.6 MB, received 800.0 kB, checkpoints compressed to 5.6% of the size of 16-bit weights, "
        "10.0 steps/s, 0:04 left"
    )


@pytest.mark.parametrize(
    ("seconds", "text"), [(0, "0:00"), (59.6, "1:00"), (605, "10:05"), (3_725, "1:02:05")]
)
def test_duration(seconds, text):
    assert duration(seconds) == text


@given(st.text(max_size=400))
def test_printable_lets_no_control_character_through(text):
    shown = printable(text)
    assert shown.isprintable()
    assert len(shown) <= MAX_SENTENCE_CHARACTERS
    if text.isprintable() and len(text) <= MAX_SENTENCE_CHARACTERS:
        assert shown == text


def test_a_file_that_was_refused_no_longer_matters_once_another_was_read() -> None:
    refused = Refused(None, "configuration", "not reloaded: unknown key")
    assert progress_of(refused).refusals.last_open == "configuration: not reloaded: unknown key"
    assert progress_of(refused, ConfigReloaded([], [])).refusals.last_open is None


def test_a_refusal_names_its_peer_once() -> None:
    refused = Refused("tokyo", "unanswered", "nobody answers: is tokyo running?")
    assert progress_of(refused).refusals.last == "unanswered: nobody answers: is tokyo running?"


def test_a_node_that_is_stopped_while_it_closes_keeps_its_last_peers() -> None:
    ends = NodeStopped("berlin", "restarting"), NodeStopped("berlin", "stopped")
    progress = progress_of(PeerConnected("tokyo"), *ends)
    assert (progress.state, progress.peers.last, progress.peers.connected) == ("stopped", {"tokyo"}, set())


@pytest.mark.parametrize("end", [NodeStopped("berlin", "stopped"), GroupExited(1, 2.0), NODE_STARTED])
def test_a_sum_is_no_longer_awaited_once_its_workers_are_gone(end: Event) -> None:
    awaited = SumAwaited("length", ["lima"], 600.0, [])
    assert progress_of(awaited).sums.awaited_sum == awaited
    assert progress_of(awaited, end).sums.awaited_sum is None
