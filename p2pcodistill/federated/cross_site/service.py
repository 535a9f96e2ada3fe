"""The service by which the weights that each site has kept reach all members with `cross_site`, and no others.

A member signs the hash of its file. Every site fetches each file from a peer that holds it, and then serves it in turn. The
files travel in pieces, as the start of a global model does. If a member also offers a `change`, that is fetched first,
and of its file only what the ranks cannot rebuild.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.config.site import run_folder_of
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.gossip import withholding
from p2pcodistill.core.gossip.messages import ServiceMessage, ServicePiece
from p2pcodistill.core.gossip.protocol import DEFAULT_STALL_TIMEOUT_S
from p2pcodistill.core.gossip.statements import Topic
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.node.service import Service
from p2pcodistill.core.node.site import SiteRuntime
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    KeptWeightsServed,
    PeerConnected,
    PeerDisconnected,
    Refused,
)
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.core.words import named
from p2pcodistill.errors import MalformedError, NoRoomError, RefusedError
from p2pcodistill.federated.cross_site.download import KeptDownload
from p2pcodistill.federated.cross_site.folder import (
    Arrivals,
    CrossSiteFolder,
    KeptFile,
    Offer,
    read_note,
    write_note,
)
from p2pcodistill.federated.cross_site.standing import Standing, Standings
from p2pcodistill.federated.global_model.checkpoints.transfers import FileTransfers

TOPIC_NAME = "cross-site"
MARK = b"kept-weights-of:"
"""See `FileTransfers`."""
MIN_HEARTBEAT_S = 5.0
HEARTBEAT_PER_MEMBER_S = 0.5
MIN_PATIENCE_BEATS = 4
"""However short the timeout is, a member may miss a few heartbeats before it is left out."""
_SUBSCRIBING_S = 10.0
"""A peer subscribes right behind its hello. One that has not done so after this time never will."""
_NOTHING_KEPT = "no weights were sent for cross_site: call codistiller.finish() after the last update"


class CrossSiteService(Service[NodeConfig, SiteState]):
    """Sends what the ranks offer in `folder`, and tells them there what has arrived."""

    def __init__(self, config: NodeConfig, folder: CrossSiteFolder) -> None:
        self._config, self._name, self._folder = config, config.name, folder
        self._training, self._testing = config.training_members, config.testing_members
        self._gone = {*config.roster.having(MemberStatus.REVOKED, MemberStatus.RETIRED)}
        self._heartbeat_s = max(MIN_HEARTBEAT_S, HEARTBEAT_PER_MEMBER_S * len(self._training))
        wait_s = (config.global_model or config.codistillation).wait_s or config.linger_s
        self._patience_s = max(wait_s, MIN_PATIENCE_BEATS * self._heartbeat_s)
        self._state: SiteState | None = None
        self._connected_s: dict[str, float] = {}
        self._without: set[str] = set()  # peers that have turned out to lack `cross_site`
        self._here: dict[str, KeptFile] = {}  # the members' files that are on the disk
        self._changes: dict[str, KeptFile] = {}  # and their changes
        self._served: set[tuple[str, str]] = set()
        self._arrivals: Arrivals | None = None
        self._other_digests: set[str] = set()  # of the consensus models that the user has been warned of
        self._num_fetched = 0
        self._beaten_s = self._ended_s = -math.inf

    @classmethod
    def of(cls, config: NodeConfig, base_folder: Path) -> CrossSiteService | None:
        """See `ServiceFactory`."""
        if not config.has_cross_site:
            return None
        return cls(config, CrossSiteFolder(run_folder_of(config, base_folder)))

    @property
    def topics(self) -> Mapping[str, Topic]:
        """See `Service`."""
        return {TOPIC_NAME: Topic("list of kept weights", check=lambda each: Standing.decode(each.body))}

    def attach(self, site: SiteRuntime) -> None:
        """Go on from the site's stored statement."""
        super().attach(site)
        self._transfers = FileTransfers[KeptDownload](
            site, MARK, lambda digest: [self._path_of(*each) for each in self._owners(digest).items()]
        )
        make_folder(self._folder.members)
        self._folder.arrivals.unlink(missing_ok=True)
        self._standings = Standings(site.world.clock())
        self._read_statements()
        self._own = self._standings.of.get(self._name, Standing())
        self._earlier_offer: Offer | None = None
        if self._name in self._standings.of and not (
            self._config.only_tests or self._config.may_gain_members
        ):
            self._without = {*self._training, *self._testing} - {*self._own.expects}

    async def run(self, node: Node[NodeConfig, SiteState]) -> None:
        """Keep the state, which says whether the site trains."""
        self._state = node.state

    async def begin_launch(self) -> None:
        """See `Service`."""
        self._standings.begin_launch()
        self._earlier_offer = read_note(self._folder.offer, Offer)

    async def change_status(self, member: str, status: MemberStatus) -> None:
        """See `Service`."""
        (self._gone.add if status in (MemberStatus.REVOKED, MemberStatus.RETIRED) else self._gone.discard)(
            member
        )

    async def observe(self, event: Event) -> None:
        """Requests end with their session."""
        if isinstance(event, PeerConnected):
            self._connected_s[event.peer] = self.site.world.clock()
        elif isinstance(event, PeerDisconnected):
            self._connected_s.pop(event.peer, None)
            self._transfers.drop(event.peer)
            if event.has_finished:  # if it has made a statement, that counts all the same
                self._without.add(event.peer)

    async def tick(self) -> None:
        """See `Service`."""
        if self._state is None:
            return
        now_s = self.site.world.clock()
        self._read_statements()
        self._take_offer(self._state)
        self._find_files()
        for event in self._news(self._state, now_s):
            await self.site.feed_locked(event)
        self._read_statements()
        await self._compare_consensus()
        await self._fetch(now_s)
        arrivals = Arrivals(
            hashes={name: file.hash for name, file in self._here.items()},
            awaited=tuple(self._awaited(now_s)),
            changes=self._to_rebuild(),
        )
        if arrivals != self._arrivals:
            await self.site.world.aside(write_note, self._folder.arrivals, arrivals)
            self._arrivals = arrivals

    async def finish(self, node: Node[NodeConfig, SiteState]) -> None:
        """Unless the workers were stopped, say that this site needs nothing more."""
        if not node.state.has_finished:
            return
        self._take_offer(node.state)
        if self._own.kept is None and not (self._config.only_tests or self._config.global_model):
            await self.site.report(WorkerWarned(_NOTHING_KEPT))
        self._folder.offer.unlink(missing_ok=True)
        self._own = self._own.model_copy(update={"has_ended": True})
        self._ended_s = self.site.world.clock()
        self._find_files()
        for event in self._news(node.state, self._ended_s):
            await self.site.feed(event)
        await self._compare_consensus()

    async def stay(self, node: Node[NodeConfig, SiteState]) -> None:
        """See `Service`."""
        while self._own.has_ended and node.state.has_finished and self.is_needed():
            self.site.moved.clear()
            await self.site.moved.wait()  # each tick sets it

    def is_needed(self) -> bool:
        """Any member that has not ended may need a file from here. It has `linger_s` to show a sign of life."""
        since_s = self.site.world.clock() - self._config.linger_s
        others = [name for name in (*self._training, *self._testing) if name not in (self._name, *self._gone)]
        if self._config.part_of_study and max(self._ended_s, self._standings.moved_s) <= since_s:
            others = [name for name in others if name in self._training]  # a hung test would stop the study
        return bool(self._standings.unfinished(others, -math.inf if self._ended_s > since_s else since_s))

    # --- who has what ------------------------------------------------------------------------------------------------

    def _read_statements(self) -> None:
        statements = self.site.gossip.statements.newest(TOPIC_NAME)
        self._standings.update(
            {name: each.body for name, each in statements.items()}, self.site.world.clock()
        )

    def _take_offer(self, state: SiteState) -> None:
        """Kept weights are withdrawn if the site trains again, and its ranks no longer offer them. Those of an earlier
        launch wait until the ranks have shown which attempt they run."""
        offer = read_note(self._folder.offer, Offer)
        is_training = state.state == "training" and self.site.world.ranks.is_heard
        is_doubted = (
            offer is not None and offer == self._earlier_offer and not self.site.gossip.attempts.has_begun
        )
        if offer is not None and not is_doubted:
            kept = KeptFile(hash=offer.hash, num_bytes=offer.num_bytes, step=offer.step)
            self._own = self._own.model_copy(
                update={"kept": kept, "change": offer.change, "has_ended": False}
            )
        elif is_training or is_doubted or (self._config.only_tests and self.site.world.ranks.is_heard):
            self._own = self._own.model_copy(update={"kept": None, "change": None, "has_ended": False})

    def _offered(self) -> dict[str, KeptFile]:
        """A site that makes up for an interrupted ending goes on with the weights that it had then."""
        is_resumed = (
            self._earlier_offer is not None
            and self._own.kept is not None
            and self._own.kept.hash == self._earlier_offer.hash
        )
        standings = {
            name: each
            for name, each in self._standings.of.items()
            if is_resumed or self._standings.is_proven(name)
        } | {self._name: self._own}
        return {name: each.kept for name, each in standings.items() if each.kept and name in self._training}

    def _find_files(self) -> None:
        offered = self._offered().items()
        self._here = {name: each for name, each in offered if self._folder.file_of(name, each.hash).exists()}
        self._changes = {
            name: change
            for name, _ in offered
            if (change := self._change_of(name)) and self._path_of(name, change).exists()
        }

    def _change_of(self, member: str) -> KeptFile | None:
        return (self._own if member == self._name else self._standings.of.get(member, Standing())).change

    def _path_of(self, member: str, file: KeptFile) -> Path:
        return self._folder.file_of(
            member, file.hash, "change" if file == self._change_of(member) else "safetensors"
        )

    def _may_rebuild(self, member: str, file: KeptFile) -> bool:
        """Whether there are ranks that have a start, and have yet to try it. They do once they have offered their own."""
        if self._config.only_tests or not self.site.world.ranks.is_heard or member in self._here:
            return False
        return not self._folder.file_of(member, file.hash, "json").exists()

    def _to_rebuild(self) -> dict[str, tuple[str, str]]:
        return {
            name: (file.hash, self._changes[name].hash)
            for name, file in self._offered().items()
            if name in self._changes and self._may_rebuild(name, file)
        }

    def _takes_part(self, peer: str) -> bool:
        """Whether `peer` has subscribed in this session. A statement alone may be from before it dropped the flag."""
        statements = self.site.gossip.statements
        own = statements.newest(TOPIC_NAME).get(self._name)
        return own is not None and statements.is_held_by(peer, own)

    def _news(self, state: SiteState, now_s: float) -> list[gossip.ProtocolEvent]:
        """The site's next statement, if anything has changed."""
        self._without |= {*self.site.gossip.finished_teachers} | {
            peer
            for peer, connected_s in self._connected_s.items()
            if now_s - connected_s >= _SUBSCRIBING_S and not self._takes_part(peer)
        }
        near = () if self._config.only_tests else (*state.neighbours, *self._testing)
        update: dict[str, object] = {
            "holds": tuple(sorted({file.hash for file in self._here.values()})),
            "changes": tuple(sorted({file.hash for file in self._changes.values()})),
            "expects": tuple(name for name in near if name not in self._without),
            "consensus": state.consensus.digest if state.consensus else "",
        }
        if now_s - self._beaten_s >= self._heartbeat_s:
            self._beaten_s = now_s
            update["heartbeat"] = self._own.heartbeat + self.site.world.ranks.is_heard
            update["num_fetched"] = self._num_fetched
        self._own = self._own.model_copy(update=update)
        if self._own == self._standings.of.get(self._name):
            return []
        return [gossip.StatementDeclared(TOPIC_NAME, self._own.model_dump_json().encode())]

    async def _compare_consensus(self) -> None:
        """A member that the others have given up still gets all weights, and would take its mean for everybody's."""
        own = self._own.consensus
        for name, standing in sorted(self._standings.of.items()):
            if own and name != self._name and standing.consensus not in ("", own, *self._other_digests):
                self._other_digests.add(standing.consensus)
                await self.site.report(
                    WorkerWarned(
                        f"{name} has the consensus model {standing.consensus}, and this site has {own}: see whose "
                        "weights each holds with `p2pcodistill status`, and agree on one of the files"
                    )
                )

    def _lacking(self) -> list[str]:
        """Members of a global model have it already, and one copy is enough for a member that only tests."""
        if self._config.global_model is not None and (self._here or not self._config.only_tests):
            return []
        settled = {self._name, *self._here, *self._gone}
        return [name for name in self._training if name not in settled and self._may_have(self._name, name)]

    def _may_have(self, receiver: str, member: str) -> bool:
        if receiver != self._name:
            return self._takes_part(receiver) and self.site.gossip.may_pass_on(member, receiver)
        withheld = self.site.gossip.statements.newest(withholding.TOPIC_NAME).get(member)
        return withheld is None or receiver.encode() not in withheld.body.split()

    def _awaited(self, now_s: float) -> list[str]:
        lacking = self._lacking()
        if self._config.only_tests and self._standings.of.keys().isdisjoint(self._training):
            return [name for name in lacking if name not in self._without]  # it may start long before them
        return self._standings.awaited(lacking, now_s - self._patience_s)

    # --- serving -----------------------------------------------------------------------------------------------------

    async def on_peer_message(
        self, peer: str, message: ServiceMessage | ServicePiece
    ) -> list[gossip.ProtocolEvent] | None:
        """Take what has the MARK."""
        if not self._transfers.concerns(message):
            return None
        if isinstance(message, ServicePiece):
            await self._receive(peer, message)
        elif (request := self._transfers.read_request(message)) is None:
            return [gossip.TransportRefused(peer, MalformedError.reason)]
        else:
            await self._serve(peer, *request)
        return []

    async def _serve(self, peer: str, digest: str, index: int) -> None:
        owners = self._owners(digest)
        member = next((name for name in owners if self._may_have(peer, name)), None)
        if member is None:
            return
        if (peer, digest) not in self._served:
            self._served.add((peer, digest))
            await self.site.report(KeptWeightsServed(peer, member, owners[member].num_bytes))
        self._transfers.serve(peer, digest, index)

    def _owners(self, digest: str) -> dict[str, KeptFile]:
        held = *self._here.items(), *self._changes.items()
        return {member: file for member, file in held if file.hash == digest}

    # --- fetching ----------------------------------------------------------------------------------------------------

    async def _fetch(self, now_s: float) -> None:
        """Ask each idle peer for a file that it holds."""
        offered, downloads, stalled = self._offered(), self._transfers.downloads, self._transfers.stalled()
        for peer, download in list(downloads.items()):
            current = offered.get(download.member), self._change_of(download.member)
            if peer in stalled or download.kept not in current:
                self._retry_later(peer, download.kept)
        for member in self._lacking():
            fetched = [each.member for each in downloads.values()]
            if member not in offered or member in fetched or (fetched and self._config.global_model):
                continue
            file, change = offered[member], self._change_of(member)
            if change is not None and self._may_rebuild(member, file):
                if member in self._changes:
                    continue
                file = change if self._holders(change, now_s) else file
            if holders := [peer for peer in self._holders(file, now_s) if peer not in downloads]:
                await self._begin(member if member in holders else holders[0], member, file)

    def _holders(self, file: KeptFile, now_s: float) -> list[str]:
        return [
            peer
            for peer, standing in self._standings.of.items()
            if file.hash in (*standing.holds, *standing.changes)
            and self._takes_part(peer)
            and self._transfers.due_s(peer, file.hash) <= now_s
        ]

    async def _begin(self, peer: str, member: str, file: KeptFile) -> None:
        try:
            self._folder.remove_others(member, self._offered()[member], self._change_of(member))
            path = self._path_of(member, file)
            if path.exists():  # the ranks have just rebuilt it
                return
            download = KeptDownload(member, file, path, self.site.world.store.room_bytes)
        except (RefusedError, OSError) as error:
            await self._refuse(peer, member, file, error)
        else:
            await self._transfers.begin(peer, download)

    async def _receive(self, peer: str, piece: ServicePiece) -> None:
        if (download := self._transfers.claim(peer, piece)) is None:
            return
        try:
            await self._transfers.put(peer, download, piece)
        except (RefusedError, OSError) as error:
            await self._refuse(peer, download.member, download.kept, error)
            return
        self._num_fetched += 1
        if download.is_done:
            self._find_files()
            await self._fetch(self.site.world.clock())

    async def _refuse(self, peer: str, member: str, file: KeptFile, error: RefusedError | OSError) -> None:
        self._retry_later(peer, file)
        reason = error.reason if isinstance(error, RefusedError) else NoRoomError.reason
        await self.site.report(
            Refused(
                peer, reason, f"cannot take the kept weights of {named(member)} from {named(peer)}: {error}"
            )
        )

    def _retry_later(self, peer: str, file: KeptFile) -> None:
        """Each pause is twice as long, so that a damaged copy cannot keep the others waiting for ever."""
        self._transfers.retry_later(peer, file.hash, DEFAULT_STALL_TIMEOUT_S / 2)
