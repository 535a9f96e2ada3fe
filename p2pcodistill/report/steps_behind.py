"""How many steps every student was behind each of its teachers, over time.

The events of all sites of a run, in order of time, say when each version was published and when each student began to learn
from it. On an edge of the teacher graph, from the first swap on, the student is *behind* by the steps from the version in
use to the newest one that its origin had published by then. (Staleness, in `history`, only counts versions that the student
had heard of.) An edge ends with the student's training or its node, and goes on when they are launched again.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from p2pcodistill.assembly.events import from_record
from p2pcodistill.assembly.simulation_events import FaultInjected
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FramePublished, NodeStopped
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.training_events import TeacherSwapped, TrainingEnded, TrainingStarted

Edge: TypeAlias = tuple[str, str]
"""(teacher, student)."""
Version: TypeAlias = tuple[int, int]
"""(incarnation, step)."""
_ENDS = (TrainingEnded, NodeStopped, FaultInjected)
_EVENTS = frozenset(kind.name for kind in (FramePublished, TeacherSwapped, TrainingStarted, *_ENDS))


@dataclass(slots=True)
class EdgeStepsBehind:
    """How far one student is behind one teacher. `curve` has the changes, as (seconds, steps); it is empty if curves are not
    kept."""

    in_use: Version
    steps: int
    since_s: float
    num_versions: int = 1
    """Versions that the student learnt from."""
    max_steps: int = 0
    num_step_seconds: float = 0.0
    duration_s: float = 0.0
    curve: list[tuple[float, int]] = field(default_factory=list)
    is_over: bool = False
    """The student no longer learns."""

    @property
    def mean_steps(self) -> float:
        """Mean over time."""
        return self.num_step_seconds / self.duration_s if self.duration_s else float(self.steps)


class StepsBehindTracker:
    """Takes the events of all sites, in order of time. `close` it before reading the results."""

    def __init__(self, *, keep_curves: bool = True) -> None:
        self.edges: dict[Edge, EdgeStepsBehind] = {}
        """In the order in which the students first learnt from their teachers."""
        self.seconds_at: dict[int, float] = {}
        """How long edges were so many steps behind, all edges together."""
        self.published: dict[str, list[tuple[float, Version]]] = {}
        """Per origin, the versions that it published, and when; empty if curves are not kept."""
        self._keep_curves = keep_curves
        self._newest: dict[str, Version] = {}
        self._edges_from: dict[str, list[EdgeStepsBehind]] = {}
        self._edges_to: dict[str, dict[str, EdgeStepsBehind]] = {}
        self._finished: set[str] = set()

    @classmethod
    def of(cls, records_of: Mapping[str, Iterable[Record]]) -> StepsBehindTracker:
        """From the records of each site, up to the last of them."""
        tracker = cls()
        time_s = 0.0
        for time_s, site, event in _in_order_of_time(records_of):
            tracker.update(time_s, site, event)
        tracker.close(time_s)
        return tracker

    def update(self, time_s: float, site: str, event: Event) -> None:
        """`site` reported `event`, or a simulation did about it. Only publications, swaps and ends change anything."""
        if isinstance(event, FramePublished):
            version = event.incarnation, event.step
            if version > self._newest.get(site, (0, -1)):
                self._newest[site] = version
                if self._keep_curves:
                    self.published.setdefault(site, []).append((time_s, version))
                for edge in self._edges_from.get(site, ()):
                    self._move(edge, site, time_s)
        elif isinstance(event, TrainingStarted):
            self._finished.discard(site)
        elif isinstance(event, TeacherSwapped):
            if site in self._finished:  # simulated nodes still take what arrives
                return
            version = event.incarnation, event.teacher_step
            self._newest.setdefault(event.teacher, version)
            key = event.teacher, site
            known = self.edges.get(key)
            if known is None:
                known = self.edges[key] = EdgeStepsBehind(version, 0, time_s)
                self._edges_from.setdefault(event.teacher, []).append(known)
            else:
                if known.is_over:  # the student was launched again
                    known.is_over, known.since_s = False, time_s
                known.num_versions += version > known.in_use  # a restarted site has some again
                known.in_use = version
            self._edges_to.setdefault(site, {})[event.teacher] = known
            self._move(known, event.teacher, time_s)
        elif isinstance(event, _ENDS) and (not isinstance(event, FaultInjected) or event.ends_node):
            if isinstance(event, TrainingEnded) and event.finished:
                self._finished.add(site)
            for edge in self._edges_to.get(site, {}).values():
                self._end(edge, time_s)

    def close(self, time_s: float) -> None:
        """The run is over."""
        for edge in self.edges.values():
            self._end(edge, time_s)

    @property
    def mean_steps(self) -> float | None:
        """Mean over time and edges; None without edges."""
        return mean_over_time(self.seconds_at)

    def _end(self, edge: EdgeStepsBehind, time_s: float) -> None:
        if not edge.is_over:
            self._count(edge, time_s)
            edge.is_over = True
            if self._keep_curves:
                edge.curve.append((time_s, edge.steps))

    def _move(self, edge: EdgeStepsBehind, teacher: str, time_s: float) -> None:
        if edge.is_over:
            return
        self._count(edge, time_s)
        edge.steps = max(0, self._newest[teacher][1] - edge.in_use[1])
        if self._keep_curves:
            edge.curve.append((time_s, edge.steps))

    def _count(self, edge: EdgeStepsBehind, time_s: float) -> None:
        elapsed_s = time_s - edge.since_s
        if elapsed_s > 0:
            self.seconds_at[edge.steps] = self.seconds_at.get(edge.steps, 0.0) + elapsed_s
            edge.max_steps = max(edge.max_steps, edge.steps)
            edge.num_step_seconds += edge.steps * elapsed_s
            edge.duration_s += elapsed_s
            edge.since_s = time_s


def mean_over_time(seconds_at: Mapping[int, float], of: Callable[[int], float] = float) -> float | None:
    """The mean of a function `of` the steps behind, given how long edges were so many behind; None if they never were."""
    total_s = sum(seconds_at.values())
    return sum(of(steps) * seconds for steps, seconds in seconds_at.items()) / total_s if total_s else None


def _in_order_of_time(records_of: Mapping[str, Iterable[Record]]) -> Iterator[tuple[float, str, Event]]:
    """The events that matter here. The sites' clocks are assumed to agree, and records without a time are skipped. A site's
    records may come from several logs, one after the other."""

    def of_site(site: str, records: Iterable[Record]) -> Iterator[tuple[float, str, Event]]:
        for record in records:
            time_s = record.get("time_unix_s")
            if record.get("event") in _EVENTS and isinstance(time_s, int | float):
                try:
                    yield float(time_s), site, from_record(record)
                except ValueError:
                    continue

    streams = [
        sorted(of_site(site, records), key=lambda item: item[0]) for site, records in records_of.items()
    ]
    return heapq.merge(*streams, key=lambda item: item[0])
