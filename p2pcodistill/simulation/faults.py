"""When the faults of a scenario are due, and which sites partitions separate. Pure, for real processes and virtual time."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from p2pcodistill.assembly.simulation_events import FaultInjected
from p2pcodistill.simulation.scenario.faults import CUTS, FaultConfig

_OF_ANY_SITE = frozenset({"restart", "replace", "heal", "join"})
"""Kinds whose `at_step` refers to the most advanced of all sites, because their own sites may be down or cut off."""
_STARTS = frozenset({"join", "restart", "replace"})
_TURNS_BAD = frozenset({"corrupt", "hostile"})
_ENDS = frozenset({"kill", "leave"}) | _TURNS_BAD


class FaultSchedule:
    """The faults of one arm, each returned once, when it is due.

    The faults of a site keep the order of the file: none is due before those listed above it.
    """

    def __init__(self, faults: Sequence[FaultConfig]) -> None:
        self._pending = list(faults)
        self._bad: set[str] = set()  # with real processes, these sites complete no more steps

    @property
    def pending(self) -> tuple[FaultConfig, ...]:
        """The faults that have not been returned yet."""
        return tuple(self._pending)

    def pop_due(self, elapsed_s: float, steps: Mapping[str, int]) -> FaultConfig | None:
        """The first fault that is due, or None.

        `elapsed_s` counts from the start of the arm. `steps` has the highest step that each site has ever completed; sites
        that have not started may be missing.
        """
        waiting: set[str] = set()
        for index, fault in enumerate(self._pending):
            if waiting.isdisjoint(fault.sites) and self._is_due(fault, elapsed_s, steps):
                if fault.kind in _TURNS_BAD:
                    self._bad.update(fault.sites)
                elif fault.kind in _STARTS:
                    self._bad.difference_update(fault.sites)
                return self._pending.pop(index)
            waiting.update(fault.sites)
        return None

    @property
    def next_s(self) -> float | None:
        """When the next fault with a time is due, in seconds from the start of the arm; None if there is none."""
        return min((fault.at_s for fault in self._pending if fault.at_s is not None), default=None)

    def starts(self, site: str) -> bool:
        """Whether a pending fault will start `site`."""
        return any(fault.kind in _STARTS and site in fault.sites for fault in self._pending)

    def _is_due(self, fault: FaultConfig, elapsed_s: float, steps: Mapping[str, int]) -> bool:
        if fault.at_s is not None:
            return elapsed_s >= fault.at_s
        assert fault.at_step is not None
        is_of_any = fault.kind in _OF_ANY_SITE or self._bad.issuperset(fault.sites)
        sites: Collection[str] = steps if is_of_any else fault.sites
        return max((steps.get(site, 0) for site in sites), default=0) >= fault.at_step


def joiners(faults: Sequence[FaultConfig]) -> frozenset[str]:
    """The sites that join later."""
    return frozenset(site for fault in faults if fault.kind == "join" for site in fault.sites)


def absentees(faults: Sequence[FaultConfig]) -> frozenset[str]:
    """The sites that stop or turn bad for good, so that they are not expected to finish."""
    is_gone: dict[str, bool] = {}
    for fault in faults:
        if fault.kind in _ENDS | _STARTS:
            is_gone |= dict.fromkeys(fault.sites, fault.kind in _ENDS)
    return frozenset(site for site, gone in is_gone.items() if gone)


def told(fault: FaultConfig, site: str, step: int) -> FaultInjected:
    """The event for the simulator's log when `fault` happens to `site`, which has completed `step` steps."""
    return FaultInjected(site, fault.kind, step, fault.factor, fault.offset_s, fault.does)


def impostor_of(site: str) -> str:
    """The simulation's name for the second machine with the identity of `site`, and for its run folder."""
    return f"{site}-impostor"


class Partitions:
    """Which sites are separated. Sites of the same partition stay connected to each other."""

    def __init__(self) -> None:
        self._parts: list[tuple[set[str], FaultConfig]] = []

    def apply(self, fault: FaultConfig) -> None:
        """A cut separates its sites from its `from_sites`, by default from all others. `heal` reconnects its sites to all
        that are not cut off themselves."""
        if fault.kind in CUTS:
            self._parts.append((set(fault.sites), fault))
        elif fault.kind == "heal":
            for part, _ in self._parts:
                part.difference_update(fault.sites)

    def separate(self, first: str, second: str) -> set[str]:
        """The kinds of the cuts that separate the two sites now."""
        return {
            cut.kind
            for part, cut in self._parts
            for inner, outer in ((first, second), (second, first))
            if inner in part and outer not in part and (not cut.from_sites or outer in cut.from_sites)
        }
