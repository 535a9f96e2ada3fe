"""Measures how stale each teacher's checkpoint is, expires those over a limit, and discounts teachers by age.

For the version of a teacher that is in use here,

- the *staleness* is the number of steps from it to the newest version that the teacher's site is known to have announced.
  It grows while transfers do not keep up. It stays at 0 if that site has restarted from a step before the version in use;
- the *age* is the number of seconds since that version was announced here. It also grows while that site is unreachable,
  between the checkpoints of a teacher that publishes rarely, and after a teacher has finished. A limit should allow for
  that.

Neither is the lag (the student's step minus the teacher's): no limit excludes a site for being slow. But a version that
lags far is *outdated*, and the gate is stricter with it.

Ages are measured with the site's own monotonic clocks, never with wall clocks. Rank 0 counts from the consensus round in
which it first saw that version or a newer one. The node, which outlives the ranks, passes its own ages to a new launch;
the larger age counts. Rank 0's ages are saved in training checkpoints and continue from there, so that a restart does not
reset a teacher's age. Time while the node is down does not count, as nothing newer could be received then. All ranks
receive the ages of the same moment, and so make the same decisions.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.config.codistillation import CodistillationConfig


def staleness_steps(newest: Version, in_use: Version) -> int:
    """The number of steps from the version in use to the newest one announced; never negative."""
    return max(0, newest.step - in_use.step)


def weigh_by_age(
    weights: Mapping[str, float], ages_s: Mapping[str, float], half_life_s: float | None
) -> dict[str, float]:
    """The weights of the teachers that have an age, halved for each half-life of age and normalised to add up to 1.

    They are in the order of `weights`, which are positive. Only differences in age matter, so a lone teacher has all the
    weight.
    """
    weighed = {name: weight for name, weight in weights.items() if name in ages_s}
    if half_life_s is not None:
        youngest_s = min((ages_s[name] for name in weighed), default=0.0)
        for name in weighed:
            weighed[name] *= 0.5 ** ((ages_s[name] - youngest_s) / half_life_s)
    total = sum(weighed.values())
    return {name: weight / total for name, weight in weighed.items()}


class StalenessLimits:
    """The staleness and age of each teacher, and which versions exceed a limit; the same on every rank."""

    def __init__(self, config: CodistillationConfig) -> None:
        self._config = config
        self._ages_s: dict[str, float] = {}
        self.staleness_steps: dict[str, int] = {}
        """The staleness of each teacher in steps, as of the last call of `note`."""
        self._expired: dict[str, Version] = {}

    @property
    def expired(self) -> frozenset[str]:
        """The teachers that exceed a limit."""
        return frozenset(self._expired)

    def is_outdated(self, version: Version, step: int) -> bool:
        """Whether this version has less than half of the student's `step` updates, and lags by more than two exchanges.

        Its site is much slower, began late, or has finished a much shorter training.
        """
        return step - version.step > max(version.step, 2 * self._config.exchange_interval_steps)

    def age_s(self, teacher: str) -> float:
        """Return the teacher's age as of the last call of `note`."""
        return self._ages_s.get(teacher, 0.0)

    def note(
        self, teacher: str, version: Version, stale_steps: int, age_s: float, *, is_revoked: bool = False
    ) -> str | None:
        """Record the staleness and the age of the version in use. A version that `is_revoked` always exceeds the limits.

        Returns the reason if the version exceeds a limit and did not before, otherwise None.
        """
        self._ages_s[teacher] = age_s
        self.staleness_steps[teacher] = stale_steps
        why = "its key has been revoked at this site" if is_revoked else self._excess(stale_steps, age_s)
        is_news = self._expired.get(teacher) != version
        if why is None:
            self._expired.pop(teacher, None)
        else:
            self._expired[teacher] = version
        return why if is_news else None

    def _excess(self, stale_steps: int, age_s: float) -> str | None:
        """Describe the limit that a teacher exceeds; None if it is within all of them."""
        config = self._config
        if config.max_staleness_steps is not None and stale_steps > config.max_staleness_steps:
            return f"{stale_steps} steps behind what it announced; the limit is {config.max_staleness_steps}"
        if config.max_age_s is not None and age_s > config.max_age_s:
            return f"{age_s:.0f} s old; the limit is {config.max_age_s:g} s"
        return None
