"""The gossip protocol, which spreads compressed checkpoints (*frames*) between sites, as a pure state machine: one site's
events go in, and its actions come out.

It has no I/O, clock or randomness. So the same events at the same times give the same actions, whether they come from
ZeroMQ, from in-memory links or from a simulation. No input from a peer raises an exception: an unacceptable message is
refused, reported and dropped.

This module dispatches each event to the module that has the state that it concerns:

    sessions                                  which peers are connected and authenticated
    announcements, finishing, statements      what other sites have signed
    fetching, serving                         which chunks are being downloaded and uploaded
    publishing, relaying                      which peers are notified of frames
    withholding, relay_filter, finished_run   which peers must not be notified
    pacing                                    the teachers' progress, and which students are still downloading
    attempts                                  which training attempts have been aborted
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from p2pcodistill.core.checkpoint.chain import bypasses
from p2pcodistill.core.checkpoint.manifest import (
    MAX_CHUNK_BYTES,
    MAX_CREDIBLE_INCARNATION,
    FramePart,
    SignedManifest,
    claimed_origin,
    verify_manifest,
)
from p2pcodistill.core.gossip import events, messages
from p2pcodistill.core.gossip.announcements import Accepted, Announcements, Verify
from p2pcodistill.core.gossip.attempts import AttemptTracker
from p2pcodistill.core.gossip.codec import send
from p2pcodistill.core.gossip.events import Action, Report
from p2pcodistill.core.gossip.fetching.transfers import ChunkScheduler
from p2pcodistill.core.gossip.finished_run import FinishedRun
from p2pcodistill.core.gossip.finishing import FinishedMembers
from p2pcodistill.core.gossip.handshake import Handshake
from p2pcodistill.core.gossip.messages import Announce, Hello
from p2pcodistill.core.gossip.pacing import Pacing
from p2pcodistill.core.gossip.publishing import FrameAnnouncer
from p2pcodistill.core.gossip.recovery import OwnFrameRecovery
from p2pcodistill.core.gossip.relay_filter import RelayFilter
from p2pcodistill.core.gossip.relaying import FrameForwarder
from p2pcodistill.core.gossip.role import Role, StoredState
from p2pcodistill.core.gossip.serving import FrameServer
from p2pcodistill.core.gossip.sessions import BLAMED, SessionHooks, Sessions
from p2pcodistill.core.gossip.statements import Statements, Topic
from p2pcodistill.core.gossip.withholding import FrameAccessControl
from p2pcodistill.core.telemetry import node_events
from p2pcodistill.core.telemetry.training_events import AttemptBegun, OnlyTeaches, TeacherSwapped
from p2pcodistill.core.transport.bandwidth import LinkEstimate
from p2pcodistill.errors import (
    ChecksumError,
    FloodedError,
    NoRoomError,
    OversizedError,
    ReplayedError,
    SchemaMismatchError,
    SignatureError,
)

DEFAULT_WINDOW_BYTES = 8 * MAX_CHUNK_BYTES
"""The bandwidth-delay product of 1 Gbit/s at a round trip of 250 ms. Each window is only as large as necessary."""
DEFAULT_STALL_TIMEOUT_S = 10.0
DEFAULT_RELAY_AFTER_S = 10.0
DEFAULT_PING_INTERVAL_S = 5.0


class Gossip:
    """The protocol state of one site.

    It starts from the site's `role` and the `stored_state` on its disk, and exchanges signed statements on the `topics`.
    The site's *teachers* are the sites that it learns from, and its *students* learn from it. A frame's *origin* is the
    site that has published it. A peer is *ready* once its handshake has been accepted.

    At most `window_bytes` are requested from a peer and outstanding, and no peer may request more than that in one
    message. Requests to a peer that is silent for `stall_timeout_s` are repeated. A teacher that has been disconnected
    for `relay_after_s` is fetched through other peers. A peer that is silent for `ping_interval_s` is pinged. `verify`
    checks every *manifest*, the signed description of a frame and its chunks.
    """

    def __init__(
        self,
        role: Role,
        stored_state: StoredState,
        *,
        topics: Mapping[str, Topic] | None = None,
        window_bytes: int = DEFAULT_WINDOW_BYTES,
        stall_timeout_s: float = DEFAULT_STALL_TIMEOUT_S,
        relay_after_s: float = DEFAULT_RELAY_AFTER_S,
        ping_interval_s: float = DEFAULT_PING_INTERVAL_S,
        verify: Verify = verify_manifest,
    ) -> None:
        site, run, teachers, held = role.name, role.run, role.teachers, stored_state.held
        neighbours = (*teachers, *role.students)
        if (
            site not in role.members
            or site in neighbours
            or any(peer not in role.members for peer in neighbours)
        ):
            raise ValueError("a site and its neighbours must be different members of the run")
        self._site, self._teachers = site, tuple(teachers)
        self._members = members = dict(role.members)  # shared by all parts, because keys may be replaced
        self._handshake = Handshake(
            run=role.hello_run or run,
            members=members,
            topology_digest=role.topology_digest,
            model_digest=role.model_digest,
            advice=role.mismatch_advice,
        )
        self._announcements = Announcements(
            run=run,
            teachers={teacher: members[teacher] for teacher in teachers},
            held=held,
            pinned_schemas=stored_state.pinned_schemas,
            max_chunk_bytes=window_bytes,
            max_frame_bytes=role.max_frame_bytes,
            verify=verify,
        )
        self._finishing = FinishedMembers(site, run, members, self._announcements.versions, self._teachers)
        self._finished_run = FinishedRun(role, stored_state, patience_s=relay_after_s)
        self._transfers = ChunkScheduler(
            site,
            {teacher: held[teacher] for teacher in teachers if teacher in held},
            window_bytes=window_bytes,
            stall_timeout_s=stall_timeout_s,
            passes_on=role.is_relay,
        )
        self._on_detour: dict[str, bool] = {}  # what ready students have said of this site's frames
        self.statements = Statements(
            site, run, members, topics or {}, stored_state.statements, sign=role.identity.sign
        )
        """The signed statements that this site holds. Callers only read them: events change them."""
        self._serving = FrameServer(
            self._transfers.downloads,
            stored_state.chains,
            window_bytes=window_bytes,
            keeps_onward=role.neighbours_of is None,
        )
        self._relay_filter = RelayFilter(role, topics or {})
        hooks = SessionHooks(self._hello_to, self._enter, self._obey, self._leave)
        self._sessions = Sessions(
            self._handshake, self._transfers, self.statements, hooks, ping_interval_s=ping_interval_s
        )
        self._ready, self._revoked = self._sessions.ready, self._sessions.revoked
        self._retired: set[str] = set()  # those of the revoked whose frames still travel
        self._withholding = FrameAccessControl(self.statements, self._ready)
        self.pacing = Pacing(role, self._is_fetching, lambda peer: self._ready[peer].is_suspect)
        """Callers only read it."""
        self.attempts = AttemptTracker(role, members, stored_state.attempts)
        """Callers only read it."""
        is_student = frozenset(role.students)
        students = [member for member in members if member in is_student]
        self._publishing = FrameAnnouncer(
            site,
            run,
            students,
            stored_state.own_frames,
            incarnation=stored_state.incarnation,
            sign=role.identity.sign,
            keeps_chain=role.neighbours_of is not None,
        )
        self._serving.hold(site, self._publishing.served, now_s=0.0)
        self._recovery = OwnFrameRecovery(
            site,
            members[site],
            self._publishing,
            self._announcements,
            self._transfers,
            neighbours={*(role.neighbours_of or {}).get(site, ())} & {*role.teachers},
            was_in_touch=bool(stored_state.pinned_schemas),
        )
        self._awaited: list[str] | None = None  # as last reported, once a site that only teaches has finished
        self._is_flooded = role.neighbours_of is not None
        self._sharing = FrameForwarder(
            role,
            members,
            ready=self._ready,
            announcements=self._announcements,
            transfers=self._transfers,
            serving=self._serving,
            finishing=self._finishing,
            relay_after_s=relay_after_s,
        )

    @property
    def incarnation(self) -> int:
        """The first part of the versions that this site publishes. It increases with each launch of the ranks, so that new
        versions are newer even if steps are repeated."""
        return self._publishing.incarnation

    @property
    def peers_ready(self) -> tuple[str, ...]:
        """The peers whose hello was accepted in the current session, in the order of their hellos."""
        return tuple(self._ready)

    @property
    def links(self) -> dict[str, LinkEstimate]:
        """The bandwidth and round-trip time of the link to each peer, estimated from downloads."""
        return self._transfers.links

    @property
    def relayed_origins(self) -> tuple[str, ...]:
        """The origins whose frames this site holds only for others."""
        return tuple(self._sharing.relayed)

    @property
    def students_finished(self) -> bool:
        """Whether every trusted student has signed that its training is over, and has not been launched again since. If
        this site only teaches and does not train, a student also counts once it has the site's frames."""
        return not self._students_to_serve()

    def _students_to_serve(self) -> list[str]:
        supplied = self.pacing.supplied
        return [name for name in self._publishing.students if not (name in supplied or self._is_done(name))]

    @property
    def teachers_notified(self) -> bool:
        """Whether every trusted teacher has finished, is connected, or is reached through a relay. If so, no teacher can
        miss the statement that this site has finished."""
        return all(
            teacher in self._ready or self._sharing.has_relay(teacher) or self._is_done(teacher)
            for teacher in self._teachers
        )

    @property
    def finished_teachers(self) -> tuple[str, ...]:
        """The teachers that have signed that their training is over, and have not been launched again since."""
        return tuple(name for name in self._teachers if self._finishing.statement_of(name) is not None)

    def restate(self, members: Iterable[str], topology_digest: bytes) -> None:
        """Use these members and this topology in future handshakes. Established sessions continue."""
        self._handshake.restate(members, topology_digest)

    def fetches_directly(self, peer: str) -> bool:
        """Whether `peer` is ready, and does not get this site's frames through other students."""
        return peer in self._ready and not self._on_detour.get(peer)

    def newest_of(self, origin: str) -> SignedManifest | None:
        """The newest frame that `origin` has announced."""
        return self._announcements.newest.get(origin)

    def _is_fetching(self, teacher: str) -> bool:
        """Whether a frame of `teacher` is being downloaded. A download that is paused until this site's ranks start does
        not count, because it must not delay the teacher's exchanges."""
        if not self._transfers.is_fetching(teacher):
            return False
        download = self._transfers.plan(teacher).download
        return self.pacing.own is not None or download is None or not download.is_paused

    def _is_told(self, student: str) -> bool:
        """Whether this site announces its frames to the ready `student`, and does not withhold them."""
        return self._withholding.allows(student, self._site)

    def _is_done(self, member: str) -> bool:
        return self._finishing.statement_of(member) is not None or member in self._revoked

    def may_pass_on(self, origin: str, peer: str) -> bool:
        """Whether `peer` may receive what `origin` has published, or anything that is derived from it."""
        return self._withholding.allows(peer, origin)

    def frames_in_use(self, now_s: float) -> frozenset[str]:
        """The frames that the store must not prune: this site's own chain of a keyframe and its deltas, what it relays,
        and what is being fetched, here or by a peer."""
        chains = [
            self._publishing.served,
            self._recovery.fetched,
            *(self._serving.chains.get(origin, []) for origin in self._sharing.relayed),
        ]
        kept = [signed.frame_id for chain in chains for signed in chain]
        return frozenset((*kept, *self._transfers.downloads, *self._serving.in_use(now_s)))

    # --- events ------------------------------------------------------------------------------------------------------

    def handle(self, event: events.ProtocolEvent, now_s: float) -> list[Action]:
        """The actions that follow from `event`, in order. `now_s` is monotonic; only differences matter."""
        if type(event) is events.PayloadReceived:  # by far the most common
            actions = self._sessions.receive(event.peer, event.payload, now_s, event.digest)
        else:
            actions = self._handle(event, now_s)
        for action in self._transfers.next_actions(now_s):
            actions.append(action)
            if type(action) is events.AbandonFrame:
                actions += self._sharing.abandon(action.frame_id)
        actions += self.pacing.next_actions(now_s)
        if self._awaited is not None and (awaited := self._students_to_serve()) != self._awaited:
            self._awaited = awaited
            actions.append(Report(node_events.StudentsAwaited(awaited)))
        actions = self._withholding.screen(self._finished_run.screen(actions))
        return self._relay_filter.screen(self.attempts.screen(actions, self.incarnation, now_s))

    def _handle(self, event: events.ProtocolEvent, now_s: float) -> list[Action]:
        match event:
            case events.FetchBegun(frame_id, present, only):
                self._transfers.begin(frame_id, present, only)
            case events.FrameStored(frame_id, held):
                download = self._transfers.downloads.get(frame_id)
                if download is not None and download.origin == self._site:
                    actions = self._recovery.store(frame_id, held)
                    self._serving.hold(self._site, self._publishing.served, now_s)
                    return actions
                return self._sharing.store(frame_id, held, now_s)
            case events.Ticked():
                self._transfers.tick(now_s)
                return [
                    *self._sessions.tick(now_s),
                    *self._sharing.tick(now_s),
                    *self._recovery.tick(now_s),
                    *self._finished_run.tick(now_s),
                    *(() if self._awaited is None else self.pacing.confirm(self._is_told)),
                ]
            case events.FrameLost(frame_id):
                if self._serving.origin_of(frame_id) == self._site:
                    self._publishing.lose(frame_id)
                self._serving.lose(frame_id, now_s)
            case events.OwnFrameStored(signed):
                self._recovery.publish(signed)
                actions = [*self._finished_run.publish(), *self._publishing.publish(signed)]
                self._serving.hold(self._site, self._publishing.served, now_s)
                return actions if signed.part is FramePart.FRAGMENT else actions + self.pacing.publish()
            case events.PaceChanged(data):
                self.pacing.own = data
            case events.RanksReported(OnlyTeaches()):
                return self._sharing.stop_fetching()
            case events.RanksReported(AttemptBegun() | TeacherSwapped() as reported):
                self.attempts.observe(reported, self.incarnation)
            case events.RanksStopped(on_purpose, is_interrupt):
                self.attempts.stop(on_purpose=on_purpose, is_interrupt=is_interrupt)
            case events.PeerOpened(peer):
                return self._sessions.open(peer, now_s)
            case events.PeerClosed(peer, why):
                return self._sessions.close(peer, why, now_s)
            case events.TransportRefused(peer, reason, num_times) if reason in BLAMED:
                return self._sessions.blame(peer, reason, num_times, now_s)
            case events.FetchRefused(frame_id, reason, why):
                if (download := self._transfers.give_up(frame_id)) is not None:
                    if reason == NoRoomError.reason:
                        self._transfers.retry_later(download.origin, now_s)
                    refused = Report(node_events.Refused(download.origin, reason, why))
                    return [events.AbandonFrame(frame_id), *self._sharing.abandon(frame_id), refused]
            case events.ChainDecodeFailed(origin) if origin == self._site:
                return self._recovery.doubt(now_s)
            case events.ChainDecodeFailed(origin):
                was_held = self._transfers.break_chain(origin)
                return [
                    events.DropChain(origin),
                    *(self._sessions.blame_for_chain(origin, now_s) if was_held else ()),
                ]
            case events.KeyframeUnavailable():
                return self._publishing.forgo_keyframe()
            case events.TrainingFinished():
                self.attempts.finish()
                self._awaited = None if self._sharing.is_fetching else []
                kept = self._finished_run.finish()
                return [*kept, *self._sharing.finish_training(now_s), *self._publishing.finish()]
            case events.IncarnationRaised(incarnation):
                self._publishing.incarnation = max(self.incarnation, incarnation)
                self.pacing.own = None
                self.attempts.launch()
            case events.StatementDeclared(topic, body):
                return self.statements.declare(topic, body)
            case events.StatementFound(statement):
                return self.statements.add(statement)
            case events.MemberRevoked(member, why, is_retired):
                is_back = is_retired and member in self._revoked and member not in self._retired
                actions = self._sharing.restore(member, now_s) if is_back else []
                self._retired.discard(member)
                if is_retired and member in self._teachers:
                    self._retired.add(member)
                actions += self._sessions.revoke(member, why, now_s)
                return actions + self._sharing.revoke(member, is_retired=is_retired)
            case events.MemberRestored(member):
                self._retired.discard(member)
                report = Report(node_events.MemberTrustChanged(member, True, "restored"))
                return [report, *self._sharing.restore(member, now_s), *self._sessions.restore(member, now_s)]
            case events.MemberRekeyed(member, public):
                former, self._members[member] = self._members[member], public
                self._announcements.disown(member, former)
                self._finishing.disown(member)
                self.attempts.forget(member)
                for session in self._ready.values():
                    session.disputed.discard(member)
                if member in self._teachers:
                    self._transfers.disown(member)
                return [events.DropChain(member)]
        return []

    # --- messages of ready peers -------------------------------------------------------------------------------------

    def _obey(self, peer: str, message: messages.Message, now_s: float) -> list[Action]:
        """The actions that follow from `message` of a ready peer. Raises RefusedError."""
        if type(message) is messages.Chunk:
            actions = self._transfers.receive(peer, message, now_s)
            if not actions:
                return []
            if type(actions[0]) is events.StoreChunk:
                arriving = self._transfers.downloads[message.frame_id]
                if arriving.origin == peer:
                    actions += self._finished_run.note_served(peer)
                return actions + self._sharing.receive(arriving)
            return actions + self._sessions.count_refusal(peer, ChecksumError.reason, now_s)
        match message:
            case messages.Want(frame_id):
                download = self._transfers.downloads.get(frame_id)
                origin = self._serving.origin_of(frame_id) if download is None else download.origin
                if not self._withholding.allows(peer, origin):
                    return [send(peer, messages.Gone(frame_id))]
                self._publishing.note_want(peer, origin)
                return self._serving.answer(peer, message, now_s)
            case Announce():
                return self._hear(peer, message, now_s)
            case messages.Have():
                if (whole := self._transfers.have(peer, message)) is not None:
                    self._sharing.hear(peer, whole, has_all=True)
            case messages.Gone(frame_id):
                self._transfers.lose_source(peer, frame_id)
            case messages.CatchUp(origin=origin):
                if origin is None:
                    return self._publishing.answer(peer, message)
                return self._sharing.answer(peer, origin, message, now_s)
            case messages.NoPath(origin) if origin == self._site:
                return self._recovery.find_nothing(peer)
            case messages.NoPath(origin):
                return self._sharing.find_no_path(peer, origin)
            case messages.Follow(origin, held, claimed):
                if origin == self._site:
                    return self._publishing.follow(peer, _credible(claimed, self.incarnation), now_s)
                known = _credible(claimed, self._announcements.known_incarnation(origin))
                return self._sharing.follow(peer, messages.Follow(origin, held, known))
            case messages.Unfollow(origin):
                if origin != self._site:
                    return self._sharing.unfollow(peer, origin, now_s)
                self._publishing.unfollow(peer)
            case messages.Route(origin, is_slow):
                if origin != self._site:
                    return self._sharing.on_route(peer, message)
                self._on_detour[peer] = is_slow
            case messages.Pace() | messages.AskReceipt() | messages.Receipt():
                self.pacing.hear(peer, message)
            case messages.Attempt():
                self.attempts.hear(peer, message)
                if (standing := self.attempts.of_other_folder(message.origin)) is not None:
                    self._finished_run.note_remembering(message.origin)
                    return self._finished_run.doubt(message.origin, now_s) if standing.has_finished else []
            case messages.Finished():
                return [*self._sharing.finish(peer, message), *self._finished_run.hear(peer, message, now_s)]
        return []

    def _hear(self, peer: str, announce: Announce, now_s: float) -> list[Action]:
        """Verify an announcement. If it is invalid, decide which site is at fault. Raises RefusedError."""
        origin = claimed_origin(announce.body)
        if origin == self._site and announce.num_more is not None and self._is_flooded:
            return self._recovery.hear(peer, announce, now_s)
        if origin == self._site:
            recalled = self._announcements.verify_own(peer, origin, announce, self._members[origin])
            if actions := self._publishing.recall(peer, recalled):
                self._finished_run.note_remembering(peer)
                if (statement := self._finishing.statement_of(peer)) is not None:
                    actions += self._finished_run.hear(peer, statement, now_s)
            return actions
        if origin == peer:
            self._finished_run.note_announced(peer)
        disputed = self._ready[peer].disputed
        is_void = origin in self._revoked and origin not in self._retired
        if self._sharing.is_over(origin) or is_void or origin in disputed or not self._sharing.is_fetching:
            if announce.num_more == 0:
                self._transfers.forgo(peer, origin)  # that was the answer
            return []  # not an offence: others cannot know that it is of no interest here
        try:
            if announce.num_more is not None:
                return self._hear_path(peer, origin, announce, now_s)
            accepted = self._announcements.accept(peer, origin, announce, now_s)
            if accepted.is_behind:
                return self._hear_older(peer, accepted.frames[-1], has_all=announce.has_all)
            self._transfers.announce(peer, accepted.frames[-1], has_all=announce.has_all)
            return self._spread(peer, accepted, has_all=announce.has_all)
        except SignatureError as error:
            if peer == origin:
                raise
            disputed.add(origin)  # it counts once, or honest sites would quarantine each other
            return self._sessions.refuse(peer, error, now_s)
        except (FloodedError, OversizedError, ReplayedError, SchemaMismatchError) as error:
            if peer == origin and isinstance(error, FloodedError):
                raise
            if peer == origin and isinstance(error, ReplayedError):
                return [*self._sessions.refuse(peer, error, now_s), *self._remind(peer)]
            # Not counted: the fault is the origin's, not the peer's, or it is about this site's own caps and schema.
            return [Report(node_events.Refused(peer, error.reason, str(error)))]

    def _hear_older(self, peer: str, signed: SignedManifest, *, has_all: bool) -> list[Action]:
        """`peer` has announced a frame that is not the newest, but may still have to be fetched."""
        origin = signed.manifest.origin
        is_planned = self._transfers.add_source(peer, signed, has_all=has_all)
        if origin not in self._ready:  # only others can tell it what it may have forgotten
            return self._sharing.announce_newest(peer, origin)
        if peer == origin and not is_planned and self._serving.origin_of(signed.frame_id) is None:
            return self._remind(origin)
        return []

    def _hear_path(self, peer: str, origin: str, announce: Announce, now_s: float) -> list[Action]:
        try:
            asked = self._transfers.asked(peer, origin)
            accepted = self._announcements.collect(peer, origin, announce, asked, now_s)
            if accepted is None:
                return []
            actions: list[Action] = []
            if self._is_flooded and bypasses(accepted.frames, self._transfers.plan(origin).held):
                self._transfers.break_chain(origin)  # the origin has gone on from an older copy of its store
                actions.append(events.DropChain(origin))
            self._transfers.follow(peer, accepted.frames, has_all=announce.has_all)
            actions += self._spread(peer, accepted, has_all=announce.has_all)
            return actions + self._sharing.pass_path(accepted.frames)
        finally:
            if not announce.num_more:
                self._transfers.forgo(peer, origin)

    def _spread(self, peer: str, accepted: Accepted, *, has_all: bool) -> list[Action]:
        """Forward what `peer` has announced, and report it if it is a new version of a teacher."""
        passed = self._sharing.announce(peer, accepted, has_all=has_all)
        manifest = accepted.frames[-1].manifest
        if accepted.is_new:
            self.attempts.note_new_frame(manifest.origin)
        if accepted.is_new and peer != manifest.origin and not self._transfers.is_slow(manifest.origin):
            # Its origin may have lost its memory, and `peer` may have no session in which to remind it.
            passed += self._remind(manifest.origin)
        if not accepted.is_new or manifest.origin in self._sharing.relayed:
            return passed
        version = manifest.version
        announced = node_events.VersionAnnounced(
            manifest.origin, version.incarnation, version.step, manifest.num_bytes
        )
        pin = [events.PinSchema(manifest.origin, manifest.schema_hash)] if accepted.pins_schema else []
        return [*pin, Report(announced), *passed]

    def _remind(self, origin: str) -> list[Action]:
        """`origin` may have lost its stored state: send it the newest frame that it once signed."""
        session, chain = self._ready.get(origin), self._serving.chains.get(origin)
        newest = self._announcements.newest.get(origin) or (chain[-1] if chain else None)
        if newest is None or session is None or session.reminder == newest.frame_id:
            return []
        session.reminder = newest.frame_id
        return [send(origin, Announce(newest.body, newest.signature))]

    # --- what sessions begin and end ----------------------------------------------------------------------------------

    def _hello_to(self, peer: str) -> Hello:
        return self._handshake.hello(self.incarnation, self._announcements.known_incarnation(peer))

    def _enter(self, peer: str, hello: Hello, now_s: float) -> list[Action]:
        self._finishing.greet(peer, hello.incarnation)
        if self._publishing.has_forgotten(hello.known_incarnation_of_you):
            self._finished_run.note_remembering(peer)
        said = self._finishing.ever.get(peer)
        self._transfers.open(peer)
        self.attempts.open(peer)
        may_hold_own = self._is_flooded and peer in self._teachers and hello.known_incarnation_of_you > 0
        return [
            *([send(peer, said)] if said else ()),  # it may have a new folder
            *(self._recovery.open(peer, now_s) if may_hold_own else ()),
            *self._publishing.open(peer, _credible(hello.known_incarnation_of_you, self.incarnation), now_s),
            *self._sharing.open(peer),
            *self.pacing.open(peer),
        ]

    def _leave(self, peer: str, why: str, now_s: float) -> list[Action]:
        self._announcements.close(peer)
        self._on_detour.pop(peer, None)
        self._withholding.close(peer)
        self._finished_run.close(peer)
        self._transfers.close(peer)
        self._publishing.close(peer)
        self._recovery.close(peer)
        self.pacing.close(peer)
        self.attempts.close(peer)
        self._serving.close(peer, now_s)
        gone = node_events.PeerDisconnected(peer, why, self._finishing.statement_of(peer) is not None)
        return [*self._sharing.close(peer, now_s), Report(gone)]


def _credible(claimed_incarnation: int, known_incarnation: int) -> int:
    """The incarnation of a site that a peer claims to have seen, or 0 if the claim is implausibly high."""
    is_credible = claimed_incarnation <= max(MAX_CREDIBLE_INCARNATION, known_incarnation)
    return claimed_incarnation if is_credible else 0
