"""The logic of a node: it feeds events to the gossip protocol, and carries out the actions that the protocol returns.

    transport ──events──▶ gossip ──actions──▶ store, transport, ranks, event log
    ranks     ──frames──▶ sign, store ──▶ gossip                                   (signer.py)
    peers     ─requests─▶ chunks, as rate limits and links allow                   (uploads.py)
    all three ──hooks───▶ the services, which features add                         (service.py)

*Frames* are compressed checkpoints. `SiteRuntime` has no task, timer, socket or file of its own. It does all I/O through
its `World`, and is driven by a real node (`process`) or by a simulated one (`simulation.virtual.node`). Its coroutines
await only the `World` and each other, so they need no event loop in a simulation, where I/O takes no time.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, assert_never

from p2pcodistill.core.checkpoint.log import CHECKPOINT, FETCHED
from p2pcodistill.core.checkpoint.manifest import (
    DEFAULT_CHUNK_BYTES,
    MIN_CHUNK_BYTES,
    FramePart,
    Manifest,
    SignedManifest,
    Version,
    digest_chunk,
)
from p2pcodistill.core.checkpoint.run_finished import RunFinished
from p2pcodistill.core.checkpoint.store import quota
from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.gossip import withholding
from p2pcodistill.core.gossip.protocol import Gossip
from p2pcodistill.core.gossip.role import Role, StoredState
from p2pcodistill.core.group.link_messages import (
    AttemptsKnown,
    ChainBroken,
    FragmentArrived,
    FrameOffered,
    KeyframeWanted,
    LinksKnown,
    LinksMeasured,
    OwnFramesRecovered,
    PaceTold,
    RankMessage,
    TeachersFinished,
)
from p2pcodistill.core.node.compaction import Compaction, in_checkpoint
from p2pcodistill.core.node.link_meter import LinkMeter, LinkReporter
from p2pcodistill.core.node.local_init import LocalInitialWeights
from p2pcodistill.core.node.local_keyframes import LocalKeyframes
from p2pcodistill.core.node.offers import TeacherOffers
from p2pcodistill.core.node.service import Service
from p2pcodistill.core.node.signer import Signer
from p2pcodistill.core.node.uploads import Uploads
from p2pcodistill.core.node.world import PendingResult, World
from p2pcodistill.core.runfolder import FULL_DISK, is_full_disk
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import PeerConnected, PeerDisconnected, Refused, VersionAnnounced
from p2pcodistill.core.transport.base import Closed, Opened, Received, RefusalCause, Rejected, TransportEvent
from p2pcodistill.core.transport.refusals import RefusalLog
from p2pcodistill.core.words import named, next_run_name, run_named
from p2pcodistill.errors import (
    MalformedError,
    NoRoomError,
    OversizedError,
    RefusedError,
    UnaskedError,
    UnknownPeerError,
)

TICK_S = 1.0
REFUSAL_INTERVAL_S = 1.0
PRUNE_INTERVAL_S = 5.0
"""How often to look for frames that were kept for a reader, while no new one supersedes any."""
_ASIDE_BYTES = 1 << 20
"""A chunk of this size is hashed and written on another thread, while this one serves. For smaller ones, the hand-over
costs too much."""
_FLUSH_BYTES = 32 << 20
"""Flush chunks to disk after this many bytes: for fewer, the flush would cost more than writing them."""


class SiteRuntime:
    """One site's networking, from the start of its node until it stops. It resumes from the contents of the world's
    store.

    The node has to pass on incoming payloads (`receive`), call `tick` every TICK_S and `upload` when that is due, and
    give the ranks' frames to the `signer`. No input from a peer raises an exception; a failure of the site's own store
    raises OSError.
    """

    def __init__(
        self,
        role: Role,
        world: World,
        services: Sequence[Service[Any, Any]] = (),
        kept: StatementStore | None = None,
    ) -> None:
        """The site exchanges signed statements on the topics of its `services`, and stores the newest in `kept`. If
        `kept` is None, it exchanges none."""
        self.role, self.world, self._services, self._kept = role, world, services, kept
        topics = {} if kept is None else {withholding.TOPIC_NAME: withholding.TOPIC}
        for service in services:
            topics.update(service.topics)
        self._store = store = world.store
        self.compaction = Compaction(role.name, store)
        self.compaction.heal(role.teachers)
        stored_state = StoredState(
            incarnation=store.incarnation,
            own_frames=[stored.signed for stored in store.frames(role.name)],
            held={name: version for name in role.teachers if (version := store.held(name))},
            chains={
                name: [stored.signed for stored in store.frames(name) if not stored.is_local]
                for name in role.teachers
            },
            pinned_schemas=store.record.pinned_schemas,
            statements=kept.load() if kept else (),
            has_finished=store.record.finished_with is not None,
            attempts=store.record.attempts,
        )
        self.gossip = Gossip(
            role, stored_state, topics=topics, window_bytes=world.window_bytes, verify=world.verify
        )
        self._lock = asyncio.Lock()  # held while gossip is fed, and while frames become complete or go
        self.moved = asyncio.Event()
        """Set whenever gossip has been fed."""
        self._refusals = RefusalLog(self._report_refusal, REFUSAL_INTERVAL_S)
        self._reads_own = role.neighbours_of is not None
        self._checkpoint_number = 0  # of the one that the ranks hand over
        offered = [*role.teachers, CHECKPOINT, FETCHED]
        if self._reads_own or any(each.log_length for each in store.chain(role.name)):  # also at a lone site
            offered.append(role.name)
        self.offers = TeacherOffers(
            offered, store, world.clock, steps_of_frames=self._reads_own, needed=self.compaction.uncovered
        )
        self._through: dict[str, str] = {}  # the relay of each peer whose last session had one
        self.uploads = Uploads(world, role.caps, self._refusals, self._through)
        self._links = LinkMeter(
            role.students,
            role.caps,
            world.transport.traffic,
            lambda: self.gossip.links,
            self.uploads.num_waiting_bytes,
            self.gossip.fetches_directly,
            self._through,
            self.uploads.served_bytes_per_s,
        )
        self.measurements = LinkReporter(world, self._links)
        self._copies = LocalKeyframes(world, self.feed)
        self._starts = LocalInitialWeights(world, self.feed)
        self.signer = Signer(
            role,
            world,
            gossip_lock=self._lock,
            announce=self._announce,
            chunk_bytes=self._chunk_bytes,
            copies=self._copies,
            starts=self._starts,
            keep_checkpoint=self._keep_checkpoint,
        )
        self._finished_teachers: tuple[str, ...] = ()
        self._told_links: LinksKnown | None = None
        self._told_attempts = self.gossip.attempts.proven, self.gossip.attempts.holding
        self._told_of_finish_by = ""
        self._series_bytes: dict[str, int] = {}  # by origin: the size of its checkpoints in fp16
        self._fitting: set[str] = set()  # those of these origins for which the store has room
        self._pruned_s = -math.inf
        self._num_unflushed_bytes = 0
        self._flushing: PendingResult[None] | None = None
        for service in services:
            service.attach(self)

    def run_finished(self, refused_step: int = 0) -> RunFinished | None:
        """The message for the ranks if the site has finished this run before."""
        role, finished_with = self.role, self._store.record.finished_with
        if finished_with is None:
            return None
        where = f", as {self._told_of_finish_by} remembers" if self._told_of_finish_by else ""
        is_complete = bool(finished_with) and {*finished_with} == {role.name, *role.teachers}
        why = f"{run_named(role.run)} has finished before{where}"
        return RunFinished(why, "" if role.has_lead else next_run_name(role.run), is_complete, refused_step)

    def attempts_known(self, *, may_resume: bool = True) -> AttemptsKnown:
        """The message that informs the ranks of the known training attempts of this site and of its teachers."""
        attempts, incarnation = self.gossip.attempts, self.gossip.incarnation
        if (last := attempts.last) is not None:
            own = self._store.frames(self.role.name)
            steps = sorted({each.version.step // each.signed.manifest.stride for each in own})
            last = last._replace(may_resume=may_resume, published_steps=steps)
        holders = tuple(name for name, oldest in attempts.holding.items() if oldest < incarnation)
        return AttemptsKnown(incarnation, attempts.proven, last, holders)

    # --- what happens to it ------------------------------------------------------------------------------------------

    async def feed(self, event: gossip.ProtocolEvent) -> None:
        """Pass one event to gossip and carry out what it decides, including everything that follows from it."""
        async with self._lock:
            await self.feed_locked(event)

    async def receive(self, event: TransportEvent) -> None:
        """Take an event of the transport."""
        match event:
            case Received(peer, _, payload):
                is_large = len(payload[-1]) >= _ASIDE_BYTES and peer in self.gossip.peers_ready
                digest = await self.world.aside(digest_chunk, payload[-1]) if is_large else None
                await self.feed(gossip.PayloadReceived(peer, payload, digest))
            case Opened(peer, relay):
                self._through.pop(peer, None)
                if relay is not None:
                    self._through[peer] = relay
                await self.feed(gossip.PeerOpened(peer))
            case Closed(peer, why, is_orderly):
                self.uploads.forget(peer)
                # Not a check of the link, nor a spare connection that follows the first as the peer leaves.
                if peer in self.gossip.peers_ready:
                    self._links.lose(peer, is_orderly=is_orderly)
                await self.feed(gossip.PeerClosed(peer, why))
            case Rejected(peer, reason, _, num_times):  # the transport limits the rate of these
                if reason == UnknownPeerError.reason:
                    event = replace(event, why=f"{event.why}; --check-peers tries each link")
                self._report_refusal(event)
                if peer is not None:
                    await self.feed(gossip.TransportRefused(peer, reason, num_times))

    async def tick(self) -> None:
        """Do the periodic work: detect stalled requests, measure the links, and remove the frames that are no longer
        needed."""
        async with self._lock:
            self._told_links = None  # a job may have missed it
            await self.feed_locked(gossip.Ticked())
            for service in self._services:
                await service.tick()
            now_s = self.world.clock()
            for begun in self._copies.give_up(now_s):
                await self.feed_locked(begun)
            self._refusals.flush(now_s)
            self.uploads.charge(now_s)
            if (rate_bytes_per_s := self.measurements.tick(now_s)) is not None:
                await self.world.ranks.send(LinksMeasured(rate_bytes_per_s))
            finished = self.gossip.finished_teachers
            for begun in await self._starts.tick(finished):
                await self.feed_locked(begun)
            if finished or self._finished_teachers:
                self._finished_teachers = finished
                await self.world.ranks.send(TeachersFinished(finished))
            if self._store.is_prunable or now_s - self._pruned_s >= PRUNE_INTERVAL_S:
                await self._prune(now_s)

    async def upload(self) -> float | None:
        """Serve chunks. Call it again after the seconds that it returns (None: never), or when `uploads.asked` is set."""
        lost, wait_s = self.uploads.serve_due()
        for frame_id in lost:
            await self.feed(gossip.FrameLost(frame_id))
        return wait_s

    async def begin_launch(self) -> None:
        """Prepare for newly launched ranks by raising the site's incarnation. They may resume from a training checkpoint
        and repeat steps, but their versions must still be newer than those of the last launch."""
        async with self._lock:
            incarnation = self._store.incarnation + 1
            await self.world.aside(self._store.record.save_incarnation, incarnation)
            await self.feed_locked(gossip.IncarnationRaised(incarnation))
            self.signer.begin_launch()
            self._told_links = None
            for service in self._services:
                await service.begin_launch()
            # The last ranks may have been asked for a keyframe, and have ended without it.
            await self.feed_locked(gossip.KeyframeUnavailable())

    async def change_status(self, member: str, status: MemberStatus, why: str | None = None) -> None:
        """`member` has this `status` from now on. `why` is an explanation for the user."""
        async with self._lock:
            for service in self._services:
                await service.change_status(member, status)
            if status is MemberStatus.ACTIVE:
                await self.feed_locked(gossip.MemberRestored(member))
            else:
                is_retired = status is MemberStatus.RETIRED
                await self.feed_locked(gossip.MemberRevoked(member, why or status.in_words, is_retired))

    async def break_chain(self, broken: ChainBroken) -> None:
        """Handle the ranks' report that they could not decode a checkpoint, of a teacher or of this site."""
        if not self.offers.is_broken_by(broken):
            return
        async with self._lock:
            if broken.origin in (CHECKPOINT, FETCHED):
                await self.perform(gossip.DropChain(broken.origin))
                await self.offer_checkpoint(broken.origin)
            else:
                await self.feed_locked(gossip.ChainDecodeFailed(broken.origin))

    async def pass_to_services(self, message: RankMessage) -> None:
        """Pass a message of rank 0 to the services, or its progress report to gossip. A message that no service handles
        does not leave the site."""
        if isinstance(message, PaceTold):
            await self.feed(gossip.PaceChanged(message.data))
            return
        async with self._lock:
            for service in self._services:
                await service.on_rank_message(message)

    def flush(self) -> None:
        """Log the refusals and measurements that have been counted, but not logged yet."""
        self._refusals.flush(math.inf)
        self.measurements.flush()

    # --- what it does ------------------------------------------------------------------------------------------------

    async def feed_locked(self, event: gossip.ProtocolEvent) -> None:
        """`feed`, for a caller that holds the lock."""
        events, world = [event], self.world
        while events:
            for action in self.gossip.handle(events.pop(0), world.clock()):
                if type(action) is gossip.SendPayload:  # by far the most frequent
                    world.transport.send(action.peer, action.lane, action.payload)
                else:
                    events += await self.perform(action)
        if (attempts := (self.gossip.attempts.proven, self.gossip.attempts.holding)) != self._told_attempts:
            self._told_attempts = attempts
            await world.ranks.send(self.attempts_known())
        if (pacing := self.gossip.pacing).own is not None:
            links = LinksKnown(dict(pacing.paces), pacing.students, pacing.lacking, pacing.fetching)
            if links != self._told_links:
                self._told_links = links
                await world.ranks.send(links)
        self.moved.set()

    async def _announce(self, signed: SignedManifest) -> None:
        """Pass a newly stored frame of this site to gossip, and offer it to the ranks if they read their own frames."""
        if self._store.record.finished_with:  # the run goes on
            await self.world.aside(self._store.record.save_finish)
        await self.feed_locked(gossip.OwnFrameStored(signed))
        is_checkpoint = signed.part is not FramePart.FRAGMENT
        if (
            (self._reads_own or signed.log_length)
            and is_checkpoint
            and (offer := self.offers.extend(self.role.name))
        ):
            await self.world.ranks.send(FrameOffered(offer))

    async def _keep_checkpoint(self, manifest: Manifest, source: Path | bytes) -> None:
        """Store one frame of the checkpoint that compacts the members' logs of sparse updates (see `compaction`). After
        its last frame, prune the logs. Raises RefusedError."""
        if not manifest.version.step:
            self._checkpoint_number = self.compaction.next_number()
        signed = self.world.sign(
            in_checkpoint(manifest, self._checkpoint_number, manifest.version.step), self.role.identity
        )
        try:
            await self.world.aside(self._store.adopt, signed, source, may_evict=False)
        except RefusedError:
            self.compaction.discard(self._checkpoint_number)  # or it would take the room of the steps
            raise
        if signed.part is FramePart.RECORD:
            await self.perform(gossip.DropChain(FETCHED))
            self.compaction.offers_all = False
            self.compaction.prune_logs()
            await self.offer_checkpoint()
            await self._prune(self.world.clock())

    async def offer_checkpoint(self, origin: str = CHECKPOINT) -> None:
        """Notify the ranks anew of the frames that they can read, after the checkpoint that compacts the logs of sparse
        updates was replaced or dropped. The caller holds the lock."""
        self.offers.withdraw(origin)
        for offer in (*self.offers.renew_logs(), self.offers.extend(origin)):
            if offer is not None:
                await self.world.ranks.send(FrameOffered(offer))

    async def perform(self, action: gossip.Action) -> Sequence[gossip.ProtocolEvent]:
        """Carry out `action`, and return the resulting events for gossip."""
        store, world = self._store, self.world
        match action:
            case gossip.Report(event, cause):
                await self.report(event, cause)
                for service in self._services:
                    await service.observe(event)
            case gossip.PassToService(peer, message):
                for service in self._services:
                    if (events := await service.on_peer_message(peer, message)) is not None:
                        return events
                why = f"{peer} sends messages for a feature that this site's file does not turn on"
                await self.report(Refused(peer, UnaskedError.reason, why))
                return [gossip.TransportRefused(peer, MalformedError.reason)]
            case gossip.ServeChunk():
                self.uploads.serve(action.peer, action.frame_id, action.index)
            case gossip.StoreChunk() | gossip.BeginFetch() | gossip.CompleteFrame():
                return await self._fetch(action)
            case gossip.OfferFrame(signed) if signed.part is FramePart.FRAGMENT:
                if world.ranks.is_heard and (offer := self.offers.up_to(signed)):
                    await world.ranks.send(FragmentArrived(offer))
            case gossip.OfferFrame(signed):
                if offer := self.offers.extend(signed.manifest.origin):
                    await world.ranks.send(FrameOffered(offer))
            case gossip.AbandonFrame(frame_id):
                self._starts.abandon(frame_id)
                await world.aside(store.abandon, frame_id)  # it may wait for the disk
            case gossip.PinSchema(origin, schema_hash):
                await world.aside(store.record.pin_schema, origin, schema_hash)
            case gossip.RaiseIncarnation(incarnation):
                await world.aside(store.record.save_incarnation, incarnation)
                return [gossip.OwnFrameStored(signed) for signed in await self.signer.renew(incarnation)]
            case gossip.RequestKeyframe():
                if not (world.ranks.is_heard and self.signer.has_chain):
                    return [gossip.KeyframeUnavailable()]
                await world.ranks.send(KeyframeWanted())
            case gossip.DropChain(origin):
                self.offers.withdraw(origin)
                store.drop(origin)
            case gossip.DropOwnChain():
                self.signer.mute()
                self.offers.withdraw(self.role.name)
                store.drop(self.role.name)
            case gossip.OfferOwnChain():
                if store.record.finished_with is None:  # its ranks see whether the contribution is final
                    await world.aside(store.record.save_finish)
                self.offers.extend(self.role.name)
                self.signer.unmute(at_once=not world.ranks.is_heard)
                await world.ranks.send(OwnFramesRecovered())
            case gossip.KeepFinish(told_by):
                self._told_of_finish_by = told_by
                await world.aside(store.record.save_finish)
                if told_by and (finished := self.run_finished()) is not None:
                    await world.ranks.send(finished)
            case gossip.KeepAttempts(record):
                try:
                    await world.aside(store.record.save_attempts, record)
                except OSError as error:  # as for a frame, a full disk does not stop training
                    if not is_full_disk(error):
                        raise
            case gossip.KeepStatement(statement):
                if self._kept is not None:
                    await world.aside(self._kept.keep, statement)
            case gossip.SendPayload(peer, lane, payload):
                world.transport.send(peer, lane, payload)
            case _:
                assert_never(action)
        return []

    async def _fetch(
        self, action: gossip.BeginFetch | gossip.StoreChunk | gossip.CompleteFrame
    ) -> Sequence[gossip.ProtocolEvent]:
        """Put a fetched frame into the store. A full disk only costs this frame: training continues with what it has."""
        store, aside = self._store, self.world.aside
        frame_id = action.signed.frame_id if isinstance(action, gossip.BeginFetch) else action.frame_id
        try:
            if isinstance(action, gossip.StoreChunk):
                if len(action.data) >= _ASIDE_BYTES:
                    await aside(store.put_chunk, frame_id, action.index, action.data)
                else:
                    store.put_chunk(frame_id, action.index, action.data)
                self._flush_store(frame_id, len(action.data))
                await self._starts.note_chunk(frame_id)
                return []
            if isinstance(action, gossip.BeginFetch):
                self._require_room(action.signed.manifest.origin)
                begun = gossip.FetchBegun(frame_id, await aside(store.begin, action.signed))
                manifest = action.signed.manifest
                if manifest.start_footer_bytes and manifest.origin in self.role.teachers:
                    return [await self._starts.begin(action.signed, begun)]
                is_read = self.offers.has(manifest.origin)
                return [] if is_read and await self._copies.ask(action.signed, begun) else [begun]
            with contextlib.suppress(ValueError):  # a chunk is missing, for which there was no room
                stored = await aside(store.complete, frame_id)
                return [gossip.FrameStored(frame_id, held=store.held(stored.signed.manifest.origin))]
        except RefusedError as error:
            return [gossip.FetchRefused(frame_id, error.reason, str(error))]
        except OSError as error:
            if not is_full_disk(error):
                raise
        return [gossip.FetchRefused(frame_id, NoRoomError.reason, FULL_DISK)]

    def _require_room(self, origin: str) -> None:
        """Raise OversizedError if this site only relays `origin`, and the store has no room for that site's future
        frames.

        A large checkpoint consists of fragments and a *record*, which gives its size and is announced long before the
        fragments have arrived. For the site's own teachers, `join` checks the room instead.
        """
        newest, teachers = self.gossip.newest_of(origin), self.role.teachers
        if newest is not None and newest.part is FramePart.RECORD:
            self._series_bytes[origin] = newest.manifest.num_fp16_bytes
        if origin not in self._series_bytes:
            return
        held = {origin, *self._fitting.intersection((*teachers, *self.gossip.relayed_origins))}
        num_fp16_bytes = sum(self._series_bytes[name] for name in held)
        why = quota.why_too_small(self._store.room_bytes, num_fp16_bytes, len(teachers))
        self._fitting = held if why is None else held - {origin}
        if why is not None and origin not in teachers:
            raise OversizedError(f"this site cannot also pass on the checkpoints of {named(origin)}: {why}")

    def _flush_store(self, frame_id: str, num_bytes: int) -> None:
        """Write to disk in the background while the rest of the frame arrives, so that little is left to do at the end."""
        self._num_unflushed_bytes += num_bytes
        if self._num_unflushed_bytes >= _FLUSH_BYTES and (self._flushing is None or self._flushing.done()):
            self._num_unflushed_bytes = 0
            self._flushing = self.world.aside(self._store.flush, frame_id)

    async def _prune(self, now_s: float) -> None:
        store, self._pruned_s = self._store, now_s
        # Whatever is part of a teacher's chain stays in any case.
        kept = self.gossip.frames_in_use(now_s) | self.offers.frame_ids(store.loose_origins)
        relayed = store.origins.difference(self.role.teachers, [self.role.name])
        if self.compaction.is_in_use:
            relayed -= {CHECKPOINT, FETCHED}
        kept = kept.union(*self.compaction.pinned.values())
        for frame_id in store.prune(keep_frame_ids=kept, relayed_origins=relayed):
            await self.feed_locked(gossip.FrameLost(frame_id))

    async def report(self, event: Event, cause: RefusalCause | None = None) -> None:
        """Log `event`, and act on any information about peers in it. Refusals are logged at a bounded rate."""
        if isinstance(event, Refused):
            self._refusals.note(event.peer, event.reason, event.why, self.world.clock(), cause)
            return
        if isinstance(event, PeerConnected):
            event = PeerConnected(event.peer, self._through.get(event.peer))
        if isinstance(event, VersionAnnounced):
            newest = self.gossip.newest_of(event.origin)
            stride, part = (1, FramePart.WHOLE) if newest is None else (newest.manifest.stride, newest.part)
            self.world.report(event if stride == 1 else replace(event, step=event.step // stride))
            if newest is not None and newest.manifest.start_footer_bytes:
                return  # the ranks will not be offered it
            if known := self.offers.hear(event.origin, Version(event.incarnation, event.step), stride, part):
                await self.world.ranks.send(known)
            return
        self.world.report(event)
        if isinstance(event, PeerDisconnected):  # in quarantine, it may remain connected
            self.uploads.forget(event.peer)

    def _report_refusal(self, rejected: Rejected) -> None:
        for service in self._services:
            if (explained := service.explain(rejected)) is None:
                return
            rejected = explained
        self.world.report(Refused(rejected.peer, rejected.reason, rejected.why, rejected.num_times))

    def _chunk_bytes(self, num_frame_bytes: int) -> int:
        """The chunk size for a frame of the ranks."""
        if num_frame_bytes <= MIN_CHUNK_BYTES:  # a single chunk in any case
            return self.world.chunk_bytes
        scale = DEFAULT_CHUNK_BYTES / self.world.chunk_bytes
        return max(MIN_CHUNK_BYTES, int(self._links.chunk_bytes(int(num_frame_bytes * scale)) / scale))
