"""Tracks the neighbours on *probation*: their initial weights are not known to equal this site's, so averaging with them
first has to pass validation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.strategies.averaging.rule import MIN_PROBATION

CATCHING_UP = 0.8
"""A neighbour is assumed to be averaging with this site if, within its first checkpoints, the distance between their
weights falls below this fraction of the first distance."""


class Probation:
    """The probation of the teachers of a site whose initial weights have the fingerprint `start`; see `rule`. All ranks
    have to make the same calls."""

    def __init__(self, start: InitFingerprint) -> None:
        self._start = start
        self._counts: dict[str, int] = {}
        self._distances: dict[str, list[float]] = {}  # of each teacher's first checkpoints
        self._passed: dict[str, Version] = {}  # the last version that the site has averaged with

    def count(self, name: str, version: Version, fingerprint: Tensor, distance: float) -> int | None:
        """Call this for each `version` of a teacher whose fingerprint of initial weights is similar to the site's.
        `distance` is the distance between their weights. Returns the number of the teacher's earlier checkpoints on
        probation, or None if it is not on probation."""
        passed = self._passed.get(name)
        if passed is not None and passed.incarnation != version.incarnation and version.step <= passed.step:
            del self._passed[name], self._counts[name]  # it has restarted, perhaps from other weights
        count = self._counts[name] = self._counts.get(name, -1) + 1
        if count < MIN_PROBATION:
            self._distances[name] = [*self._distances.get(name, ())[:count], distance]
        is_equal = self._start.is_same(fingerprint) and not self._start.has_moved
        return None if is_equal or (count >= MIN_PROBATION and name in self._passed) else count

    def is_in_deadlock(self, name: str) -> bool:
        """Whether this site has never averaged with the teacher, and the distances suggest that the teacher has not
        averaged with this site either."""
        distances = self._distances.get(name)
        return name not in self._passed and (not distances or min(distances) >= CATCHING_UP * distances[0])

    def note_averaging_step(self, name: str, version: Version) -> None:
        """Record that the site has averaged with this `version` of a teacher."""
        self._passed[name] = version

    def forget(self) -> None:
        """Restart the probation of all teachers, because the site's weights have been replaced."""
        self._counts, self._passed = {}, {}

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data. After a resume, the probation of a teacher that has not passed it starts
        again."""
        return {"passed": {name: list(version) for name, version in self._passed.items()}}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore the state that `state_dict` returned."""
        self._passed = {name: Version(*version) for name, version in saved.get("passed", {}).items()}
        self._counts = dict.fromkeys(self._passed, MIN_PROBATION)
