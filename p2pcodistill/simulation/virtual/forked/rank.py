"""In a fork: the clock, the waits and the exchange of a script's only rank."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import Any

import torch

from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.codistill.codistiller import POLL_S, CoreCodistiller
from p2pcodistill.core.codistill.exchange import ExchangeInbox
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
from p2pcodistill.simulation.virtual.forked.meeting import Sign, Turn, receive_resumption, send, send_sign
from p2pcodistill.simulation.virtual.forked.work import FORWARD_SHARE, ProcessorShares, WorkMeter
from p2pcodistill.simulation.virtual.wiring import AtOnce, MemoryOutbox, ruined

_LATENESS_SHARE = 0.02
_MAX_PAUSE_S = 1.0
"""A long wait looks at its node less and less often: after this share of its time so far, up to this pause."""
_HEARTBEAT_INTERVAL_S = 0.5
"""In real time."""
_MAX_LOOKS = 1000
"""A script that looks at its node so often, without a step or a wait of ours, waits in a loop of its own."""
_MAX_SLEEPY_LOOKS = 4
"""So does one that sleeps before this many of its looks."""


class ForkTime:
    """The `VirtualTime` of a fork, which meets the simulator over `connection`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._resumption = receive_resumption(connection)
        self._now_s = self._updated_s = self._resumption.now_s
        self._sent: list[tuple[float, bytes, bytes | None]] = []
        self._has_sent_frame = False
        self._num_looks, self._heartbeat_s = 0, 0.0
        self._has_lent_core = False
        self._slept_s, self._num_sleepy_looks = 0.0, 0
        self._outbox = MemoryOutbox()
        self._codistiller: CoreCodistiller | None = None
        self._work: WorkMeter | None = None
        self.shares: ProcessorShares | None = None
        self.hear: Callable[[Welcome | NodeOrder], None] = lambda _message: None
        """Gets the node's messages."""

    @property
    def ruin_seed(self) -> int | None:
        """See `Resumption`."""
        return self._resumption.ruin_seed

    def clock(self) -> float:
        """See `VirtualTime`."""
        if self.shares is not None:
            self.shares.lap()
        return self._now_s

    def sleep(self, duration_s: float) -> None:
        """See `VirtualTime`."""
        self.meet(max(duration_s, min(_MAX_PAUSE_S, _LATENESS_SHARE * (self._now_s - self._updated_s))))

    def end_update(self) -> None:
        """See `VirtualTime`."""
        if self._work is not None:
            self._work.end_update()
        if self._has_sent_frame or self._now_s >= self._resumption.meets_from_s:
            self.meet(None)
        else:
            self._spend(self._resumption.step_time_s)
            self._num_looks = 0
            if time.monotonic() > self._heartbeat_s:
                send_sign(self._connection, Sign.UPDATE)
        self._updated_s = self._now_s
        self._slept_s, self._num_sleepy_looks = 0.0, 0

    def connect(self, node: LaunchSpec, /, **options: Any) -> GroupExchange:
        """See `VirtualTime`."""
        wait_for_events()
        machine = Machine(
            lambda: self._now_s, lambda _name: _Inline(self._spend), self._outbox.create, self._wait
        )
        return _Exchange(self, node, machine=machine, **options)

    def begin(self, codistiller: CoreCodistiller) -> None:
        """See `VirtualTime`."""
        self._codistiller = codistiller
        stopwatch = codistiller.context.judge.stopwatch
        self._work, self.shares = WorkMeter(stopwatch, self._charge), ProcessorShares(stopwatch)
        self.end_update()

    def tell(self, message: RankMessage) -> None:
        """Send `message` now. The simulator gets it at the next meeting."""
        frame = self._outbox.pop(message.path) if isinstance(message, FrameReady | ReferenceReady) else None
        self._sent.append((self._now_s, encode_link_message(message), frame))
        self._has_sent_frame |= isinstance(message, FrameReady)

    def note_look(self) -> None:
        """The rank looks at what its node has sent."""
        self._num_looks += 1
        if threading.current_thread() is not threading.main_thread():
            return
        slept_s, self._slept_s = self._slept_s, 0.0
        self._num_sleepy_looks += slept_s > 0
        if self._num_looks > _MAX_LOOKS or (slept_s and self._num_sleepy_looks >= _MAX_SLEEPY_LOOKS):
            self.sleep(max(POLL_S, slept_s))

    def note_real_sleep(self, duration_s: float) -> None:
        """The script calls `time.sleep`. That stays real, since it may wait for a file, a program or the wall clock. The
        machine decides how often such a wait sleeps, so it only takes virtual time if the script polls its node."""
        if self._codistiller is not None and duration_s > 0:
            self._slept_s += float(duration_s)
            if not self._has_lent_core:
                self._has_lent_core = True
                send_sign(self._connection, Sign.SLEEP)

    def meet(self, pause_s: float | None) -> None:
        """End this turn, and begin the next after `pause_s`, or with None, after the time of an update."""
        # A node takes a frame at once, and only then is the next one encoded. Links alone decide how long a series takes.
        while self._has_sent_frame:
            self._has_sent_frame = False
            self._take_turn(0.0)
        self._take_turn(pause_s)

    def _take_turn(self, pause_s: float | None) -> None:
        sent, self._sent, self._num_looks = self._sent, [], 0
        num_steps = 0 if self._codistiller is None else self._codistiller.num_steps
        gpu_bytes = torch.cuda.memory_reserved() if torch.cuda.is_initialized() else 0  # type: ignore[no-untyped-call]
        send(self._connection, Turn(sent, self._now_s, pause_s, num_steps, gpu_bytes))
        self._resumption = receive_resumption(self._connection)
        self._heartbeat_s = time.monotonic() + _HEARTBEAT_INTERVAL_S
        self._now_s, self._has_lent_core = self._resumption.now_s, False
        for data in self._resumption.orders:
            message = decode_link_message(data)
            assert isinstance(message, Welcome | NodeOrder), "the simulator has encoded it"
            self.hear(message)

    def _wait(self, event: threading.Event, timeout_s: float) -> bool:
        deadline_s = self._now_s + timeout_s
        while not event.is_set() and self._now_s < deadline_s:
            self.sleep(POLL_S)
        return event.is_set()

    def _charge(self, activity: Activity, num_passes: float) -> None:
        ratio = self._resumption.teacher_time_ratio if activity == "teachers" else FORWARD_SHARE
        self._spend(num_passes * ratio * self._resumption.step_time_s)

    def _spend(self, duration_s: float) -> None:
        self._now_s += duration_s


class _Inline(AtOnce):
    """A `machine.Thread` that is the caller's own, so its sleep holds up training."""

    def __init__(self, spend: Callable[[float], None]) -> None:
        self._spend = spend

    def sleep(self, duration_s: float) -> bool:
        self._spend(duration_s)
        return True

    def close(self) -> None:
        self.is_closed = True


class _Link(LaunchLink):
    def __init__(self, time: ForkTime, token: str, obey: Callable[[NodeOrder], None]) -> None:
        self._time, self._token, self._obey = time, token, obey
        self._welcome: Welcome | None = None
        self._has_left = False

    def connect(self, timeout_s: float) -> Welcome:
        self._time.hear = self._hear
        self.send(Joined(self._token))
        self._time.meet(POLL_S)
        assert self._welcome is not None, "a node in virtual time answers at once"
        return self._welcome

    def send(self, message: RankMessage) -> None:
        if not (self._has_left or isinstance(message, Stepping)):  # each turn is a sign of life
            self._time.tell(message)

    def close(self, timeout_s: float) -> None:
        if not self._has_left:
            self.send(Left())
            self._has_left = True
            self._time.meet(None)  # what the script does next, such as a test, runs beside the other sites

    def _hear(self, message: Welcome | NodeOrder) -> None:
        if isinstance(message, Welcome):
            self._welcome = message
        elif not self._has_left:
            self._obey(message)


class _Exchange(GroupExchange):
    is_repeatable = True

    def __init__(self, time: ForkTime, launch: LaunchSpec, **options: Any) -> None:
        self._time = time
        self._ruin: torch.Generator | None = None
        super().__init__(launch, **options)
        self.folder = None  # so nothing is left to threads, whose speed would decide what happens

    def _link_to(self, launch: LaunchSpec) -> LaunchLink:
        return _Link(self._time, launch.link_token, self.obey)

    def _warnings_to(self, launch: LaunchSpec) -> Callable[[Event], None]:
        return self.report

    def inbox(self) -> ExchangeInbox:
        self._time.note_look()
        return super().inbox()

    def publish(self, checkpoint: Snapshot | Series[Any]) -> int | None:
        if (seed := self._time.ruin_seed) is not None and isinstance(checkpoint, Snapshot):
            self._ruin = self._ruin or torch.Generator().manual_seed(seed)
            checkpoint = ruined(checkpoint, self._ruin)
        return super().publish(checkpoint)

    def report(self, event: Event) -> None:
        """Coding frames takes no virtual time, and the real seconds would differ between runs."""
        if isinstance(event, StepMeasured | StepsCounted | TrainingEnded):
            event = replace(event, exchange_s=0.0)
        elif isinstance(event, TimeSpent) and self._time.shares is not None:
            event = self._time.shares.measured(event)
        super().report(event)
