"""The state machine of a site's run. The run folder, the end of training and the supervisor all base their decisions on
it.

    NEW ── a step, or anything sent ──> BEGUN ── the last declared step ───────────────────────────> TRAINED
                                          └───── finish() or close(), unless a stop or an error came first ───┘

    TRAINED ── finish() is through, and no stop came first ──> FINISHED

A NEW run may still change its configuration. A TRAINED one has a result that no stop discards, and no error makes a
FINISHED one train again. A script that has trained has to call `finish` or `close`. `after_exit` decides what the node
does once the training ranks have exited. Nothing here does I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import Literal, NamedTuple, TypeAlias

from p2pcodistill.core.telemetry.records import CORE_EVENTS, Record

_MAX_EXCESS = 0.1
"""A script may miscount its steps by this share of them."""
_BINDING_EVENTS = ("frame-published", "part-published", "sum-served", "sum-taken", "state-saved")
"""Something has left the site, or is ready to. The last one sums up a long log, whose beginning may be gone."""


class RunState(Enum):
    """The states of a run; the module's docstring has their transitions."""

    NEW = auto()
    BEGUN = auto()
    TRAINED = auto()
    FINISHED = auto()


class LastAttempt(NamedTuple):
    """The `number` and `program` of the last `AttemptBegun`, and whether a signal to the node has ended that launch."""

    number: int
    program: str
    was_stopped: bool
    was_interrupted: bool = False
    """Whether Ctrl-C has ended it, which a user presses to correct something."""
    may_resume: bool = True
    """False if no launch in this run folder has kept a training checkpoint."""
    published_steps: Sequence[int] = ()
    """Those of the site's own checkpoints that the node still holds."""


Exit: TypeAlias = Literal["finished", "stopped", "unfinished", "failed", "failed late", "crashed"]
"""Only workers that have `crashed` are launched again."""


def is_new(log: Iterable[Record]) -> bool:
    """Whether the run with this `log` is still NEW."""
    return not any(
        record.get("event") in _BINDING_EVENTS
        or record.get("num_charged")  # of a privacy budget
        or (record.get("step") and CORE_EVENTS.is_training_record(record))
        for record in log
    )


def after_step(done_share: float | None, *, is_last: bool = False) -> RunState:
    """The state after this share of the planned length, if there is one. A plan that is far exceeded says nothing."""
    is_trained = is_last or (done_share is not None and 1 <= done_share <= 1 + _MAX_EXCESS)
    return RunState.TRAINED if is_trained else RunState.BEGUN


def after_loop(state: RunState, *, is_stopped: bool, has_failed: bool = False) -> RunState:
    """The state once the script calls `finish` or `close`. It may end its training whenever it likes."""
    if state in (RunState.TRAINED, RunState.FINISHED):
        return state
    return RunState.BEGUN if has_failed or is_stopped else RunState.TRAINED


def after_exit(state: RunState, status: int, *, is_stopped: bool, would_repeat: bool) -> Exit:
    """What it means that the workers have ended with this `status`. `would_repeat`: the library knows why they have
    failed, and only the user can change that."""
    if status != 0 and state is RunState.FINISHED and not is_stopped:
        return "failed late"
    if status != 0 and would_repeat:
        return "failed"
    if is_stopped:
        return "stopped"
    if status != 0:
        return "crashed"
    return "unfinished" if state in (RunState.NEW, RunState.BEGUN) else "finished"
