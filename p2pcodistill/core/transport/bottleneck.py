"""Diagnoses what limits the uploads to one peer, from the states of its TCP connections. It does no I/O: time is passed
in."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from enum import StrEnum
from statistics import fmean, median, mode

from p2pcodistill.core.transport.tcp import TcpState

LONG_ROUND_TRIP_S = 0.01
"""On a shorter link, one connection carries as much as one thread can encrypt."""
_MIN_PERIOD_S = 0.5
_PERIOD_ROUND_TRIPS = 5
_MIN_SAMPLES = 4
_NUM_PERIODS = 5
_MIN_LOSSY_PERIODS = 3
"""A single burst that overflows a queue can be resent in two periods."""
_QUEUED_FACTOR = 1.15
"""Round trips that are this much longer than the shortest show a queue in front of a full link."""
_WAITING_SHARE = 0.3
_FULL_SHARE = 0.6
"""Linux only takes more for a send buffer once a third of it is free."""


class Bottleneck(StrEnum):
    """What limits an upload. The values are written to the event log. The node determines the last four without TCP
    statistics."""

    LINK = "link"
    CONGESTION_CONTROL = "congestion-control"
    """TCP holds data back although the link has room: after losses, or in its slow start."""
    SEND_BUFFER = "send-buffer"
    RECEIVE_BUFFER = "receive-buffer"
    HOSTS = "hosts"
    """TCP sends all that it is given."""
    OPEN_FILES = "open-files"
    """More streams would help, but open files or a site's `max_streams` forbid them."""
    WINDOW = "window"
    CAP = "cap"
    RELAY = "relay"


class BottleneckFinder:
    """Classifies each period of a few round trips in which bulk data was continuously in flight.

    The first period does not count: the buffers of a new connection are still growing.
    """

    def __init__(self) -> None:
        self._samples: list[Sequence[TcpState]] = []
        self._begun_s = 0.0
        self._is_warm = False
        self._num_lossy_periods = 0
        self._found: deque[Bottleneck] = deque(maxlen=_NUM_PERIODS)

    @property
    def usual(self) -> Bottleneck | None:
        """The most frequent finding of the last periods; None if no transfer has lasted long enough."""
        return mode(reversed(self._found)) if self._found else None

    @property
    def has_random_losses(self) -> bool:
        """Whether packets are lost again and again, although the link is never full."""
        return self._num_lossy_periods >= _MIN_LOSSY_PERIODS

    def pause(self) -> None:
        """Nothing is under way."""
        self._samples.clear()

    def observe(self, states: Sequence[TcpState], now_s: float) -> None:
        """Add the state of each connection, always of the same ones."""
        if not self._samples:
            self._begun_s = now_s
        self._samples.append(states)
        period_s = now_s - self._begun_s
        min_period_s = max(_MIN_PERIOD_S, _PERIOD_ROUND_TRIPS * states[0].min_round_trip_us / 1e6)
        if period_s < min_period_s or len(self._samples) < _MIN_SAMPLES:
            return
        if self._is_warm:
            self._found.append(_judge(self._samples, period_s))
            if self._found[-1] is Bottleneck.LINK:
                self._num_lossy_periods = 0
            elif states[0].num_retransmits > self._samples[0][0].num_retransmits:
                self._num_lossy_periods += 1
        self._is_warm = True
        self._samples.clear()


def _lacks_send_buffer(state: TcpState) -> bool:
    """Whether the buffer is full of data that has been sent, and awaits its acknowledgement."""
    return state.num_buffered_bytes - state.num_unsent_bytes > _FULL_SHARE * state.send_buffer_bytes


def _judge(samples: Sequence[Sequence[TcpState]], period_s: float) -> Bottleneck:
    states = [state for sample in samples for state in sample]
    shortest_us = min(state.min_round_trip_us for state in states)
    is_long = shortest_us >= 1e6 * LONG_ROUND_TRIP_S
    if is_long and median(state.round_trip_us for state in states) > _QUEUED_FACTOR * shortest_us:
        return Bottleneck.LINK
    ends = zip(samples[0], samples[-1], strict=True)
    waited_us = fmean(new.receive_buffer_wait_us - old.receive_buffer_wait_us for old, new in ends)
    if waited_us > _WAITING_SHARE * 1e6 * period_s:
        # On a short link, any buffer is large enough: the peer does not empty it.
        return Bottleneck.RECEIVE_BUFFER if is_long else Bottleneck.HOSTS
    if is_long and fmean(map(_lacks_send_buffer, states)) > _WAITING_SHARE:
        return Bottleneck.SEND_BUFFER
    if fmean(any(state.num_unsent_bytes for state in sample) for sample in samples) < _WAITING_SHARE:
        return Bottleneck.HOSTS
    if is_long and states[-1].is_loss_based:
        return Bottleneck.CONGESTION_CONTROL
    return Bottleneck.LINK
