"""What the first step of a script's run shows to be wrong, so that the user need not wait for the verdict."""

from __future__ import annotations

from p2pcodistill.assembly.events import from_record
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.own_model.events import UNSEEDED, StartFingerprinted
from p2pcodistill.report.fairness import unlike_starts
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.scripts.doubts import SAME_BATCHES


class FirstSteps:
    """Compares each run's start with those before it."""

    def __init__(self) -> None:
        self._starts: dict[tuple[int, str, str], StartFingerprinted] = {}
        self._told: set[str] = set()
        self._has_found_same_batches = False

    def doubts(self, job: Job, site: str, record: Record) -> list[str]:
        """The warnings that follow from this `record` of `site`, and have not been given yet."""
        key = job.seed, job.arm.name, site
        if record.get("event") != StartFingerprinted.name or key in self._starts:
            return []
        start = from_record(record)
        assert isinstance(start, StartFingerprinted)
        found = [] if start.is_seeded else [UNSEEDED]
        for (seed, arm, other_site), other in self._starts.items():
            if seed == job.seed and other_site == site:
                found += unlike_starts(start, other)
            elif not self._has_found_same_batches and (seed, arm) == key[:2] and start.reads_like(other):
                self._has_found_same_batches = True  # one pair stands for all: the verdict names the others
                found.append(f"sites {other_site} and {site}: {SAME_BATCHES}")
        self._starts[key] = start
        found = [why for why in dict.fromkeys(found) if why not in self._told]
        self._told.update(found)
        return found
