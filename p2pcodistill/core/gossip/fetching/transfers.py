"""Schedules chunk requests, as in BitTorrent: which chunk of a compressed checkpoint (*frame*) this site requests from
which peer.

A frame's *origin* is the site that has published it, and its *students* are the sites that download it; the other
students are this site's *fellows*. A *path* is a sequence of frames that leads from a stored version to a newer one. One
frame per origin is downloaded at a time, the first of its plan, from the peers that are known to have it.

Each chunk is requested from one such peer. Other students are preferred to the origin, which would otherwise have to send
every frame to each of them. While others are downloading the frame too, the origin is asked for a share of it and for the
chunks that no other peer has, and it steps in when the others are busy. No peer is asked for a chunk if that would take
far longer than getting all the rest from the origin. A peer that has let a request stall, or does not answer pings, is
only asked for chunks that no other peer has.

A source that is much slower than the others (`delivery_time`) is only asked for chunks that no fast one has. At the end,
its outstanding chunks are also requested from a fast one that is willing. If the origin is slow, the site even waits for
others to get the chunks (`detour`).

After an event, only the state that it has changed is recomputed: most events change nothing.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

from p2pcodistill.core.checkpoint.manifest import SignedManifest, Version
from p2pcodistill.core.gossip.codec import send
from p2pcodistill.core.gossip.events import (
    AbandonFrame,
    Action,
    BeginFetch,
    CompleteFrame,
    Report,
    StoreChunk,
)
from p2pcodistill.core.gossip.fetching.delivery_time import DeliveryTime
from p2pcodistill.core.gossip.fetching.detour import SlowOriginBypass
from p2pcodistill.core.gossip.fetching.plan import FetchPlan, FrameDownload
from p2pcodistill.core.gossip.fetching.window import FlowControlWindow
from p2pcodistill.core.gossip.messages import MAX_WANT_INDICES, CatchUp, Chunk, Have, Route, Want
from p2pcodistill.core.telemetry import node_events
from p2pcodistill.core.transport.bandwidth import LinkEstimate
from p2pcodistill.errors import ChecksumError, MalformedError, UnaskedError

FASTER_FACTOR = 4.0
"""An origin whose link is this many times as fast as those of all others together is not held back to spare it."""
OUTRUN_FACTOR = 2.0
"""To spare the origin's link, a chunk from a peer may take this many times as long as all the rest would from the origin."""
FIRST_RETRY_S, MAX_RETRY_S = 5.0, 60.0
"""A frame that a full disk has refused is asked for again after a pause that doubles within these limits."""


class ChunkScheduler:
    """All downloads of one site, and its flow-control credit with every connected peer.

    After every change, `next_actions` returns the requests and other actions that follow from it.
    """

    def __init__(
        self,
        site: str,
        held: Mapping[str, Version],
        *,
        window_bytes: int,
        stall_timeout_s: float,
        passes_on: bool = True,
    ) -> None:
        """`held` maps each origin to the version that its chain in the store leads to. Unless the site `passes_on`, no
        fellow takes a detour through it."""
        self._passes_on = passes_on
        self._site, self._window_bytes, self._stall_timeout_s = site, window_bytes, stall_timeout_s
        self.downloads: dict[str, FrameDownload] = {}
        """The downloads that are under way, by frame."""
        self.links: dict[str, LinkEstimate] = {}
        """What downloads and pings have shown of the links with peers."""
        self.fellows: dict[str, dict[str, None]] = {}
        """By origin: the ready peers that fetch its frames too, and with which they are shared. `FrameForwarder` keeps
        this."""
        self._windows: dict[str, FlowControlWindow] = {}  # of the ready peers
        self._paces: dict[str, DeliveryTime] = {}  # likewise
        self._detours: dict[str, SlowOriginBypass] = {}  # by origin
        self._late_bytes: dict[str, int] = {}  # what peers that are not ready may still send
        self._plans = {origin: FetchPlan(version) for origin, version in held.items()}
        self._retries: dict[
            str, tuple[float, float]
        ] = {}  # by origin: when to ask again, and after what pause
        # What has changed since the last `next_actions`: plans, detours, downloads that may be asked for, and credit.
        self._moved: dict[str, None] = {}
        self._unreviewed: dict[str, None] = {}
        self._hungry: dict[str, None] = {}
        self._eager: dict[str, None] = {}
        self._is_low: dict[str, bool] = {}  # of each window, before this round of requests

    # --- sessions ----------------------------------------------------------------------------------------------------

    def open(self, peer: str) -> None:
        """`peer` became ready."""
        link = self.links.setdefault(peer, LinkEstimate())
        self._windows[peer] = FlowControlWindow(
            window_bytes=self._window_bytes,
            stall_timeout_s=self._stall_timeout_s,
            link=link,
            num_late_bytes=self._late_bytes.pop(peer, 0),
        )
        self._paces[peer] = DeliveryTime(self._windows[peer])
        self._unreviewed[peer] = None
        self._eager[peer] = None
        if peer in self._plans:
            self._plans[peer].stop_waiting()  # who was asked instead may itself have to ask the origin
            self._moved[peer] = None

    def close(self, peer: str) -> None:
        """`peer` is no longer ready: what was under way from it is void."""
        window = self._windows.pop(peer, None)
        if window is None:
            return
        del self._paces[peer]
        for origin, detour in self._detours.items():
            if peer == origin or peer in detour.routes:
                self._unreviewed[origin] = None
            detour.close(peer)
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
        """`peer` has fallen silent, or has answered again: suspects are asked last."""
        self._windows[peer].is_suspect = is_suspect

    # --- detours -----------------------------------------------------------------------------------------------------

    def on_route(self, peer: str, route: Route) -> None:
        """A fellow says how it gets the frames of a teacher."""
        self._detour(route.origin).routes[peer] = route
        self._unreviewed[route.origin] = None

    def dependants(self, origin: str) -> list[str]:
        """The fellows that may be waiting for this site to get the frames of `origin`."""
        if not self._passes_on:
            return []
        return [peer for peer in self._detour(origin).dependants if peer in self.fellows.get(origin, ())]

    def is_slow(self, origin: str) -> bool:
        """Whether `origin` delivers much more slowly than its other students."""
        return origin in self._detour(origin).slow

    def _detour(self, origin: str) -> SlowOriginBypass:
        if origin not in self._detours:
            self._detours[origin] = SlowOriginBypass(self._site, origin, self._paces)
        return self._detours[origin]

    def _review(self, origin: str, now_s: float) -> list[Action]:
        """Decide anew on the detour around `origin`, and notify the peers that it concerns."""
        detour = self._detours.get(origin)
        fellows = self.fellows.get(origin, {})
        if detour is None or not (fellows or detour.routes or detour.slow):
            return []
        download = self.plan(origin).download
        detour.review(download, fellows, now_s)
        if download is not None and (detour.slow or download.wanted):
            self._hungry[download.frame_id] = None
        peers = [peer for peer in (origin, *fellows, *detour.routes) if peer in self._windows]
        return detour.tell(peers, passes_on=self._passes_on)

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

    def add_source(self, peer: str, signed: SignedManifest, *, has_all: bool) -> bool:
        """`peer` holds an older frame than the newest, or a part of it. Returns whether that frame is planned."""
        origin = signed.manifest.origin
        plan = self.plan(origin)
        frame = plan.find(signed.frame_id)
        if frame is not None:
            plan.add_source(peer, frame, has_all=has_all)
            self._moved[origin] = None
        return frame is not None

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
        plan = self.plan(manifest.origin)
        plan.add_source(peer, frame, has_all=has_all)
        source = frame.sources[peer]
        if source.held is not None:
            source.held |= have.chunks
        plan.holders[peer] = None
        if plan.download is not None:
            self._hungry[plan.download.frame_id] = None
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
        self._plans[origin] = FetchPlan(None)

    def relay(self, origin: str, held: Version | None) -> None:
        """Fetch the frames of `origin` for somebody who claims to hold `held`."""
        before = self._plans.get(origin)  # from an earlier relay: requests made then may still be answered
        self._plans[origin] = FetchPlan(held, is_for_others=True)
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
        self._plans[origin] = FetchPlan(plan.held)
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

    def is_fetching(self, origin: str) -> bool:
        """Whether frames of `origin` are planned, or a path to them has been asked for."""
        plan = self._plans.get(origin)
        return plan is not None and bool(plan.frames or plan.asked)

    def plan(self, origin: str) -> FetchPlan:
        """The plan for one origin."""
        plan = self._plans.get(origin)
        if plan is None:
            plan = self._plans[origin] = FetchPlan(None)
        return plan

    # --- downloads ---------------------------------------------------------------------------------------------------

    def begin(self, frame_id: str, present: Collection[int], only: Collection[int] = ()) -> None:
        """The store is ready for a frame, and already holds the chunks `present` of it. See `FetchBegun`."""
        download = self.downloads.get(frame_id)
        if download is not None and not download.is_begun:
            download.begin(present, only)
            self._detour(download.origin).begin(download)
            self._unreviewed[download.origin] = None
            self._moved[download.origin] = None

    def receive(self, peer: str, chunk: Chunk, now_s: float) -> list[Action]:
        """A ready peer sent a chunk. Raises UnaskedError if it was never asked for it."""
        window = self._windows[peer]
        was_asked = window.receive(chunk.frame_id, chunk.index, now_s)
        if was_asked:
            self._paces[peer].receive(len(chunk.data), now_s)
        elif not window.take_late(len(chunk.data)):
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
        if is_new:
            self._detour(download.origin).receive(download, now_s)
        if download.is_full:
            self._unreviewed[download.origin] = None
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

    def store(self, frame_id: str, held: Version | None) -> FrameDownload | None:
        """A frame is complete in the store, whose chain of its origin now leads to `held`.

        Returns its download, which is over, or None if it had been given up.
        """
        download = self.downloads.get(frame_id)
        if download is None or not download.is_completing:
            return None
        plan = self._plans[download.origin]
        plan.download = None
        del self.downloads[frame_id]
        self._retries.pop(download.origin, None)
        download.leads_further = plan.store(frame_id, download.frame.version, held)
        self._moved[download.origin] = None
        return download

    def give_up(self, frame_id: str) -> FrameDownload | None:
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

    def retry_later(self, origin: str, now_s: float) -> None:
        """The disk had no room for a frame. It may be the last of `origin`, after which nothing is announced any more."""
        pause_s = min(2 * self._retries[origin][1], MAX_RETRY_S) if origin in self._retries else FIRST_RETRY_S
        self._retries[origin] = now_s + pause_s, pause_s

    def tick(self, now_s: float) -> None:
        """Time has passed: requests to silent peers are void, and refused frames may be due again."""
        for origin, (due_s, pause_s) in self._retries.items():
            if now_s >= due_s and (plan := self._plans.get(origin)) is not None:
                self._retries[origin] = math.inf, pause_s
                plan.retry()
                self._moved[origin] = None
        for peer, window in self._windows.items() if self.downloads else ():
            if window.is_stalled(now_s) or (window.is_dragging(now_s) and self._can_spare(peer, now_s)):
                self._paces[peer].stall(now_s)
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
            self._unreviewed[download.origin] = None

    def _can_spare(self, peer: str, now_s: float) -> bool:
        """Whether every download that `peer` is serving has no chunks left to request, and has another source."""
        asked = [d for d in self.downloads.values() if peer in d.asked_of.values()]
        return all(not download.wanted and self._has_other(download, peer, now_s) for download in asked)

    def _has_other(self, download: FrameDownload, peer: str, now_s: float) -> bool:
        """Whether somebody other than `peer`, who is not slow, can be asked for the frame."""
        others = [
            other for other, window in self._windows.items() if other != peer and not window.is_slow(now_s)
        ]
        return download.frame.has_source_among(others)

    def _note_hunger(self, download: FrameDownload, now_s: float) -> None:
        """Once a download has had no source for its missing chunks for the stall timeout, mark the peers that hold none
        of them as stale, so that the site stops waiting for them."""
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

    def _end(self, download: FrameDownload) -> None:
        """A download is over: nothing of it is under way any more."""
        self.downloads.pop(download.frame_id, None)
        for peer in dict.fromkeys((*download.frame.sources, *download.asked_of.values())):
            if peer in self._windows and self._windows[peer].void(download.frame_id):
                self._eager[peer] = None

    # --- what follows ------------------------------------------------------------------------------------------------

    def next_actions(self, now_s: float) -> list[Action]:
        """What to give up, begin, complete and ask for now."""
        if not (self._moved or self._unreviewed or self._hungry or self._eager):
            return []
        actions: list[Action] = []
        for origin in self._unreviewed:
            actions += self._review(origin, now_s)
        self._unreviewed.clear()
        hungry, self._hungry = self._hungry, {}
        moved, self._moved = self._moved, {}
        for origin in moved:
            plan = self._plans.get(origin)
            if plan is not None:
                actions += self._advance(origin, plan, now_s)
                actions += self._ask_for_path(origin, plan, now_s)
                if plan.download is not None:
                    hungry[plan.download.frame_id] = None
        eager, self._eager = self._eager, {}
        if eager:
            for frame_id, download in self.downloads.items():
                if not eager.keys().isdisjoint(download.frame.sources):
                    hungry[frame_id] = None
        self._is_low = {}
        for frame_id in hungry:
            hungry_download = self.downloads.get(frame_id)
            if hungry_download is not None and self._is_open(hungry_download):
                actions += self._ask_for_chunks(hungry_download, now_s)
        for peer in (*eager, *self._is_low):
            if peer in self._windows:
                self._windows[peer].rest()
        return actions

    def _advance(self, origin: str, plan: FetchPlan, now_s: float) -> list[Action]:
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
            download = plan.download = self.downloads[head.frame_id] = FrameDownload(head, now_s)
            if download.num_chunks > 1 and (fellows := self.fellows.get(origin)):
                # Every student begins with a different chunk, so that they soon have something for each other.
                place = sum(peer < self._site for peer in fellows)
                download.first_index = place * download.num_chunks // (1 + len(fellows))
            actions.append(BeginFetch(head.signed))
        return actions

    def _ask_for_path(self, origin: str, plan: FetchPlan, now_s: float) -> list[Action]:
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

    def _is_open(self, download: FrameDownload) -> bool:
        """Whether there may be something to ask for."""
        if download.wanted:
            return True
        slow = self._detour(download.origin).slow
        return bool(slow) and not slow.isdisjoint(download.asked_of.values())

    def _ask_for_chunks(self, download: FrameDownload, now_s: float) -> list[Action]:
        """Ask for what a download wants, as far as credit allows: first the fast sources, then the slow, then the late."""
        origin, sources, windows = download.origin, download.frame.sources, self._windows
        peers = [peer for peer, source in sources.items() if peer in windows and source.is_usable]
        if len(peers) == 1 and (download.num_chunks == 1 or peers[0] != origin):  # there is no choice
            return self._ask(peers[0], download, download.wanted, now_s)
        peers.sort(key=lambda peer: windows[peer].patience_s)  # whoever let a request stall comes last
        late = [peer for peer in peers if windows[peer].is_slow(now_s) or windows[peer].is_suspect]
        slow = [peer for peer in peers if peer in self._detour(origin).slow and peer not in late]
        fast = [peer for peer in peers if peer not in late and peer not in slow]
        is_outrunning = False
        if len(fast) > 1 and origin in fast:
            fast = [peer for peer in fast if peer == origin or not self._is_outrun(peer, download)]
            is_outrunning = len(fast) == 1
        of_fast = download.held_by(fast)
        of_lively = of_fast | download.held_by(slow)
        if of_lively == download.all_chunks:
            for peer in late:
                if windows[peer].is_slow(now_s):  # nobody waits for it any more
                    for _, index in windows[peer].void(download.frame_id):
                        download.want_again(index, peer)
        others = [peer for peer in fast if peer != origin]
        actions: list[Action] = []
        for peer in others:
            actions += self._ask(peer, download, download.wanted, now_s)
        if is_outrunning:
            actions += self._ask(origin, download, download.wanted, now_s)
        elif origin in fast and download.wanted:
            actions += self._ask_sparingly(download, fast, download.held_by(others), now_s)
        for peer in slow:
            room = self._paces[peer].room_chunks(download.frame.signed.manifest.chunk_bytes, now_s)
            actions += self._ask(peer, download, download.wanted & ~of_fast, now_s, max_chunks=room)
        for peer in late:
            actions += self._ask(peer, download, download.wanted & ~of_lively, now_s)
        if slow and not download.wanted:
            for peer in filter(self._detour(origin).may_take_over, fast):
                actions += self._ask(peer, download, download.owed_by(slow), now_s)
        return actions

    def _ask_sparingly(
        self, download: FrameDownload, peers: list[str], claimed: int, now_s: float
    ) -> list[Action]:
        """Ask the origin for no more than its part. `peers` are the fast sources; the others hold the chunks `claimed`."""
        origin = download.origin
        detour = self._detour(origin)
        sharers = self.fellows.get(origin, {}).keys() - detour.slow - {*detour.dependants}
        if not (claimed or sharers):
            return self._ask(origin, download, download.wanted, now_s)
        num_asked = sum(peer == origin for peer in download.asked_of.values())
        if exclusive := download.wanted & ~claimed:
            # A share at first, then as much as the others deliver; and always a little, as they may be slow.
            num_share = -(-download.num_chunks // (1 + len(sharers)))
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

    def _is_outrun(self, peer: str, download: FrameDownload) -> bool:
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
        self, peer: str, download: FrameDownload, chunks: int, now_s: float, *, max_chunks: int | None = None
    ) -> list[Action]:
        """Ask `peer` for those of `chunks` that it holds, as far as its window and any detour allow."""
        held = download.frame.sources[peer].held
        if held is not None:
            chunks &= held
        detour = self._detour(download.origin)
        if detour.share is not None and peer in detour.slow:
            chunks &= detour.share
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
            # It may still owe a chunk that another took over.
            if not window.is_asked(download.frame_id, index):
                self._paces[peer].ask(num_bytes, now_s)
                window.ask(download.frame_id, index, num_bytes, now_s)
                indices.append(index)
            download.ask(index, peer)
            chunks &= ~(1 << index)
        indices.sort()
        return [
            send(peer, Want(download.frame_id, tuple(indices[start : start + MAX_WANT_INDICES])))
            for start in range(0, len(indices), MAX_WANT_INDICES)
        ]
