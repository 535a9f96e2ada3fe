"""A node in virtual time: runs the same `SiteRuntime` as a real one, on a virtual clock, simulated links and a store in
memory.

Its group, which trains or only pretends to, is behind `VirtualRanks`. Nothing that the site does takes time, so its
coroutines never wait, and run one after the other without an event loop.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from dataclasses import replace
from typing import Any, TypeAlias

from p2pcodistill.core.checkpoint.run_finished import RunFinished
from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.gossip.messages import Payload
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.group.link_messages import (
    AttemptsKnown,
    ChainBroken,
    CheckpointWanted,
    CopyWanted,
    FrameReady,
    KeyframeWanted,
    NodeOrder,
    PaceTold,
    ReferenceReady,
    ServiceRequest,
    StartWanted,
    VersionKnown,
    Welcome,
)
from p2pcodistill.core.node.dispatch import Dispatcher, for_gossip
from p2pcodistill.core.node.site import TICK_S, SiteRuntime
from p2pcodistill.core.node.workers.base import RankNews
from p2pcodistill.core.node.world import World
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    FrameFetched,
    FramePublished,
    FrameRelayed,
    LinkMeasured,
    NodeStarted,
    NodeStopped,
    VersionAnnounced,
)
from p2pcodistill.core.telemetry.state.totals import RunTotals
from p2pcodistill.core.telemetry.training_events import (
    TrainingRefused,
)
from p2pcodistill.core.transport.base import Closed, Opened, Rejected
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.sparse.service import SparseSumService
from p2pcodistill.federated.sums.records import SumId
from p2pcodistill.federated.sums.rules import Rules
from p2pcodistill.federated.sums.service import SumService
from p2pcodistill.federated.sums.store import StoredSum
from p2pcodistill.simulation.virtual.disk import empty_store
from p2pcodistill.simulation.virtual.ranks import VirtualRanks
from p2pcodistill.simulation.virtual.surroundings import Surroundings
from p2pcodistill.simulation.virtual.transport import VirtualTransport
from p2pcodistill.simulation.virtual.wires import VirtualLink

_Call: TypeAlias = Callable[..., Coroutine[Any, Any, None]]


class VirtualNode:
    """A machine of a site, which is an `Endpoint` of its links. It is down until `start`."""

    def __init__(self, role: Role, surroundings: Surroundings) -> None:
        self.name, self.teachers, self.students = role.name, role.teachers, role.students
        self.store = empty_store(role.name)
        self.links: dict[str, VirtualLink] = {}
        """By peer."""
        self.ranks: VirtualRanks
        """To be set before the run."""
        self.sum_rules: Callable[[], Rules | None] = lambda: None
        """Those with which a site with `[sums]` starts next."""
        self.global_model: Callable[[], GlobalModelConfig | None] = lambda: None
        """The table with which the site starts next."""
        self.program = ""
        """Stands for the script and the arguments of the next launch."""
        self.is_heard = True
        """See `world.RankZero`. Unless they say otherwise, ranks are there as long as their node is."""
        self.logged_at_start: dict[str, Any] = {}
        """The further fields of `NodeStarted`."""
        self._sum_store: dict[SumId, StoredSum] = {}
        self.num_starts = self._refused_step = 0
        self.shut_out: dict[str, bool] = {}
        """The members that it refuses from its next start on, each with whether it has retired."""
        self._role, self._around = role, surroundings
        self._clock, self._scale = surroundings.clock, surroundings.settings.bytes_scale
        self._site: SiteRuntime | None = None
        self._calls: deque[tuple[_Call, tuple[Any, ...]]] = deque()  # the first one is running
        self._earlier = RunTotals()  # the traffic before the last start
        self._uploads_s = math.inf  # when the site wants to serve chunks again
        self._is_leaving = self._comes_back = False

    @property
    def is_up(self) -> bool:
        """Whether the node is running."""
        return self._site is not None

    # --- lifecycle ---------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the node and its group with the current store, once it has left if it is leaving. Does nothing if it is
        running."""
        if self._site is not None:
            self._comes_back = self._is_leaving
            return
        self.num_starts += 1
        around, settings, clock = self._around, self._around.settings, self._clock
        world = World(
            clock=lambda: clock.now_s,
            aside=_Done.of,
            store=self.store,
            transport=VirtualTransport(self.name, self.links, self._scale),
            ranks=self,
            report=self._report_scaled,
            bytes_scale=self._scale,
            chunk_bytes=settings.chunk_bytes,
            window_bytes=settings.window_bytes,
            measure_interval_s=math.inf
            if settings.traffic_interval_s is None
            else settings.traffic_interval_s,
            sign=around.sign,
            verify=around.verify,
        )
        sums = None if (rules := self.sum_rules()) is None else SumService(rules, self._sum_store)
        services = SparseSumService.of_table(self.global_model()), sums
        self._site = SiteRuntime(self._role, world, [service for service in services if service is not None])
        neighbours = list(dict.fromkeys((*self.teachers, *self.students)))
        if (linked := self._role.neighbours_of) is not None:  # all members of a global model teach each other
            neighbours = [name for name in neighbours if name in linked[self.name]]
        run, incarnation = self._role.run, self.store.incarnation
        self.report(
            NodeStarted(self.name, run, "virtual", incarnation, neighbours, 0, **self.logged_at_start)
        )
        for member, is_retired in self.shut_out.items():
            status = MemberStatus.RETIRED if is_retired else MemberStatus.REVOKED
            self._run(SiteRuntime.change_status, member, status, "it has left the run")
        self.launch()
        for link in self.links.values():
            link.attach(self.name, self)
        clock.call_later(TICK_S, self._tick, self.num_starts)

    def launch(self) -> None:
        """Launch the group of a node that is running."""
        assert self._site is not None, "the node is up"
        self._run(SiteRuntime.begin_launch)
        self.ranks.launch(self._site.offers.newest())

    def kill(self) -> None:
        """End node and group at once, as `kill -9` does. The store is kept. Does nothing if it is down."""
        if self._site is not None:
            self.ranks.kill()
            self._go_down("the connection was reset")

    def forget(self) -> None:
        """Replace the machine, whose node is down, with a new one with an empty disk."""
        assert self._site is None, "the node is down"
        self.store = empty_store(self.name)
        self._sum_store, self._refused_step, self._earlier = {}, 0, RunTotals()
        self.ranks.forget()

    def leave(self) -> None:
        """Shut down the group cleanly, and then the node. Does nothing if it is down."""
        if self._site is not None:
            self._is_leaving = True
            start = self.num_starts
            self.ranks.leave(lambda: self._go_off(start))

    def end(self, reason: str = "finished") -> None:
        """Log the last events. Does nothing if it is down."""
        if self._site is not None:
            self._site.flush()
            self.report(NodeStopped(self.name, reason))

    def _go_off(self, start: int) -> None:
        if self._runs_since(start):
            self._run(SiteRuntime.feed, gossip.RanksStopped(on_purpose=True))
            self.end("stopped")
            comes_back = self._comes_back
            self._go_down("it left")
            if comes_back:
                self.start()

    def _go_down(self, why: str) -> None:
        self._earlier = self.totals()
        self._site, self._uploads_s = None, math.inf
        self._is_leaving = self._comes_back = False
        self.store.close()
        for link in self.links.values():
            link.detach(self.name, why)

    def _runs_since(self, start: int) -> bool:
        """Whether the node has been running since its `start`th start."""
        return self._site is not None and start == self.num_starts

    # --- for the ranks -----------------------------------------------------------------------------------------------

    @property
    def now_s(self) -> float:
        """The virtual time."""
        return self._clock.now_s

    def log(self, event: Event) -> None:
        """Add an event to this site's log, now."""
        if isinstance(event, TrainingRefused):
            self._refused_step = max(self._refused_step, event.step)
        self._around.on_event(self._clock.now_s, self.name, event)

    def report(self, event: Event) -> None:
        """`log` an event, and pass it to gossip if it concerns that. This is for ranks that send no messages."""
        self.log(event)
        if (concerning := for_gossip(event)) is not None:
            self._run(SiteRuntime.feed, concerning)

    def dispatch(self, dispatcher: Dispatcher, message: RankNews) -> None:
        """Take a message of a script's rank, as a real node does."""
        self._run(dispatcher.dispatch, message)

    def welcome(self, *, may_resume: bool) -> Welcome:
        """The answer to ranks that join some time after their launch, as a real node gives it."""
        site = self._site
        assert site is not None, "the node is up"
        known = (*site.offers.known(), *self.loose_fragments())
        attempts = site.attempts_known(may_resume=may_resume)
        return Welcome(site.offers.newest(), known, (), self.run_finished(), attempts)

    def attempts_known(self) -> AttemptsKnown | None:
        """See `SiteRuntime`."""
        return None if self._site is None else self._site.attempts_known()

    def loose_fragments(self) -> tuple[VersionKnown, ...]:
        """See `Offers.loose`: those of this site."""
        return () if self._site is None else self._site.offers.loose(self.name)

    def run_finished(self) -> RunFinished | None:
        """See `SiteRuntime`."""
        return None if self._site is None else self._site.run_finished(self._refused_step)

    def report_traffic(self) -> None:
        """Log the traffic so far, if the site has links."""
        if self._site is not None and self.links:
            self._site.measurements.write_traffic(0)

    def totals(self) -> RunTotals:
        """The bytes that the site has sent and received, across the restarts of its node."""
        traffic = () if self._site is None else [*self._site.world.transport.traffic().values()]
        return RunTotals(
            self._earlier.num_bytes_sent + sum(each.num_bytes_sent for each in traffic),
            self._earlier.num_bytes_received + sum(each.num_bytes_received for each in traffic),
        )

    def take(self, ready: FrameReady | ReferenceReady, data: bytes) -> None:
        """Take a frame of the ranks, which is `data` instead of a file."""
        self._run(lambda site: site.signer.take(ready, data))

    def break_chain(self, broken: ChainBroken) -> None:
        """The ranks could not decode a teacher's checkpoint."""
        self._run(SiteRuntime.break_chain, broken)

    def ask_service(self, request: ServiceRequest | CheckpointWanted | PaceTold) -> None:
        """The ranks ask a service, for example for a sum."""
        self._run(SiteRuntime.pass_to_services, request)

    def finish(self) -> None:
        """Training has finished. The node continues to serve."""
        self._run(SiteRuntime.feed, gossip.TrainingFinished())

    # --- for the links -----------------------------------------------------------------------------------------------

    def opened(self, peer: str) -> None:
        """See `wires.Endpoint`."""
        self._run(SiteRuntime.receive, Opened(peer))

    def closed(self, peer: str, why: str) -> None:
        """See `wires.Endpoint`."""
        self._run(SiteRuntime.receive, Closed(peer, why))

    def received(self, peer: str, payload: Payload) -> None:
        """See `wires.Endpoint`."""
        self._run(SiteRuntime.feed, gossip.PayloadReceived(peer, payload))

    def rejected(self, peer: str, reason: str, why: str) -> None:
        """See `wires.Endpoint`."""
        self._run(SiteRuntime.receive, Rejected(peer, reason, why))

    # --- for the site ------------------------------------------------------------------------------------------------

    async def send(self, message: NodeOrder) -> None:
        """See `world.RankZero`."""
        if isinstance(
            message, KeyframeWanted | CopyWanted | StartWanted
        ):  # the ranks answer once the node is free
            self._clock.call_later(0.0, self._order, message, self.num_starts)
        else:
            self.ranks.obey(message)

    def _order(self, message: NodeOrder, start: int) -> None:
        if self._runs_since(start):
            self.ranks.obey(message)

    def _report_scaled(self, event: Event) -> None:
        if type(event) is LinkMeasured and not self.links[event.peer].takes_time:
            return  # a perfect link has no capacity that could be measured
        self.report(event if self._scale == 1 else _scaled(event, self._scale))

    # --- driving the site --------------------------------------------------------------------------------------------

    def _run(self, call: _Call, *arguments: Any) -> None:
        """Run `call(site, *arguments)` to its end, or, if the site is busy, as soon as it has done what came first."""
        site, calls = self._site, self._calls
        if site is None:
            return
        calls.append((call, arguments))
        if len(calls) > 1:
            return
        while calls:
            call, arguments = calls[0]
            for _ in call(site, *arguments).__await__():
                raise AssertionError("nothing waits in virtual time")
            calls.popleft()
            if not calls and site.uploads.asked.is_set():
                calls.append((self._upload, ()))

    def _tick(self, start: int) -> None:
        if self._runs_since(start):
            self._run(SiteRuntime.tick)
            self._clock.call_later(TICK_S, self._tick, start)

    async def _upload(self, site: SiteRuntime) -> None:
        wait_s = await site.upload()
        if wait_s is not None and self.now_s + wait_s < self._uploads_s:
            self._uploads_s = self.now_s + wait_s
            self._clock.call_at(self._uploads_s, self._upload_again)

    def _upload_again(self) -> None:
        if self._uploads_s == self.now_s:  # otherwise an earlier call has replaced this one
            self._uploads_s = math.inf
            self._run(self._upload)


class _Done[T]:
    """`world.PendingResult` that has taken no time."""

    __slots__ = ("_result",)

    def __init__(self, result: T) -> None:
        self._result = result

    @staticmethod
    def of[**P](work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> _Done[T]:
        return _Done(work(*args, **kwargs))

    def __await__(self) -> Generator[Any, None, T]:
        yield from ()
        return self._result

    def done(self) -> bool:
        return True


def _scaled(event: Event, scale: int) -> Event:
    """An event of the site with the sizes of frames multiplied by `scale`."""
    if (
        type(event) is VersionAnnounced
    ):  # the frequent ones without `replace`, which takes several times as long
        return VersionAnnounced(event.origin, event.incarnation, event.step, event.num_bytes * scale)
    if isinstance(event, (FrameFetched, FrameRelayed)):
        sizes_bytes = event.num_bytes * scale, event.num_resent_bytes * scale
        return type(event)(
            event.origin, event.incarnation, event.step, event.kind, *sizes_bytes, event.duration_s
        )
    if isinstance(event, FramePublished):
        return replace(event, num_bytes=event.num_bytes * scale, num_fp16_bytes=event.num_fp16_bytes * scale)
    if (
        isinstance(event, LinkMeasured) and event.download_mbit is not None
    ):  # uploads are measured on the wire
        return replace(event, download_mbit=event.download_mbit * scale)
    return event
