"""What happened on each edge of the teacher graph: bytes, versions, and how many steps the student was behind."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from p2pcodistill.assembly.events import from_record
from p2pcodistill.core.telemetry.node_events import NodeStarted, TrafficMeasured
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.state.totals import TrafficTotals
from p2pcodistill.report.figure_words import ABSENT, byte_count, number
from p2pcodistill.report.steps_behind import StepsBehindTracker

MAX_ROWS = 200
"""Edges in a report's table; of a larger run, those furthest behind."""


@dataclass(frozen=True, slots=True)
class EdgeResult:
    """One edge of a run. `num_bytes` is what the teacher's site sent to the student's, envelopes and control messages
    included."""

    teacher: str
    student: str
    num_bytes: int
    num_versions: int
    mean_steps_behind: float
    max_steps_behind: int


@dataclass(frozen=True, slots=True)
class EdgeResults:
    """All edges of a run, in member order of their students, and the tracker that their steps behind come from."""

    edges: tuple[EdgeResult, ...]
    tracker: StepsBehindTracker

    @classmethod
    def of(cls, records_of: Mapping[str, Sequence[Record]]) -> EdgeResults:
        """From the event logs of all sites, by site."""
        tracker = StepsBehindTracker.of(records_of)
        sent = {site: bytes_sent_by_peer(records) for site, records in records_of.items()}
        rank = {site: index for index, site in enumerate(records_of)}
        edges = [
            EdgeResult(
                teacher,
                student,
                sent.get(teacher, {}).get(student, 0),
                edge.num_versions,
                edge.mean_steps,
                edge.max_steps,
            )
            for (teacher, student), edge in tracker.edges.items()
        ]
        order = sorted(edges, key=lambda edge: (rank.get(edge.student, 0), rank.get(edge.teacher, len(rank))))
        return cls(tuple(order), tracker)


def edge_rows(edges: Sequence[EdgeResult]) -> list[list[str]]:
    """Table cells: teacher, student, bytes sent to the student, versions learnt from, mean and maximum steps behind. Of
    more than MAX_ROWS edges, those furthest behind."""
    if len(edges) > MAX_ROWS:
        edges = sorted(edges, key=lambda edge: -edge.mean_steps_behind)[:MAX_ROWS]
    return [
        [
            edge.teacher,
            edge.student,
            byte_count(edge.num_bytes),
            str(edge.num_versions or ABSENT),
            number(edge.mean_steps_behind, 1) if edge.num_versions else ABSENT,
            str(edge.max_steps_behind) if edge.num_versions else ABSENT,
        ]
        for edge in edges
    ]


def bytes_sent_by_peer(records: Iterable[Record]) -> dict[str, int]:
    """Bytes that a site sent to each peer, across restarts of its node."""
    totals = TrafficTotals()
    for record in records:
        if record.get("event") in (NodeStarted.name, TrafficMeasured.name):
            with contextlib.suppress(ValueError):
                totals.update(from_record(record))
    return totals.num_bytes_sent_by_peer


def sample_steps_behind(
    tracker: StepsBehindTracker, start_s: float, end_s: float, num_times: int
) -> list[tuple[float, float, float]]:
    """(seconds, mean, maximum) of the steps behind on all edges in use by then, at even intervals from `start_s` to `end_s`.

    Seconds count from `start_s`. There are no rows before the first edge is in use.
    """
    times_s = [start_s + (end_s - start_s) * index / num_times for index in range(num_times + 1)]
    sums, counts, tops = [0] * len(times_s), [0] * len(times_s), [0] * len(times_s)
    for edge in tracker.edges.values():
        position, behind = 0, None
        for index, time_s in enumerate(times_s):
            while position < len(edge.curve) and edge.curve[position][0] <= time_s:
                behind = edge.curve[position][1]
                position += 1
            if behind is not None:
                sums[index] += behind
                counts[index] += 1
                tops[index] = max(tops[index], behind)
    return [
        (time_s - start_s, total / count, float(top))
        for time_s, total, count, top in zip(times_s, sums, counts, tops, strict=True)
        if count
    ]


def start_of(tracker: StepsBehindTracker) -> float:
    """When something was first published or learnt from, in seconds."""
    used = (time_s for edge in tracker.edges.values() for time_s, _ in edge.curve)
    published = (time_s for versions in tracker.published.values() for time_s, _ in versions)
    return min(itertools.chain(used, published), default=0.0)
