"""In the simulator: lets forks compute side by side, about as many as there are cores. All real time is spent here.

Which fork computes when changes nothing that it sees: its `Resumption` is settled before it is queued.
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
from p2pcodistill.simulation.virtual.forked.meeting import Resumption, Sign, Turn, receive_turn, send
from p2pcodistill.simulation.virtual.forked.probe import Probe

LOOK_INTERVAL_S = 1.0


class ScriptLaunch:
    """One launch of a script. `start` forks it, given the descriptor of its connection, when its first turn has come.

    While a turn lasts, `look` is called every `LOOK_INTERVAL_S` with the real seconds since its last update. If the script
    ends while the simulator is held up by another one, `ended_early` is called with its exit status.
    """

    def __init__(
        self, start: Callable[[int], Fork], look: Callable[[float], None], ended_early: Callable[[int], None]
    ) -> None:
        self._start, self.look, self.ended_early = start, look, ended_early
        self.fork: Fork | None = None
        self.connection: Connection | None = None
        self.is_busy = False
        """Whether its turn is queued or under way."""
        self.busy_s = 0.0
        self.turn: Turn | None = None
        """The last one; None if the script has ended instead."""

    def begin_turn(self, resumption: Resumption) -> tuple[Fork, Connection]:
        """Let it compute. Returns what tells of its end, and of that of its turn. Raises MachineError."""
        if self.fork is None or self.connection is None:
            self.connection, theirs = Pipe()
            with theirs:
                self.fork = self._start(theirs.fileno())
        self.turn, self.busy_s = None, 0.0
        with contextlib.suppress(OSError):  # it has died
            send(self.connection, resumption)
        return self.fork, self.connection

    def close(self) -> None:
        """Kill it with all that it has started."""
        if self.fork is not None and self.connection is not None:
            self.fork.close()
            self.connection.close()


class Cores:
    """Runs `num_at_once` turns at a time, in the order in which they are needed. `meanwhile` is called now and then.

    With a `probe`, no second site loads its model, or makes its first step, before one has been measured at that point.
    """

    def __init__(self, num_at_once: int, meanwhile: Callable[[], None], probe: Probe | None = None) -> None:
        self._num_at_once, self._meanwhile, self._probe = num_at_once, meanwhile, probe
        self._queue: list[tuple[float, int, ScriptLaunch, Resumption]] = []
        self._numbers = itertools.count()
        self._running: dict[ScriptLaunch, list[int]] = {}
        self._sleepers: set[ScriptLaunch] = (
            set()
        )  # of the running ones; they do not count for the rest of their turn
        self._by_descriptor: dict[int, ScriptLaunch] = {}
        self._ended: list[ScriptLaunch] = []  # until the simulator asks for their turns
        self._poller = select.poll()
        self._look_s = time.monotonic() + LOOK_INTERVAL_S

    def resume(self, script: ScriptLaunch, resumption: Resumption) -> None:
        """Queue a turn of `script`."""
        script.is_busy = True
        heapq.heappush(self._queue, (resumption.now_s, next(self._numbers), script, resumption))
        self._advance(0.0)

    def turn_of(self, script: ScriptLaunch) -> Turn | None:
        """Wait for the turn of `script`. None if the script has ended instead."""
        while script.is_busy:
            self._advance(LOOK_INTERVAL_S)
        if script in self._ended:
            self._ended.remove(script)
        return script.turn

    def _advance(self, timeout_s: float) -> None:
        if self._running:
            for descriptor, _ in self._poller.poll(1000 * timeout_s):
                if descriptor in self._by_descriptor:
                    self._read(self._by_descriptor[descriptor], descriptor)
        while self._queue and self._has_core_for(self._queue[0][2]):
            _, _, script, resumption = heapq.heappop(self._queue)
            self._running[script] = [each.fileno() for each in script.begin_turn(resumption)]
            for descriptor in self._running[script]:
                self._poller.register(descriptor, select.POLLIN)
                self._by_descriptor[descriptor] = script
        if (now_s := time.monotonic()) >= self._look_s:
            self._look_s = now_s + LOOK_INTERVAL_S
            self._meanwhile()
            for script in self._running:
                script.busy_s += LOOK_INTERVAL_S  # not by the clock, which goes on while a job is suspended
                script.look(script.busy_s)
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
                message = receive_turn(script.connection)
            except EOFError, OSError:  # its end will follow
                self._running[script].remove(descriptor)
                self._forget(descriptor)
                return
            if isinstance(message, Sign):
                if message is Sign.SLEEP:
                    self._sleepers.add(script)
                else:
                    script.busy_s = 0.0
                return
            script.turn = message
            if self._probe is not None and script.fork is not None:
                self._probe.note_turn(script.fork.pid, script.turn)
        else:
            self._ended.append(script)
        script.is_busy = False
        self._sleepers.discard(script)
        for each in self._running.pop(script):
            self._forget(each)

    def _forget(self, descriptor: int) -> None:
        self._poller.unregister(descriptor)
        del self._by_descriptor[descriptor]
