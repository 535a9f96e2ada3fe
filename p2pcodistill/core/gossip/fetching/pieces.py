"""Tracks the requests for pieces of a large object that a service of the node downloads, such as a sum or a checkpoint's
files.

They have the same flow control as checkpoint chunks. The service chooses the peer, sends the requests, and verifies what
arrives.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from p2pcodistill.core.gossip.fetching.window import FlowControlWindow
from p2pcodistill.core.gossip.protocol import DEFAULT_STALL_TIMEOUT_S, DEFAULT_WINDOW_BYTES

PIECE_BYTES = 256 << 10


def piece_bytes(num_body_bytes: int, index: int) -> int:
    """The size of one piece of a body; 0 beyond its end."""
    return max(0, min(PIECE_BYTES, num_body_bytes - index * PIECE_BYTES))


class PieceRequests:
    """The outstanding requests to each peer. Pieces may arrive in any order."""

    def __init__(self) -> None:
        self._windows: defaultdict[str, FlowControlWindow] = defaultdict(
            lambda: FlowControlWindow(
                window_bytes=DEFAULT_WINDOW_BYTES, stall_timeout_s=DEFAULT_STALL_TIMEOUT_S
            )
        )

    def ask(
        self, peer: str, body_id: str, num_body_bytes: int, missing: Iterable[int], now_s: float
    ) -> list[int]:
        """Those of the `missing` pieces for which to ask `peer` now. They then count as under way."""
        window = self._windows[peer]
        window.rest()
        indices = []
        for index in missing:
            if window.is_asked(body_id, index):
                continue
            num_bytes = piece_bytes(num_body_bytes, index)
            if num_bytes > window.credit_bytes:
                break
            window.ask(body_id, index, num_bytes, now_s)
            indices.append(index)
        return indices

    def receive(self, peer: str, body_id: str, index: int, now_s: float) -> bool:
        """A piece has arrived. Returns whether it was under way."""
        return self._windows[peer].receive(body_id, index, now_s)

    def cancel(self, peer: str, body_id: str | None = None) -> None:
        """Wait no longer for what `peer` was asked for, of one body or of all."""
        self._windows[peer].void(body_id)

    def cancel_stalled(self, now_s: float) -> list[str]:
        """Wait no longer for the peers that have been silent for too long, and return them."""
        stalled = [peer for peer, window in self._windows.items() if window.is_stalled(now_s)]
        for peer in stalled:
            self._windows[peer].stall(now_s)
            self.cancel(peer)
        return stalled
