"""Tracks how long ago each version of a teacher's checkpoint was first announced to this site. Both the node and the
ranks use it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any

from p2pcodistill.core.checkpoint.manifest import Version, is_overtaken

MAX_HEARD_VERSIONS = 256

_NOTHING: Mapping[str, Mapping[Version, float]] = MappingProxyType({})


class VersionAges:
    """Records when each version was first announced. `clock` is monotonic, in seconds.

    At most `max_versions` are remembered per teacher.
    """

    def __init__(self, clock: Callable[[], float], *, max_versions: int = MAX_HEARD_VERSIONS) -> None:
        self._clock = clock
        self._max_versions = max_versions
        # The versions of each teacher in order, each with the time since when it is known. A version that was overtaken
        # between two calls counts as known since the later one.
        self._heard: dict[str, list[tuple[Version, float]]] = {}

    @property
    def now_s(self) -> float:
        """The time on this clock."""
        return self._clock()

    def hear(
        self, newest: Mapping[str, Version], known_ages_s: Mapping[str, Mapping[Version, float]] = _NOTHING
    ) -> None:
        """Take note of the newest known version of each teacher, and of ages reported by someone else, which count as
        well."""
        now_s = self._clock()
        for teacher, version in newest.items():
            heard = self._heard.setdefault(teacher, [])
            if not heard or is_overtaken(heard[-1][0], version):
                if heard and version < heard[-1][0]:
                    heard.clear()  # otherwise, the version it replaces would count as newer
                heard.append((version, now_s))
                self._thin_out(heard)
        for teacher, ages_s in known_ages_s.items():
            last = newest.get(teacher)  # anything beyond it was signed by a thief
            self._merge(
                teacher,
                {
                    version: now_s - age_s
                    for version, age_s in ages_s.items()
                    if last is None or version <= last
                },
            )

    def _merge(self, teacher: str, times_s: Mapping[Version, float]) -> None:
        known_s = dict(self._heard.get(teacher, ()))
        for version, time_s in times_s.items():
            known_s[version] = min(time_s, known_s.get(version, time_s))
        self._heard[teacher] = sorted(known_s.items())
        self._thin_out(self._heard[teacher])

    def _thin_out(self, heard: list[tuple[Version, float]]) -> None:
        while len(heard) > self._max_versions:  # the first one is in use, and the last one is the newest
            del heard[1:-1:2]

    def age_s(self, teacher: str, version: Version | None) -> float:
        """Seconds since this version was announced; 0 if nothing is known about it."""
        if version is None:
            return 0.0
        # If a newer version was known, this one could have been known too.
        times_s = [time_s for heard, time_s in self._heard.get(teacher, ()) if heard >= version]
        return self._clock() - min(times_s) if times_s else 0.0

    def ages_s(self, teacher: str) -> dict[Version, float]:
        """The ages of all versions remembered of a teacher, oldest version first."""
        now_s = self._clock()
        return {version: now_s - time_s for version, time_s in self._heard.get(teacher, ())}

    def forget(self, teacher: str, before: Version) -> None:
        """Forget the versions before this one, which will not be asked for any more."""
        self._heard[teacher] = [
            (heard, since_s) for heard, since_s in self._heard.get(teacher, ()) if heard >= before
        ]

    def state_dict(self) -> dict[str, Any]:
        """Plain data: (incarnation, step, age in seconds) of the announced versions, per teacher."""
        return {
            teacher: [[*version, age_s] for version, age_s in self.ages_s(teacher).items()]
            for teacher in self._heard
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`, with the ages as they were then."""
        now_s = self._clock()
        self._heard = {
            teacher: [(Version(incarnation, step), now_s - age_s) for incarnation, step, age_s in heard]
            for teacher, heard in state.items()
        }
