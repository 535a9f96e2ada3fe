"""How far the jobs of a simulation are, and how long the rest will take at the pace so far.

Nothing here starts anything. Whoever runs the jobs reports when one begins, which step its sites are at, and when it ends;
another thread may read at the same time.
"""

from __future__ import annotations

import heapq
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Literal

from p2pcodistill.core.words import counted

_MIN_MEASURED_S = 3.0
_MIN_MEASURED_SHARE = 0.01
"""A running job's pace is measured over at least this time and this share of the job."""
_SETTLING_S = 1.0
"""Reports this soon after a job began are about steps from before, if it resumed."""
_MIN_SHARE = 0.1
"""The smallest share of a job that the duration of the whole is extrapolated from."""


@dataclass(slots=True)
class JobProgress:
    """One job. `cost` is its expected duration, in any unit that all jobs have in common."""

    group: str
    """The group that its sites are shown in."""
    kinds: tuple[str, ...]
    """Until the job has a pace of its own, that of other jobs of these kinds is used, the most similar kind first."""
    cost: float
    num_cores: int
    num_sites: int
    title: str
    """Unique among the jobs of its stage."""
    state: Literal["waiting", "running", "finished"] = "waiting"
    duration_s: float | None = None
    """Of a finished job: how long the whole of it takes."""
    num_steps: int | None = None
    step: int = 0
    """Like `num_steps`, the mean over its sites."""
    _begun_s: float = 0.0
    _steps: dict[str, int] = field(default_factory=dict)
    _lengths: dict[str, int] = field(default_factory=dict)
    _share_before: float = 0.0
    _first: tuple[float, float] | None = None
    _last: tuple[float, float] = (0.0, 0.0)
    """(seconds, share done) when the measurement of its pace began, and at the last report."""

    @property
    def share(self) -> float:
        """The share of it that is done, between 0 and 1."""
        return self.step / self.num_steps if self.num_steps else 0.0

    @property
    def step_in_words(self) -> str:
        """What follows its title in a list of running jobs. A script need not report its number of steps."""
        if len({*self._lengths.values()}) > 1:  # no site has the mean number of steps
            return f" (at {self.share:.0%})"
        if self.num_steps:
            return f" (step {self.step} of {self.num_steps})"
        return f" (step {self.step})" if self.step else ""

    def begin(self, now_s: float) -> None:
        """It starts to run."""
        self.state, self._begun_s = "running", now_s

    def advance(self, site: str, step: int, num_steps: int | None, now_s: float) -> None:
        """One of its sites is at `step`. Those that have not told their length are taken to be like the others, and a
        script may make more steps than it has told."""
        self._steps[site] = step
        if num_steps:
            self._lengths[site] = num_steps
        if self._lengths:
            usual = sum(self._lengths.values()) // len(self._lengths)
            lengths = [max(at, self._lengths.get(name, usual)) for name, at in self._steps.items()]
            self.num_steps = (sum(lengths) + usual * (self.num_sites - len(lengths))) // self.num_sites
        self.step = sum(self._steps.values()) // self.num_sites
        self._last = now_s, self.share
        if now_s - self._begun_s < _SETTLING_S:
            self._first, self._share_before = self._last, self.share
        elif self._first is None or self.share < self._first[1]:  # a restarted site goes back
            self._first = self._last

    def end(self, duration_s: float) -> None:
        """It has finished, and its processes ran for `duration_s` since `begin`."""
        self.state, self.duration_s = "finished", duration_s / max(_MIN_SHARE, 1 - self._share_before)

    def pace_s(self) -> float | None:
        """Seconds per unit of its cost; None until there is enough to go by."""
        if self.duration_s is not None:
            return self.duration_s / self.cost
        if self.state != "running" or self._first is None:
            return None
        seconds, share = (last - first for first, last in zip(self._first, self._last, strict=True))
        if seconds < _MIN_MEASURED_S or share < _MIN_MEASURED_SHARE:
            return None
        return seconds / (share * self.cost)

    def time_left_s(self, pace_s: float, now_s: float) -> float:
        """Seconds that it still takes at this pace, if it goes on now."""
        measured_s = self._last[0] if self._steps else self._begun_s
        since_s = now_s - measured_s if self.state == "running" else 0.0
        return max(0.0, (1 - self.share) * self.cost * pace_s - since_s)


class RunProgress:
    """The jobs of one simulation, in `stages`. A stage begins when the one before has ended; its jobs are in order of their
    start.

    Stages have a name if there are several.
    """

    def __init__(
        self,
        stages: Sequence[tuple[str, Sequence[JobProgress]]],
        num_cores: int,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._stages, self._num_cores, self._clock = stages, num_cores, clock
        self.jobs = [job for _, jobs in stages for job in jobs]

    def begin(self, job: JobProgress) -> None:
        """`job` starts to run."""
        job.begin(self._clock())

    def advance(self, job: JobProgress, site: str, step: int, num_steps: int | None = None) -> None:
        """A site of `job` is at `step`; `num_steps` is given if it is news."""
        job.advance(site, step, num_steps, self._clock())

    def end(self, job: JobProgress, duration_s: float) -> None:
        """`job` has finished, now or earlier, and ran for `duration_s`."""
        job.end(duration_s)

    @property
    def num_finished(self) -> int:
        """Finished jobs of all stages."""
        return sum(job.state == "finished" for job in self.jobs)

    @property
    def share(self) -> float:
        """The share of all jobs' processor time that is done, between 0 and 1."""
        shares = [1.0 if job.state == "finished" else job.share for job in self.jobs]
        return fmean(shares, [job.cost * min(job.num_cores, self._num_cores) for job in self.jobs])

    def time_left_s(self) -> float | None:
        """Seconds until the last job ends; None until there is something to go by."""
        paces_s: dict[str | None, list[float]] = {}  # by kind; None: of all
        for job in self.jobs:
            if (own_s := job.pace_s()) is not None:
                for kind in (*job.kinds, None):
                    paces_s.setdefault(kind, []).append(own_s)
        now_s, left_s = self._clock(), 0.0
        for _, jobs in self._stages:
            running: list[tuple[float, int]] = []
            waiting: list[tuple[float, int]] = []
            for job in jobs:
                if job.state == "finished":
                    continue
                if (pace_s := job.pace_s()) is None:  # take that of the most similar jobs that have one
                    if not paces_s:
                        return None
                    pace_s = fmean(next(paces_s[kind] for kind in (*job.kinds, None) if kind in paces_s))
                item = job.time_left_s(pace_s, now_s), min(job.num_cores, self._num_cores)
                (running if job.state == "running" else waiting).append(item)
            left_s += _makespan_s(running, waiting, self._num_cores)
        return left_s

    def describe(self) -> str:
        """How many jobs are in which state, and roughly how much time is left."""
        parts: list[str] = []
        for name, jobs in self._stages:
            states = Counter(job.state for job in jobs)
            if name and states["finished"] == len(jobs):
                continue  # nothing more to say about it
            if parts:
                parts.append(f"then {counted(len(jobs), 'job')}")
                continue
            one = "trial" if name else "job"
            told = f"{states['finished']} of {counted(len(jobs), one)} done"
            told += "".join(f", {states[state]} {state}" for state in ("running", "waiting") if states[state])
            parts.append(f"{name}: {told}" if name else told)
        left_s = self.time_left_s()
        if left_s is not None and self.num_finished < len(self.jobs):
            parts.append(f"about {about(left_s)} left")
        return "; ".join(parts)

    def running(self) -> list[str]:
        """The running jobs, with their steps."""
        return [job.title + job.step_in_words for job in self.jobs if job.state == "running"]

    def waiting(self) -> list[str]:
        """The groups with waiting jobs, and their number if there are several."""
        groups = Counter(job.group for job in self.jobs if job.state == "waiting")
        return [f"{group} ({count} jobs)" if count > 1 else group for group, count in groups.items()]


def _makespan_s(
    running: Sequence[tuple[float, int]], waiting: Sequence[tuple[float, int]], num_cores: int
) -> float:
    """When the last of these (seconds, cores) ends, if each starts, in this order, as soon as its cores are free."""
    ends = list(running)
    heapq.heapify(ends)
    now_s, last_s = 0.0, max((end_s for end_s, _ in running), default=0.0)
    num_free = num_cores - sum(cores for _, cores in running)
    while waiting:
        held: list[tuple[float, int]] = []
        for index, (duration_s, cores) in enumerate(waiting):
            if num_free <= 0:
                held += waiting[index:]
                break
            if cores > num_free:
                held.append((duration_s, cores))
                continue
            num_free -= cores
            last_s = max(last_s, now_s + duration_s)
            heapq.heappush(ends, (now_s + duration_s, cores))
        waiting = held
        now_s, cores = heapq.heappop(ends)
        num_free += cores
    return last_s


def about(seconds: float) -> str:
    """`seconds`, rounded as suits an estimate."""
    if seconds < 90:
        return f"{max(10, 10 * round(seconds / 10))} s"
    minutes = round(seconds / 60)
    if minutes < 90:
        return f"{minutes} min"
    return f"{minutes // 60} h {10 * (minutes % 60 // 10):02} min"
