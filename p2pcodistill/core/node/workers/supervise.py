"""Supervises a site's training ranks (*workers*): launches them, restarts them with back-off, stops them at a step
boundary, and leaves no process behind."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

from p2pcodistill.core.config.site import GroupConfig, LaunchSpec
from p2pcodistill.core.group.orphans import kill_descendants
from p2pcodistill.core.node.workers.exits import ExitJudge, GroupEnd, state_at_exit
from p2pcodistill.core.node.workers.group_process import Group, restart_delay_s, shorten_log
from p2pcodistill.core.node.workers.spawning import SpawnDetector
from p2pcodistill.core.run_state import RunState
from p2pcodistill.core.telemetry.log import EventLog, EventTail
from p2pcodistill.core.telemetry.node_events import (
    GroupExited,
    GroupHung,
    GroupStalled,
    GroupStarted,
    NodeStopping,
)
from p2pcodistill.core.telemetry.records import CORE_EVENTS
from p2pcodistill.core.telemetry.training_events import WarningWithdrawn, WorkerWarned
from p2pcodistill.errors import CrashLoopError, GroupError, MachineError

HANG_CHECK_INTERVAL_S = 1.0
STALL_TOLD_S = 90.0
"""Say so when workers have made no step for this long, and again each time that this has doubled since their launch."""
ECHO_S = 2.0
_HANDLED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
STEADY_S = 3600.0
"""Workers that have run for this long may be restarted as often as at the start."""

_OF_RANKS = re.compile(
    r"\b(LOCAL_)?RANK\b|WORLD_SIZE|MASTER_(ADDR|PORT)|[Pp]rocess group|init_process_group|Distributed[A-Z]"
)


class StopSwitch:
    """Signals that stop the node: the first SIGINT, SIGTERM or SIGHUP sets `requested`, a second one `at_once`.

    At a node that reloads its configuration on SIGHUP, that signal only counts if the terminal has gone. Within `ECHO_S`
    of the first signal, only SIGINT counts as a second one: a job script may forward what the batch system has sent to
    all processes, and both the shell and the system send SIGHUP when a node's terminal has gone.
    """

    def __init__(self, events: EventLog | None = None) -> None:
        self._events = events
        self.requested = asyncio.Event()
        self.at_once = asyncio.Event()
        self.signal = signal.SIGTERM
        self.is_pressed = False
        """Whether a signal has come. The node may also set `requested` itself, to start again with other members."""
        self.failure: Exception | None = None
        """Why the node cannot go on, if that has set `requested`."""
        self.is_patient = False
        """Whether workers that go on training are then left to finish, since they would lose all that they have done."""
        self.has_successor = False
        """Whether the switch will `serve` another node. The handlers then stay, and the loop keeps signals until then."""
        self._pressed_s = 0.0
        self._inner: StopSwitch | None = None
        self._is_inner = False
        self._had_terminal = _has_terminal()
        self._former_handlers = {each: signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGHUP)}

    @property
    def is_interrupting(self) -> bool:
        """Whether an attempt that has not finished by now counts as interrupted."""
        return self.is_pressed or self.failure is not None

    def serve(self, events: EventLog) -> None:
        """Attach the switch to a new node, which logs to `events`. An earlier request to stop is cleared, unless a signal
        made it."""
        self._events, self.has_successor = events, False
        if not self.is_pressed:
            self.requested.clear()
            self.at_once.clear()

    def stop_logging(self) -> None:
        """Write no more events for this node. It has logged its end, and would seem to be stopping for ever."""
        self._events = None

    def inner(self) -> StopSwitch:
        """The switch of a node that runs beside this one's. It takes no signals, and is pressed along with this one."""
        self._inner = StopSwitch()
        self._inner._is_inner = True
        return self._inner

    def press(self, number: signal.Signals) -> None:
        """Handle one signal."""
        if self._inner is not None:
            self._inner.press(number)
        if self.is_pressed:
            if number is signal.SIGINT or time.monotonic() - self._pressed_s >= ECHO_S:
                self.at_once.set()
            return
        self.signal, self.is_pressed, self._pressed_s = number, True, time.monotonic()
        self.is_patient = False
        self.requested.set()
        if self._events is not None:
            self._events.write(NodeStopping(number.name))

    @contextlib.contextmanager
    def on_signals(self, reload: Callable[[], None] | None = None) -> Iterator[None]:
        """Within this context, these signals press the switch, except for a SIGHUP that means to call `reload`.

        A SIGHUP that was ignored before, as under nohup, never presses it.
        """
        if self._is_inner:
            yield
            return
        loop = asyncio.get_running_loop()

        def hang_up() -> None:
            if self._former_handlers[signal.SIGHUP] is not signal.SIG_IGN and (
                reload is None or (self._had_terminal and not _has_terminal())
            ):
                self.press(signal.SIGHUP)
            elif reload is not None:
                reload()

        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self.press, number)
        loop.add_signal_handler(signal.SIGHUP, hang_up)
        try:
            yield
        finally:
            if not self.has_successor:
                self.release()

    def release(self) -> None:
        """Let SIGINT raise KeyboardInterrupt again, and give the others the effect that they had before."""
        for number in _HANDLED:
            asyncio.get_running_loop().remove_signal_handler(number)
        for number, handler in self._former_handlers.items():
            signal.signal(number, handler)


def _has_terminal() -> bool:
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True


class _RankWarnings:
    """Copies what the ranks of one launch append to `path` into `events`. Several ranks may say the same."""

    def __init__(self, path: Path, events: EventLog) -> None:
        self._tail, self._events = EventTail(path), events
        self._last: dict[str, str] = {}

    def pass_on(self) -> None:
        with contextlib.suppress(OSError):  # the next call tries again
            for record in filter(CORE_EVENTS.is_training_record, self._tail.read()):
                if "why" in record and self._last.get(record["why"]) != record["event"]:
                    self._last[record["why"]] = record["event"]
                    self._events.write(CORE_EVENTS.from_record(record))


class Supervisor:
    """Runs the workers until they finish, a signal stops them, or they have failed too often.

    A script that `has_to_join` only counts as finished if it has called `join`.
    """

    def __init__(
        self,
        config: GroupConfig,
        events: EventLog,
        spec_path: Path,
        log_path: Path,
        stop: StopSwitch,
        has_to_join: bool = False,
    ) -> None:
        self._config, self._events, self._stop = config, events, stop
        self._has_to_join, self._has_joined = has_to_join, False
        self._spec_path, self._log_path = spec_path, log_path
        self._silent_s: float | None = None  # since the last sign of life; None while none is expected
        self._has_trained = self._has_finished = False
        self.late_failure = ""
        """After `run`: how a script has failed whose run had finished."""

    def note_join(self) -> None:
        """Rank 0 of this launch has joined the exchange."""
        self._has_joined = True

    def note_step(self, is_training: bool = True) -> None:
        """Note a sign of life from the workers. While they train, the next sign has to follow within the configured time."""
        self._silent_s = 0.0 if is_training else None
        self._has_trained |= is_training

    def note_finish(self) -> None:
        """The script has come through its `finish`."""
        self._has_finished = True

    def _state_at_exit(self, spec: LaunchSpec) -> RunState:
        owes_join = self._has_to_join and not self._has_joined
        return state_at_exit(spec, has_finished=self._has_finished, owes_join=owes_join)

    def _give_up(self, spec: LaunchSpec, end: GroupEnd, exited: GroupExited, num_crashes: int) -> Exception:
        if spec.machine_error_path.exists():
            why = spec.machine_error_path.read_text(encoding="utf-8").strip()
            return MachineError(f"the workers failed {num_crashes} times: {why}; see {self._log_path}")
        return CrashLoopError(
            f"the workers failed {num_crashes} times, and last {exited.how}{self._launch_advice(end)}; "
            f"their log {self._log_path} ends with:\n{end.last_words}"
        )

    def _launch_advice(self, end: GroupEnd) -> str:
        """Advice for a script that has failed at its start with an error about distributed training, or else an empty
        string."""
        config = self._config
        looks_distributed = config.program and config.num_ranks == 1 and config.launch != "plain"
        if not looks_distributed or self._has_trained or end.signal or not _OF_RANKS.search(end.last_words):
            return ""
        return "; if the script runs by hand, it may take RANK for a distributed launch: try --set group.launch=plain"

    async def run(
        self,
        prepare: Callable[[], Awaitable[LaunchSpec]],
        ask_to_stop: Callable[[], Awaitable[bool]],
        begin_again: Callable[[], None] = lambda: None,
    ) -> bool:
        """Run the workers. Returns True if they finished, and False if they were stopped.

        `prepare` returns the specification of each launch. `ask_to_stop` asks the ranks to stop, and returns whether
        there is anyone to wait for. Workers that have run for long (STEADY_S) start counting their restarts again from
        zero. If the workers ask to start over, this calls `begin_again` and launches them anew, unless they gave the same
        reason the last time.

        Raises GroupError if a rank met a problem that only the user can fix or the script has left its training
        unfinished, and MachineError if workers cannot be killed.
        After `max_restarts` restarts, raises MachineError if the machine was at fault the last time, and otherwise
        CrashLoopError, with the end of their log.
        """
        num_restarts, exits, stop = 0, ExitJudge(self._log_path), self._stop.requested
        while True:
            spec = await prepare()
            begun_s = time.monotonic()
            end = await self._run_once(spec, num_restarts, ask_to_stop)
            if time.monotonic() - begun_s - (self._silent_s or 0.0) >= STEADY_S:
                num_restarts = 0
            delay_s = restart_delay_s(self._config.restart_delay_s, num_restarts)
            restart_in_s = delay_s if num_restarts < self._config.max_restarts else None
            verdict = exits.judge(spec, end, is_stopped=stop.is_set(), restart_in_s=restart_in_s)
            if verdict.ends_attempt:
                await asyncio.to_thread(begin_again)
            self._events.write(verdict.event)
            match verdict.outcome:
                case "failed" | "unfinished":
                    raise GroupError(verdict.why)
                case "failed late":
                    told = verdict.why or f"their log {self._log_path} ends with:\n{end.last_words}"
                    self.late_failure = f"the workers {verdict.event.how}: {told}"
                    return True
                case "finished" | "stopped":
                    return verdict.outcome == "finished"
                case "crashed":
                    if restart_in_s is None:
                        raise self._give_up(spec, end, verdict.event, num_restarts + 1)
                    await first_of(stop, timeout_s=restart_in_s)
                    num_restarts += 1
            if stop.is_set():
                return False

    async def _run_once(
        self, spec: LaunchSpec, num_restarts: int, ask_to_stop: Callable[[], Awaitable[bool]]
    ) -> GroupEnd:
        self._silent_s, self._has_joined, self._has_finished = 0.0, False, False
        group = await Group.start(spec, self._spec_path, self._log_path)
        self._events.write(GroupStarted(attempt=num_restarts, num_ranks=spec.group.num_ranks, pid=group.pid))
        ended = asyncio.create_task(group.wait(), name="group")
        warnings = _RankWarnings(spec.warnings_path, self._events)
        spawning = asyncio.create_task(self._warn_of_spawning(group), name="spawning")
        try:
            hung = asyncio.create_task(self._wait_until_hung(group, warnings), name="hung")
            await first_of(ended, self._stop.requested, hung)
            is_to_stop = not ended.done() and not hung.done()
            were_starting = is_to_stop and not await ask_to_stop()
            if is_to_stop and not were_starting:
                while self._may_train_on() and not (ended.done() or hung.done()):
                    await first_of(ended, timeout_s=HANG_CHECK_INTERVAL_S)
                hung.cancel()
                await first_of(ended, self._stop.at_once, timeout_s=self._config.stop_grace_s)
            hung.cancel()
            ended_by_itself = ended.done()
            status = await group.kill()
            if ended_by_itself and spec.terminated_path.exists():
                # The status tells nothing then: a script that has stopped in order ends with 0, and torchrun with 1.
                status = 0 if self._stop.requested.is_set() else 128 + signal.SIGTERM
            fatal_signal = group.fatal_signal(status) if ended_by_itself else None
            tail = group.long_tail() if ended_by_itself else ""
            state = self._state_at_exit(spec)
            return GroupEnd(status, group.last_words(), fatal_signal, were_starting, tail, state)
        finally:
            spawning.cancel()
            await group.kill()
            await ended
            warnings.pass_on()
            if group.guard_was_killed:  # its processes are now children of this process
                await asyncio.to_thread(kill_descendants)

    def _may_train_on(self) -> bool:
        return self._stop.is_patient and self._has_trained and self._silent_s is not None

    async def _warn_of_spawning(self, group: Group) -> None:
        if self._config.num_ranks == 1 or self._config.program is None:
            return
        watch, has_warned = SpawnDetector(group.pid, self._config.num_ranks), False
        while not self._has_joined:
            if not has_warned and await asyncio.to_thread(watch.is_stuck, HANG_CHECK_INTERVAL_S):
                self._events.write(WorkerWarned(watch.warning))
                has_warned = True
            await asyncio.sleep(HANG_CHECK_INTERVAL_S)
        if has_warned:
            self._events.write(WarningWithdrawn(watch.warning))

    async def _wait_until_hung(self, group: Group, warnings: _RankWarnings) -> None:
        next_told_s = STALL_TOLD_S
        while True:
            await asyncio.sleep(HANG_CHECK_INTERVAL_S)
            await asyncio.to_thread(shorten_log, self._log_path)
            warnings.pass_on()
            if self._silent_s is None:
                continue
            # Not measured with a clock, which goes on while a job is suspended.
            self._silent_s += HANG_CHECK_INTERVAL_S
            if 0 < self._config.hang_timeout_s < self._silent_s:
                self._events.write(GroupHung(self._silent_s))
                return
            if self._silent_s >= next_told_s:
                self._events.write(GroupStalled(self._silent_s, group.last_words().rpartition("\n")[2]))
                next_told_s *= 2


async def first_of(*things: asyncio.Task[Any] | asyncio.Event, timeout_s: float | None = None) -> None:
    """Wait until a task is done, an event is set, or `timeout_s` is over. The tasks continue."""
    waits = [
        thing if isinstance(thing, asyncio.Task) else asyncio.create_task(thing.wait()) for thing in things
    ]
    try:
        await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait, thing in zip(waits, things, strict=True):
            if wait is not thing:
                wait.cancel()
