"""Decides what follows an exit of a site's training ranks (*workers*), and how it is logged. A real node and the simulator
both use this, and only differ in how they launch the workers, and in the words of their errors."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Literal, NamedTuple

from p2pcodistill.core.config.site import LaunchSpec
from p2pcodistill.core.node.workers.traceback_type import exception_in, library_error_in
from p2pcodistill.core.run_state import Exit, RunState, after_exit
from p2pcodistill.core.telemetry.node_events import GroupExited


class GroupEnd(NamedTuple):
    """How one launch of the workers ended. `signal`: the name of the one that killed a worker, unless the node sent it.
    `were_starting`: a stop was requested before they could receive it, so they were killed at once."""

    status: int
    last_words: str
    signal: str | None = None
    were_starting: bool = False
    long_tail: str = ""
    """Enough of their log to hold a traceback; empty if the node has killed them."""
    state: RunState = RunState.TRAINED
    """How far they have come."""

    @property
    def traceback(self) -> str:
        """The `long_tail`, if an exception may have ended the workers."""
        # A rank that fails may abort on its way out. Before any other signal, a traceback was only logged.
        return self.long_tail if self.status and self.signal in (None, "SIGABRT") else ""


class ExitVerdict(NamedTuple):
    """What an exit means, and the `event` that reports it. A crash is followed by a restart if that has `restart_in_s`."""

    outcome: Exit | Literal["begin again"]
    event: GroupExited
    why: str = ""
    """The reason for a failure, if the library knows it."""
    ends_attempt: bool = False
    """Whether the workers have asked that the next launch does without their training checkpoints."""


def signal_name(number: int) -> str | None:
    """Such as `SIGKILL`; None if no signal has this number."""
    return signal.Signals(number).name if number in {*signal.Signals} else None


def state_at_exit(spec: LaunchSpec, *, has_finished: bool, owes_join: bool = False) -> RunState:
    """How far the workers of this launch have come. A script `owes_join` if it has to call `join`, and has not."""
    if has_finished:
        return RunState.FINISHED
    if owes_join:
        return RunState.NEW
    return RunState.BEGUN if spec.unfinished_path.exists() else RunState.TRAINED


class ExitJudge:
    """Judges the exits of one site's workers, whose output is in `log_path`."""

    def __init__(self, log_path: Path) -> None:
        self._log_path = log_path
        self._last_reason: str | None = None  # for which they have begun again

    def judge(
        self, spec: LaunchSpec, end: GroupEnd, *, is_stopped: bool, restart_in_s: float | None
    ) -> ExitVerdict:
        """The verdict on the launch with this `spec`. `restart_in_s` is None if no further restart is allowed."""
        if end.status and spec.begin_again_path.exists():
            return self._begin_again(_text_of(spec.begin_again_path), end.status)
        status, exception, why = end.status, exception_in(end.traceback), _known_reason(spec, end)
        outcome = after_exit(end.state, status, is_stopped=is_stopped, would_repeat=why is not None)
        line = (why or end.last_words).rpartition("\n")[2]
        match outcome:
            case "failed":
                why = why or end.last_words  # the file is empty if the disk was full
                event = GroupExited(status, None, line, exception=exception)
            case "failed late":
                event = GroupExited(status, None, line, end.signal, exception=exception)
            case "unfinished":
                why = self._why_unfinished(end)
                event = GroupExited(0, None, why, is_unfinished=True)
            case "finished" | "stopped":
                event = GroupExited(status, None, were_starting=end.were_starting)
            case "crashed":
                line = "" if restart_in_s is None else line  # the error that follows quotes the log
                event = GroupExited(status, restart_in_s, line, end.signal, exception=exception)
        return ExitVerdict(outcome, event, why or "")

    def _begin_again(self, reason: str, status: int) -> ExitVerdict:
        is_repeated, self._last_reason = reason == self._last_reason, reason
        if is_repeated:  # a script has checkpoints of its own
            return ExitVerdict("failed", GroupExited(status, None), reason, ends_attempt=True)
        return ExitVerdict("begin again", GroupExited(0, None), ends_attempt=True)

    def _why_unfinished(self, end: GroupEnd) -> str:
        last_line = end.last_words.rpartition("\n")[2]
        said = f". The last line of {self._log_path}: {last_line}" if last_line else ""
        if end.state is RunState.NEW:
            return (
                "the script has exited, but never joined the exchange, so there is no result: let it call "
                f"p2pcodistill.join(model), and start it again{said}"
            )
        return (
            "the script has exited without finishing its training, so there is no result: correct it, and run the same "
            f"command again. After its last step, it has to call finish(), and no error may end its loop before that{said}"
        )


def _known_reason(spec: LaunchSpec, end: GroupEnd) -> str | None:
    """Why another launch would fail in the same way, if the library knows that."""
    if spec.error_path.exists():
        return _text_of(spec.error_path)
    return None if spec.machine_error_path.exists() else library_error_in(end.traceback)


def _text_of(path: Path) -> str:
    return path.read_text(encoding="utf-8").strip()
