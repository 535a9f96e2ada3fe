"""The communication graph of a run: directed and weighted, with an edge from each teacher to its student. It may change
from exchange to exchange.

An edge (teacher, student) means that the student learns from the teacher's checkpoints, with the edge's weight. A
schedule is a sequence of such graphs, used in turn, and indexed by the student's own count of exchanges. All nodes of a
run list the same members in the same order, so they all build the same topology. When they connect, they compare its
`digest`.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import msgpack

from p2pcodistill.core.words import printable
from p2pcodistill.errors import TopologyError

Edge = tuple[str, str, float]
"""(teacher, student, weight)."""

_Phase = tuple[Mapping[str, float], ...]


@dataclass(frozen=True, slots=True)
class LinkAttributes:
    """What is known about the link along an edge, from teacher to student. Simulations shape links accordingly."""

    bandwidth_mbit: float | None = None
    """Megabits per second, greater than 0; None: unlimited."""
    latency_ms: float = 0.0
    """One-way delay in milliseconds, 0 or more."""
    loss_ratio: float = 0.0
    """Share of packets that are lost, from 0 to below 1."""


class Topology:
    """The teacher graph of a run, or a schedule of graphs. A fixed graph has a `period` of 1.

    `members` are the sites in the order that all nodes agree on. Each of `phases` has the edges of one exchange, with
    positive weights, which the student normalises over the teachers that it has. `source` names the topology in messages.
    `links` has the attributes of links by (teacher, student), as far as a file gives them; they are not part of the digest.
    Neither are `notes`, the lines that say what was merged or renamed when its files were read, nor the `diagonals`
    (see `diagonal_at`), which are used in turn.

    Raises TopologyError, also if the edges of all phases together do not connect all members.
    """

    def __init__(
        self,
        members: Sequence[str],
        *phases: Iterable[Edge],
        source: str,
        links: Mapping[tuple[str, str], LinkAttributes] | None = None,
        notes: Iterable[str] = (),
        diagonals: Sequence[Mapping[str, float] | None] = (None,),
    ) -> None:
        self.members = tuple(members)
        self.source = source
        self.links = dict(links or {})
        self._notes, self._diagonals = tuple(dict.fromkeys(notes)), diagonals
        self._rank = {member: rank for rank, member in enumerate(self.members)}
        if len(self._rank) != len(self.members):
            twice = next(m for m in self.members if self.members.count(m) > 1)
            raise TopologyError(f"the member {twice!r} is listed twice")
        # Long schedules often repeat the same few tables, so each is only kept once.
        shared: dict[tuple[tuple[str, float], ...], Mapping[str, float]] = {}
        self._phases = _shortest([self._phase(edges, shared) for edges in phases])
        teachers: list[set[str]] = [set() for _ in self.members]
        students: list[set[str]] = [set() for _ in self.members]
        for phase in self._phases:
            for student, table in enumerate(phase):
                teachers[student].update(table)
        for student, names in enumerate(teachers):
            for teacher in names:
                students[self._rank[teacher]].add(self.members[student])
        self._teachers = [self._in_order(names) for names in teachers]
        self._students = [self._in_order(names) for names in students]
        self._neighbours = [self._in_order(a | b) for a, b in zip(teachers, students, strict=True)]
        self._require_connected()

    @property
    def period(self) -> int:
        """The number of exchanges after which the schedule repeats."""
        return len(self._phases)

    def notes(self, *, averages: bool, has_global_model: bool = False) -> tuple[str, ...]:
        """The lines that a command says once: what was merged or renamed, and whether weights are ignored."""
        weights = (weight for phase in self._phases for table in phase for weight in table.values())
        if (averages or has_global_model) and any(weight != 1 for weight in weights):
            ignored = (
                "a global model ignores the weights, and only uses who is connected to whom"
                if has_global_model
                else "averaging ignores the weights as mixing coefficients: at most, they divide the neighbours' share"
            )
            return (*self._notes, f"{printable(self.source, max_characters=1000)}: {ignored}")
        return self._notes

    def teachers_at(self, member: str, exchange_index: int) -> Mapping[str, float]:
        """{teacher: weight}, in member order, for `member` at its exchange `exchange_index`, counted from 0."""
        return self._phases[exchange_index % self.period][self._rank[member]]

    def diagonal_at(self, exchange_index: int) -> Mapping[str, float] | None:
        """The members' weights for themselves, if the graph of this exchange was read from a mixing matrix; otherwise None.
        Only the simulated baseline D-PSGD uses them."""
        return self._diagonals[exchange_index % len(self._diagonals)]

    def schedule_of(self, member: str) -> tuple[Mapping[str, float], ...]:
        """`teachers_at` for each exchange of one period."""
        rank = self._rank[member]
        return tuple(phase[rank] for phase in self._phases)

    def teachers_of(self, member: str) -> tuple[str, ...]:
        """The members that teach `member` at any time, in member order."""
        return self._teachers[self._rank[member]]

    def students_of(self, member: str) -> tuple[str, ...]:
        """The members that learn from `member` at any time, in member order."""
        return self._students[self._rank[member]]

    def neighbours_of(self, member: str) -> tuple[str, ...]:
        """The members that ever share an edge with `member`, in either direction, in member order."""
        return self._neighbours[self._rank[member]]

    def neighbours_past(self, member: str, gone: Collection[str]) -> tuple[str, ...]:
        """Those to whom `member` connects once some members are `gone`. Here, nobody takes their place."""
        return self.neighbours_of(member)

    @cached_property
    def digest(self) -> bytes:
        """SHA-256 of the members and the whole schedule with its weights: equal on two nodes if and only if these are."""
        digest = hashlib.sha256(msgpack.packb(["p2pcodistill-topology-2", list(self.members), self.period]))
        for phase in self._phases:
            tables = [[[self._rank[t], float(w)] for t, w in table.items()] for table in phase]
            digest.update(msgpack.packb(tables))
        return digest.digest()

    def _phase(
        self, edges: Iterable[Edge], shared: dict[tuple[tuple[str, float], ...], Mapping[str, float]]
    ) -> _Phase:
        tables: list[dict[str, float]] = [{} for _ in self.members]
        for teacher, student, weight in edges:
            for end in (teacher, student):
                if end not in self._rank:
                    raise TopologyError(
                        f"{self.source}: {end!r} is not a member of the run ({_listed(self.members)})"
                    )
            if teacher == student:
                raise TopologyError(f"{self.source}: {teacher!r} teaches itself: remove the self-loop")
            if not (math.isfinite(weight) and weight > 0):
                raise TopologyError(
                    f"{self.source}: the weight of {teacher} -> {student} must be greater than 0, not {weight}"
                )
            table = tables[self._rank[student]]
            if table.setdefault(teacher, weight) != weight:
                raise TopologyError(
                    f"{self.source}: {teacher} -> {student} is listed twice, with different weights"
                )
        phase = []
        for table in tables:
            items = tuple(sorted(table.items(), key=lambda item: self._rank[item[0]]))
            phase.append(shared.setdefault(items, dict(items)))
        return tuple(phase)

    def _in_order(self, names: set[str]) -> tuple[str, ...]:
        return tuple(sorted(names, key=self._rank.__getitem__))

    def _require_connected(self) -> None:
        components: list[tuple[str, ...]] = []
        reached: set[str] = set()
        for member in self.members:
            if member not in reached:
                components.append(self._in_order(reached_from(member, self.neighbours_of)))
                reached.update(components[-1])
        if len(components) > 1:
            components.sort(key=len, reverse=True)
            shown = [f"({_listed(component, 6)})" for component in components]
            notes = "".join(f". {note}" for note in self._notes)
            raise TopologyError(
                f"{self.source}: the graph must be connected, but has {len(components):,} components, {_listed(shown, 8)}: "
                f"add edges between them, or remove the members of all but one{notes}"
            )


def reached_from[Site](start: Site, next_to: Callable[[Site], Iterable[Site]]) -> set[Site]:
    """`start`, and all sites to which any number of steps lead from there."""
    reached, frontier = {start}, [start]
    while frontier:
        new = {*next_to(frontier.pop())} - reached
        reached |= new
        frontier += new
    return reached


def _shortest(phases: list[_Phase]) -> list[_Phase]:
    """The shortest schedule that yields the same sequence as `phases`."""
    count = len(phases)
    for period in range(1, count):
        if count % period == 0 and phases[period:] == phases[:-period]:
            return phases[:period]
    return phases


def _listed(names: Sequence[str], max_shown: int = 12) -> str:
    shown = ", ".join(names[:max_shown])
    return shown if len(names) <= max_shown else f"{shown} and {len(names) - max_shown} more"
