"""The `Workers` for a *job*: training ranks that the user launches, on any machines, and whose rank 0 connects to the
node's job port.

The node serves one job at a time, and waits for the next until one has finished. It starts and kills no processes. If the
node is killed after a job has finished, it finds a marker file at its next start, and only waits for `RELAUNCH_S`, in
case the scheduler launches the job again. A job that disconnects after its `finish` may only be unreachable. So the node
waits `RELAUNCH_S` for it to reconnect, and accepts no other job meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import math
import os
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import zmq
import zmq.asyncio
from zmq.utils import z85

from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.config.site import CoreConfig
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.files.private import private
from p2pcodistill.core.group.job import messages as job_messages
from p2pcodistill.core.group.job.key import JobKey, node_secret
from p2pcodistill.core.group.job.messages import (
    ALIVE_INTERVAL_S,
    FILE_NAME,
    JOB_LINK_VERSION,
    MAX_JOB_MESSAGE_BYTES,
    PART_BYTES,
    UNDELIVERED,
    Alive,
    AnyMessage,
    Attach,
    Attached,
    Farewell,
    Leaving,
    NoRoom,
    OutboxPart,
    PartSent,
    PartWanted,
    TurnedAway,
    decode_job_message,
    encode_job_message,
)
from p2pcodistill.core.group.link_messages import (
    ChainBroken,
    CheckpointWanted,
    EventHappened,
    Finishing,
    FragmentArrived,
    FrameOffered,
    FrameReady,
    Left,
    NodeOrder,
    PaceTold,
    ReferenceReady,
    ServiceRequest,
    Stepping,
    StopRequested,
)
from p2pcodistill.core.node.plan import CorePlan
from p2pcodistill.core.node.workers.base import NodeHooks
from p2pcodistill.core.node.workers.supervise import STALL_TOLD_S, StopSwitch
from p2pcodistill.core.runfolder import FULL_DISK, WRITE_PATIENCE_S, RunPaths, awaiting_disk, is_full_disk
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.node_events import (
    GroupExited,
    GroupJoined,
    GroupStalled,
    GroupStarted,
    JobAwaited,
    Refused,
)
from p2pcodistill.core.telemetry.training_events import WarningWithdrawn, WorkerWarned
from p2pcodistill.core.transport.rate_limit import TokenBucket
from p2pcodistill.core.transport.sockets import (
    ConnectionHandle,
    answer_zap,
    bind_socket,
    has_arrivals,
    open_zap,
    send_now,
)
from p2pcodistill.errors import LateFailureError, MalformedError, NoRoomError, OversizedError

RELAUNCH_S = 120.0
"""How long a node that was killed after its job had finished waits for another, and any node for a finished job that it has
lost."""
MAX_OUTBOX_FILES = 256
_FLUSH_MS = 1000
_MAX_QUOTED_CHARACTERS = 300
_MAX_QUEUED_RECEIVES = 16


@dataclass(slots=True)
class _Job:
    """A connection, and what was said on it."""

    route: ConnectionHandle
    attach: Attach
    heard_s: float = field(default_factory=time.monotonic)
    stepped_s: float = field(default_factory=time.monotonic)
    stall_told_s: float = STALL_TOLD_S
    is_asked_to_stop: bool = False
    no_room: OSError | None = None
    """Why the file that it has begun last was dropped, if the disk was full."""

    def __str__(self) -> str:
        return f"process {self.attach.pid} on {_quoted(self.attach.host)}"


class AttachedWorkers:
    """The jobs that attach at `config.job.listen`, one after the other."""

    def __init__(
        self,
        config: CoreConfig,
        plan: CorePlan[Any],
        folder: RunPaths,
        events: EventLog,
        stop: StopSwitch,
        node: NodeHooks,
    ) -> None:
        self._config, self._plan, self._events, self._stop, self._node = config, plan, events, stop, node
        self._outbox, self._finished_marker = folder.outbox, folder.job_finished
        # A frame that is being signed, the last keyframe behind it, and a keyframe of each teacher.
        self._max_outbox_bytes = config.max_frame_bytes * (2 + len(plan.teachers))
        self._address = ""
        self._job: _Job | None = None
        self._next_jobs: list[_Job] = []  # they wait until the present one turns out to be alive, or gone
        self._num_launches = 0
        self._has_finished, self._late_failure = False, ""
        self._finisher: _Job | None = None  # the job that is through its `finish`
        self._waits_until_s, self._how_lost = math.inf, ""
        self._room_warning, self._awaits_room_until_s = "", math.inf
        self._folders: dict[str, str] = {}  # of each teacher's frames: a job can read nothing else
        self._refusals = TokenBucket(1 / 60, burst=5)  # a job that was refused may try again for days

    @property
    def is_heard(self) -> bool:
        """See `Workers`."""
        return self._job is not None

    async def send(self, message: NodeOrder) -> None:
        """See `Workers`."""
        if isinstance(message, FrameOffered | FragmentArrived):
            self._note(message.offer)
        if self._job is not None:
            _tell(self._job.route, message)

    async def run(self) -> bool:
        """See `Workers`. Raises AddressError if the port cannot be opened."""
        assert self._config.job.listen is not None
        with zmq.asyncio.Context() as context, contextlib.ExitStack() as resources:
            zap = open_zap(resources, context)
            router = resources.enter_context(context.socket(zmq.ROUTER))
            router.curve_secretkey, router.curve_server = node_secret(self._plan.identity), True
            router.zap_domain, router.router_mandatory = b"job", True
            router.linger, router.ipv6 = _FLUSH_MS, "[" in self._config.job.listen
            # Without a limit on what waits to be sent, nothing is dropped. Frames only go out on request.
            router.sndhwm, router.rcvhwm, router.maxmsgsize = 0, _MAX_QUEUED_RECEIVES, MAX_JOB_MESSAGE_BYTES
            self._address = bind_socket(router, self._config.job.listen)
            why = ""
            if self._finished_marker.exists():
                self._waits_until_s = time.monotonic() + RELAUNCH_S
                why = f"the last one has finished, and another is only taken in the first {RELAUNCH_S:g} s"
            self._events.write(JobAwaited(self._address, why))
            try:
                async with asyncio.TaskGroup() as tasks:
                    door = tasks.create_task(self._check_keys(zap), name="keys of jobs")
                    await self._serve(router)
                    door.cancel()
            finally:
                self._job = None
        if self._late_failure and not self._stop.requested.is_set():
            raise LateFailureError(self._late_failure)
        return self._has_finished and not self._stop.requested.is_set()

    async def _check_keys(self, zap: zmq.asyncio.Socket) -> None:
        key = JobKey.of(self._plan.identity, run=self._config.run, site=self._config.name)
        while True:
            _, request_id, _, host, _, _, *credentials = await zap.recv_multipart()
            is_known = credentials == [z85.decode(key.public)]
            await answer_zap(zap, request_id, b"job" if is_known else None)
            if not is_known:
                self._refuse(
                    f"a job on {host.decode(errors='replace')}: its key is not for the run {key.run!r}"
                )

    async def _serve(self, router: zmq.asyncio.Socket) -> None:
        """Until a job has finished, or the node is to stop and has no job to wait for."""
        looked_s, stop_by_s = -math.inf, math.inf
        while not self._has_finished:
            if await router.poll(round(1000 * ALIVE_INTERVAL_S)):
                sender, *parts = await router.recv_multipart()
                await self._receive(ConnectionHandle(router, (sender,)), parts[0] if len(parts) == 1 else b"")
                await asyncio.sleep(0)  # while a frame arrives, none of this gives other tasks their turn
            now_s = time.monotonic()
            if now_s - looked_s >= ALIVE_INTERVAL_S:
                looked_s = now_s
                await self._look_after_job(now_s)
            if self._stop.requested.is_set():
                stop_by_s = min(stop_by_s, now_s + self._config.group.stop_grace_s)
                is_patient = now_s < stop_by_s and not self._stop.at_once.is_set()
                if self._job is None or not is_patient or not self._config.job.stops_with_node:
                    return
                if not self._job.is_asked_to_stop:
                    self._job.is_asked_to_stop = _tell(self._job.route, StopRequested())
            elif self._job is None and self._next_jobs and not self._has_finished:
                await self._admit(self._next_jobs.pop())
            elif now_s >= self._waits_until_s:
                self._finish(self._how_lost and f"{self._how_lost}, and has not come back")

    async def _look_after_job(self, now_s: float) -> None:
        if (job := self._job) is None:
            return
        is_connected = _tell(job.route, Alive())
        if has_arrivals(job.route.socket):  # perhaps its last words, or it is this node that was slow
            return
        if not is_connected:
            await self._lose("has gone without a word")
        elif now_s - job.heard_s > job_messages.SILENCE_S:
            await self._lose(f"has been silent for {job_messages.SILENCE_S:g} s")
        elif now_s - job.stepped_s >= job.stall_told_s:
            self._events.write(GroupStalled(now_s - job.stepped_s, ""))
            job.stall_told_s *= 2

    async def _receive(self, route: ConnectionHandle, data: bytes) -> None:
        try:
            message = decode_job_message(data, self._node.event_types)
            if isinstance(message, Attach):
                await self._consider(_Job(route, message))
            elif self._job is not None and route == self._job.route:
                self._job.heard_s = time.monotonic()
                await self._hear(self._job, message)
            else:
                _tell(route, TurnedAway("it has taken this job for gone"))
        except MalformedError as error:
            self._refuse(f"from a job: {error}", error.reason)

    # --- who is the job --------------------------------------------------------------------------------------------

    async def _consider(self, job: _Job) -> None:
        if job.attach.version != JOB_LINK_VERSION:
            self._turn_away(
                job, "it has another release of p2pcodistill than the node: install the same at both"
            )
            return
        if self._job is not None and self._job.attach.token == job.attach.token:
            await self._lose("connects again")
        self._next_jobs.append(job)

    async def _admit(self, job: _Job) -> None:
        if not _tell(job.route, Alive()):  # it has not waited for so long
            return
        if self._finisher is not None and job.attach.token != self._finisher.attach.token:
            self._turn_away(job, f"the run has finished, in {self._finisher}: no other job is taken")
            return
        self._waits_until_s = math.inf
        self._finished_marker.unlink(missing_ok=True)
        await self._node.begin_launch()
        self._events.write(GroupStarted(self._num_launches, job.attach.num_ranks, job.attach.pid))
        self._events.write(GroupJoined())
        self._num_launches += 1
        welcome = self._node.welcome()
        for offer in welcome.offers:
            self._note(offer)
        _tell(job.route, Attached(self._plan.exchange_spec().model_dump_json()))
        _tell(job.route, welcome)
        self._job = _Job(job.route, job.attach)

    async def _lose(self, how: str) -> None:
        await self._let_go()
        why = f"the last one {how}"
        if self._finisher is not None:
            self._waits_until_s, self._how_lost = time.monotonic() + RELAUNCH_S, how
            why += f" after finish(), and has {RELAUNCH_S:g} s to come back"
        if not self._stop.requested.is_set():
            self._events.write(JobAwaited(self._address, why))

    async def _let_go(self) -> None:
        self._job = None
        self._stop_awaiting_room()
        await self._node.hear(Left())

    def _finish(self, how_failed: str = "") -> None:
        self._has_finished, self._late_failure = True, how_failed and f"the job {how_failed}"
        self._events.write(GroupExited(1 if how_failed else 0, None, self._late_failure))

    def _turn_away(self, job: _Job, why: str) -> None:
        _tell(job.route, TurnedAway(why))
        self._refuse(f"a job ({job}): {why}")

    def _refuse(self, why: str, reason: str = "job") -> None:
        if self._refusals.take(time.monotonic()):
            self._events.write(Refused(None, reason, why))

    # --- what the job says -----------------------------------------------------------------------------------------

    async def _hear(self, job: _Job, message: AnyMessage) -> None:
        match message:
            case Alive():
                while self._next_jobs:
                    why = f"another job is training for {self._config.name} ({job}): end that one first"
                    self._turn_away(self._next_jobs.pop(), why)
            case Stepping():
                job.stepped_s = time.monotonic()
            case EventHappened(record):
                # A site's time is the latest in its log: a machine whose clock is ahead would freeze it.
                stamp = {"time_unix_s": min(record["time_unix_s"], time.time())}
                await self._node.hear(EventHappened(record | stamp))
            case FrameReady():
                await self._take(job, message)
            case ReferenceReady():
                job.no_room = None  # it is never asked for again
                await self._node.hear(message)
            case ChainBroken() | ServiceRequest() | CheckpointWanted() | PaceTold():
                await self._node.hear(message)
            case Finishing():
                if not self._stop.is_interrupting:
                    self._finisher = job
                await self._node.hear(message)
            case OutboxPart():
                await self._keep(job, message)
            case PartWanted():
                _tell(job.route, await asyncio.to_thread(self._read, message))
            case Leaving(""):
                with contextlib.suppress(OSError):  # a full disk is no reason not to serve the students
                    await asyncio.to_thread(write_durably, self._finished_marker, b"")
                _tell(job.route, Farewell())
                await self._let_go()
                self._finish()
            case Leaving(how_failed) if self._finisher is not None and how_failed != UNDELIVERED:
                _tell(job.route, Farewell())
                await self._let_go()
                self._finish(_quoted(how_failed))
            case Leaving(why_unfinished):
                self._finisher = None
                _tell(job.route, Farewell())
                await self._lose(_quoted(why_unfinished))
            case _:
                raise MalformedError(f"rank 0 sent a {type(message).__name__}")

    async def _take(self, job: _Job, ready: FrameReady) -> None:
        """Pass a frame on to the node. One that the disk has not taken is asked for again, since it may be the job's last.
        After `WRITE_PATIENCE_S`, the node refuses it as missing."""
        error, job.no_room = job.no_room, None
        if error is None or time.monotonic() >= self._awaits_room_until_s:
            self._stop_awaiting_room()
            await self._node.hear(ready)
            return
        if not self._room_warning:
            self._room_warning = awaiting_disk("the job's checkpoint for the other sites", error)
            self._awaits_room_until_s = time.monotonic() + WRITE_PATIENCE_S
            self._events.write(WorkerWarned(self._room_warning))
        _tell(job.route, NoRoom(Path(ready.path).name))

    def _stop_awaiting_room(self) -> None:
        warning, self._room_warning, self._awaits_room_until_s = self._room_warning, "", math.inf
        if warning:
            self._events.write(WarningWithdrawn(warning))

    async def _keep(self, job: _Job, part: OutboxPart) -> None:
        """Add a part to its file. Without room for it, the file is dropped."""
        path = self._outbox / part.file_name
        if not part.offset_bytes:
            job.no_room = None
        try:
            await asyncio.to_thread(_append, path, part, self._max_outbox_bytes)
        except OversizedError as error:
            path.unlink(missing_ok=True)
            self._refuse(f"{part.file_name} of the job: {error}", error.reason)
        except OSError as error:
            path.unlink(missing_ok=True)
            if not is_full_disk(error):
                raise
            job.no_room = error
            if not self._room_warning:
                self._refuse(f"{part.file_name} of the job: {FULL_DISK}", NoRoomError.reason)

    def _note(self, offer: CheckpointOffer) -> None:
        self._folders[offer.teacher] = offer.folder

    def _read(self, wanted: PartWanted) -> PartSent:
        if wanted.teacher not in self._folders or not FILE_NAME.fullmatch(wanted.file_name):
            return PartSent(wanted.request, errno.ENOENT, 0, b"")
        try:
            with Path(self._folders[wanted.teacher], wanted.file_name).open("rb") as file:
                data = os.pread(file.fileno(), min(wanted.max_bytes, PART_BYTES), wanted.offset_bytes)
                return PartSent(wanted.request, 0, os.fstat(file.fileno()).st_size, data)
        except OSError as error:
            return PartSent(wanted.request, error.errno or errno.EIO, 0, b"")


def _tell(route: ConnectionHandle, message: AnyMessage) -> bool:
    """Send a message without waiting. False if the connection has gone."""
    return send_now(route, [encode_job_message(message)]) is None


def _quoted(text: str) -> str:
    """A job's words, fit for the log and a terminal."""
    return "".join(letter if letter.isprintable() else "?" for letter in text[:_MAX_QUOTED_CHARACTERS])


def _append(path: Path, part: OutboxPart, max_outbox_bytes: int) -> None:
    """Does nothing if the file has been dropped since its first part. Raises OversizedError if the outbox is full."""
    with (
        contextlib.suppress(FileNotFoundError),
        open(path, "r+b" if part.offset_bytes else "wb", opener=private) as file,
    ):
        if file.seek(0, os.SEEK_END) != part.offset_bytes:
            raise MalformedError(f"a part of {path.name} does not follow the one before")
        _require_room(path.parent, len(part.data), max_outbox_bytes)
        file.write(part.data)


def _require_room(outbox: Path, num_bytes: int, max_bytes: int) -> None:
    paths = list(outbox.iterdir())
    if len(paths) > MAX_OUTBOX_FILES:
        raise OversizedError(f"the outbox holds {MAX_OUTBOX_FILES} files already: launch the job again")
    for path in paths:
        with contextlib.suppress(FileNotFoundError):  # the store has just taken it
            num_bytes += path.stat().st_size
    if num_bytes > max_bytes:
        raise OversizedError(
            f"the outbox takes {max_bytes} bytes: set max_frame_bytes to at least the size of this site's frames"
        )
