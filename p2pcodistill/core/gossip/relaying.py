"""Forwards other sites' compressed checkpoints (*frames*), and finds relays for the teachers that this site cannot
connect to.

A frame's *origin* is the site that has published it, and its *students* are the sites that learn from it. Frames are
forwarded to the origin's other students, and to the peers for which this site is a relay. A *path* is a sequence of
frames that leads from the version that a peer holds to a newer one. An origin's *listeners* are the peers to which this
site forwards its frames.

A *relay* here is a member that downloads frames and serves them again. A member that only forwards encrypted connections
is another kind of relay: see `relay_filter`.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from p2pcodistill.core.checkpoint.chain import cheapest_path, max_chain_frames, shortest_chain
from p2pcodistill.core.checkpoint.manifest import FramePart, SignedManifest, Version
from p2pcodistill.core.gossip.announcements import Accepted, Announcements, max_manifest_bytes
from p2pcodistill.core.gossip.codec import send
from p2pcodistill.core.gossip.events import (
    Action,
    OfferFrame,
    Report,
)
from p2pcodistill.core.gossip.fetching.plan import FrameDownload
from p2pcodistill.core.gossip.fetching.transfers import ChunkScheduler
from p2pcodistill.core.gossip.finishing import FinishedMembers
from p2pcodistill.core.gossip.messages import (
    Announce,
    CatchUp,
    Finished,
    Follow,
    Gone,
    Have,
    NoPath,
    Route,
    Unfollow,
)
from p2pcodistill.core.gossip.publishing import MAX_ANSWERS, MAX_FOLLOWERS, announce_path
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.gossip.serving import FrameServer
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.core.telemetry import node_events
from p2pcodistill.errors import UnknownPeerError

MAX_PARTS_TOLD = 16
"""The progress of a frame being fetched is reported in this many parts, whatever its size; the rest waits for a tick."""
MAX_NEAR = 4
"""If there are no more others than this, all of them are notified of chunks."""
KEYFRAME_REST_VERSIONS = 8
"""A teacher is asked for a keyframe on behalf of its followers here at most once in this many new versions."""
NEWS_FACTOR = 6
"""A relay is replaced if it has brought nothing new for this many times as long as a student waits before it asks for one.
Each further relay gets twice as long, until there is news: a teacher may simply publish rarely."""
RELAY_GRACE_S = 60.0
"""How long a relay that nobody follows keeps what it has: a follower may only have lost its session."""
PATH_PATIENCE_S = 120.0
"""How long a follower waits for a path that the relay has requested of the origin: a keyframe may have to be made for it."""
MAX_RELAYED_ORIGINS = 16


@dataclass(slots=True)
class _Relayed:
    is_followed: bool = False
    """Whether the origin was notified of that in its current session."""
    idle_s: float | None = None
    known_incarnation: int = 0


@dataclass(frozen=True, slots=True)
class _Waiting:
    request: CatchUp
    since_s: float


class FrameForwarder:
    """Forwards the frames of this site's teachers and of the origins that it relays, and the statements of who has
    finished.

    Connected students of one origin notify each other of what they have downloaded, so that the origin need not send
    every frame to each of them. They send a frame's manifest once it is stored and, during the download, the list of
    chunks that have arrived. Each sends chunk lists to only a few others, chosen so that every student is a few hops from
    all.

    A frame of a single chunk is not worth forwarding: most others have it from the origin by then, or soon will. The
    newest such frame is only announced once the origin is unreachable from here, because it may be down. A peer that
    *follows* an origin through this site, because the two cannot connect, gets each announcement at once. A peer for
    which the origin is slow is notified of each frame and chunk once it has arrived here (`fetching.detour`). A peer that
    is behind may request the frames that it lacks. The answer consists of frames that are stored here, since only the
    origin can make new ones.

    A student that has been disconnected from a teacher for a while asks its connected peers to let it follow the teacher.
    A peer that has a session with the teacher agrees, and becomes a *relay*: it follows the teacher itself, downloads its
    frames, and forwards them. Either side may end that at any time (`Unfollow`). A member may only follow its own
    teachers. There can be no loops, because a relay follows only the origin itself, and only while it has a session with
    it.

    For a global model, every member needs the frames of all others, so they are *flooded*: each frame that is stored here
    is announced to the peers that are not neighbours of its origin, and so is each statement that a member has finished.
    """

    def __init__(
        self,
        role: Role,
        members: Mapping[str, PublicIdentity],
        *,
        ready: Collection[str],
        announcements: Announcements,
        transfers: ChunkScheduler,
        serving: FrameServer,
        finishing: FinishedMembers,
        relay_after_s: float,
    ) -> None:
        """The caller keeps the keys of the `members` and the `ready` peers up to date. The other arguments are as in
        `Gossip`."""
        self._site, self._members, self._ready = role.name, members, ready
        self._teachers, self._students_of = dict.fromkeys(role.teachers), role.students_of
        self._announcements, self._transfers = announcements, transfers
        self._serving, self._finishing = serving, finishing
        self._relays = role.is_relay and role.name not in role.relay_members
        self._neighbours_of = role.neighbours_of
        self._relay_search = RelaySearch(role.teachers, relay_after_s=relay_after_s, never=role.relay_members)
        self._chains = serving.chains
        self.is_fetching = True
        """False once the site only teaches."""
        self.relayed: dict[str, _Relayed] = {}
        """The origins whose frames are fetched only for others."""
        self._once_relayed: set[str] = set()
        self._listeners = transfers.fellows  # by origin
        self._followers: dict[str, dict[str, None]] = {}  # those of the listeners that follow it here
        self._waiting: dict[str, dict[str, _Waiting]] = {}  # for a path that only the origin can tell
        self._num_versions_to_rest: dict[str, int] = {}  # until a teacher may be asked for a keyframe again
        self._reached: dict[tuple[str, str], Version] = {}  # by peer and origin: what the peer holds
        self._told: dict[tuple[str, str], dict[str, None]] = {}  # frames whose manifests the peer knows
        # Frames being fetched of which some chunks have been reported, and their origins.
        self._told_parts_of: dict[str, str] = {}
        self._num_untold: dict[str, int] = {}  # chunks that have arrived since the last report, by frame
        self._num_answers: dict[tuple[str, str], int] = {}
        self._untold: dict[str, None] = {}  # origins of frames that not everyone has been told of

    def is_over(self, origin: str) -> bool:
        """Whether this site has stopped relaying `origin`. Frames of it that still arrive are no protocol violation."""
        return origin in self._once_relayed and origin not in self.relayed

    def has_relay(self, teacher: str) -> bool:
        """Whether a ready peer was asked to relay `teacher`, which cannot be reached, and has not declined."""
        return self._relay_search.relays.get(teacher) in self._ready

    # --- sessions, trust and time ------------------------------------------------------------------------------------

    def open(self, peer: str) -> list[Action]:
        """`peer` became ready."""
        actions = [*self._dismiss_relay(peer), *self._introduce(peer, self._teachers)]
        for member in self._teachers:
            statement = self._finishing.statement_of(member) if self._floods(member) else None
            if statement is not None and peer != member:
                actions.append(send(peer, statement))
        return actions

    def _floods(self, origin: str) -> bool:
        return self._neighbours_of is not None and origin in self._teachers

    def _beyond(self, origin: str) -> list[str]:
        """The listeners that depend on flooding for the announcements of `origin`."""
        if self._neighbours_of is None or not self._floods(origin):
            return []
        return [peer for peer in self._listeners.get(origin, ()) if peer not in self._neighbours_of[origin]]

    def close(self, peer: str, now_s: float) -> list[Action]:
        """The session with `peer` is over: its frames can no longer be relayed here, and it no longer follows anybody."""
        self._relay_search.close(peer, now_s, is_teacher=peer in self._teachers)
        for by_origin in (self._listeners, self._followers, self._waiting):
            for peers in by_origin.values():
                peers.pop(peer, None)
        for known in (self._reached, self._told, self._num_answers):
            for key in [key for key in known if key[0] == peer]:
                del known[key]
        actions: list[Action] = []
        if peer in self._untold and self._chains.get(peer):  # it may be gone for good
            del self._untold[peer]
            actions += self._tell(self._listeners.get(peer, ()), self._chains[peer][-1], has_all=True)
        actions += self._turn_away(peer)
        if peer in self.relayed:  # it is dropped after a while, unless it is followed again
            self.relayed[peer].is_followed, self.relayed[peer].idle_s = False, now_s
        for origin in self.relayed:
            self._note_if_idle(origin, now_s)
        return actions

    def revoke(self, member: str, *, is_retired: bool) -> list[Action]:
        """Stop looking for a relay to `member`. Unless it is a teacher that `is_retired`, also stop passing on its
        frames, and stop asking others for them."""
        actions = [*self._dismiss_relay(member), *self._turn_away(member)]
        if is_retired and member in self._teachers:
            return actions
        actions += self._transfers.drop(member)
        if member in self.relayed:
            actions += self._stop_relaying(member)
        self._announcements.remove(member, forgetting=False)
        self._drop(member)
        return actions

    def stop_fetching(self) -> list[Action]:
        """Want no frames of others any more, neither for this site nor for its peers."""
        self.is_fetching = False
        origins = [*self._teachers, *self.relayed]
        return [action for origin in origins for action in self.revoke(origin, is_retired=False)]

    def restore(self, member: str, now_s: float) -> list[Action]:
        """`member` may teach again, if it is a teacher."""
        if member not in self._teachers:
            return []
        self._announcements.add(member, self._members[member])
        self._relay_search.close(member, now_s, is_teacher=True)
        return [action for peer in self._ready for action in self._introduce(peer, [member])]

    def tick(self, now_s: float) -> list[Action]:
        """Time has passed: report chunks that have arrived, look for relays, and give up what has taken too long."""
        actions: list[Action] = []
        if self._num_untold:
            untold = [d for d in self._transfers.downloads.values() if self._num_untold.get(d.frame_id)]
            self._num_untold = {}
            for download in untold:
                actions += self._tell_parts(download)
        search = self._relay_search
        for relay, teacher in search.take_silent(self._ready, now_s):
            actions.append(send(relay, Unfollow(teacher)))
        actions += self._ask_for_relays(now_s)
        for teacher, relay in list(search.proven.items()):
            if search.relays.get(teacher) != relay:
                del search.proven[teacher]
                if self._finishing.statement_of(teacher) is None:  # otherwise there is nothing more to come
                    actions.append(Report(node_events.TeacherRelayed(teacher, None)))
        for origin, relayed in list(self.relayed.items()):
            if relayed.idle_s is not None and now_s - relayed.idle_s >= RELAY_GRACE_S:
                actions += self._stop_relaying(origin)
        for origin in self._waiting:
            overdue = self._take_waiting(origin, lambda waiting: now_s - waiting.since_s >= PATH_PATIENCE_S)
            actions += [send(peer, NoPath(origin)) for peer in overdue]
            if overdue and origin in self.relayed:
                self._transfers.stop_waiting(origin)
        return actions

    def finish_training(self, now_s: float) -> list[Action]:
        """This site is about to say that it has finished, after which its peers may leave. So it asks at once for relays
        of the teachers that it cannot reach and will wait for, since they are its students, too."""
        students = self._students_of.get(self._site, ())
        self._relay_search.hurry([name for name in students if self._finishing.statement_of(name) is None])
        return self._ask_for_relays(now_s)

    def _ask_for_relays(self, now_s: float) -> list[Action]:
        actions: list[Action] = []
        for peer, teacher in self._relay_search.tick(self._ready, now_s) if self.is_fetching else ():
            held, known = self._transfers.plan(teacher).held, self._announcements.known_incarnation(teacher)
            actions.append(send(peer, Follow(teacher, held, known)))
        return actions

    def _introduce(self, peer: str, origins: Collection[str]) -> list[Action]:
        """From now on, forward to `peer` the announcements of those of `origins` that teach it, too."""
        actions: list[Action] = []
        for origin in origins:
            if peer != origin and peer in self._students_of.get(origin, ()):
                self._listeners.setdefault(origin, {})[peer] = None
                if frames := self._chains.get(origin):
                    # A fragment that begins a new chain would hide the last checkpoint.
                    newest = next(
                        (each for each in frames[::-1] if each.part is not FramePart.FRAGMENT), frames[-1]
                    )
                    actions += self._tell([peer], newest, has_all=True)
        return actions

    def _dismiss_relay(self, teacher: str) -> list[Action]:
        relay = self._relay_search.open(teacher)
        return [send(relay, Unfollow(teacher))] if relay is not None and relay in self._ready else []

    def _drop(self, origin: str) -> None:
        self._serving.withdraw(origin)
        for known in (self._listeners, self._followers, self._untold):
            known.pop(origin, None)
        self._told_parts_of = {frame_id: of for frame_id, of in self._told_parts_of.items() if of != origin}

    # --- following ---------------------------------------------------------------------------------------------------

    def follow(self, peer: str, request: Follow) -> list[Action]:
        """`peer` subscribes to another member's frames. Raises UnknownPeerError if that member does not teach it."""
        origin = request.origin
        if origin not in self._members or peer not in self._students_of.get(origin, ()):
            raise UnknownPeerError(f"{peer} asked to follow {origin!r}, which does not teach it")
        is_taught, followers = origin in self._teachers, self._followers.get(origin, {})
        can_relay = self._relays and (origin in self.relayed or len(self.relayed) < MAX_RELAYED_ORIGINS)
        is_willing = self.is_fetching and (is_taught or can_relay)
        if not is_willing or origin not in self._ready or len(followers) >= MAX_FOLLOWERS:
            return [send(peer, Unfollow(origin))]
        is_new = peer not in followers
        actions = [] if is_taught else self._relay_for(peer, request)
        self._listeners.setdefault(origin, {})[peer] = None
        self._followers.setdefault(origin, {})[peer] = None
        self._told.pop((peer, origin), None)  # it may have lost, or ignored, what it was told before
        self._reached.pop((peer, origin), None)
        actions += self.announce_newest(peer, origin)
        if is_new:
            for to, member in (origin, peer), (peer, origin):
                if (statement := self._finishing.statement_of(member)) is not None:
                    actions.append(send(to, statement))
        return actions

    def unfollow(self, peer: str, origin: str, now_s: float) -> list[Action]:
        """`peer` no longer needs announcements of `origin`, except as its student, or does not relay it (any more)."""
        if self._relay_search.decline(peer, origin):
            return []
        actions = self._let_go(peer, origin)
        if origin in self.relayed:
            self._note_if_idle(origin, now_s)
        return actions

    def on_route(self, peer: str, route: Route) -> list[Action]:
        """`peer` says how it gets the frames of an origin. That only matters from a fellow student."""
        origin = route.origin
        if origin not in self._teachers or peer not in self._listeners.get(origin, ()):
            return []
        self._transfers.on_route(peer, route)
        if peer not in self._transfers.dependants(origin) or not self._chains.get(origin):
            return []
        return self._tell([peer], self._chains[origin][-1], has_all=True)

    def finish(self, peer: str, statement: Finished) -> list[Action]:
        """`peer` reports that a member has finished: notify the peers that the member cannot reach itself. Raises
        RefusedError."""
        if not self._finishing.hear(peer, statement):
            return []  # others are told once, however often it is repeated
        member = statement.member
        followed = [
            origin for origin, peers in self._followers.items() if member in peers and origin in self._ready
        ]
        is_far = self._floods(member) and member not in self._ready
        flooded = self._listeners.get(member, ()) if is_far else self._beyond(member)
        told = dict.fromkeys((*followed, *self._followers.get(member, ()), *flooded))
        return [send(other, statement) for other in told if other != peer]

    def _relay_for(self, peer: str, request: Follow) -> list[Action]:
        origin = request.origin
        actions: list[Action] = []
        if origin not in self.relayed:
            self.relayed[origin] = _Relayed()
            self._once_relayed.add(origin)
            self._announcements.add(origin, self._members[origin])
            self._transfers.relay(origin, request.held)
            actions.append(Report(node_events.RelayStarted(origin, peer)))
        relayed = self.relayed[origin]
        relayed.idle_s = None
        if not relayed.is_followed or request.known_incarnation > relayed.known_incarnation:
            relayed.is_followed = True
            relayed.known_incarnation = max(relayed.known_incarnation, request.known_incarnation)
            actions.append(send(origin, Follow(origin, request.held, relayed.known_incarnation)))
        return actions

    def _turn_away(self, origin: str) -> list[Action]:
        actions: list[Action] = []
        for follower in list(self._followers.get(origin, ())):
            actions += [*self._let_go(follower, origin), send(follower, Unfollow(origin))]
        return actions

    def _let_go(self, follower: str, origin: str) -> list[Action]:
        """`follower` gets no more announcements of `origin`. If it is waiting for a path, it learns that none will come."""
        self._followers.get(origin, {}).pop(follower, None)
        was_waiting = self._waiting.get(origin, {}).pop(follower, None) is not None
        return [send(follower, NoPath(origin))] if was_waiting else []

    def _note_if_idle(self, origin: str, now_s: float) -> None:
        if not self._followers.get(origin) and self.relayed[origin].idle_s is None:
            self.relayed[origin].idle_s = now_s

    def _stop_relaying(self, origin: str) -> list[Action]:
        del self.relayed[origin]
        self._waiting.pop(origin, None)
        actions = self._transfers.forget(origin)
        self._announcements.remove(origin)
        self._drop(origin)
        if origin in self._ready:
            actions.append(send(origin, Unfollow(origin)))
        return [*actions, Report(node_events.RelayStopped(origin))]

    # --- what happens to frames --------------------------------------------------------------------------------------

    def announce(self, peer: str, accepted: Accepted, *, has_all: bool) -> list[Action]:
        """`peer` announced frames of one origin. Those who follow it are notified of a new version before it has arrived."""
        for signed in accepted.frames:
            self.hear(peer, signed, has_all=has_all)
        if not accepted.is_new:
            return []
        origin = accepted.frames[-1].manifest.origin
        actions: list[Action] = []
        if self._relay_search.relays.get(origin) == peer != self._relay_search.proven.get(origin):
            self._relay_search.proven[origin] = peer
            actions.append(Report(node_events.TeacherRelayed(origin, peer)))
        if self._num_versions_to_rest.get(origin):
            self._num_versions_to_rest[origin] -= 1
        if self._floods(origin):
            return actions  # only what is stored here is announced, so that a path to it can always be told
        return actions + self._tell(self._followers.get(origin, ()), accepted.frames[-1], has_all=False)

    def hear(self, peer: str, signed: SignedManifest, *, has_all: bool) -> None:
        """`peer` holds a frame, or a part of it, so it needs no announcement of it."""
        origin = signed.manifest.origin
        if peer == origin or peer not in self._listeners.get(origin, ()):
            return
        self._note_told(peer, signed)
        if has_all and not self._has_reached(peer, signed):
            self._reached[peer, origin] = signed.version
            self._num_answers.pop((peer, origin), None)

    def announce_newest(self, peer: str, origin: str) -> list[Action]:
        """Forward the newest announcement of `origin` to `peer`, unless that has it."""
        newest = self._announcements.newest.get(origin)
        if self._floods(origin):
            newest = next(reversed(self._chains.get(origin, ())), None)
        if newest is None:
            return []
        has_all = any(held.frame_id == newest.frame_id for held in self._chains.get(origin, ()))
        return self._tell([peer], newest, has_all=has_all)

    def receive(self, download: FrameDownload) -> list[Action]:
        """A chunk of this download has arrived."""
        if download.origin in self._relay_search.relays:
            self._relay_search.delivered.add(download.origin)
        if download.num_chunks == 1 or not self._listeners.get(download.origin):
            return []
        num_untold = self._num_untold.get(download.frame_id, 0) + 1
        self._num_untold[download.frame_id] = num_untold
        if num_untold * MAX_PARTS_TOLD < download.num_chunks or download.is_full:
            return []
        return self._tell_parts(download)

    def store(self, frame_id: str, held: Version | None, now_s: float) -> list[Action]:
        """Note that a fetched frame has been stored. `held` is the newest version of its origin that the store can now
        decode."""
        download = self._transfers.downloads.get(frame_id)
        if download is None or not download.is_completing:
            return []
        signed, origin = download.frame.signed, download.origin
        is_relayed = origin in self.relayed
        # Relayed frames need not form a chain here: the next one builds on this one all the same.
        self._transfers.store(frame_id, signed.version if is_relayed else held)
        self._serving.keep(signed, now_s)
        for asker in [asker for asker in self._num_answers if asker[1] == origin]:
            del self._num_answers[asker]
        kind = node_events.FrameRelayed if is_relayed else node_events.FrameFetched
        fetched = kind(
            origin=origin,
            incarnation=signed.version.incarnation,
            step=signed.version.step // signed.manifest.stride,
            kind=signed.manifest.kind,
            num_bytes=signed.num_bytes - download.num_spared_bytes,
            num_resent_bytes=download.num_resent_bytes,
            duration_s=now_s - download.started_s,
        )
        actions: list[Action] = [Report(fetched)]
        if download.leads_further and not is_relayed:
            actions.append(OfferFrame(signed))
        self._num_untold.pop(frame_id, None)
        self._told_parts_of.pop(frame_id, None)
        peers = self._listeners.get(origin, {})
        if peers and download.num_chunks == 1 and origin in self._ready:
            self._untold[origin] = None
            peers = dict.fromkeys((*self._waiting_for(origin), *self._beyond(origin)))
        return actions + self._tell(peers, signed, has_all=True)

    def abandon(self, frame_id: str) -> list[Action]:
        """A frame is no longer being fetched: the peers to which it was announced need not wait for it."""
        self._num_untold.pop(frame_id, None)
        origin = self._told_parts_of.pop(frame_id, None)
        listeners = list(self._listeners.get(origin, ())) if origin is not None else []
        for (peer, _), told in self._told.items():
            if told.pop(frame_id, self) is None:
                listeners.append(peer)
        return [send(peer, Gone(frame_id)) for peer in dict.fromkeys(listeners)]

    # --- catching up -------------------------------------------------------------------------------------------------

    def answer(self, peer: str, origin: str, request: CatchUp, now_s: float) -> list[Action]:
        """`peer` asks for a path of another origin. Raises UnknownPeerError if that origin does not teach it."""
        wants_own = peer == origin and self._floods(origin)  # see `recovery`
        if peer not in self._students_of.get(origin, ()) and not wants_own:
            raise UnknownPeerError(f"{peer} asked for a path of {origin!r}, which does not teach it")
        if path := self._find_path(peer, request, origin):
            return self._tell_path(peer, path, has_all=True)
        if peer not in self._followers.get(origin, ()) or self._floods(origin):
            return [send(peer, NoPath(origin))]
        is_first = not self._waiting.get(origin)
        if origin not in self._teachers:
            newest = self._announcements.versions.get(origin)
            is_ahead = newest is not None and request.held is not None and request.held >= newest
            if origin not in self.relayed or is_ahead:
                return [send(peer, NoPath(origin))]
        elif is_first:
            # The chain here does not help: perhaps a local keyframe shortened it. A keyframe helps everyone, but it is
            # fetched before the frames that this site needs itself, so only now and then.
            if self._num_versions_to_rest.get(origin) or origin not in self._ready:
                return [send(peer, NoPath(origin))]
            self._num_versions_to_rest[origin] = KEYFRAME_REST_VERSIONS
        self._waiting.setdefault(origin, {})[peer] = _Waiting(request, now_s)
        if is_first:
            self._ask_for_next(origin)
        return []

    def pass_path(self, path: Sequence[SignedManifest]) -> list[Action]:
        """A path has arrived: notify the peers that are waiting for it."""
        origin, start = path[0].manifest.origin, path[0].base
        helped = self._take_waiting(origin, lambda waiting: start is None or waiting.request.held == start)
        self._ask_for_next(origin)
        return [action for peer in helped for action in self._tell_path(peer, path, has_all=False)]

    def find_no_path(self, peer: str, origin: str) -> list[Action]:
        """`peer` knows no path: ask somebody else, and if it was a relay, look for another one."""
        asked = self._transfers.asked(peer, origin)
        if asked is not None:
            self._transfers.forgo(peer, origin, is_needed=peer != origin)
        if peer != origin:
            return [send(peer, Unfollow(origin))] if self._relay_search.decline(peer, origin) else []
        if asked is not None and origin in self.relayed:
            # It has nothing newer for those on whose behalf it was asked.
            answered = self._take_waiting(origin, lambda waiting: waiting.request.held == asked.held)
            self._ask_for_next(origin)
            return [send(other, NoPath(origin)) for other in answered]
        if asked is not None and not asked.afresh:  # this site needs nothing more, but others may
            self._ask_for_next(origin)
        return []

    def _find_path(self, peer: str, request: CatchUp, origin: str) -> list[SignedManifest]:
        """The frames held here that lead `peer` on; [] if there are none, or if it keeps asking."""
        frames = self._chains.get(origin)
        num_answers = self._num_answers.get((peer, origin), 0)
        if not frames or num_answers >= MAX_ANSWERS:
            return []
        if request.afresh and not self._floods(origin):
            frames = [signed for signed in frames if signed.base is None][-1:]
            path = frames if frames and frames[0].version == self._chains[origin][-1].version else None
        else:
            path = cheapest_path(frames, request.held, _last_checkpoint(frames, request.held))
        is_news = path and (request.held is None or path[-1].version > request.held)
        if not path or not is_news or sum(len(signed.body) for signed in path) > max_manifest_bytes(path[-1]):
            return []
        self._num_answers[peer, origin] = num_answers + 1
        return path

    def _ask_for_next(self, origin: str) -> None:
        """Ask `origin` for what the next peer in line is waiting for; a teacher of this site, for a keyframe."""
        if waiting := self._waiting.get(origin):
            is_taught, first = origin in self._teachers, next(iter(waiting.values()))
            self._transfers.relay_path(origin, CatchUp(None, afresh=True) if is_taught else first.request)

    def _take_waiting(self, origin: str, is_meant: Callable[[_Waiting], bool]) -> list[str]:
        waiting = self._waiting.get(origin, {})
        taken = [peer for peer, one in waiting.items() if is_meant(one)]
        for peer in taken:
            del waiting[peer]
        return taken

    # --- telling -----------------------------------------------------------------------------------------------------

    def _tell(self, peers: Collection[str], signed: SignedManifest, *, has_all: bool) -> list[Action]:
        """Notify those of `peers` that need to know that this frame is here, or (unless `has_all`) will be."""
        actions: list[Action] = []
        for peer in peers:
            if self._has_reached(peer, signed):
                continue
            if signed.frame_id not in self._told.get((peer, signed.manifest.origin), ()):
                self._note_told(peer, signed)
                actions.append(send(peer, Announce(signed.body, signed.signature, None, has_all)))
            elif has_all:
                actions.append(send(peer, Have(signed.frame_id, (1 << signed.manifest.num_chunks) - 1)))
        return actions

    def _tell_path(self, peer: str, path: Sequence[SignedManifest], *, has_all: bool) -> list[Action]:
        for signed in path:
            self._note_told(peer, signed)
        return announce_path(peer, path, has_all=has_all)

    def _tell_parts(self, download: FrameDownload) -> list[Action]:
        self._num_untold[download.frame_id] = 0
        self._told_parts_of[download.frame_id] = download.origin
        have, signed = Have(download.frame_id, download.held), download.frame.signed
        return [
            send(peer, have) for peer in self._near(download.origin) if not self._has_reached(peer, signed)
        ]

    def _near(self, origin: str) -> Collection[str]:
        """The peers that are notified of chunks: the listeners 1, 2, 4, 8 and so on places after this site, and all who
        wait for it."""
        listeners = self._listeners.get(origin, {})
        if len(listeners) <= MAX_NEAR:
            return listeners
        ordered = sorted(listeners)
        after = bisect(ordered, self._site) - 1
        near = [ordered[(after + (1 << step)) % len(ordered)] for step in range(len(ordered).bit_length())]
        return dict.fromkeys((*near, *self._waiting_for(origin)))

    def _waiting_for(self, origin: str) -> list[str]:
        """Who counts on this site for the frames of `origin`, because its own link is cut or slow."""
        return [*self._followers.get(origin, ()), *self._transfers.dependants(origin)]

    def _has_reached(self, peer: str, signed: SignedManifest) -> bool:
        reached = self._reached.get((peer, signed.manifest.origin))
        return reached is not None and reached >= signed.version

    def _note_told(self, peer: str, signed: SignedManifest) -> None:
        told = self._told.setdefault((peer, signed.manifest.origin), {})
        told[signed.frame_id] = None
        while len(told) > 2 * max_chain_frames(signed):
            del told[next(iter(told))]


def _last_checkpoint(frames: Sequence[SignedManifest], held: Version | None) -> Version | None:
    """The version to send first to a peer that has `held`, or None for the newest. If the newest of `frames` is only a
    fragment of a checkpoint, this is the last complete checkpoint, because the origin may have died before completing the
    next."""
    chain = shortest_chain(frames) if frames[-1].part is FramePart.FRAGMENT else []
    return chain[-1].version if chain and (held is None or held < chain[-1].version) else None


class RelaySearch:
    """The teachers that this site cannot reach, and the peers that it asks, one after the other, to relay them."""

    def __init__(self, teachers: Collection[str], *, relay_after_s: float, never: Collection[str]) -> None:
        """The peers in `never` are not asked, since they may read no frames."""
        self._after_s, self._never = relay_after_s, never
        self.relays: dict[str, str] = {}
        """By teacher: the peer that was asked to relay it, and has not declined."""
        self.proven: dict[str, str] = {}
        """By teacher: the relay that has announced something."""
        self.delivered: set[str] = set()
        """The teachers of which a chunk has just arrived. Announcements alone are no news: a relay may never deliver."""
        self._parted_s: dict[str, float | None] = dict.fromkeys(teachers)  # None: before the first tick
        self._tried: dict[str, dict[str, None]] = {}
        self._news_s: dict[str, float] = {}
        self._news_factors: dict[str, int] = {}
        self._next_s = float("-inf")

    def open(self, peer: str) -> str | None:
        """`peer` became ready. If it is a teacher that was relayed, returns its relay, which is no longer followed."""
        self._parted_s.pop(peer, None)
        self._tried.pop(peer, None)
        self.proven.pop(peer, None)
        self._news_factors.pop(peer, None)
        self._next_s = float("-inf")
        return self.relays.pop(peer, None)

    def close(self, peer: str, now_s: float, *, is_teacher: bool) -> None:
        """The session with `peer` is over."""
        if is_teacher:
            self._parted_s[peer] = now_s
            self._next_s = float("-inf")
        for teacher in [teacher for teacher, relay in self.relays.items() if relay == peer]:
            self.decline(peer, teacher)

    def decline(self, peer: str, teacher: str) -> bool:
        """`peer` does not relay `teacher` (any more). Returns whether it had been asked to."""
        if self.relays.get(teacher) != peer:
            return False
        del self.relays[teacher]
        self._next_s = float("-inf")
        return True

    def hurry(self, members: Collection[str]) -> None:
        """Wait no longer for a session with those of these `members` that are teachers and have none."""
        for teacher in self._parted_s.keys() & members:
            self._parted_s[teacher] = self._next_s = float("-inf")

    def take_silent(self, ready: Collection[str], now_s: float) -> list[tuple[str, str]]:
        """The relays that are given up because they bring no news while others could be asked, as (relay, teacher)."""
        silent: list[tuple[str, str]] = []
        for teacher, relay in self.relays.items():
            if teacher in self.delivered:
                self.delivered.remove(teacher)
                self._news_s[teacher] = now_s
                self._news_factors.pop(teacher, None)
            factor = self._news_factors.get(teacher, NEWS_FACTOR)
            if now_s - self._news_s[teacher] >= factor * self._after_s and len(ready) > 1:
                self._news_factors[teacher] = 2 * factor
                silent.append((relay, teacher))
        for relay, teacher in silent:
            self.decline(relay, teacher)
            self.proven.pop(teacher, None)  # not lost: another is asked, in case it knows more
        return silent

    def tick(self, ready: Collection[str], now_s: float) -> list[tuple[str, str]]:
        """Time has passed. Returns whom to ask for which teacher, as (peer, teacher)."""
        if now_s < self._next_s or not self._parted_s:
            return []
        asked: list[tuple[str, str]] = []
        self._next_s = float("inf")
        for teacher, parted_s in self._parted_s.items():
            if teacher in self.relays:
                continue
            since_s = parted_s
            if since_s is None:
                since_s = self._parted_s[teacher] = now_s
            if now_s - since_s >= self._after_s:
                tried = self._tried.setdefault(teacher, {})
                peer = next((peer for peer in ready if peer not in tried and peer not in self._never), None)
                if peer is not None:
                    tried[peer] = None
                    self.relays[teacher], self._news_s[teacher] = peer, now_s
                    asked.append((peer, teacher))
                    continue
                tried.clear()  # start again, after the same wait
                since_s = self._parted_s[teacher] = now_s
            self._next_s = min(self._next_s, since_s + self._after_s)
        return asked
