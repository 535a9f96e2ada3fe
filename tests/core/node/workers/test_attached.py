"""Both ends of a job's link, over TCP on loopback: who may attach, what travels, and what happens when one end goes."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import functools
import json
import math
import random
import signal
import socket
import sys
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from helpers.patience import GENEROUS_S
from helpers.ports import can_use_ipv6
from helpers.wording import Naming
from hypothesis import given
from hypothesis import strategies as st

from p2pcodistill import Codistiller, Shared, evaluate_teachers, join
from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.config.site import GROUP_SPEC_VARIABLE, JOB_KEY_VARIABLE, NODE_VARIABLE
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.group.job import messages as job_messages
from p2pcodistill.core.group.job import sent_frames
from p2pcodistill.core.group.job.connection import JobConnection, attach_message
from p2pcodistill.core.group.job.key import JobCredentials, JobKey
from p2pcodistill.core.group.job.link import JobLink
from p2pcodistill.core.group.job.messages import (
    PART_BYTES,
    UNDELIVERED,
    AnyMessage,
    Attach,
    Leaving,
    OutboxPart,
    PartWanted,
    decode_job_message,
    encode_job_message,
)
from p2pcodistill.core.group.link_messages import (
    EventHappened,
    Finishing,
    FinishRecorded,
    FrameOffered,
    FrameReady,
    FrameTaken,
    Left,
    StopRequested,
    Welcome,
)
from p2pcodistill.core.group.receiving import NotDeliveredError
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.node.process import workers_of
from p2pcodistill.core.node.workers import attached
from p2pcodistill.core.node.workers.base import NodeHooks, RankNews
from p2pcodistill.core.node.workers.supervise import StopSwitch
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.node_events import GroupJoined
from p2pcodistill.core.telemetry.records import Record, to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, WarningWithdrawn, WorkerWarned
from p2pcodistill.errors import AddressError, GroupError, IdentityError, MachineError, MalformedError

BERLIN = Identity.from_secrets(b"b" * 32, b"B" * 32)
KEY = JobKey.of(BERLIN, run="trial", site="berlin")
LARGE = random.Random(0).randbytes(20 * PART_BYTES + 7)
"""More than either end queues."""


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(GENEROUS_S):
        while not condition():  # noqa: ASYNC110 (threads change what it looks at)
            await asyncio.sleep(0.005)


class Berlin:
    """A node's workers, with a node around them that only takes notes, and the jobs that attach to them."""

    def __init__(self, folder: Path) -> None:
        BERLIN.save(folder / "berlin.key")
        self.folder, self.paths = folder, RunPaths(folder)
        self.paths.outbox.mkdir()
        self.address = "tcp://127.0.0.1:0"
        self.offers: tuple[CheckpointOffer, ...] = ()
        self.records: list[Record] = []
        self.heard: list[RankNews] = []
        self.told: list[Any] = []
        self.num_launches = 0
        self.resources = contextlib.AsyncExitStack()
        self.events = EventLog(self.paths.events, self.records.append)
        self.resources.callback(self.events.close)

    async def start(self, run: str = "trial", max_frame_bytes: int = 1 << 30, **job: Any) -> None:
        table = {"name": "berlin", "run": run, "job": {"listen": self.address, **job}}
        table["max_frame_bytes"] = max_frame_bytes
        config = parse_model(NodeConfig, table, source="")
        self.stop = StopSwitch(self.events)
        hooks = NodeHooks(self._begin_launch, lambda: Welcome(self.offers), self._hear)
        plan = SitePlan(config, base_folder=self.folder)
        self.workers = workers_of(config, plan, self.paths, self.events, self.stop, hooks)
        num_before = len(self.all("job-awaited"))
        self.running = asyncio.create_task(self.workers.run())
        await until(lambda: len(self.all("job-awaited")) > num_before or self.running.done())
        self.address = self.all("job-awaited")[-1]["listen"]

    async def kill(self) -> None:
        self.running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self.running

    async def _begin_launch(self) -> None:
        self.num_launches += 1

    async def _hear(self, message: RankNews) -> None:
        self.heard.append(message)
        if isinstance(message, Finishing):
            await self.workers.send(FinishRecorded())

    def all(self, event: str) -> list[Record]:
        return [record for record in self.records if record["event"] == event]

    async def attach(self, key: JobKey = KEY) -> JobLink:
        link = await asyncio.to_thread(JobLink, JobCredentials(self.address, key), 4, GENEROUS_S)
        self.resources.push_async_callback(asyncio.to_thread, link.close, 0, "is no longer tested")
        link.start(self.told.append, self.told.append)
        return link

    async def connect(self, attach: Attach) -> JobConnection:
        """A connection on which nothing is said but what the test sends."""
        connection = await asyncio.to_thread(
            JobConnection, JobCredentials(self.address, KEY), attach, lambda: True
        )
        self.resources.callback(connection.close)
        return connection

    def frame(self, step: int, content: bytes) -> FrameReady:
        path = self.folder / f"step-{step}.frame"
        path.write_bytes(content)
        return FrameReady(str(path), step, None, "codec", b"schema", 2)

    def offer(self, content: bytes) -> CheckpointOffer:
        (self.folder / "store").mkdir()
        (self.folder / "store" / "abc.frame").write_bytes(content)
        return CheckpointOffer("tokyo", 1, 50, str(self.folder / "store"), (ChainFile(1, 50, "abc.frame"),))


@pytest.fixture
async def berlin(tmp_path: Path) -> AsyncIterator[Berlin]:
    site = Berlin(tmp_path)
    async with site.resources:
        await site.start()
        yield site
        await site.kill()


@functools.cache  # a record has the time at which it was made
def evaluated(step: int) -> EventHappened:
    return EventHappened(to_record(Evaluated(step, 1.5, 0.0)))


@pytest.mark.parametrize("listen", ["127.0.0.1", *(["[::1]"] if can_use_ipv6() else [])])
async def test_a_job_finds_its_node_at_any_address_of_a_name_that_resolves_late(
    listen, tmp_path, monkeypatch
):
    site, asked = Berlin(tmp_path), []

    def look_up(host, port, **_):
        asked.append(host)
        if len(asked) == 1:
            raise socket.gaierror("not now")
        return [(0, 0, 0, "", (each, port)) for each in (listen.strip("[]"), "127.0.0.2")]

    async with site.resources:
        site.address = f"tcp://{listen}:0"
        await site.start()
        site.address = site.address.replace(listen, "berlin.example")
        monkeypatch.setattr(socket, "getaddrinfo", look_up)
        assert (await site.connect(attach_message(1))).spec and asked == ["berlin.example"] * 3
        await site.kill()


async def test_a_job_is_told_the_settings_and_all_it_sends_arrives_before_it_has_finished(berlin):
    link = await berlin.attach()
    assert json.loads(link.spec)["run"] == "trial" and berlin.num_launches == 1
    assert berlin.all("group-started")[0]["num_ranks"] == 4 and berlin.workers.is_heard
    sent = [evaluated(1), berlin.frame(5, LARGE), evaluated(5)]
    for message in sent:
        link.send(message)
    await asyncio.to_thread(link.close, GENEROUS_S, "")
    assert await berlin.running is True
    assert berlin.heard == [*sent, Left()]
    assert (berlin.paths.outbox / "step-5.frame").read_bytes() == LARGE
    assert not (berlin.folder / "step-5.frame").exists()


async def test_a_job_fetches_frames_that_are_offered_and_no_other_files(berlin):
    link = await berlin.attach()
    offer = berlin.offer(LARGE)
    with pytest.raises(FileNotFoundError):
        await asyncio.to_thread(link.size_of, "tokyo", "abc.frame")
    await berlin.workers.send(FrameOffered(offer))
    await until(lambda: berlin.told == [FrameOffered(offer)])
    await asyncio.to_thread(next, link.fetch("tokyo", "abc.frame", len(LARGE)))  # given up halfway
    assert await asyncio.to_thread(link.size_of, "tokyo", "abc.frame") == len(LARGE)
    assert await asyncio.to_thread(b"".join, link.fetch("tokyo", "abc.frame", len(LARGE))) == LARGE
    for name in ("gone.frame", "../berlin.key", str(berlin.folder / "berlin.key")):
        with pytest.raises(FileNotFoundError) as caught:
            await asyncio.to_thread(link.size_of, "tokyo", name)
        assert not isinstance(caught.value, NotDeliveredError), "the node has answered"


@pytest.mark.parametrize(
    ("key", "words"),
    [
        (
            JobKey.of(Identity.generate(), run="trial", site="lima"),
            r"not the node .*\(lima\)",
        ),
        (JobKey.of(BERLIN, run="older", site="berlin"), "job key .* run 'older'"),
        (dataclasses.replace(JobKey.of(BERLIN, run="older", site="berlin"), run="trial"), "another run's"),
    ],
    ids=["another site", "another run", "another run, renamed"],
)
async def test_a_wrong_key_is_refused_and_keeps_nobody_out(berlin, key, words):
    with pytest.raises(IdentityError, match=words):
        await berlin.attach(key)
    assert berlin.num_launches == 0
    await berlin.attach()


async def test_a_second_job_is_refused_while_the_first_is_alive(berlin):
    first = await berlin.attach()
    with pytest.raises(GroupError, match=r"berlin \(process \d+ on "):
        await berlin.attach()
    first.send(evaluated(1))
    await until(lambda: berlin.heard == [evaluated(1)])
    assert berlin.num_launches == 1 and "another job" in berlin.all("refused")[0]["why"]


async def test_a_job_of_another_release_is_told_so(berlin):
    with pytest.raises(GroupError, match="another release"):
        await berlin.connect(dataclasses.replace(attach_message(1), version=1000))


async def test_a_job_that_is_killed_or_fails_makes_room_for_the_next(berlin):
    (await berlin.connect(attach_message(1))).close()
    link = await berlin.attach()
    await asyncio.to_thread(link.close, 0, "has failed with ValueError: no")
    await berlin.attach()
    assert [record["why"] for record in berlin.all("job-awaited")] == [
        "",
        Naming("gone"),
        Naming("failed", "ValueError: no"),
    ]
    assert berlin.num_launches == 3 and berlin.heard == [Left(), Left()] and not berlin.running.done()


async def test_a_job_that_fails_after_its_finish_is_the_last(berlin):
    link = await berlin.attach()
    link.send(Finishing())
    await until(lambda: FinishRecorded() in berlin.told)
    await asyncio.to_thread(link.close, GENEROUS_S, "has failed with OSError")
    with pytest.raises(GroupError, match="the job has failed with OSError"):
        await berlin.running
    assert len(berlin.all("job-awaited")) == 1
    await berlin.start()


async def lose_finished_job(berlin: Berlin) -> Attach:
    connection = await berlin.connect(attach := attach_message(1))
    assert connection.offer(encode_job_message(Finishing()))
    await until(lambda: berlin.heard)
    connection.close()
    await until(lambda: Left() in berlin.heard)
    return attach


async def test_a_job_that_loses_its_link_after_its_finish_may_come_back_and_no_other(berlin):
    attach = await lose_finished_job(berlin)
    assert not berlin.all("group-exited")
    with pytest.raises(GroupError, match="the run has finished"):
        await berlin.attach()
    connection = await berlin.connect(attach)
    for message in (OutboxPart("step-5.frame", 0, b"last"), Leaving("")):
        assert connection.offer(encode_job_message(message))
    assert await berlin.running is True
    assert (berlin.paths.outbox / "step-5.frame").read_bytes() == b"last"


async def test_a_job_that_stays_away_after_its_finish_has_failed(berlin, monkeypatch):
    monkeypatch.setattr("p2pcodistill.core.node.workers.attached.RELAUNCH_S", 0.0)
    await lose_finished_job(berlin)
    with pytest.raises(GroupError, match="has gone without a word, and has not come back"):
        await berlin.running
    await berlin.start()


async def test_a_job_that_was_too_late_with_its_last_checkpoint_may_be_launched_again(berlin):
    link = await berlin.attach()
    link.send(Finishing())
    await until(lambda: FinishRecorded() in berlin.told)
    await asyncio.to_thread(link.close, GENEROUS_S, UNDELIVERED)
    await berlin.attach()
    assert berlin.num_launches == 2 and not berlin.all("group-exited")


async def test_a_job_whose_machine_has_died_is_replaced_by_one_that_waits(berlin, monkeypatch):
    silent = await berlin.connect(attach_message(1))
    waiting = asyncio.create_task(berlin.connect(attach_message(2)))
    await until(lambda: berlin.workers._next_jobs)
    with monkeypatch.context() as patch:
        patch.setattr(job_messages, "SILENCE_S", 0.0)
        await waiting
    assert "silent" in berlin.all("job-awaited")[1]["why"] and berlin.num_launches == 2
    silent.offer(encode_job_message(evaluated(1)))
    with pytest.raises(ConnectionError, match="taken this job for gone"):
        await until(lambda: list(silent.arrivals()) is None)
    assert evaluated(1) not in berlin.heard


async def test_a_job_notices_a_node_whose_machine_has_died(berlin, monkeypatch):
    connection = await berlin.connect(attach_message(1))
    with monkeypatch.context() as patch, pytest.raises(ConnectionError, match="silent"):
        patch.setattr(job_messages, "SILENCE_S", -1.0)
        list(connection.arrivals())


async def test_a_job_that_connects_again_need_not_wait_for_its_own_silence(berlin, monkeypatch):
    monkeypatch.setattr(job_messages, "SILENCE_S", 10 * GENEROUS_S)
    attach = attach_message(1)
    await berlin.connect(attach)
    await berlin.connect(attach)
    assert berlin.num_launches == 2


async def test_a_job_outlives_its_node_keeps_its_events_and_begins_a_new_chain(berlin, caplog):
    link = await berlin.attach()
    await berlin.kill()
    await until(lambda: "is away" in caplog.text)
    with pytest.raises(NotDeliveredError):
        await asyncio.to_thread(link.size_of, "tokyo", "abc.frame")
    link.send(evaluated(1))
    link.send(berlin.frame(5, b"of the old chain"))
    berlin.offers = (berlin.offer(b"newer"),)
    await berlin.start()
    await until(lambda: berlin.told == [Welcome(berlin.offers)])
    link.send(berlin.frame(10, b"still of the old chain"))
    link.take_frames()
    link.send(keyframe := berlin.frame(15, b"new chain"))
    assert await asyncio.to_thread(b"".join, link.fetch("tokyo", "abc.frame", 5)) == b"newer"
    await asyncio.to_thread(link.close, GENEROUS_S, "")
    assert await berlin.running is True
    assert berlin.heard == [evaluated(1), keyframe, Left()] and berlin.num_launches == 2
    assert list(berlin.folder.glob("*.frame")) == []


async def restart(berlin: Berlin) -> None:
    """The node is killed and started, and its job has been welcomed again."""
    num_told = len(berlin.told)
    await berlin.kill()
    await berlin.start()
    await until(lambda: berlin.told[num_told:] == [Welcome(())])


@pytest.mark.parametrize("is_taken", [False, True])
async def test_a_job_has_not_finished_if_its_node_comes_back_too_late_for_the_last_checkpoint(
    berlin, caplog, is_taken
):
    link = await berlin.attach()
    link.send(frame := berlin.frame(5, b"the last"))
    await until(lambda: berlin.heard == [frame])
    await berlin.workers.send(FrameTaken(5, None, is_taken))
    await until(lambda: berlin.told)
    await restart(berlin)  # and no sender begins a new chain
    await asyncio.to_thread(link.close, GENEROUS_S, "")
    await until(lambda: berlin.all("group-exited") or berlin.all("job-awaited")[-1]["why"])
    assert bool(berlin.all("group-exited")) is is_taken
    assert ("too late" in caplog.text) is not is_taken


async def test_only_the_chain_that_answers_the_last_welcome_is_sent(berlin):
    """The sender was busy during two welcomes. Both of its keyframes have one name, and would meet in the node's outbox."""
    link = await berlin.attach()
    for _ in range(2):
        await restart(berlin)
    for step in (5, 6):
        link.take_frames()
        link.send(keyframe := berlin.frame(step, b"keyframe"))
    await asyncio.to_thread(link.close, GENEROUS_S, "")
    assert await berlin.running is True and berlin.heard == [keyframe, Left()]


async def test_an_event_that_cannot_be_sent_does_not_end_the_link(berlin):
    link = await berlin.attach()
    with pytest.raises(TypeError):
        link.send(EventHappened(to_record(Evaluated(1, torch.ones(()), 0.0))))
    link.send(diverged := EventHappened(to_record(Evaluated(2, float("nan"), 0, {"accuracy": float("inf")}))))
    await until(lambda: berlin.heard == [diverged])


async def test_neither_the_clock_nor_the_words_of_a_job_get_into_the_log_unchecked(berlin):
    connection = await berlin.connect(attach_message(1))
    for sent in (EventHappened(evaluated(1).record | {"time_unix_s": 1e30}), Leaving("\x1b[2J" * 10_000)):
        assert connection.offer(encode_job_message(sent))
    await until(lambda: len(berlin.all("job-awaited")) == 2)
    why = berlin.all("job-awaited")[1]["why"]
    assert berlin.heard[0].record["time_unix_s"] <= time.time() and why.isprintable() and len(why) < 400


async def test_a_job_trains_on_if_its_node_comes_back_for_another_run(berlin, caplog):
    link = await berlin.attach()
    await berlin.kill()
    await berlin.start(run="other")
    await until(lambda: caplog.text == Naming("job key", "run 'trial'"))
    await asyncio.to_thread(link.close, GENEROUS_S, "")
    assert berlin.num_launches == 1 and "has not heard" in caplog.text


async def test_a_node_that_was_killed_after_its_job_had_finished_does_not_wait_for_ever(berlin, monkeypatch):
    await asyncio.to_thread((await berlin.attach()).close, GENEROUS_S, "")
    assert await berlin.running is True
    monkeypatch.setattr(attached, "RELAUNCH_S", 0.0)
    await berlin.start()
    await until(berlin.running.done)
    assert await berlin.running is True and berlin.num_launches == 1
    assert "has finished" in berlin.all("job-awaited")[-1]["why"]
    assert [record["exit_status"] for record in berlin.all("group-exited")] == [0, 0]


async def test_a_job_that_is_launched_after_one_has_finished_has_to_finish_itself(berlin, monkeypatch):
    await berlin.kill()
    berlin.paths.job_finished.touch()
    await berlin.start()
    link = await berlin.attach()
    later = SimpleNamespace(monotonic=lambda: time.monotonic() + attached.RELAUNCH_S)
    await asyncio.to_thread(link.close, 0, "has failed")
    await until(lambda: berlin.heard == [Left()])
    monkeypatch.setattr(attached, "time", later)
    monkeypatch.setattr(job_messages, "SILENCE_S", math.inf)
    with pytest.raises(GroupError, match="another release"):  # which wakes the node
        await berlin.connect(dataclasses.replace(attach_message(1), version=1000))
    await berlin.attach()
    assert not berlin.running.done() and not berlin.paths.job_finished.exists()


async def test_a_stopped_node_asks_its_job_to_stop_and_waits_for_it(berlin):
    link = await berlin.attach()
    berlin.stop.press(signal.SIGTERM)
    await until(lambda: berlin.told == [StopRequested()])
    link.send(evaluated(1))
    await asyncio.to_thread(link.close, 0, "has stopped")
    assert await berlin.running is False and berlin.heard == [evaluated(1), Left()]


async def test_a_node_may_be_stopped_without_its_job(berlin, caplog):
    await berlin.kill()
    await berlin.start(stops_with_node=False)
    await berlin.attach()
    berlin.stop.press(signal.SIGTERM)
    assert await berlin.running is False
    await until(lambda: "is away" in caplog.text)
    assert berlin.told == []


async def test_a_node_without_a_job_stops_at_once_and_a_job_without_a_node_says_so(berlin):
    berlin.stop.press(signal.SIGINT)
    assert await berlin.running is False
    with pytest.raises(MachineError, match=f"no node has answered at {berlin.address}"):
        JobLink(JobCredentials(berlin.address, KEY), 1, 0.05)


async def test_a_port_in_use_is_named(berlin):
    first = berlin.running
    await berlin.start()
    with pytest.raises(AddressError, match="the port is in use"):
        await berlin.running
    berlin.running = first


@pytest.mark.parametrize(
    "message",
    [
        OutboxPart("../berlin.key", 0, b"x"),
        OutboxPart("a.frame", 5, b"x"),
        StopRequested(),
        *(FrameReady(path, 5, None, "codec", b"schema", 2) for path in ("", "/tmp/..", "a\0")),
        EventHappened(to_record(GroupJoined())),
        EventHappened(list(evaluated(2).record.items())),
        *(
            EventHappened(evaluated(2).record | wrong)
            for wrong in (
                {"step": "2"},
                {"val_loss": float("nan")},
                {"metrics": {"accuracy": b""}},
                {"time_unix_s": None},
                {"more": b""},
            )
        ),
    ],
)
async def test_what_a_job_should_not_say_is_refused(berlin, message: AnyMessage):
    connection = await berlin.connect(attach_message(1))
    for sent in (OutboxPart("a.frame", 0, b"a"), message, evaluated(1)):
        assert connection.offer(encode_job_message(sent))
    await until(lambda: berlin.heard == [evaluated(1)])
    assert [record["reason"] for record in berlin.all("refused")] == ["malformed"]
    assert Identity.load(berlin.folder / "berlin.key") == BERLIN
    assert (berlin.paths.outbox / "a.frame").read_bytes() == b"a"


@pytest.mark.parametrize("gets_room", [True, False])
async def test_a_frame_without_room_at_the_node_is_sent_again_or_dropped_whole(
    berlin, monkeypatch, gets_room
):
    append, faults = attached._append, []

    def fill_up(path: Path, part: OutboxPart, max_outbox_bytes: int) -> None:
        if part.offset_bytes == PART_BYTES and not (gets_room and len(faults) == 3):
            faults.append(part.file_name)
            raise OSError(errno.ENOSPC, "full")
        append(path, part, max_outbox_bytes)

    monkeypatch.setattr(attached, "_append", fill_up)
    monkeypatch.setattr(attached, "WRITE_PATIENCE_S", 1e9 if gets_room else 0.0)
    monkeypatch.setattr(sent_frames, "RESEND_S", 0.0)
    (await berlin.attach()).send(frame := berlin.frame(5, content := LARGE[: 3 * PART_BYTES]))
    await until(lambda: berlin.heard == [frame])
    assert [path.read_bytes() for path in berlin.paths.outbox.iterdir()] == [content] * gets_room
    assert len(faults) == (3 if gets_room else 2)
    assert [record["reason"] for record in berlin.all("refused")] == ["no-room"]
    assert [record["event"] for record in berlin.records[-2:]] == [WorkerWarned.name, WarningWithdrawn.name]


async def test_a_job_that_ends_while_its_last_frame_lacks_room_is_awaited_again(berlin, monkeypatch):
    def fill_up(*_: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(attached, "_append", fill_up)
    monkeypatch.setattr(attached, "WRITE_PATIENCE_S", 1e9)
    (link := await berlin.attach()).send(berlin.frame(5, b"weights"))
    await until(link.lacks_room)
    await asyncio.to_thread(link.close, GENEROUS_S, "")
    await berlin.attach()
    assert berlin.num_launches == 2 and not berlin.all("group-exited")


async def test_the_outbox_is_capped_and_takes_more_when_the_node_has_emptied_it(berlin, monkeypatch):
    monkeypatch.setattr(attached, "MAX_OUTBOX_FILES", 2)
    await berlin.kill()
    await berlin.start(max_frame_bytes=PART_BYTES)  # without teachers, there is room for two such frames
    link = await berlin.attach()

    async def held_after(step: int, num_bytes: int) -> list[str]:
        link.send(frame := berlin.frame(step, LARGE[:num_bytes]))
        await until(lambda: frame in berlin.heard)
        return sorted(path.stem for path in berlin.paths.outbox.iterdir())

    assert await held_after(1, PART_BYTES) == ["step-1"]
    assert await held_after(2, 3 * PART_BYTES) == ["step-1"]
    assert await held_after(3, 1) == ["step-1", "step-3"]
    assert await held_after(4, 1) == ["step-1", "step-3"]
    (berlin.paths.outbox / "step-1.frame").unlink()
    assert await held_after(5, 2 * PART_BYTES - 1) == ["step-3", "step-5"]
    too_large, too_many = (record["why"] for record in berlin.all("refused"))
    assert "set max_frame_bytes" in too_large and "2 files" in too_many


@pytest.fixture
def in_a_job(berlin: Berlin, monkeypatch: pytest.MonkeyPatch) -> None:
    KEY.save(berlin.folder / "berlin.job")
    monkeypatch.delenv(GROUP_SPEC_VARIABLE, raising=False)
    monkeypatch.setenv(NODE_VARIABLE, berlin.address)
    monkeypatch.setenv(JOB_KEY_VARIABLE, str(berlin.folder / "berlin.job"))


@pytest.mark.usefixtures("in_a_job")
async def test_a_script_has_only_finished_if_it_closes_its_codistiller_without_an_error(berlin, monkeypatch):
    def close_in_an_error(codistiller: Codistiller) -> None:
        try:
            raise ValueError("no data\nat all")
        except ValueError:
            codistiller.close()

    def exit_after(error: BaseException | None) -> Callable[[Any], None]:
        def end(codistiller: Any) -> None:
            monkeypatch.setattr(sys, "last_value", error, raising=False)
            codistiller._exchange._close_at_exit()

        return end

    for end in (close_in_an_error, exit_after(KeyboardInterrupt()), exit_after(None), Codistiller.close):
        await asyncio.to_thread(end, await asyncio.to_thread(join, torch.nn.Linear(2, 2)))
    assert await berlin.running is True
    assert [record["why"] for record in berlin.all("job-awaited")[1:]] == [
        Naming("failed", "ValueError: no data"),
        Naming("failed", "KeyboardInterrupt"),
        Naming("without", "codistiller.finish()"),
    ]


@pytest.mark.usefixtures("in_a_job")
async def test_a_site_that_only_evaluates_may_be_a_job(berlin):
    shared = Shared(torch.zeros(4, 2))
    evaluating = asyncio.create_task(asyncio.to_thread(evaluate_teachers, torch.nn.Linear(2, 2), shared))
    await until(lambda: berlin.workers.is_heard or evaluating.done())
    berlin.stop.press(signal.SIGTERM)
    await evaluating
    assert await berlin.running is False and berlin.heard[-1] == Left()


@given(st.sampled_from([b"", b"j", b"l", b"j\x92\x01", b"j\x96\x05"]), st.binary(max_size=40))
def test_any_bytes_are_a_message_or_malformed(start: bytes, rest: bytes) -> None:
    with contextlib.suppress(MalformedError):
        message = decode_job_message(start + rest)
        assert decode_job_message(encode_job_message(message)) == message


@pytest.mark.parametrize("offset_bytes", [-1, 1 << 63, "0", 0.0, True])
def test_numbers_in_messages_are_checked(offset_bytes: Any) -> None:
    with pytest.raises(MalformedError, match="offset_bytes"):
        decode_job_message(encode_job_message(PartWanted(0, "tokyo", "abc.frame", offset_bytes, 1)))
