"""Derives from a site's state whether it is blocked, and how fast it trains, at a given time. `status`, the live view,
`/metrics` and the *cards* (the status messages that members send each other) all use these functions, so they agree."""

from __future__ import annotations

import math
from dataclasses import dataclass

from p2pcodistill.core.telemetry.state.site import WAITING_MEMORY_S, CoreState
from p2pcodistill.core.telemetry.state.waits import Wait

BLOCKED_AFTER_S = 3.0
"""Sites that keep pace wait for a moment at many exchanges. Their measured speed includes these waits, and remains valid."""
_MAY_WAIT = frozenset({"starting", "joining", "training", "evaluating", "averaging"})


@dataclass(frozen=True, slots=True)
class Throughput:
    """A site's training speed, remaining time, and fraction of time spent waiting. A field is None if it is unknown. Only
    a site that is making steps has a speed and a remaining time."""

    waiting_share: float | None = None
    """The fraction of about the last half hour in which training was paused for exchanges or for other sites."""
    steps_per_s: float | None = None
    tokens_per_s: float | None = None
    time_left_s: float | None = None


def current_wait(state: CoreState) -> Wait | None:
    """The wait for other sites that is in progress, however short it is."""
    return state.open_wait if state.state in _MAY_WAIT else None


def blocking_wait(state: CoreState, now_s: float | None = None) -> Wait | None:
    """The `current_wait`, if it has lasted `BLOCKED_AFTER_S` at the Unix time `now_s`; by default, at the last event."""
    wait = current_wait(state)
    return wait if wait and wait.waited_s(now_s or state.time_s) >= BLOCKED_AFTER_S else None


def throughput_of(state: CoreState, now_s: float | None = None) -> Throughput:
    """The site's throughput at the Unix time `now_s`; by default, at its last event."""
    now_s = now_s or state.time_s
    wait = blocking_wait(state, now_s)
    share = None
    if state.recent_s and state.neighbours:
        # The ranks only report a wait with their next step.
        unreported_s = max(0.0, now_s - max(wait.since_s, state.stepped_s)) if wait else 0.0
        kept = math.exp(-unreported_s / WAITING_MEMORY_S)
        share = (kept * state.recent_waiting_s + unreported_s) / (kept * state.recent_s + unreported_s)
    if wait or state.stalled or state.state != "training":
        return Throughput(share)
    return Throughput(share, state.steps_per_s, state.tokens_per_s, state.time_left_s)
