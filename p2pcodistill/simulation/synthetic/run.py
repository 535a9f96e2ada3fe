"""A whole run without training: sends synthetic checkpoints along a topology, and measures their staleness and spread."""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Sequence
from dataclasses import replace

from p2pcodistill.assembly import simulation_events
from p2pcodistill.core.checkpoint.manifest import DEFAULT_CHUNK_BYTES
from p2pcodistill.core.node.link_meter import choose_chunk_bytes
from p2pcodistill.core.telemetry import node_events, training_events
from p2pcodistill.core.telemetry.event import Event as TelemetryEvent
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.report.steps_behind import StepsBehindTracker
from p2pcodistill.simulation.faults import absentees
from p2pcodistill.simulation.processes.links import shapes_in_file
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.synthetic.site import SyntheticModel, SyntheticRanks, SyntheticSchedule
from p2pcodistill.simulation.synthetic.spread import SpreadTracker
from p2pcodistill.simulation.virtual.run import Shapes, VirtualRun
from p2pcodistill.simulation.virtual.surroundings import OnEvent, VirtualSettings

_PATIENCE_INTERVALS = 20
"""How long a run continues after the last site has finished, for frames that are still on their way."""
_GC_THRESHOLD = 100_000
"""Hardly anything in a large run becomes garbage before its end, and frequent collections would cost a sixth of the time."""


def _least_chunk_bytes(topology: Topology, settings: VirtualSettings, shapes: Shapes) -> int:
    """The smallest chunk size that any site uses: for small frames, and students behind the slowest link."""
    rates = [shape.bytes_per_s for both in shapes.values() for shape in both]
    for site, caps in settings.caps.items():
        rates += caps.link_bytes_per_s.values()
        if caps.site_bytes_per_s is not None:
            rates.append(caps.site_bytes_per_s / max(1, len(topology.students_of(site))))
    return choose_chunk_bytes(0, min((rate for rate in rates if rate is not None), default=None))


class SyntheticRun:
    """A single run of `topology`, in which every site publishes according to `schedule`.

    It ends when every student has the last version of each of its teachers, leaving aside sites that `faults` take away for
    good.

    Args:
        topology: The members, and who teaches whom.
        model: The sizes of the frames.
        schedule: When a site publishes.
        settings: Those of a `VirtualRun`, with sizes as on the links: `chunk_bytes` and `window_bytes` are scaled down here,
            as far as the model allows.
        shapes: The links that are not perfect; by default those of the topology's file.
        faults: What goes wrong, and when.
        keep_curves: Whether `steps_behind` keeps its course over time.
        on_event: Gets all events of the sites, as (virtual seconds, site, event).
        on_fault: Gets each fault when it happens, as (virtual seconds, fault).
    """

    def __init__(
        self,
        topology: Topology,
        model: SyntheticModel,
        schedule: SyntheticSchedule,
        *,
        settings: VirtualSettings | None = None,
        shapes: Shapes | None = None,
        faults: Sequence[FaultConfig] = (),
        keep_curves: bool = False,
        on_event: OnEvent | None = None,
        on_fault: Callable[[float, FaultConfig], None] = lambda _time_s, _fault: None,
    ) -> None:
        settings = settings or VirtualSettings()
        shapes = shapes_in_file(topology) if shapes is None else shapes
        shortest_bytes = (
            settings.chunk_bytes * _least_chunk_bytes(topology, settings, shapes) // DEFAULT_CHUNK_BYTES
        )
        scale = model.scale_for(len(topology.members), chunk_bytes=shortest_bytes)
        self.steps_behind = StepsBehindTracker(keep_curves=keep_curves)
        self.spread = SpreadTracker(topology.members)
        self.num_deliveries = 0
        """Number of times that a student started to use a new version."""
        self.num_due_deliveries = 0
        """What it would be if every student had used every version that its teachers published."""
        self._published: dict[str, tuple[int, int]] = {}  # the newest version of each site
        self._in_use: dict[tuple[str, str], tuple[int, int]] = {}  # by (teacher, student)
        self.num_bytes_fetched = 0
        self.num_resent_bytes = 0
        self._on_event, self._on_fault = on_event, on_fault
        self._schedule = schedule
        self._last_step = schedule.first_step + (schedule.num_versions - 1) * schedule.interval_steps
        # As (teacher, student). A set, because a restarted site reports the versions that it has again.
        self._edges_left = {
            (teacher, member) for member in topology.members for teacher in topology.teachers_of(member)
        }
        absent = absentees(
            [fault for fault in faults if fault.kind != "corrupt"]
        )  # ruined weights are published, too
        self._hopeless_edges = {edge for edge in self._edges_left if not absent.isdisjoint(edge)}
        self._training: set[str] = set()  # the sites that have versions to publish
        self._finished_s = math.inf  # when the last of them had none left
        self._last_fault_s = max((fault.at_s or 0.0 for fault in faults), default=0.0)
        self.network = VirtualRun(
            topology,
            settings=replace(
                settings,
                bytes_scale=scale,
                chunk_bytes=settings.chunk_bytes // scale,
                window_bytes=settings.window_bytes // scale,
                traffic_interval_s=None if on_event is None else settings.traffic_interval_s,
                fault_poll_s=schedule.step_time_s,
            ),
            shapes=shapes,
            faults=faults,
            on_event=self._note,
            on_fault=self._note_fault,
        )
        sites, impostors = self.network.sites.values(), self.network.impostors.values()
        for site in (*sites, *impostors):
            site.ranks = SyntheticRanks(
                site,
                topology.members,
                topology.schedule_of(site.name),
                model,
                schedule,
                self.network.clock,
                bytes_scale=scale,
                on_knowledge=None if site in impostors else self.spread.update,
            )

    def run(self, until_s: float | None = None) -> None:
        """Run to the end.

        Args:
            until_s: Return at this virtual time at the latest.

        Raises:
            GroupError: A fault never happened.
        """
        patience_s = _PATIENCE_INTERVALS * self._schedule.interval_steps * self._schedule.step_time_s
        clock = self.network.clock

        def is_over() -> bool:
            if self._training or self._finished_s == math.inf:
                return False
            if not self._edges_left:
                return True
            if self._edges_left <= self._hopeless_edges and not self.network.has_pending_faults:
                return True
            return until_s is None and clock.now_s > max(self._finished_s, self._last_fault_s) + patience_s

        thresholds = gc.get_threshold()
        gc.set_threshold(_GC_THRESHOLD, *thresholds[1:])
        try:
            self.network.run(math.inf if until_s is None else until_s, is_over=is_over)
        finally:
            gc.set_threshold(*thresholds)
        self.steps_behind.close(clock.now_s)

    @property
    def is_complete(self) -> bool:
        """Whether every student has the last version of each of its teachers."""
        return not self._edges_left

    def bytes_by_link(self) -> dict[tuple[str, str], int]:
        """The traffic so far.

        Returns:
            The bytes sent in each direction of each link, by (sender, receiver).
        """
        return {
            (sender, receiver): link.wire_from(sender).num_bytes_sent
            for ends, link in self.network.links.items()
            for sender, receiver in (ends, ends[::-1])
        }

    def _note_fault(self, time_s: float, fault: FaultConfig) -> None:
        for site in fault.sites:
            injected = simulation_events.FaultInjected(site, fault.kind, 0)
            self.steps_behind.update(time_s, site, injected)
            if injected.ends_node:
                self._note_end(time_s, site)
        self._on_fault(time_s, fault)

    def _note_end(self, time_s: float, site: str) -> None:
        self._training.discard(site)
        if not self._training:
            self._finished_s = time_s

    def _note(self, time_s: float, site: str, event: TelemetryEvent) -> None:
        if isinstance(event, node_events.FrameFetched):
            self.num_bytes_fetched += event.num_bytes
            self.num_resent_bytes += event.num_resent_bytes
        elif not isinstance(event, node_events.VersionAnnounced):  # these two are by far the most frequent
            self.steps_behind.update(time_s, site, event)
            if isinstance(event, training_events.TrainingStarted):
                self._training.add(site)
                self._finished_s = math.inf
            elif isinstance(event, training_events.TrainingEnded | node_events.NodeStopped):
                self._note_end(time_s, site)
            elif isinstance(event, node_events.FramePublished):
                version = event.incarnation, event.step
                if version > self._published.get(site, (0, -1)):  # and no keyframe of the same version
                    self._published[site] = version
                    self.num_due_deliveries += len(self.network.topology.students_of(site))
            elif isinstance(event, training_events.TeacherSwapped):
                version = event.incarnation, event.teacher_step
                known = self._in_use.get((event.teacher, site), (0, -1))
                if version > known:  # a restarted site has some again
                    self._in_use[event.teacher, site] = version
                    self.num_deliveries += 1
                if event.teacher_step == self._last_step:
                    self._edges_left.discard((event.teacher, site))
        if self._on_event is not None:
            self._on_event(time_s, site, event)
