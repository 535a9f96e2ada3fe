"""Sending checkpoints: one chain, one frame at a time, each taken by the node before the next is encoded."""

from __future__ import annotations

import dataclasses
import itertools
import threading
import weakref
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO
from unittest import mock

import pytest
import torch
from helpers.patience import GENEROUS_S
from torch import nn

from p2pcodistill.assembly.events import from_record
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import EncodedFrame, FrameEncoder
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.log import LogFrame
from p2pcodistill.core.checkpoint.manifest import FramePart
from p2pcodistill.core.checkpoint.snapshot import Snapshot, take_snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.group import sending
from p2pcodistill.core.group.link_messages import (
    EventHappened,
    FrameReady,
    FrameTaken,
    KeyframeWanted,
    LinksMeasured,
)
from p2pcodistill.core.group.machine import THIS_MACHINE, Machine
from p2pcodistill.core.group.sending import FrameSender
from p2pcodistill.core.runfolder import FULL_DISK
from p2pcodistill.core.series import unfragmented
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    SnapshotSkipped,
    WarningWithdrawn,
    WorkerWarned,
)
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.simulation.virtual.wiring import VirtualExchange

MAX_FRAME_BYTES = 1 << 24


class Outgoing:
    """A sender, and its messages. Answers each frame immediately with `accepts`, unless that is None."""

    def __init__(self, outbox: Path, config: FramesConfig, machine: Machine = THIS_MACHINE) -> None:
        outbox.mkdir()
        self.outbox = outbox
        self.accepts: bool | None = True
        self.messages: list[FrameReady | EventHappened] = []
        self._changed = threading.Condition()
        self.sender = FrameSender(outbox, config, self.say, machine)

    def say(self, message: FrameReady | EventHappened) -> None:
        with self._changed:
            self.messages.append(message)
            self._changed.notify_all()
        if isinstance(message, FrameReady) and self.accepts is not None:
            self.answer(message, self.accepts)

    def answer(self, ready: FrameReady, accepted: bool) -> None:
        self.sender.mark_taken(FrameTaken(ready.step, ready.base_step, accepted))

    def wait_for(self, condition: Callable[[], bool]) -> None:
        with self._changed:
            assert self._changed.wait_for(condition, GENEROUS_S), self.messages

    def publish(self, *snapshots: Snapshot) -> None:
        """Publish snapshots one after another, each after the messages caused by the previous one."""
        for snapshot in snapshots:
            num_messages = len(self.messages)
            self.sender.publish(snapshot)
            self.wait_for(lambda before=num_messages: len(self.messages) > before)

    @property
    def frames(self) -> list[FrameReady]:
        return [message for message in self.messages if isinstance(message, FrameReady)]

    @property
    def steps(self) -> list[tuple[int, int | None]]:
        return [(ready.step, ready.base_step) for ready in self.frames]

    @property
    def skipped(self) -> list[SnapshotSkipped]:
        events = [from_record(m.record) for m in self.messages if isinstance(m, EventHappened)]
        return [event for event in events if isinstance(event, SnapshotSkipped)]


@pytest.fixture
def outgoing(tmp_path: Path) -> Iterator[Outgoing]:
    made = Outgoing(tmp_path / "outbox", FramesConfig())
    yield made
    made.sender.close(GENEROUS_S)


def model() -> nn.Linear:
    torch.manual_seed(3)
    return nn.Linear(64, 64)


def snapshots(*steps: int, change: float = 0.01) -> list[Snapshot]:
    """Snapshots of a model that changes a little each time."""
    student = model()
    taken = []
    for step in steps:
        with torch.no_grad():
            student.weight += change * torch.randn_like(student.weight)
        taken.append(take_snapshot(student, step))
    return taken


def read(ready: FrameReady, base: Reference | None) -> Reference:
    return decode_frame(Path(ready.path).read_bytes(), base, max_bytes=MAX_FRAME_BYTES)


def test_a_keyframe_and_then_delta_frames_reach_the_node_as_complete_files(outgoing: Outgoing) -> None:
    published = snapshots(50, 100, 150)
    outgoing.publish(*published)
    assert outgoing.steps == [(50, None), (100, 50), (150, 100)]
    reference = None
    for ready, snapshot in zip(outgoing.frames, published, strict=True):
        reference = read(ready, reference)
        assert reference.step == ready.step == snapshot.step
        assert ready.schema_hash == snapshot.schema.hash == reference.schema.hash
        assert ready.num_fp16_bytes == 2 * (64 * 64 + 64)
    assert reference is not None
    assert torch.allclose(reference.tensors["weight"].float(), published[-1].tensors["weight"], atol=0.1)
    names = sorted(path.name for path in outgoing.outbox.iterdir())
    assert names == sorted(Path(ready.path).name for ready in outgoing.frames)


def test_a_delta_frame_takes_no_more_than_the_links_carry(outgoing: Outgoing) -> None:
    first, second, third = snapshots(1, 2, 3, change=0.5)
    outgoing.publish(first, second)
    num_wanted_bytes = Path(outgoing.frames[-1].path).stat().st_size
    # For snapshots in quick succession, counted as one per second.
    outgoing.sender.budget.rate_bytes_per_s = num_wanted_bytes / 1.6
    outgoing.publish(third)
    assert outgoing.steps == [(1, None), (2, 1), (3, 2)]
    assert Path(outgoing.frames[-1].path).stat().st_size < 0.75 * num_wanted_bytes


def test_the_next_frame_waits_until_the_node_has_the_last_and_only_the_newest_waits(
    outgoing: Outgoing,
) -> None:
    outgoing.accepts = None
    first, *others = snapshots(1, 2, 3, 4)
    outgoing.publish(first)
    for snapshot in others:
        outgoing.sender.publish(snapshot)
    outgoing.sender.report(Evaluated(4, 2.5, 0.1))  # does not wait for the node
    outgoing.wait_for(lambda: len(outgoing.messages) == 4)
    assert outgoing.steps == [(1, None)]
    assert [event.step for event in outgoing.skipped] == [2, 3]
    outgoing.accepts = True
    outgoing.answer(outgoing.frames[0], True)
    outgoing.wait_for(lambda: len(outgoing.frames) == 2)
    assert outgoing.steps == [(1, None), (4, 1)]


def test_snapshots_that_come_too_often_are_held_back_and_only_the_newest_is_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_time_passed = threading.Event()

    class Exhausted:
        def take(self, now_s: float) -> bool:
            return has_time_passed.is_set()

    monkeypatch.setattr(sending, "publishing_rate_limit", Exhausted)
    outgoing = Outgoing(tmp_path / "outbox", FramesConfig())
    for step in (1, 2, 3):
        outgoing.sender.publish(take_snapshot(nn.Linear(3, 4), step))
    assert not outgoing.frames
    has_time_passed.set()
    outgoing.sender.close(GENEROUS_S)
    assert outgoing.steps == [(3, None)]
    assert [event.step for event in outgoing.skipped] == [1, 2]


def test_an_answer_to_another_frame_changes_nothing(outgoing: Outgoing) -> None:
    outgoing.accepts = None
    first, second = snapshots(1, 2)
    outgoing.publish(first)
    outgoing.sender.publish(second)
    outgoing.sender.mark_taken(FrameTaken(1, 0, accepted=False))
    outgoing.sender.report(Evaluated(1, 2.5, 0.1))
    outgoing.wait_for(lambda: len(outgoing.messages) == 2)
    assert outgoing.steps == [(1, None)]
    outgoing.accepts = True
    outgoing.answer(outgoing.frames[0], True)
    outgoing.wait_for(lambda: len(outgoing.frames) == 2)
    assert outgoing.steps[1] == (2, 1)


def test_after_a_refused_frame_a_new_chain_begins(outgoing: Outgoing) -> None:
    first, second, third = snapshots(1, 2, 3)
    outgoing.publish(first)
    outgoing.accepts = False
    outgoing.publish(second)
    outgoing.accepts = True
    outgoing.publish(third)
    assert outgoing.steps == [(1, None), (2, 1), (3, None)]


def test_weights_that_are_not_finite_are_skipped(outgoing: Outgoing) -> None:
    student = model()
    nn.init.constant_(student.weight, float("nan"))
    outgoing.publish(take_snapshot(student, 7))
    [event] = outgoing.skipped
    assert event.step == 7 and event.reason == "non-finite"
    assert "weight" in event.why and "persistent=False" in event.why
    assert outgoing.frames == [] and list(outgoing.outbox.iterdir()) == []


class TornFile:
    """A disk that is full after this many bytes."""

    num_faults = 0

    def __init__(self, file: BinaryIO, room_bytes: int) -> None:
        self._file, self._room_bytes = file, room_bytes

    def __enter__(self) -> TornFile:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def write(self, data: bytes) -> int:
        self._room_bytes -= self._file.write(memoryview(data).cast("B")[: self._room_bytes])
        if self._room_bytes <= 0:
            TornFile.num_faults += 1
            raise OSError(28, "No space left on device")
        return len(data)


def test_a_full_disk_skips_the_snapshot_and_begins_a_new_chain(
    outgoing: Outgoing, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, third = snapshots(1, 2, 3)
    outgoing.publish(first)
    TornFile.num_faults = 0

    def open_torn(path, mode="r", **options):
        file = open(path, mode, **options)  # noqa: PTH123, SIM115
        return TornFile(file, 20) if mode == "wb" else file

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", open_torn)
        outgoing.publish(second)
    [event] = outgoing.skipped
    assert (event.step, event.why) == (2, FULL_DISK)
    assert TornFile.num_faults == 1
    assert len(list(outgoing.outbox.iterdir())) == 1, "what was written takes no space"
    outgoing.publish(third)
    assert outgoing.steps == [(1, None), (3, None)], "nobody has what a delta could build on"


class FullDisk:
    """A machine whose outbox takes nothing while it `is_full`, and whose time only passes when it is asked for."""

    def __init__(self) -> None:
        self.is_full, self.num_faults, self._times_s = False, 0, itertools.count(step=10.0)
        self.machine = Machine(self._times_s.__next__, THIS_MACHINE.start_thread, self._create)

    def _create(self, path: Path):
        if self.is_full:
            self.num_faults += 1
            raise OSError(28, "No space left on device")
        return THIS_MACHINE.create(path)


def warnings_of(outgoing: Outgoing) -> list[str]:
    records = [each.record for each in outgoing.messages if isinstance(each, EventHappened)]
    return [each["event"] for each in records if FULL_DISK in each["why"] and "reason" not in each]


@pytest.mark.parametrize("fails", ["before the end", "at the end", "in fragments"])
def test_the_last_checkpoint_is_written_once_the_disk_has_room(tmp_path, monkeypatch, fails) -> None:
    disk, (first, last) = FullDisk(), snapshots(1, 2)
    outgoing = Outgoing(tmp_path / "outbox", FramesConfig(), disk.machine)
    if fails == "in fragments":
        monkeypatch.setattr(unfragmented, "max_unfragmented_bytes", lambda: 1)
        outgoing.sender.whole.cuts_oversized = True
    else:
        outgoing.publish(first)
    disk.is_full = True
    if fails == "before the end":
        outgoing.publish(last)
    outgoing.sender.begin_ending()
    if fails != "before the end":
        outgoing.sender.publish(last)
    outgoing.wait_for(lambda: bool(warnings_of(outgoing)))
    disk.is_full = False
    outgoing.sender.retry()
    outgoing.wait_for(lambda: len(warnings_of(outgoing)) == 2)
    outgoing.sender.close(GENEROUS_S)
    assert warnings_of(outgoing) == [WorkerWarned.name, WarningWithdrawn.name] and disk.num_faults
    if fails == "in fragments":
        steps = [each.step for each in outgoing.frames]
        assert (
            steps == sorted({*steps})
            and len(steps) > 1
            and FramePart.RECORD in outgoing.frames[-1].codec.split()
        )
    else:
        assert read(outgoing.frames[-1], None).step == 2


@pytest.mark.parametrize("gets_room", [True, False])
def test_closing_waits_for_the_disk_as_long_as_the_caller_does(tmp_path, monkeypatch, gets_room) -> None:
    monkeypatch.setattr("p2pcodistill.core.group.sending.RETRY_S", 0.0)
    disk = FullDisk()
    outgoing, disk.is_full = Outgoing(tmp_path / "outbox", FramesConfig(), disk.machine), True

    def awaits_disk() -> bool:
        disk.is_full = not (gets_room and disk.num_faults > 3)
        return disk.num_faults < 9

    outgoing.sender.begin_ending()
    outgoing.sender.publish(*snapshots(1))
    outgoing.sender.close(GENEROUS_S, awaits_disk)
    assert outgoing.steps == [(1, None)] * gets_room
    assert [each.why for each in outgoing.skipped] == [FULL_DISK] * (not gets_room)


@pytest.mark.parametrize("lacks_room", [True, False])
def test_closing_waits_longer_for_a_node_that_lacks_room(tmp_path, lacks_room) -> None:
    waits = itertools.count()

    def wait(*_: object) -> bool:
        if next(waits) >= 2:
            outgoing.accepts = True
            outgoing.answer(outgoing.frames[-1], True)
        return False

    outgoing = Outgoing(tmp_path / "outbox", FramesConfig(), dataclasses.replace(THIS_MACHINE, wait=wait))
    outgoing.accepts, (first, last) = None, snapshots(1, 2)
    outgoing.publish(first)
    outgoing.sender.publish(last)
    outgoing.sender.close(GENEROUS_S, lambda: True, lambda: lacks_room)
    assert ((2, 1) in outgoing.steps) is lacks_room


def test_closing_retries_the_last_entry_of_a_log(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("p2pcodistill.core.group.sending.RETRY_S", 0.0)
    disk = FullDisk()
    outgoing, disk.is_full = Outgoing(tmp_path / "outbox", FramesConfig(), disk.machine), True

    def awaits_disk() -> bool:
        disk.is_full = disk.num_faults < 3
        return True

    outgoing.sender.log.append(LogFrame(b"step", 7, None, "", bytes(32), 0))
    outgoing.sender.close(GENEROUS_S, awaits_disk)
    assert outgoing.steps == [(7, None)] and disk.num_faults >= 3


# --- keyframes that somebody needs -----------------------------------------------------------------------------


def test_a_wanted_keyframe_is_the_reference_bit_for_bit_and_the_chain_goes_on(outgoing: Outgoing) -> None:
    first, second, third = snapshots(50, 100, 150)
    outgoing.publish(first, second)
    outgoing.sender.want_keyframe()
    outgoing.wait_for(lambda: len(outgoing.frames) == 3)
    outgoing.publish(third)
    assert outgoing.steps == [(50, None), (100, 50), (100, None), (150, 100)]
    keyframe, delta, again, last = outgoing.frames
    by_deltas = read(delta, read(keyframe, None))
    by_keyframe = read(again, None)
    for reference in (by_deltas, by_keyframe):
        read(last, reference)
    assert by_deltas.step == by_keyframe.step == 150
    for name, tensor in by_deltas.tensors.items():
        assert torch.equal(tensor, by_keyframe.tensors[name])


def test_a_wanted_keyframe_goes_before_the_snapshot_that_waits(outgoing: Outgoing) -> None:
    first, second, third = snapshots(1, 2, 3)
    outgoing.publish(first)
    outgoing.accepts = None
    outgoing.publish(second)
    outgoing.sender.publish(third)
    outgoing.sender.want_keyframe()
    outgoing.sender.want_keyframe()
    outgoing.accepts = True
    outgoing.answer(outgoing.frames[-1], True)
    outgoing.wait_for(lambda: len(outgoing.frames) == 4)
    assert outgoing.steps == [(1, None), (2, 1), (2, None), (3, 2)]


def test_a_keyframe_is_not_made_twice(outgoing: Outgoing) -> None:
    outgoing.sender.want_keyframe()  # the first frame will be a keyframe
    first, second = snapshots(1, 2)
    outgoing.publish(first)
    outgoing.sender.want_keyframe()  # the last frame was a keyframe
    outgoing.publish(second)
    assert outgoing.steps == [(1, None), (2, 1)]


def test_a_keyframe_that_a_full_disk_did_not_take_is_made_later(
    outgoing: Outgoing, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    first, second, third = snapshots(1, 2, 3)
    outgoing.publish(first, second)
    num_faults = 0

    def encode(self: FrameEncoder, sink: BinaryIO, step: None) -> EncodedFrame:
        nonlocal num_faults
        num_faults += 1
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(FrameEncoder, "encode_keyframe_of_reference", encode)
        outgoing.sender.want_keyframe()
        outgoing.sender.report(Evaluated(2, 2.5, 0.1))
        outgoing.wait_for(lambda: len(outgoing.messages) == 3)
    assert num_faults == 1 and "No space left" in caplog.text
    outgoing.sender.publish(third)
    outgoing.wait_for(lambda: len(outgoing.frames) == 4)
    assert outgoing.steps == [(1, None), (2, 1), (2, None), (3, 2)]


def test_if_the_copy_of_a_long_chain_fails_the_snapshot_that_waits_begins_the_new_one(
    outgoing: Outgoing, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pcodistill.core.series.unfragmented.MAX_PASSED_ON_DELTAS", 1)
    monkeypatch.setattr(FrameEncoder, "encode_keyframe_of_reference", mock.Mock(side_effect=MemoryError))
    outgoing.sender.whole.is_passed_on = True
    outgoing.publish(*snapshots(10, 20, 30))
    assert outgoing.steps == [(10, None), (20, 10), (30, None)] and not outgoing.skipped


def test_a_snapshot_is_freed_before_the_node_has_taken_its_frame(outgoing: Outgoing) -> None:
    outgoing.accepts = None
    published = snapshots(1)
    weight = weakref.ref(published[0].tensors["weight"])
    outgoing.publish(published.pop())
    outgoing.sender.close(0.0)
    assert outgoing.steps == [(1, None)] and weight() is None


# --- the end ---------------------------------------------------------------------------------------------------


def test_a_message_that_cannot_be_sent_does_not_end_the_sending(
    outgoing: Outgoing, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send(message: FrameReady | EventHappened) -> None:
        if isinstance(message, EventHappened):
            raise TypeError("can not serialize 'numpy.float32' object")
        outgoing.say(message)

    monkeypatch.setattr(outgoing.sender, "_send", send)
    outgoing.sender.report(Evaluated(1, 2.0, 0.1))
    outgoing.publish(*snapshots(2))
    assert outgoing.steps == [(2, None)]


def test_closing_hands_over_the_last_snapshot_when_the_node_has_the_one_before(outgoing: Outgoing) -> None:
    outgoing.accepts = None
    first, second = snapshots(1, 2)
    outgoing.publish(first)
    outgoing.sender.publish(second)
    closing = threading.Thread(target=outgoing.sender.close, args=(GENEROUS_S,))
    closing.start()
    outgoing.accepts = True
    outgoing.answer(outgoing.frames[0], True)
    closing.join(GENEROUS_S)
    assert not closing.is_alive() and outgoing.steps == [(1, None), (2, 1)]


def test_closing_does_not_wait_for_a_node_that_is_gone(outgoing: Outgoing) -> None:
    outgoing.accepts = None
    first, second = snapshots(1, 2)
    outgoing.publish(first)
    outgoing.sender.publish(second)
    outgoing.sender.close(0.01)
    assert outgoing.steps == [(1, None)]
    [event] = outgoing.skipped
    assert event.step == 2 and "did not take step 1" in event.why


def test_closing_gives_the_node_time_to_read_a_large_frame(
    outgoing: Outgoing, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending, "_SLOW_DISK_BYTES_PER_S", 1e-3)
    outgoing.accepts = None
    first, second = snapshots(1, 2)
    outgoing.publish(first)
    outgoing.sender.publish(second)
    closing = threading.Thread(target=outgoing.sender.close, args=(0.0,))
    closing.start()
    closing.join(0.2)
    assert closing.is_alive() and not outgoing.skipped
    outgoing.accepts = True
    outgoing.answer(outgoing.frames[0], True)
    closing.join(GENEROUS_S)
    assert not closing.is_alive() and outgoing.steps == [(1, None), (2, 1)]


def test_a_chain_that_costs_more_than_a_keyframe_ends_with_one(tmp_path: Path) -> None:
    outgoing = Outgoing(tmp_path / "outbox", FramesConfig(delta="lossless"))
    outgoing.publish(*snapshots(1, 2, 3, 4, change=1.0))
    num_bytes = [Path(ready.path).stat().st_size for ready in outgoing.frames]
    assert sum(num_bytes[1:]) > num_bytes[0]
    outgoing.sender.close(GENEROUS_S)
    assert outgoing.steps[4:] == [(4, None)]


def test_a_costly_chain_ends_with_a_keyframe_even_if_the_node_is_slow(tmp_path: Path) -> None:
    outgoing = Outgoing(tmp_path / "outbox", FramesConfig(delta="lossless"))
    first, second, third, fourth = snapshots(1, 2, 3, 4, change=1.0)
    outgoing.publish(first, second, third)
    outgoing.accepts = None
    outgoing.publish(fourth)
    outgoing.sender.close(0.01)
    assert outgoing.steps[3:] == [(4, 3), (4, None)]


def test_a_cheap_chain_ends_as_it_is(outgoing: Outgoing) -> None:
    outgoing.publish(*snapshots(1, 2))
    outgoing.sender.close(GENEROUS_S)
    assert outgoing.steps == [(1, None), (2, 1)]


@pytest.mark.parametrize("delta", ["adaptive", "off"])
@pytest.mark.parametrize("num_published", [1, 2])
def test_a_node_that_is_back_gets_the_last_checkpoint_as_a_new_chain(tmp_path, delta, num_published) -> None:
    outgoing = Outgoing(tmp_path / "outbox", FramesConfig(delta=delta))
    *before, after = snapshots(*range(1, num_published + 2))
    outgoing.publish(*before)
    outgoing.sender.begin_again(outgoing.messages.clear)
    outgoing.wait_for(lambda: len(outgoing.frames) == 1 and outgoing.frames[0].path.endswith(".keyframe"))
    outgoing.publish(after)
    outgoing.sender.close(GENEROUS_S)
    assert outgoing.steps == [(num_published, None), (after.step, None if delta == "off" else num_published)]
    keyframe, following = outgoing.frames
    reference = read(following, read(keyframe, None))
    assert torch.allclose(reference.tensors["weight"].float(), after.tensors["weight"], atol=0.1)


def test_a_node_that_is_back_need_not_answer_for_the_last_and_gets_what_has_waited(
    outgoing: Outgoing,
) -> None:
    outgoing.accepts = None
    first, second = snapshots(1, 2)
    outgoing.publish(first)
    outgoing.sender.publish(second)
    outgoing.sender.begin_again(lambda: setattr(outgoing, "accepts", True))
    outgoing.wait_for(lambda: len(outgoing.frames) == 2)
    assert outgoing.steps == [(1, None), (2, None)]


# --- simulated ranks -------------------------------------------------------------------------------------------


class Simulated:
    """Ranks in virtual time, and a node that takes all of their frames."""

    store, program = None, ""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.taken: list[tuple[FrameReady, bytes]] = []
        self.events: list[SnapshotSkipped] = []
        self.report = self.events.append
        self.exchange = VirtualExchange(self, FramesConfig(), ())

    def loose_fragments(self) -> tuple[()]:
        return ()

    def run_finished(self) -> None:
        return None

    attempts_known = run_finished

    def ask_service(self, request):
        raise AssertionError("these ranks sum nothing")

    def take(self, ready: FrameReady, data: bytes) -> None:
        self.taken.append((ready, data))
        self.exchange.obey(FrameTaken(ready.step, ready.base_step, accepted=True))


def test_simulated_ranks_hold_back_what_comes_too_often_until_more_comes_or_they_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sending, "publishing_rate_limit", lambda: TokenBucket(per_s=1, burst=1))
    site = Simulated()
    for site.now_s, snapshot in zip((0.0, 0.5, 1.0, 1.5), snapshots(1, 2, 3, 4), strict=True):
        site.exchange.publish(snapshot)
    assert [ready.step for ready, _ in site.taken] == [1, 3]
    site.exchange.close()
    assert [ready.step for ready, _ in site.taken] == [1, 3, 4]
    assert [(event.step, event.reason) for event in site.events] == [(2, "busy")]


def test_simulated_ranks_send_the_same_frames_as_real_ones(tmp_path: Path) -> None:
    site = Simulated()
    simulated, taken, events = site.exchange, site.taken, site.events
    outgoing = Outgoing(tmp_path / "outbox", FramesConfig(), replace(THIS_MACHINE, clock=lambda: site.now_s))
    published = snapshots(*range(1, 31), change=0.5)
    published[1].tensors["weight"][0, 0] = float("nan")
    for snapshot in published:
        site.now_s += 2.0
        simulated.publish(snapshot)
        outgoing.publish(snapshot)
        if snapshot.step == 3:
            simulated.obey(KeyframeWanted())
            outgoing.sender.want_keyframe()
            outgoing.wait_for(lambda: len(outgoing.frames) == 3)
        if snapshot.step == 4:
            rate_bytes_per_s = len(taken[-1][1]) / 3.2
            simulated.obey(LinksMeasured(rate_bytes_per_s))
            outgoing.sender.budget.rate_bytes_per_s = rate_bytes_per_s
    simulated.close()
    outgoing.sender.close(GENEROUS_S)

    assert taken == [
        (replace(ready, path=Path(ready.path).name), Path(ready.path).read_bytes())
        for ready in outgoing.frames
    ]
    assert [step for step, base_step in outgoing.steps if base_step is None] == [1, 3, 30]
    assert len(taken[4][1]) < 0.75 * len(taken[3][1]), "the links limit it"
    for skipped in (events, outgoing.skipped):
        assert [(event.step, event.reason) for event in skipped] == [(2, "non-finite")]
