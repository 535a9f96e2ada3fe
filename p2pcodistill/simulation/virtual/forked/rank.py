"""Implements the virtual clock, the waits and the exchange for the only rank of a script, in its fork."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import Any

import torch

from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.codistill.codistiller import POLL_S, CoreCodistiller
from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.exchange import ExchangeInbox
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.config.site import LaunchSpec
from p2pcodistill.core.distributed.devices import wait_for_events
from p2pcodistill.core.group.exchange import GroupExchange
from p2pcodistill.core.group.link import LaunchLink
from p2pcodistill.core.group.link_messages import (
    FrameReady,
    Joined,
    Left,
    NodeOrder,
    RankMessage,
    ReferenceReady,
    Stepping,
    Welcome,
    decode_link_message,
    encode_link_message,
)
from p2pcodistill.core.group.machine import Machine
from p2pcodistill.core.models.stopwatch import Activity
from p2pcodistill.core.series.encoding import Series
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import StepMeasured, StepsCounted, TimeSpent, TrainingEnded
from p2pcodistill.simulation.virtual.forked.barrier import (
    SliceNotice,
    TimeSlice,
    receive_grant,
    send,
    send_notice,
)
from p2pcodistill.simulation.virtual.forked.work import FORWARD_SHARE, ProcessorShares, WorkMeter
from p2pcodistill.simulation.virtual.lockstep.messages import Settings
from p2pcodistill.simulation.virtual.lockstep.modes import lockstep_mode
from p2pcodistill.simulation.virtual.wiring import AtOnce, MemoryOutbox, ruined

_LATENESS_SHARE = 0.02
_MAX_PAUSE_S = 1.0
"""A long wait polls the node less and less often. It pauses for `_LATENESS_SHARE` of the time since the last update, up to
this many seconds."""
_HEARTBEAT_INTERVAL_S = 0.5
"""The minimum real time from the start of a time slice to its first heartbeat."""
_MAX_POLLS = 1000
"""A script that polls its node more often than this, without a step or a wait in the library, is in a busy loop of its own.
Virtual time then has to advance, or the loop would never end."""
_MAX_POLLS_AFTER_SLEEP = 4
"""The same holds for a script that has called `time.sleep` before this many of its polls since its last update."""


class ForkTime:
    """The `VirtualTime` of a fork, which synchronises with the simulator over `connection`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._grant = receive_grant(connection)
        self._lockstep = None if self._grant.reply is None else Settings(*self._grant.reply)
        self._now_s = self._updated_s = self._grant.now_s
        self._sent: list[tuple[float, bytes, bytes | None]] = []
        self._has_sent_frame = False
        self._num_polls, self._heartbeat_s = 0, 0.0
        self._has_yielded_core = False
        self._slept_s, self._num_polls_after_sleep = 0.0, 0
        self._outbox = MemoryOutbox()
        self._codistiller: CoreCodistiller | None = None
        self._work: WorkMeter | None = None
        self.shares: ProcessorShares | None = None
        self.on_message: Callable[[Welcome | NodeOrder], None] = lambda _message: None
        """Is called with each message from the node."""

    @property
    def ruin_seed(self) -> int | None:
        """See `TimeGrant`."""
        return self._grant.ruin_seed

    def clock(self) -> float:
        """See `VirtualTime`."""
        if self.shares is not None:
            self.shares.lap()
        return self._now_s

    def sleep(self, duration_s: float) -> None:
        """See `VirtualTime`."""
        self.barrier(max(duration_s, min(_MAX_PAUSE_S, _LATENESS_SHARE * (self._now_s - self._updated_s))))

    def end_update(self) -> None:
        """See `VirtualTime`."""
        if self._work is not None:
            self._work.end_update()
        if self._has_sent_frame or self._now_s >= self._grant.next_barrier_s:
            self.barrier(None)
        else:
            self._spend(self._grant.step_time_s)
            self._num_polls = 0
            if time.monotonic() > self._heartbeat_s:
                send_notice(self._connection, SliceNotice.UPDATE)
        self._updated_s = self._now_s
        self._slept_s, self._num_polls_after_sleep = 0.0, 0

    def connect(self, node: LaunchSpec, /, **options: Any) -> GroupExchange:
        """See `VirtualTime`."""
        wait_for_events()
        machine = Machine(
            lambda: self._now_s, lambda _name: _Inline(self._spend), self._outbox.create, self._wait
        )
        return _Exchange(self, node, machine=machine, **options)

    def training_mode(self, progress: TrainingProgress, weight: float | None) -> Collaboration | None:
        """See `VirtualTime`."""
        return self._lockstep and lockstep_mode(self._lockstep, self._collective, progress, weight)

    def _collective(self, request: Sequence[Any]) -> Any:
        self._end_slice(0.0, request)
        reply, self._grant = (
            self._grant.reply,
            self._grant._replace(reply=None),
        )  # it is as large as the model
        return reply

    def begin(self, codistiller: CoreCodistiller) -> None:
        """See `VirtualTime`."""
        self._codistiller = codistiller
        stopwatch = codistiller.context.judge.stopwatch
        self._work, self.shares = WorkMeter(stopwatch, self._charge), ProcessorShares(stopwatch)
        if self._lockstep is not None:
            codistiller.wait()  # for the first site's weights
        self.end_update()

    def enqueue(self, message: RankMessage) -> None:
        """Queue `message` with the present virtual time. The simulator receives it at the next barrier."""
        frame = self._outbox.pop(message.path) if isinstance(message, FrameReady | ReferenceReady) else None
        self._sent.append((self._now_s, encode_link_message(message), frame))
        self._has_sent_frame |= isinstance(message, FrameReady)

    def note_poll(self) -> None:
        """Record that the rank polls for its node's messages, and advance virtual time if it does so in a busy loop."""
        self._num_polls += 1
        if threading.current_thread() is not threading.main_thread():
            return
        slept_s, self._slept_s = self._slept_s, 0.0
        self._num_polls_after_sleep += slept_s > 0
        if self._num_polls > _MAX_POLLS or (
            slept_s and self._num_polls_after_sleep >= _MAX_POLLS_AFTER_SLEEP
        ):
            self.sleep(max(POLL_S, slept_s))

    def note_real_sleep(self, duration_s: float) -> None:
        """Record that the script calls `time.sleep`.

        The sleep stays real, because the script may be waiting for a file, a program or the wall clock. How often such a
        loop sleeps depends on the machine, so the sleeps only take virtual time if the script also polls its node."""
        if self._codistiller is not None and duration_s > 0:
            self._slept_s += float(duration_s)
            if not self._has_yielded_core:
                self._has_yielded_core = True
                send_notice(self._connection, SliceNotice.SLEEP)

    def barrier(self, pause_s: float | None) -> None:
        """End this time slice, and begin the next one after `pause_s`, or after the time of an update if that is None."""
        # The node accepts a frame in no virtual time, and only then is the next frame encoded. So only the network links
        # determine how long a series of frames takes.
        while self._has_sent_frame:
            self._has_sent_frame = False
            self._end_slice(0.0)
        self._end_slice(pause_s)

    def _end_slice(self, pause_s: float | None, request: Sequence[Any] | None = None) -> None:
        sent, self._sent, self._num_polls = self._sent, [], 0
        num_steps = 0 if self._codistiller is None else self._codistiller.num_steps
        gpu_bytes = torch.cuda.memory_reserved() if torch.cuda.is_initialized() else 0  # type: ignore[no-untyped-call]
        send(self._connection, TimeSlice(sent, self._now_s, pause_s, num_steps, gpu_bytes, request))
        self._grant = receive_grant(self._connection)
        self._heartbeat_s = time.monotonic() + _HEARTBEAT_INTERVAL_S
        self._now_s, self._has_yielded_core = self._grant.now_s, False
        for data in self._grant.orders:
            message = decode_link_message(data)
            assert isinstance(message, Welcome | NodeOrder), "the simulator has encoded it"
            self.on_message(message)

    def _wait(self, event: threading.Event, timeout_s: float) -> bool:
        deadline_s = self._now_s + timeout_s
        while not event.is_set() and self._now_s < deadline_s:
            self.sleep(POLL_S)
        return event.is_set()

    def _charge(self, activity: Activity, num_passes: float) -> None:
        ratio = self._grant.teacher_time_ratio if activity == "teachers" else FORWARD_SHARE
        self._spend(num_passes * ratio * self._grant.step_time_s)

    def _spend(self, duration_s: float) -> None:
        self._now_s += duration_s


class _Inline(AtOnce):
    """A `machine.Thread` that runs its work on the calling thread, so that its sleeps delay training in virtual time."""

    def __init__(self, spend: Callable[[float], None]) -> None:
        self._spend = spend

    def sleep(self, duration_s: float) -> bool:
        self._spend(duration_s)
        return True

    def close(self) -> None:
        self.is_closed = True


class _Link(LaunchLink):
    def __init__(self, time: ForkTime, token: str, obey: Callable[[NodeOrder], None]) -> None:
        self._time, self._token, self._on_order = time, token, obey
        self._welcome: Welcome | None = None
        self._has_left = False

    def connect(self, timeout_s: float) -> Welcome:
        self._time.on_message = self._receive
        self.send(Joined(self._token))
        self._time.barrier(POLL_S)
        assert self._welcome is not None, "a node in virtual time answers at once"
        return self._welcome

    def send(self, message: RankMessage) -> None:
        if not (self._has_left or isinstance(message, Stepping)):  # time slices replace heartbeats
            self._time.enqueue(message)

    def close(self, timeout_s: float) -> None:
        if not self._has_left:
            self.send(Left())
            self._has_left = True
            # The rest of the script, such as an evaluation, then runs in parallel with the other sites.
            self._time.barrier(None)

    def _receive(self, message: Welcome | NodeOrder) -> None:
        if isinstance(message, Welcome):
            self._welcome = message
        elif not self._has_left:
            self._on_order(message)


class _Exchange(GroupExchange):
    is_repeatable = True

    def __init__(self, time: ForkTime, launch: LaunchSpec, **options: Any) -> None:
        self._time = time
        self._corruption_generator: torch.Generator | None = None
        super().__init__(launch, **options)
        # This disables work on background threads, whose timing would affect the results.
        self.folder = None

    def _link_to(self, launch: LaunchSpec) -> LaunchLink:
        return _Link(self._time, launch.link_token, self.obey)

    def _warnings_to(self, launch: LaunchSpec) -> Callable[[Event], None]:
        return self.report

    def inbox(self) -> ExchangeInbox:
        self._time.note_poll()
        return super().inbox()

    def publish(self, checkpoint: Snapshot | Series[Any]) -> int | None:
        if (seed := self._time.ruin_seed) is not None and isinstance(checkpoint, Snapshot):
            self._corruption_generator = self._corruption_generator or torch.Generator().manual_seed(seed)
            checkpoint = ruined(checkpoint, self._corruption_generator)
        return super().publish(checkpoint)

    def report(self, event: Event) -> None:
        """Report `event`. Encoding and decoding take no virtual time, and their real time differs between runs, so
        `exchange_s` is reported as 0. `TimeSpent` gets the shares that `ProcessorShares` has measured."""
        if isinstance(event, StepMeasured | StepsCounted | TrainingEnded):
            event = replace(event, exchange_s=0.0)
        elif isinstance(event, TimeSpent) and self._time.shares is not None:
            event = self._time.shares.measured(event)
        super().report(event)
