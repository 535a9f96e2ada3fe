"""Bypasses a slow *origin* (the site that has published a checkpoint) by downloading from its other students, which fetch
the same checkpoints.

A student that measures the origin as slow notifies these peers (`Route`), and they reply with their own measurement.
Those that forward checkpoints, and deliver fast to this site, are its *helpers*. Downloading from them is a *detour*.

- If a helper receives the checkpoints fast, only this site's link is slow. It then sends the origin only a rare probe.
- If all helpers measure the origin as slow, its uplink is the bottleneck. They assign each chunk to one of them by
  rendezvous hashing, so that the origin sends it once. Every site computes the same hashes (*lots*), and only waits for a
  site with a lower one. So they cannot deadlock, even if their helpers differ.

Every other student announces every checkpoint to a site on a detour. With many students, that can cost as much as the
checkpoints, and a busy host's pause looks like a slow link. So the more a detour costs, the more downloads in a row have
to be slow first.

No peer has to be trusted: a site that falls behind what the origin would have delivered requests from the origin again.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Mapping

from blake3 import blake3

from p2pcodistill.core.gossip.codec import send
from p2pcodistill.core.gossip.events import Action
from p2pcodistill.core.gossip.fetching.delivery_time import RECOVERED_RATIO, DeliveryTime, find_slow
from p2pcodistill.core.gossip.fetching.plan import FrameDownload
from p2pcodistill.core.gossip.messages import Route

PROBE_INTERVAL_FRAMES = 16
"""For one in so many frames, one of the students on a detour lets the origin race the helpers, to notice its recovery.
A few chunks of each frame would not do: they never leave TCP's slow start, and so look slow on any link."""
MIN_PATIENCE_S = 2.0
MAX_PATIENCE_S = 30.0
"""A detour may fall behind by two chunks' time and the first of these, since helpers report chunks once a second."""
MAX_REST_FRAMES = 64
"""After each further detour in a row that fell behind, about twice as many frames take none, up to this many."""
_SIZE_DECAY = 0.75
_ANNOUNCEMENT_BYTES = 350
"""Of a frame of one chunk, with its signature and encryption."""
_MAX_TRIAL_FRAMES = 8
"""So many have to be slow in a row if the needless announcements of a frame would be as large as the frame."""


class SlowOriginBypass:
    """Chooses how `site` downloads the checkpoints of one `origin`. The caller updates `paces`, the delivery times of its
    connected peers."""

    def __init__(self, site: str, origin: str, paces: Mapping[str, DeliveryTime]) -> None:
        self._site = site
        self._origin = origin
        self._paces = paces
        self.slow: set[str] = set()
        """The slow ones among the origin and the fellows."""
        self.routes: dict[str, Route] = {}
        """What ready fellows have said."""
        self.share: int | None = None
        """The only chunks of the present download that are asked of slow sources; None without a detour."""
        self._told: dict[str, Route] = {}
        self._helpers: dict[str, Route] = {}  # from which the share follows
        self._frame_bytes = 0.0  # of the larger recent frames: a series ends with a tiny one
        self._reached_s = 0.0  # when the download should have been where it is
        self._is_overdue = False
        self._seems_slow = False
        self._num_slow_frames = 0  # in a row
        self._num_unprobed_frames = 0
        self._num_resting_frames = 0
        self._next_rest_frames = 1

    @property
    def dependants(self) -> list[str]:
        """The fellows that find the origin slow."""
        return [peer for peer, route in self.routes.items() if route.is_slow]

    @property
    def _is_wanted(self) -> bool:
        return self._origin in self.slow and not self._num_resting_frames

    def may_take_over(self, peer: str) -> bool:
        """Whether `peer` may be asked for what a slow source still owes. A fellow must have offered to pass frames on."""
        return peer == self._origin or (peer in self.routes and self.routes[peer].passes_on)

    def close(self, peer: str) -> None:
        """The session with `peer` is over."""
        self.routes.pop(peer, None)
        self._told.pop(peer, None)

    def begin(self, download: FrameDownload) -> None:
        """The next frame is about to be fetched."""
        self._num_slow_frames = self._num_slow_frames + 1 if self._seems_slow else 0
        self._num_resting_frames = max(0, self._num_resting_frames - 1)
        if self._is_overdue:
            self._num_resting_frames = self._next_rest_frames - 1
            self._next_rest_frames = min(2 * self._next_rest_frames, MAX_REST_FRAMES)
        elif self.share is not None:
            self._next_rest_frames = max(1, self._next_rest_frames // 2)
        self._frame_bytes = max(download.frame.signed.num_bytes, _SIZE_DECAY * self._frame_bytes)
        self._is_overdue = False
        self._helpers = {}
        self.share = None

    def receive(self, download: FrameDownload, now_s: float) -> None:
        """A new chunk has arrived, from anybody."""
        if self.share is not None and self._origin in self._paces:
            self._reached_s = min(now_s, self._reached_s + self._chunk_s(download, now_s) / RECOVERED_RATIO)

    def review(self, download: FrameDownload | None, fellows: Collection[str], now_s: float) -> None:
        """Decide anew who is `slow`, and on the `share` of the download."""
        paces = {peer: self._paces[peer] for peer in (self._origin, *fellows) if peer in self._paces}
        was_slow = self._origin in self.slow
        self.slow = find_slow(paces, self._frame_bytes, self.slow, now_s)
        self._seems_slow = self._origin in self.slow
        if self._seems_slow and not was_slow and self._is_on_trial(len(fellows), now_s):
            self.slow.remove(self._origin)
        if download is None or not download.wanted:
            return
        helpers = self._find_helpers()
        if self.share is None or not helpers or self._paces[self._origin].is_busy:
            self._reached_s = now_s
        elif download.wanted & ~self.share:
            patience_s = min(MIN_PATIENCE_S + 2 * self._chunk_s(download, now_s), MAX_PATIENCE_S)
            self._is_overdue = now_s - self._reached_s > patience_s
        if self._is_overdue or not helpers:
            self.share = None
        elif helpers != self._helpers:
            self.share = self._choose_share(download, helpers)
        self._helpers = helpers

    def tell(self, peers: Collection[str], *, passes_on: bool) -> list[Action]:
        """The news for these fellows, and for the origin if it is among them. While nobody is slow, there is none."""
        actions: list[Action] = []
        for peer in peers:
            is_slow = self._is_wanted and (peer != self._origin or bool(self._find_helpers()))
            if is_slow or peer in self.routes or peer in self._told:
                route = Route(self._origin, is_slow, passes_on and self._origin in self._paces)
                if route != self._told.get(peer):
                    self._told[peer] = route
                    actions.append(send(peer, route))
        return actions

    def _is_on_trial(self, num_fellows: int, now_s: float) -> bool:
        """Whether it is too early to act on an origin that seems slow."""
        cost_ratio = min(1.0, (num_fellows - 1) * _ANNOUNCEMENT_BYTES / self._frame_bytes)
        frame_s = self._paces[self._origin].duration_s(self._frame_bytes, now_s) or 0.0
        return self._num_slow_frames < int(cost_ratio * _MAX_TRIAL_FRAMES) and frame_s < MAX_PATIENCE_S

    def _find_helpers(self) -> dict[str, Route]:
        if not self._is_wanted:
            return {}
        return {
            peer: route for peer, route in self.routes.items() if route.passes_on and peer not in self.slow
        }

    def _choose_share(self, download: FrameDownload, helpers: Mapping[str, Route]) -> int:
        if all(route.is_slow for route in helpers.values()):
            lots = zip(*(_draw_lots(name, download) for name in (self._site, *helpers)), strict=True)
            return sum(1 << index for index, of_chunk in enumerate(lots) if of_chunk[0] == min(of_chunk))
        if self.share is not None or download.frame.signed.num_bytes < self._frame_bytes / 2:
            return 0  # a frame has one probe at most, and a tiny one would show nothing
        self._num_unprobed_frames += 1
        if self._num_unprobed_frames < PROBE_INTERVAL_FRAMES * (1 + len(self.dependants)):
            return 0
        self._num_unprobed_frames = 0
        self._paces[self._origin].outdate()
        return download.all_chunks

    def _chunk_s(self, download: FrameDownload, now_s: float) -> float:
        """How long the origin would take for a chunk."""
        num_bytes = download.frame.signed.manifest.chunk_range(0)[1]
        return self._paces[self._origin].duration_s(num_bytes, now_s) or 0.0


def _draw_lots(member: str, download: FrameDownload) -> tuple[int, ...]:
    """A number for each chunk, as in rendezvous hashing."""
    hashed = blake3(f"{download.frame_id}{member}".encode()).digest(4 * download.num_chunks)
    return struct.unpack(f">{download.num_chunks}I", hashed)
