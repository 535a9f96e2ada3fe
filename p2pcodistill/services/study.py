"""The service by which a node of a study exchanges the queue and the standings, and ends once the site has other work."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.consortium.study.decisions import Step
from p2pcodistill.consortium.study.documents import CARDS
from p2pcodistill.consortium.study.folder import StudyFolder
from p2pcodistill.consortium.study.follower import Follower
from p2pcodistill.consortium.study.membership import StudyMembership
from p2pcodistill.core.gossip.events import StatementFound
from p2pcodistill.core.gossip.statements import Topic
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.node.service import Service
from p2pcodistill.core.node.workers.supervise import StopSwitch
from p2pcodistill.core.telemetry.node_events import RunAbandoned
from p2pcodistill.core.transport.base import Cause, Rejected
from p2pcodistill.errors import UnknownPeerError

LOOK_INTERVAL_S = 0.25
RENEWAL_S = 15.0
"""A site that waits for a run signs its standing again, in case one was dropped, or had a number used before."""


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
        self._list = membership.newest
        follower.follow(self._list.listed)
        self.step = Step("wait")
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
        return None if rejected.cause is Cause.DIGESTS_DIFFER and not is_here else rejected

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
            if judged != (known := (membership.newest.rank, [*follower.held.statements.values()])):
                judged = known
                self._folder.describe(follower)
                if not self._stop.requested.is_set():
                    self._decide(node.state)
            await self._speak()
            await asyncio.sleep(LOOK_INTERVAL_S)

    def _decide(self, state: SiteState) -> None:
        if self._number is None and self._membership.newest != self._list:
            self._stop.requested.set()  # new sessions bring what could not be verified with the old list
            return
        self.step = self._follower.step(self._membership.terms, running=self._number)
        self.on_news()
        if self.step.action != ("wait" if self._number is None else "run"):
            self._stop.requested.set()
        if self._number is not None and self.step.action == "wait":
            self.site.world.report(
                RunAbandoned("the run ends here, since it was cancelled or has failed elsewhere")
            )
            if not state.has_finished:  # a script that does not look at `stop_requested` would train on alone
                self._stop.at_once.set()

    async def finish(self, node: Node[NodeConfig, SiteState]) -> None:
        """A script that has come to its end is never launched again in this run."""
        if self._number is not None and not self._stop.requested.is_set():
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
