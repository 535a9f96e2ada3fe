"""Moving frames chunk by chunk: what this site asks of which peer (`Transfers`), and what peers may ask of it (`Serving`).

One frame per origin is fetched at a time, the head of its plan, chunk by chunk from the peers that are known to hold it.

Each chunk is asked of one peer that holds it. Other students are asked before the origin, which would otherwise have to send
every frame to each of them. While others are fetching the frame too, the origin is asked for a share of it and for what
nobody else holds, and it helps out when the others are busy. No peer is asked for a chunk if that would take far longer than
getting all the rest from the origin. A peer that let a request stall, or is suspect, is only asked for what nobody else has.

After an event, only what it has changed is worked out again: most events change nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from p2pcodistill.checkpoint.chain import MAX_CHAIN_FRAMES, worth_keeping
from p2pcodistill.checkpoint.manifest import Manifest, SignedManifest, Version
from p2pcodistill.errors import ChecksumError, MalformedError, UnaskedError
from p2pcodistill.gossip.codec import send
from p2pcodistill.gossip.events import (
    AbandonFrame,
    Action,
    BeginFetch,
    CompleteFrame,
    Report,
    ServeChunk,
    StoreChunk,
)
from p2pcodistill.gossip.messages import MAX_WANT_INDICES, CatchUp, Chunk, Gone, Have, Want
from p2pcodistill.gossip.origins import MAX_PLAN_MANIFEST_BYTES, Download, Plan
from p2pcodistill.telemetry import node_events
from p2pcodistill.transport.bandwidth import LinkEstimate

FASTER_FACTOR = 4.0
"""An origin whose link is this many times as fast as those of all others together is not held back to spare it."""
OUTRUN_FACTOR = 2.0
"""To spare the origin's link, a chunk from a peer may take this many times as long as all the rest would from the origin."""
MAX_PATIENCE_FACTOR = 32
"""Each stall in a row doubles the time until the next is declared, up to this many stall timeouts."""
SLOW_FACTOR = 12
"""A peer that let a request stall is slow for this many stall timeouts, unless it sends something it was asked for."""
DRAG_FACTOR = 3
"""What is under way for more stall timeouts than this is asked of somebody else, once nothing else is left to fetch."""
MIN_WINDOW_CHUNKS = 2
"""One arrives while the request for the next one travels."""
FIRST_WINDOW_BYTES = 512 << 10
"""The smallest window until this much has arrived: the first chunks only show how few of them were asked for."""
READER_GRACE_S = 3600.0
"""How long a frame is kept for a reader whose session has closed: it may have been fetching for hours, and resumes after an
outage."""
READER_IDLE_S = 1800.0
"""How long it is kept for a connected reader that asks for nothing: it has what it wanted, or has given it up."""
_PRODUCTS = 2.25
"""Bandwidth-delay products in a window: more is asked for while at least one of them is under way."""
_PROBE_PRODUCTS = 0.75
_PROBE_INTERVAL_S = 30.0
_MIN_PROBE_INTERVAL_ROUND_TRIPS = 40
_EARLY_PROBE_S = 5.0


@dataclass(slots=True)
class _Asked:
    """A chunk under way. When it was asked for, `num_delivered_bytes` had arrived, the last of them at `delivered_s` (or, if
    nothing was under way, at that same moment). `of_probe`: it was asked for while the window was small."""

    num_bytes: int
    asked_s: float
    num_delivered_bytes: int
    delivered_s: float
    of_probe: bool


class Window:
    """What one peer has been asked for in this session and has not sent: at most `window_bytes`, less on a thinner link.

    Credit is counted in bytes: at most a window's worth is asked of a peer and not yet received, so that nothing queues up
    anywhere. The window follows what the link shows. Each chunk shows how much arrived between the request for it and the
    chunk itself, which gives the rate at which the link delivers, and how long that took, which gives its round trip. Their
    product is what the link itself holds. A little more than twice that keeps the link full while the next request travels,
    with little waiting in front of it. So the window of a long, fat link grows with every round trip until the link is
    full, and that of a thin one stays at two chunks.

    Whatever waits in front of the link lengthens the round trips that are seen, and each would make the next look longer.
    So now and then the window is made smaller for one round trip, which then shows what the link is like without a queue.
    """

    def __init__(
        self,
        *,
        window_bytes: int,
        stall_timeout_s: float,
        link: LinkEstimate | None = None,
        num_late_bytes: int = 0,
    ) -> None:
        """`link` is what earlier sessions with the peer showed, `num_late_bytes` what one on this connection left over."""
        self.patience_s = stall_timeout_s
        """How long the peer may stay silent. It follows what the link shows: asking a slow peer again too early would only
        add to its queue."""
        self._stall_timeout_s = stall_timeout_s
        self._max_bytes = window_bytes
        self._asked: dict[tuple[str, int], _Asked] = {}
        self.num_asked_bytes = 0
        self._num_delivered_bytes = 0
        self._delivered_s = 0.0
        self._max_chunk_bytes = 0
        self._progress_s: float | None = None
        self._deadline_from_s = 0.0
        self._slow_until_s = float("-inf")
        self.link = link or LinkEstimate()
        """What is known of the link."""
        self.num_late_bytes = num_late_bytes
        """What was given up and may still arrive, because the peer may already have sent it."""
        self.is_suspect = False
        """Whether the peer has fallen silent altogether."""
        self._is_probing = False
        self._probed_s: float | None = None

    @property
    def window_bytes(self) -> int:
        """How much may be under way now."""
        product_bytes = self.link.product_bytes
        if self._is_probing:
            window_bytes = max(self._max_chunk_bytes, round(_PROBE_PRODUCTS * product_bytes))
        else:
            window_bytes = max(MIN_WINDOW_CHUNKS * self._max_chunk_bytes, round(_PRODUCTS * product_bytes))
        if self._num_delivered_bytes < FIRST_WINDOW_BYTES:
            window_bytes = max(window_bytes, FIRST_WINDOW_BYTES)
        return min(window_bytes, self._max_bytes)

    @property
    def credit_bytes(self) -> int:
        """How much more may be asked for. With nothing under way, it is enough for any chunk: its size is yet to be seen."""
        if not self._asked:
            return self._max_bytes
        return self.window_bytes - self.num_asked_bytes

    @property
    def is_low(self) -> bool:
        """Whether it is time to ask for more: at least half the window is free, so that requests are few and large."""
        return not self._asked or 2 * self.num_asked_bytes <= self.window_bytes

    def ask(self, frame_id: str, index: int, num_bytes: int, now_s: float) -> None:
        """Spend credit on a chunk. There must be enough of it."""
        assert num_bytes <= self.credit_bytes
        if self._progress_s is None:
            self._progress_s = self._deadline_from_s = now_s
        if not self._asked:
            self._delivered_s = now_s
        asked = _Asked(num_bytes, now_s, self._num_delivered_bytes, self._delivered_s, self._is_probing)
        self._asked[frame_id, index] = asked
        self.num_asked_bytes += num_bytes
        self._max_chunk_bytes = max(self._max_chunk_bytes, num_bytes)

    def receive(self, frame_id: str, index: int, now_s: float) -> bool:
        """A chunk arrived: its credit returns, and the deadline moves. False, with no effect, if it was not asked for."""
        asked = self._asked.pop((frame_id, index), None)
        if asked is None:
            return False
        self._slow_until_s = float("-inf")
        if self._progress_s is not None:
            self.patience_s = max(self._stall_timeout_s, 2 * (now_s - self._progress_s))
            self._progress_s = self._deadline_from_s = now_s
        self.num_asked_bytes -= asked.num_bytes
        self._num_delivered_bytes += asked.num_bytes
        num_bytes = self._num_delivered_bytes - asked.num_delivered_bytes
        self.link.observe(now_s - asked.asked_s, num_bytes, now_s - asked.delivered_s, now_s)
        self._delivered_s = now_s
        self._probe(asked, now_s)
        return True

    def is_stalled(self, now_s: float) -> bool:
        """Whether something is under way and nothing has arrived for too long."""
        return bool(self._asked) and now_s - self._deadline_from_s >= self.patience_s

    def is_dragging(self, now_s: float) -> bool:
        """Whether something has been under way for too long, whatever else has arrived meanwhile."""
        oldest = next(iter(self._asked.values()), None)
        return oldest is not None and now_s - oldest.asked_s >= DRAG_FACTOR * self._stall_timeout_s

    def is_slow(self, now_s: float) -> bool:
        """Whether the peer recently let a request stall, and has since sent nothing that it was asked for."""
        return now_s < self._slow_until_s

    def stall(self, now_s: float, *, is_only_source: bool = True) -> None:
        """Give up what is under way (see `void`) and, if nobody else has it, be more patient next time."""
        if is_only_source:
            longest_s = MAX_PATIENCE_FACTOR * self._stall_timeout_s
            self.patience_s = max(self.patience_s, min(2 * self.patience_s, longest_s))
        self._deadline_from_s = now_s
        self._slow_until_s = now_s + SLOW_FACTOR * self._stall_timeout_s

    def void(self, frame_id: str | None = None) -> list[tuple[str, int]]:
        """Forget what is under way, of one frame or of all, so that its credit returns. Returns the (frame, index) pairs in
        the order in which they were asked for."""
        voided = [key for key in self._asked if frame_id in (None, key[0])]
        for key in voided:
            num_bytes = self._asked.pop(key).num_bytes
            self.num_asked_bytes -= num_bytes
            self.num_late_bytes += num_bytes
        return voided

    def take_late(self, num_bytes: int) -> bool:
        """Whether a chunk that is not under way may be the answer to a void request. Each request is answered once.

        Bytes are counted rather than chunks remembered: that takes no memory however long a peer stalls, and a chunk that
        was asked for has the size that its manifest says.
        """
        num_bytes = max(num_bytes, 1)  # nobody ever asks for an empty chunk
        if num_bytes > self.num_late_bytes:
            return False
        self.num_late_bytes -= num_bytes
        return True

    def rest(self) -> None:
        """Nothing more is to be asked for now; with nothing under way there is no deadline."""
        if not self._asked:
            self._progress_s = None

    def _probe(self, arrived: _Asked, now_s: float) -> None:
        """Make the window small when the interval is over, and large again once a chunk asked for since then arrives."""
        if self._probed_s is None:
            self._probed_s = now_s
        elif self._is_probing and arrived.of_probe:
            self._is_probing = False
            self._probed_s = now_s
            self.link.forget_rtt()
        elif not self._is_probing:
            least_s = _MIN_PROBE_INTERVAL_ROUND_TRIPS * (self.link.round_trip_s or 0.0)
            due_s = _EARLY_PROBE_S if self.link.is_longer else max(_PROBE_INTERVAL_S, least_s)
            self._is_probing = now_s - self._probed_s >= due_s


class Transfers:
    """All downloads of one site, and its credit with every ready peer.

    After every change, `next_actions` says what follows from it.
    """

    def __init__(
        self, site: str, held: Mapping[str, Version], *, window_bytes: int, stall_timeout_s: float
    ) -> None:
        """`held` maps each origin to the version that its chain in the store leads to."""
        self._site, self._window_bytes, self._stall_timeout_s = site, window_bytes, stall_timeout_s
        self.downloads: dict[str, Download] = {}
        """Those under way, by frame."""
        self.links: dict[str, LinkEstimate] = {}
        """What downloads and pings have shown of the links with peers."""
        self.fellows: dict[str, dict[str, None]] = {}
        """By origin: the ready peers that fetch its frames too, and with which they are shared. `Sharing` keeps this."""
        self._windows: dict[str, Window] = {}  # of the ready peers
        self._late_bytes: dict[str, int] = {}  # what peers that are not ready may still send
        self._plans = {origin: Plan(version) for origin, version in held.items()}
        # What has changed since the last `next_actions`: plans, downloads that may be asked for, and credit.
        self._moved: dict[str, None] = {}
        self._hungry: dict[str, None] = {}
        self._eager: dict[str, None] = {}
        self._is_low: dict[str, bool] = {}  # of each window, before this round of requests

    # --- sessions ----------------------------------------------------------------------------------------------------

    def open(self, peer: str) -> None:
        """`peer` became ready."""
        link = self.links.setdefault(peer, LinkEstimate())
        self._windows[peer] = Window(
            window_bytes=self._window_bytes,
            stall_timeout_s=self._stall_timeout_s,
            link=link,
            num_late_bytes=self._late_bytes.pop(peer, 0),
        )
        self._eager[peer] = None
        if peer in self._plans:
            self._plans[peer].stop_waiting()  # who was asked instead may itself have to ask the origin
            self._moved[peer] = None

    def close(self, peer: str) -> None:
        """`peer` is no longer ready: what was under way from it is void."""
        window = self._windows.pop(peer, None)
        if window is None:
            return
        self._want_again(peer, window.void())
        for download in self.downloads.values():
            download.late_of.pop(peer, None)
        self._late_bytes[peer] = window.num_late_bytes
        for origin, plan in self._plans.items():
            if peer == origin or peer in plan.holders or peer in plan.late:
                for frame in plan.frames:
                    source = frame.sources.get(peer)
                    if source is not None and source.held is not None:  # it may lose chunks meanwhile
                        source.held, source.is_stale = 0, True
                plan.close(peer, is_origin=peer == origin)
                self._moved[origin] = None

    def reconnect(self, peer: str) -> None:
        """`peer`, which is not ready, has a new connection: nothing that was sent on another one will arrive."""
        self._late_bytes.pop(peer, None)

    def suspect(self, peer: str, *, is_suspect: bool) -> None:
        """`peer` has fallen silent, or was heard again: suspects are asked last."""
        self._windows[peer].is_suspect = is_suspect

    # --- plans -------------------------------------------------------------------------------------------------------

    def announce(self, peer: str, signed: SignedManifest, *, has_all: bool = True) -> None:
        """`peer` holds the newest frame of its origin, or a part of it."""
        origin = signed.manifest.origin
        plan = self.plan(origin)
        is_changed = plan.announce(peer, signed, has_all=has_all)
        if peer != origin and peer not in plan.holders:
            plan.holders[peer] = None
            is_changed = True
        if is_changed or plan.is_path_due:
            self._moved[origin] = None

    def have(self, peer: str, have: Have) -> SignedManifest | None:
        """`peer` holds these chunks of a frame. Returns the frame's manifest if it holds all of them, else None.

        Raises MalformedError for chunks that the frame does not have.
        """
        download = self.downloads.get(have.frame_id)
        found = (plan.find(have.frame_id) for plan in self._plans.values())
        frame = download.frame if download else next((frame for frame in found if frame is not None), None)
        if frame is None:
            return None
        manifest = frame.signed.manifest
        if have.chunks >> manifest.num_chunks:
            raise MalformedError(f"{peer} claims to hold chunks that a frame does not have")
        has_all = have.chunks + 1 == 1 << manifest.num_chunks
        frame.add(peer, has_all=has_all)
        source = frame.sources[peer]
        if source.held is not None:
            source.held |= have.chunks
        self.plan(manifest.origin).holders[peer] = None
        self._hungry[have.frame_id] = None
        return frame.signed if has_all else None

    def asked(self, peer: str, origin: str) -> CatchUp | None:
        """The request for a path of `origin` that `peer` has not answered yet."""
        plan = self._plans.get(origin)
        if plan is None:
            return None
        return plan.asked if plan.asked and plan.asked_of == peer else plan.late.get(peer)

    def follow(self, peer: str, path: Sequence[SignedManifest], *, has_all: bool = True) -> None:
        """`peer` answered the request with a path, which has been verified."""
        origin = path[0].manifest.origin
        self.plan(origin).follow(peer, path, has_all=has_all)
        self._moved[origin] = None

    def forgo(self, peer: str, origin: str, *, is_needed: bool = False) -> None:
        """No path will come of the request to `peer`, if there was one: its answer was refused, or (`is_needed`) it has none
        and another peer has to be asked."""
        plan = self._plans.get(origin)
        if plan is None:
            return
        plan.late.pop(peer, None)
        if plan.asked_of == peer:
            plan.forgo(is_needed=is_needed)
        if is_needed:
            plan.holders.pop(peer, None)
        self._moved[origin] = None

    def stop_waiting(self, origin: str) -> None:
        """The peer that was asked for a path of `origin` has taken too long. Its answer is still welcome."""
        self.plan(origin).stop_waiting()
        self._moved[origin] = None

    def break_chain(self, origin: str) -> bool:
        """The ranks could not apply what the store holds of `origin`. Returns whether it held anything."""
        plan = self.plan(origin)
        was_held = plan.held is not None
        plan.break_chain()
        self._moved[origin] = None
        return was_held

    def disown(self, origin: str) -> None:
        """`origin`, of which nothing is being fetched, has new keys: forget what was planned or held."""
        self._plans[origin] = Plan(None)

    def relay(self, origin: str, held: Version | None) -> None:
        """Fetch the frames of `origin` for somebody who claims to hold `held`."""
        before = self._plans.get(origin)  # from an earlier relay: requests made then may still be answered
        self._plans[origin] = Plan(held, is_for_others=True)
        if before is not None:
            self._plans[origin].late.update(before.late)

    def relay_path(self, origin: str, request: CatchUp) -> None:
        """Ask `origin` for a path that somebody else needs, and fetch its frames."""
        self.plan(origin).need_path_for(request)
        self._moved[origin] = None

    def drop(self, origin: str) -> list[Action]:
        """Frames of `origin` are not wanted any more, or not for now: give up what is being fetched."""
        plan = self._plans.pop(origin, None)
        self._moved.pop(origin, None)
        if plan is None:
            return []
        plan.stop_waiting()  # but the peer that was asked will answer
        self._plans[origin] = Plan(plan.held)
        self._plans[origin].late.update(plan.late)
        if plan.download is None:
            return []
        self._end(plan.download)
        return [AbandonFrame(plan.download.frame_id)]

    def forget(self, origin: str) -> list[Action]:
        """This site has nothing more to do with `origin`."""
        actions = self.drop(origin)
        if origin in self._plans and not self._plans[origin].late:
            del self._plans[origin]
        return actions

    def plan(self, origin: str) -> Plan:
        """The plan for one origin."""
        plan = self._plans.get(origin)
        if plan is None:
            plan = self._plans[origin] = Plan(None)
        return plan

    # --- downloads ---------------------------------------------------------------------------------------------------

    def begin(self, frame_id: str, present: Collection[int]) -> None:
        """The store is ready for a frame, and already holds the chunks `present` of it."""
        download = self.downloads.get(frame_id)
        if download is not None and not download.is_begun:
            download.begin(present)
            self._moved[download.origin] = None

    def receive(self, peer: str, chunk: Chunk, now_s: float) -> list[Action]:
        """A ready peer sent a chunk. Raises UnaskedError if it was never asked for it."""
        window = self._windows[peer]
        was_asked = window.receive(chunk.frame_id, chunk.index, now_s)
        if not was_asked and not window.take_late(len(chunk.data)):
            raise UnaskedError(f"{peer} sent a chunk of {len(chunk.data)} bytes that it was not asked for")
        self._eager[peer] = None
        download = self.downloads.get(chunk.frame_id)
        if download is None or not download.is_begun:
            return []  # the late answer to a request that is void
        try:
            is_new = download.accept(chunk)
        except (MalformedError, ChecksumError) as error:
            if was_asked:
                download.want_again(chunk.index, peer)
            source = download.frame.sources.get(peer)
            if source is not None:  # otherwise nobody asked it
                source.num_bad_chunks += 1
                if not source.is_usable:
                    self._want_again(peer, window.void(chunk.frame_id))
            self._moved[download.origin] = None
            return [Report(node_events.Refused(peer, error.reason, f"{peer} sent a wrong chunk: {error}"))]
        if is_new and peer == download.origin:
            download.num_of_origin += 1
        if download.is_full:
            self._moved[download.origin] = None
        return [StoreChunk(chunk.frame_id, chunk.index, chunk.data)] if is_new else []

    def lose_source(self, peer: str, frame_id: str) -> None:
        """`peer` no longer holds this frame."""
        for origin, plan in self._plans.items():
            frame = plan.find(frame_id)
            if frame is not None:
                frame.lose(peer)
                self._moved[origin] = None
        self._want_again(peer, self._windows[peer].void(frame_id))

    def store(self, frame_id: str, held: Version | None) -> Download | None:
        """A frame is complete in the store, whose chain of its origin now leads to `held`.

        Returns its download, which is over, or None if it had been given up.
        """
        download = self.downloads.get(frame_id)
        if download is None or not download.is_completing:
            return None
        plan = self._plans[download.origin]
        plan.download = None
        del self.downloads[frame_id]
        download.leads_further = plan.store(frame_id, download.frame.version, held)
        self._moved[download.origin] = None
        return download

    def give_up(self, frame_id: str) -> Download | None:
        """The store does not accept a frame. Returns its download, which is over."""
        download = self.downloads.get(frame_id)
        if download is not None:
            plan = self._plans[download.origin]
            if download.frame is plan.head:
                plan.refuse_head()
            plan.download = None
            self._end(download)
            self._moved[download.origin] = None
        return download

    def tick(self, now_s: float) -> None:
        """Time has passed: requests to silent peers are void."""
        for peer, window in self._windows.items() if self.downloads else ():
            if window.is_stalled(now_s) or (window.is_dragging(now_s) and self._can_spare(peer, now_s)):
                voided = window.void()
                stalled = [self.downloads.get(frame_id) for frame_id in dict.fromkeys(f for f, _ in voided)]
                is_needed = any(d is not None and not self._has_other(d, peer, now_s) for d in stalled)
                window.stall(now_s, is_only_source=is_needed)
                for download in stalled:
                    if download is not None:
                        download.late_of[peer] = None
                self._want_again(peer, voided)
        for origin, plan in self._plans.items():
            is_late = plan.asked is not None and now_s - plan.asked_s >= self._stall_timeout_s
            if is_late and plan.whom_to_ask(origin, self._windows) is not None:
                plan.stop_waiting()
                self._moved[origin] = None
        for download in self.downloads.values():
            self._note_hunger(download, now_s)

    def _can_spare(self, peer: str, now_s: float) -> bool:
        """Whether nothing else is left to fetch of all that `peer` is sending, and somebody else has some of it."""
        asked = [d for d in self.downloads.values() if peer in d.asked_of.values()]
        return all(not download.wanted and self._has_other(download, peer, now_s) for download in asked)

    def _has_other(self, download: Download, peer: str, now_s: float) -> bool:
        """Whether somebody other than `peer`, who is not slow, can be asked for the frame."""
        others = [
            other for other, window in self._windows.items() if other != peer and not window.is_slow(now_s)
        ]
        return download.frame.has_source_among(others)

    def _note_hunger(self, download: Download, now_s: float) -> None:
        """Once a download has been waiting for long, do not wait for those who have nothing for it."""
        if download.asked_of or not download.wanted:
            download.hungry_s = None
        elif download.hungry_s is None:
            download.hungry_s = now_s
        elif now_s - download.hungry_s >= self._stall_timeout_s:
            for source in download.frame.sources.values():
                if source.held is not None and not source.held & download.wanted and not source.is_stale:
                    source.is_stale = True
                    self._moved[download.origin] = None

    def _want_again(self, peer: str, voided: list[tuple[str, int]]) -> None:
        if voided:
            self._eager[peer] = None
        for frame_id, index in voided:
            download = self.downloads.get(frame_id)
            if download is not None:
                download.want_again(index, peer)
                self._moved[download.origin] = None

    def _end(self, download: Download) -> None:
        """A download is over: nothing of it is under way any more."""
        self.downloads.pop(download.frame_id, None)
        for peer in dict.fromkeys((*download.frame.sources, *download.asked_of.values())):
            if peer in self._windows and self._windows[peer].void(download.frame_id):
                self._eager[peer] = None

    # --- what follows ------------------------------------------------------------------------------------------------

    def next_actions(self, now_s: float) -> list[Action]:
        """What to give up, begin, complete and ask for now."""
        if not (self._moved or self._hungry or self._eager):
            return []
        actions: list[Action] = []
        hungry, self._hungry = self._hungry, {}
        moved, self._moved = self._moved, {}
        for origin in moved:
            plan = self._plans.get(origin)
            if plan is not None:
                actions += self._advance(origin, plan, now_s)
                actions += self._ask_for_path(origin, plan, now_s)
                if plan.download is not None and plan.download.wanted:
                    hungry[plan.download.frame_id] = None
        eager, self._eager = self._eager, {}
        if eager:
            for frame_id, download in self.downloads.items():
                if download.wanted and not eager.keys().isdisjoint(download.frame.sources):
                    hungry[frame_id] = None
        self._is_low = {}
        for frame_id in hungry:
            hungry_download = self.downloads.get(frame_id)
            if hungry_download is not None and hungry_download.wanted:
                actions += self._ask_for_chunks(hungry_download, now_s)
        for peer in (*eager, *self._is_low):
            if peer in self._windows:
                self._windows[peer].rest()
        return actions

    def _advance(self, origin: str, plan: Plan, now_s: float) -> list[Action]:
        """What to give up, complete and begin of one plan."""
        actions: list[Action] = []
        download = plan.download
        if download is not None:
            if not plan.give_up_download(self._windows):
                if not download.is_full or download.is_completing:
                    return []
                download.is_completing = True
                return [CompleteFrame(download.frame_id)]
            actions.append(AbandonFrame(download.frame_id))
            self._end(download)
            plan.download = None
        while (head := plan.head) is not None and head.is_lost(self._windows):
            plan.lose_head()
        if head is not None:
            download = plan.download = self.downloads[head.frame_id] = Download(head, now_s)
            if download.num_chunks > 1 and (fellows := self.fellows.get(origin)):
                # Every student begins with a different chunk, so that they soon have something for each other.
                place = sum(peer < self._site for peer in fellows)
                download.first_index = place * download.num_chunks // (1 + len(fellows))
            actions.append(BeginFetch(head.signed))
        return actions

    def _ask_for_path(self, origin: str, plan: Plan, now_s: float) -> list[Action]:
        """A request for a path, if one is due and there is somebody to ask."""
        head, download = plan.head, plan.download
        is_stranded = head is not None and not head.has_source_among(self._windows)
        if not (is_stranded or plan.is_path_due):
            return []  # the usual case
        peer = plan.whom_to_ask(origin, self._windows)
        if peer is None:
            return []
        if is_stranded and peer != origin and not (download is not None and download.is_full):
            plan.need_path()  # whoever has it is not connected; those who are may hold it too, or know another way
        elif download is not None and download.is_arriving:
            return []
        request = plan.ask(peer, now_s, origin=None if peer == origin else origin)
        return [] if request is None else [send(peer, request)]

    # --- whom to ask for which chunks --------------------------------------------------------------------------------

    def _ask_for_chunks(self, download: Download, now_s: float) -> list[Action]:
        """Ask for what a download wants, as far as credit allows."""
        origin, sources, windows = download.origin, download.frame.sources, self._windows
        peers = [peer for peer, source in sources.items() if peer in windows and source.is_usable]
        if len(peers) == 1 and (download.num_chunks == 1 or peers[0] != origin):  # there is no choice
            return self._ask(peers[0], download, download.wanted, now_s)
        peers.sort(key=lambda peer: windows[peer].patience_s)  # whoever let a request stall comes last
        late = [peer for peer in peers if windows[peer].is_slow(now_s) or windows[peer].is_suspect]
        lively = [peer for peer in peers if peer not in late]
        is_outrunning = False
        if len(lively) > 1 and origin in lively:
            lively = [peer for peer in lively if peer == origin or not self._is_outrun(peer, download)]
            is_outrunning = len(lively) == 1
        of_lively = claimed = 0  # chunks that they hold, and those held by others than the origin
        for peer in lively:
            held = sources[peer].held
            held = download.all_chunks if held is None else held
            of_lively |= held
            claimed |= 0 if peer == origin else held
        if of_lively == download.all_chunks:
            for peer in late:
                if windows[peer].is_slow(now_s):  # nobody waits for it any more
                    for _, index in windows[peer].void(download.frame_id):
                        download.want_again(index, peer)
        actions: list[Action] = []
        for peer in lively:
            if peer != origin:
                actions += self._ask(peer, download, download.wanted, now_s)
        if download.wanted and origin in lively:
            if is_outrunning or not (claimed or self.fellows.get(origin)):
                actions += self._ask(origin, download, download.wanted, now_s)
            else:
                actions += self._ask_sparingly(download, peers, claimed, now_s)
        for peer in late:
            actions += self._ask(peer, download, download.wanted & ~of_lively, now_s)
        return actions

    def _ask_sparingly(
        self, download: Download, peers: list[str], claimed: int, now_s: float
    ) -> list[Action]:
        """Ask the origin while others fetch the frame too. `peers` are all sources; the others hold the chunks `claimed`."""
        origin = download.origin
        num_asked = sum(peer == origin for peer in download.asked_of.values())
        if exclusive := download.wanted & ~claimed:
            # A share at first, then as much as the others deliver; and always a little, as they may be slow.
            num_share = -(-download.num_chunks // (1 + len(self.fellows.get(origin, ()))))
            num_of_others = download.held.bit_count() - download.num_of_origin
            num_due = max(num_share + num_of_others - download.num_of_origin, num_share // 4, 1)
            return self._ask(origin, download, exclusive, now_s, max_chunks=num_due - num_asked)
        rates = {peer: self._windows[peer].link.rate_bytes_per_s or 0.0 for peer in peers}
        of_origin = rates.pop(origin)
        of_others = sum(rates.values())
        if of_origin > FASTER_FACTOR * of_others:
            num_due = int(download.wanted.bit_count() * of_origin / (of_origin + of_others))
            if num_due:
                return self._ask(origin, download, download.wanted, now_s, max_chunks=num_due)
        return [] if num_asked else self._ask(origin, download, 1 << download.last_of(download.wanted), now_s)

    def _is_outrun(self, peer: str, download: Download) -> bool:
        """Whether `peer` would hold everything up, as far as links are known: the origin could send all that is wanted long
        before one more chunk came from the peer."""
        window = self._windows[peer]
        of_peer, of_origin = window.link.rate_bytes_per_s, self.links[download.origin].rate_bytes_per_s
        if not of_peer or not of_origin:
            return False
        chunk_bytes = download.frame.signed.manifest.chunk_bytes
        peer_s = (window.num_asked_bytes + chunk_bytes) / of_peer
        return peer_s > OUTRUN_FACTOR * download.wanted.bit_count() * chunk_bytes / of_origin

    def _ask(
        self, peer: str, download: Download, chunks: int, now_s: float, *, max_chunks: int | None = None
    ) -> list[Action]:
        """Ask `peer` for those of `chunks` that it holds, as far as its window allows."""
        held = download.frame.sources[peer].held
        if held is not None:
            chunks &= held
        if not chunks:
            return []
        window = self._windows[peer]
        if peer not in self._is_low:
            self._is_low[peer] = window.is_low
        if not self._is_low[peer]:
            return []
        indices: list[int] = []
        manifest = download.frame.signed.manifest
        while chunks and (max_chunks is None or len(indices) < max_chunks):
            index = download.next_of(chunks)
            num_bytes = manifest.chunk_range(index)[1]
            if num_bytes > window.credit_bytes:
                break
            window.ask(download.frame_id, index, num_bytes, now_s)
            download.ask(index, peer)
            indices.append(index)
            chunks &= ~(1 << index)
        indices.sort()
        return [
            send(peer, Want(download.frame_id, tuple(indices[start : start + MAX_WANT_INDICES])))
            for start in range(0, len(indices), MAX_WANT_INDICES)
        ]


@dataclass(slots=True)
class _Reader:
    frame_id: str
    wanted_s: float
    closed_s: float | None = None

    def is_reading(self, now_s: float) -> bool:
        if self.closed_s is not None:
            return now_s - self.closed_s < READER_GRACE_S
        return now_s - self.wanted_s < READER_IDLE_S


class Serving:
    """The frames that this site holds for others to fetch, and who is in the middle of fetching them.

    Peers may ask for every frame of this site's own chain, for what the store holds of other origins, and for those chunks
    of a frame still being fetched that have arrived. A frame that a peer has begun to fetch must stay available beyond that,
    however slowly it travels: if frames vanished half-way, nothing would ever arrive over a slow link. So a frame is kept
    for a reader until it asks for another one of the same origin, asks for nothing for a long time, or has been away for a
    while. If the store has pruned a frame all the same, the node answers for it.

    The limit on credit binds the other side, too: a peer that asked for more than a window in one message would make this
    site read and queue it all at once.
    """

    def __init__(
        self,
        downloads: Mapping[str, Download],
        chains: Mapping[str, Sequence[SignedManifest]],
        *,
        window_bytes: int,
    ) -> None:
        """`downloads` are the frames that are still being fetched; they change outside. `window_bytes` is the most that a
        peer may ask for in one message, though a single chunk is always served."""
        self._window_bytes = window_bytes
        self._downloads = downloads
        self.chains = {origin: list(frames) for origin, frames in chains.items()}
        """The frames of each other origin that peers may be told of, by version."""
        self._num_manifest_bytes: dict[str, int] = {}  # of each chain
        self._held: dict[str, Manifest] = {}
        self._offered: dict[str, dict[str, None]] = {}
        self._readers: dict[str, dict[str, _Reader]] = {}  # by origin and peer
        for origin, frames in chains.items():
            self.hold(origin, frames, now_s=0.0)
            self._cap_manifests(origin)

    def hold(self, origin: str, frames: Collection[SignedManifest], now_s: float) -> None:
        """From now on, these are the complete frames of `origin` that can be asked for, besides those being read."""
        before = self._offered.get(origin, {})
        readers = self._readers.get(origin, {})
        for peer in [peer for peer, reader in readers.items() if not reader.is_reading(now_s)]:
            del readers[peer]
        read = dict.fromkeys(reader.frame_id for reader in readers.values())
        offered = self._offered[origin] = {signed.frame_id: None for signed in frames}
        for frame_id in before:
            if frame_id not in offered and frame_id not in read:
                self._held.pop(frame_id, None)
        for signed in frames:
            self._held[signed.frame_id] = signed.manifest
        # Frames that are kept only because they are being read are looked at again next time.
        offered.update((frame_id, None) for frame_id in read if frame_id in self._held)

    def keep(self, signed: SignedManifest, now_s: float) -> None:
        """Offer another origin's complete frame from now on, and no longer those that it makes worthless."""
        origin = signed.manifest.origin
        frames = self.chains.setdefault(origin, [])
        is_newest = not frames or frames[-1].version <= signed.version
        frames.append(signed)
        if not is_newest:
            frames.sort(key=lambda frame: frame.version)
        num_manifest_bytes = self._num_manifest_bytes.get(origin, 0) + len(signed.body)
        self._num_manifest_bytes[origin] = num_manifest_bytes
        is_long = len(frames) > MAX_CHAIN_FRAMES or num_manifest_bytes > MAX_PLAN_MANIFEST_BYTES
        if signed.base is not None and not is_long:
            self._held[signed.frame_id] = signed.manifest
            self._offered.setdefault(origin, {})[signed.frame_id] = None
            return
        self.chains[origin] = worth_keeping(frames, keyframe_bytes=signed.manifest.num_fp16_bytes)
        self._cap_manifests(origin)
        self.hold(origin, self.chains[origin], now_s)

    def withdraw(self, origin: str) -> None:
        """Nobody is to be told of the frames of `origin` any more. They can be asked for until they are lost."""
        self.chains.pop(origin, None)
        self._num_manifest_bytes.pop(origin, None)

    def lose(self, frame_id: str, now_s: float) -> None:
        """A frame is no longer in the store, or is damaged. While somebody is reading it, it can still be asked for."""
        origin = self.origin_of(frame_id)
        if origin is None:
            return
        if origin in self.chains:
            self.chains[origin] = [signed for signed in self.chains[origin] if signed.frame_id != frame_id]
            self._cap_manifests(origin)
        readers = self._readers.get(origin, {}).values()
        if not any(reader.frame_id == frame_id and reader.is_reading(now_s) for reader in readers):
            del self._held[frame_id]
            self._offered.get(origin, {}).pop(frame_id, None)

    def origin_of(self, frame_id: str) -> str | None:
        """Whose frame this is, if it can be asked for."""
        manifest = self._held.get(frame_id)
        return manifest.origin if manifest else None

    def answer(self, peer: str, want: Want, now_s: float) -> list[Action]:
        """Serve what `peer` wants, or say that it is gone.

        Raises MalformedError for chunks that the frame does not have, and for more than a window holds.
        """
        frame_id, indices = want.frame_id, want.indices
        manifest = self._held.get(frame_id)
        if manifest is None:
            download = self._downloads.get(frame_id)
            if download is None or not all(download.held >> index & 1 for index in indices):
                return [send(peer, Gone(frame_id))]
            manifest = download.frame.signed.manifest
        if indices[-1] >= manifest.num_chunks:
            raise MalformedError(
                f"{peer} wants chunk {indices[-1]} of a frame with {manifest.num_chunks} chunks"
            )
        max_bytes = max(self._window_bytes, manifest.chunk_bytes)
        # Only the last of them can be a short one.
        if (len(indices) - 1) * manifest.chunk_bytes + manifest.chunk_range(indices[-1])[1] > max_bytes:
            raise MalformedError(f"{peer} wants more than {max_bytes} bytes at once")
        self._readers.setdefault(manifest.origin, {})[peer] = _Reader(frame_id, now_s)
        return [ServeChunk(peer, frame_id, index) for index in indices]

    def close(self, peer: str, now_s: float) -> None:
        """The session with `peer` is over."""
        for readers in self._readers.values():
            reader = readers.get(peer)
            if reader is not None and reader.closed_s is None:
                reader.closed_s = now_s

    def in_use(self, now_s: float) -> tuple[str, ...]:
        """The frames that peers are in the middle of fetching, as far as this site knows."""
        return tuple(
            reader.frame_id
            for readers in self._readers.values()
            for reader in readers.values()
            if reader.is_reading(now_s)
        )

    def _cap_manifests(self, origin: str) -> None:
        """Forget the oldest frames of an origin whose manifests take too much memory: no path may be that long."""
        frames = self.chains[origin]
        num_bytes = sum(len(signed.body) for signed in frames)
        while num_bytes > MAX_PLAN_MANIFEST_BYTES:
            num_bytes -= len(frames.pop(0).body)
        self._num_manifest_bytes[origin] = num_bytes
