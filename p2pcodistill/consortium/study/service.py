"""The service by which a node of a study exchanges the queue and the standings, and ends once the site has other work."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import replace

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.consortium.members import MemberList
from p2pcodistill.consortium.service import MemberListService
from p2pcodistill.consortium.study.decisions import StudyAction, outcome_in_words
from p2pcodistill.consortium.study.documents import CARDS
from p2pcodistill.consortium.study.folder import StudyFolder
from p2pcodistill.consortium.study.follower import Follower
from p2pcodistill.consortium.study.membership import StudyMembership
from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.gossip.events import StatementFound
from p2pcodistill.core.gossip.statements import Topic
from p2pcodistill.core.node.membership.trust import Trust
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.node.service import Service
from p2pcodistill.core.node.workers.supervise import StopSwitch
from p2pcodistill.core.telemetry.node_events import MembersChanged, RunAbandoned
from p2pcodistill.core.transport.base import RefusalCause, Rejected, UnknownKey
from p2pcodistill.errors import UnknownPeerError
from p2pcodistill.federated.cross_site.folder import Arrivals, CrossSiteFolder, read_note

LOOK_INTERVAL_S = 0.25
RENEWAL_S = 15.0
"""A site that waits for a run signs its standing again, in case one was dropped, or had a number used before."""
TESTER_PATIENCE_S = 20.0
"""How long a member that only tests may be out of touch with a run's node, before that no longer stays for it."""


class StudyService(Service[NodeConfig, SiteState]):
    """For the node of the run of this `number`; None: for the node between two runs."""

    def __init__(
        self,
        follower: Follower,
        folder: StudyFolder,
        membership: StudyMembership,
        stop: StopSwitch,
        number: int | None,
    ) -> None:
        self._follower, self._folder, self._membership = follower, folder, membership
        self._stop, self._number = stop, number
        self._in_touch_s: dict[str, float] = {}
        self._list = membership.newest
        follower.follow(self._list.listed)
        self.step = StudyAction("wait")
        """The last decision."""
        self.on_news: Callable[[], None] = lambda: None
        """Called after each decision."""

    @property
    def topics(self) -> Mapping[str, Topic]:
        """Lists come first in a session, since they have the keys for the rest."""
        return self._membership.topics | self._follower.topics

    @property
    def awaited(self) -> str | None:
        """Between two runs, nothing is launched."""
        return "waits for the next run of its study" if self._number is None else None

    def explain(self, rejected: Rejected) -> Rejected | None:
        """A peer that is not in this run exchanges only statements, and that is as it should be."""
        if rejected.reason == UnknownPeerError.reason and rejected.peer and rejected.cause is None:
            return None  # a new member's standing has come before the list counts, and will come again
        standing = self._follower.board.standing(rejected.peer or "")
        is_here = standing.is_running and standing.at == self._number
        return None if rejected.cause is RefusalCause.DIGESTS_DIFFER and not is_here else rejected

    async def run(self, node: Node[NodeConfig, SiteState]) -> None:
        """Decide anew whenever a statement or a list has come, until cancelled."""
        follower, membership = self._follower, self._membership
        judged, renewed_s = None, time.monotonic()
        while True:
            follower.follow(membership.newest.listed)
            self._listen()
            if self.step.action == "wait" and self.step.number and time.monotonic() - renewed_s > RENEWAL_S:
                renewed_s = time.monotonic()
                follower.declare(follower.own)
            served = self._served(node.state)
            if judged != (known := (membership.newest.rank, served, [*follower.held.statements.values()])):
                judged = known
                self._folder.describe(follower)
                if not self._stop.requested.is_set():
                    self._decide(node, served)
            await self._speak()
            await asyncio.sleep(LOOK_INTERVAL_S)

    def _served(self, state: SiteState) -> list[str]:
        """See `AgreedTerms.served`."""
        if self._number is None or state.site in state.testing_members:
            return []
        board, now_s = self._follower.board, time.monotonic()
        for name in state.testing_members:
            if name in state.peers.connected or name not in self._in_touch_s:
                self._in_touch_s[name] = now_s
        return [
            name
            for name, then_s in self._in_touch_s.items()
            if now_s - then_s < TESTER_PATIENCE_S
            and name not in board.gone
            and not board.standing(name).has_left
        ]

    def _decide(self, node: Node[NodeConfig, SiteState], served: list[str]) -> None:
        if self._number is None and self._membership.newest != self._list:
            self._stop.requested.set()  # new sessions bring what could not be verified with the old list
            return
        arrivals = read_note(CrossSiteFolder(node.run_folder).arrivals, Arrivals)
        terms = replace(
            self._membership.terms, served=served, has_weights=bool(arrivals and not arrivals.awaited)
        )
        self.step = self._follower.step(terms, running=self._number)
        self.on_news()
        if self.step.action != ("wait" if self._number is None else "run"):
            self._stop.requested.set()
        if self._number is not None and self.step.action == "wait":
            self.site.world.report(RunAbandoned(f"the run ends here, since {self._why_over(self._number)}"))
            # A script that does not look at `stop_requested` would train on alone.
            if not node.state.has_finished:
                self._stop.at_once.set()

    def _why_over(self, number: int) -> str:
        board = self._follower.board
        if number not in board.queue.numbered or (state := board.state(number)) == "cancelled":
            return "the lead has cancelled it"
        if state == "complete":
            return "the others have finished it"
        return outcome_in_words("it", state, board.failures(number))

    async def finish(self, node: Node[NodeConfig, SiteState]) -> None:
        """A script that has come to its end is never launched again in this run."""
        state = node.state
        would_start_anew = state.has_finished and not (state.has_checkpoints or state.abandoned)
        if self._number is not None and (would_start_anew or not self._stop.requested.is_set()):
            self._follower.mark(self._number, "trained")
        await self._speak()

    def _listen(self) -> None:
        self._follower.recall(self._folder.queues())
        for topic in self._follower.topics:
            for statement in self.site.gossip.statements.newest(topic).values():
                if self._follower.hear(statement) and topic == CARDS:
                    self._folder.file_cards(statement, self._follower)

    async def _speak(self) -> None:
        if self._stop.is_pressed and not self._follower.own.has_left:
            self._follower.leave()
        for statement in self._follower.news_for(self.site.gossip.statements):
            await self.site.feed(StatementFound(statement))


class RunListService(MemberListService):
    """Follows the lead's list during a run, which goes on while sites that do not train in it come and go."""

    membership: StudyMembership

    def __init__(self, membership: StudyMembership, study: StudyService) -> None:
        super().__init__(membership)
        self._study = study

    def _report_disagreements(self) -> None:
        """The word that a peer has gone on to another run only comes after its hello."""
        for peer, (_, rejected) in [*self._disagreements.items()]:
            if self._study.explain(rejected) is None:
                del self._disagreements[peer]
        super()._report_disagreements()

    def explain(self, rejected: Rejected) -> Rejected | None:
        """A member that was admitted during this run can connect after it."""
        keys = (member.identity.curve_key for member in self.membership.listed.members)
        if isinstance(rejected.cause, UnknownKey) and rejected.cause.curve_key in keys:
            return None
        return super().explain(rejected)

    async def apply_list(self, former: MemberList, trust: Trust[NodeConfig]) -> None:
        """Hellos then state the new list, as those of a member do whose node starts again."""
        membership, listed = self.membership, self.membership.listed
        if not membership.needed_of(former) <= membership.needed_of(listed):
            await super().apply_list(former, trust)
            return
        revoked = former.without(listed)
        trust.report(MembersChanged(membership.newest.number, listed.without(former), revoked, False))
        for name in trust.plan.endpoints.keys() & revoked:
            await self.site.change_status(name, MemberStatus.REVOKED, f"{listed.lead_name} has revoked it")
            trust.transport.deny(name)
        plan = SitePlan(membership.among_members(trust.config), base_folder=trust.base_folder)
        self.site.gossip.restate(plan.keys, plan.topology_digest)
        for name in trust.plan.endpoints.keys() & plan.endpoints.keys():
            if listed.find(name) != former.find(name):
                trust.transport.move(name, plan.endpoints[name].address)
            if name not in self.site.gossip.peers_ready:  # it may have been refused for having this list
                trust.transport.hang_up(name, "the list of members has changed")
