"""Schedules the forks' time slices in parallel, about one for each CPU core. The simulator only waits for forks here.

The schedule does not affect any fork's inputs, because a `TimeGrant` is complete before it is queued.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import select
import time
from collections.abc import Callable
from multiprocessing import Pipe
from multiprocessing.connection import Connection

from p2pcodistill.simulation.forking.fork import Fork
from p2pcodistill.simulation.virtual.forked.barrier import (
    SliceNotice,
    TimeGrant,
    TimeSlice,
    receive_slice,
    send,
)
from p2pcodistill.simulation.virtual.forked.probe import Probe

WATCHDOG_INTERVAL_S = 1.0


class ScriptLaunch:
    """One launch of a script. At its first time slice, `start` forks it, given the file descriptor of its connection.

    During a time slice, `watchdog` is called every `WATCHDOG_INTERVAL_S`, with the real seconds since the slice began or
    since the script's last heartbeat. If the script has exited while the simulator is still waiting for another one,
    `ended_early` is called with its exit status.
    """

    def __init__(
        self,
        start: Callable[[int], Fork],
        watchdog: Callable[[float], None],
        ended_early: Callable[[int], None],
    ) -> None:
        self._start, self.watchdog, self.ended_early = start, watchdog, ended_early
        self.fork: Fork | None = None
        self.connection: Connection | None = None
        self.is_busy = False
        """Whether a time slice of the script is queued or running."""
        self.busy_s = 0.0
        self.time_slice: TimeSlice | None = None
        """The script's last time slice, or None if the script has exited instead of completing it."""

    def begin_slice(self, grant: TimeGrant) -> tuple[Fork, Connection]:
        """Start a time slice. Returns the fork, which becomes readable when the script exits, and the connection, which
        becomes readable when it sends a message. Raises MachineError."""
        if self.fork is None or self.connection is None:
            self.connection, theirs = Pipe()
            with theirs:
                self.fork = self._start(theirs.fileno())
        self.time_slice, self.busy_s = None, 0.0
        with contextlib.suppress(OSError):  # the script has exited
            send(self.connection, grant)
        return self.fork, self.connection

    def close(self) -> None:
        """Kill the script and all processes that it has started."""
        if self.fork is not None and self.connection is not None:
            self.fork.close()
            self.connection.close()


class Cores:
    """Runs up to `num_at_once` time slices in parallel, earliest virtual time first. `meanwhile` is called periodically.

    With a `probe`, no second site loads its model, or makes its first step, until the memory of one site has been measured
    at that point.
    """

    def __init__(self, num_at_once: int, meanwhile: Callable[[], None], probe: Probe | None = None) -> None:
        self._num_at_once, self._meanwhile, self._probe = num_at_once, meanwhile, probe
        self._queue: list[tuple[float, int, ScriptLaunch, TimeGrant]] = []
        self._numbers = itertools.count()
        self._running: dict[ScriptLaunch, list[int]] = {}
        # The running scripts that have slept. They do not count as using a core for the rest of their time slice.
        self._sleepers: set[ScriptLaunch] = set()
        self._by_descriptor: dict[int, ScriptLaunch] = {}
        self._ended: list[ScriptLaunch] = []  # exited scripts that the simulator has not asked for yet
        self._poller = select.poll()
        self._watchdog_due_s = time.monotonic() + WATCHDOG_INTERVAL_S

    def resume(self, script: ScriptLaunch, grant: TimeGrant) -> None:
        """Queue a time slice of `script`."""
        script.is_busy = True
        heapq.heappush(self._queue, (grant.now_s, next(self._numbers), script, grant))
        self._advance(0.0)

    def wait_for_slice(self, script: ScriptLaunch) -> TimeSlice | None:
        """Wait for the current time slice of `script`, and return it. Returns None if the script has exited instead."""
        while script.is_busy:
            self._advance(WATCHDOG_INTERVAL_S)
        if script in self._ended:
            self._ended.remove(script)
        return script.time_slice

    def _advance(self, timeout_s: float) -> None:
        if self._running:
            for descriptor, _ in self._poller.poll(1000 * timeout_s):
                if descriptor in self._by_descriptor:
                    self._read(self._by_descriptor[descriptor], descriptor)
        while self._queue and self._has_core_for(self._queue[0][2]):
            _, _, script, grant = heapq.heappop(self._queue)
            self._running[script] = [each.fileno() for each in script.begin_slice(grant)]
            for descriptor in self._running[script]:
                self._poller.register(descriptor, select.POLLIN)
                self._by_descriptor[descriptor] = script
        if (now_s := time.monotonic()) >= self._watchdog_due_s:
            self._watchdog_due_s = now_s + WATCHDOG_INTERVAL_S
            self._meanwhile()
            for script in self._running:
                # Count intervals, because the wall clock also advances while the job is suspended.
                script.busy_s += WATCHDOG_INTERVAL_S
                script.watchdog(script.busy_s)
            while self._ended:
                script = self._ended.pop(0)
                assert script.fork is not None, "it has run"
                script.ended_early(script.fork.wait())

    def _has_core_for(self, script: ScriptLaunch) -> bool:
        is_alone = self._probe is not None and self._probe.must_run_alone(has_started=script.fork is not None)
        return len(self._running) - len(self._sleepers) < (1 if is_alone else self._num_at_once)

    def _read(self, script: ScriptLaunch, descriptor: int) -> None:
        assert script.connection is not None, "it is running"
        if descriptor == script.connection.fileno():
            try:
                message = receive_slice(script.connection)
            except EOFError, OSError:  # the fork's descriptor will signal its exit
                self._running[script].remove(descriptor)
                self._unregister(descriptor)
                return
            if isinstance(message, SliceNotice):
                if message is SliceNotice.SLEEP:
                    self._sleepers.add(script)
                else:
                    script.busy_s = 0.0
                return
            script.time_slice = message
            if self._probe is not None and script.fork is not None:
                self._probe.note_slice(script.fork.pid, script.time_slice)
        else:
            self._ended.append(script)
        script.is_busy = False
        self._sleepers.discard(script)
        for each in self._running.pop(script):
            self._unregister(each)

    def _unregister(self, descriptor: int) -> None:
        self._poller.unregister(descriptor)
        del self._by_descriptor[descriptor]
