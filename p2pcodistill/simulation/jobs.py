"""The jobs of a scenario: the order in which they start, and how many threads each gets. Pure functions.

A job consists of sites that have to run at the same time: all sites of an arm if they communicate, else a pair or a
single one. In virtual time, a job is one process, unless it runs scripts. Jobs are assigned to cores by list scheduling,
the widest and then the longest first. The number of threads is planned from estimated durations, not from measured ones, so
that runs on machines with the same number of cores give the same results.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from dataclasses import dataclass, replace

from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.simulation.arms.kinds import POOLED_SITE
from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig

MAX_PLANNED_THREADS = 4
# A teacher's forward pass, as a share of the student's whole step.
_TEACHER_COST = 1 / 3


@dataclass(frozen=True, slots=True)
class ArmSiteRun:
    """One site in one arm under one seed. `shards` are the sites whose data it trains on."""

    name: str
    shards: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Job:
    """Sites that run at the same time. `cost` is the estimated duration, in steps of a lone site.

    `is_one_process`: all sites run in one process and share its threads. `is_pair`: it is one of several in its arm.
    """

    arm: ArmConfig
    seed: int
    sites: tuple[ArmSiteRun, ...]
    num_ranks_per_site: int
    num_threads: int
    cost: float
    is_one_process: bool = False
    is_pair: bool = False

    @property
    def run(self) -> str:
        """The name of the arm's folder, and of the run that its nodes take part in."""
        return f"{self.arm.name}-seed{self.seed}"

    @property
    def shares_folder(self) -> bool:
        """Whether other jobs may have their sites in the folder of its `run`."""
        return self.is_pair or self.arm.of_kind.sites == "apart"

    @property
    def name(self) -> str:
        """A name that is unique within the scenario."""
        return f"{self.run}/{self.sites[0].name}" if self.shares_folder else self.run

    @property
    def num_processes(self) -> int:
        """Number of processes that train."""
        return 1 if self.is_one_process else self.num_ranks_per_site * len(self.sites)

    @property
    def num_cores(self) -> int:
        """Number of cores that the job keeps busy."""
        return self.num_processes * self.num_threads


def make_jobs(scenario: ScenarioConfig) -> list[Job]:
    """All jobs of `simulation.scenario.model`, ordered by seed and arm.

    A lone site has the same name (hence the same initialisation and order of examples) and the same data as in a codistilled
    arm.
    """
    jobs, is_one_process = [], scenario.mode == "virtual" and not scenario.has_script
    group = scenario.group.with_exported_threads() if scenario.has_script else scenario.group
    for seed in scenario.seeds:
        for arm in scenario.arms:
            sites = {name: ArmSiteRun(name, scenario.shards_of(arm, name)) for name in scenario.sites_of(arm)}
            components = scenario.components_of(arm)
            match "together" if scenario.is_lockstep(arm) else arm.of_kind.sites:
                case "together":
                    parts = [tuple(sites[name] for name in names) for names in components]
                case "apart":
                    parts = [(site,) for site in sites.values()]
                case "one":
                    parts = [(ArmSiteRun(POOLED_SITE, scenario.pool_of(arm)),)]
            cost = _cost(scenario, arm)
            jobs += [
                Job(
                    arm,
                    seed,
                    part,
                    group.num_ranks,
                    group.num_threads,
                    cost,
                    is_one_process,
                    len(components) > 1,
                )
                for part in parts
            ]
    return jobs


def _cost(scenario: ScenarioConfig, arm: ArmConfig) -> float:
    if scenario.synthetic is not None:  # nothing is trained, and all jobs are alike
        return 1.0
    names = scenario.components_of(arm)[0]
    num_steps = max(1, scenario.of_arm(arm).training.num_steps)  # a run without steps takes time, too
    if scenario.is_lockstep(arm):  # each site has a process
        return float(num_steps)
    match arm.kind:
        case "codistilled" | "global-model":
            topology = scenario.graph_of(arm)
            schedules = [topology.schedule_of(name) for name in names]
            num_teachers = [sum(map(len, tables)) / len(tables) for tables in schedules]
            # In virtual time, one process trains all sites of a built-in task in turn.
            per_step = (sum if scenario.mode == "virtual" and not scenario.has_script else max)(
                1 + _TEACHER_COST * n for n in num_teachers
            )
            return num_steps * (arm.num_workers or 1) * per_step
        case "alone" | "pooled":
            return float(num_steps * (arm.num_workers or 1))
        case "synchronous" | "asynchronous":
            return float(num_steps * (arm.num_workers or len(names)))
        case "ensemble":
            return float(num_steps * (arm.num_members or len(names)))
        case "two-phase":
            num_members = arm.num_members or len(names)
            teacher_steps = arm.teacher_steps or num_steps
            return num_members * teacher_steps + num_steps * (1 + _TEACHER_COST * num_members)
        case "fedavg" | "diloco" | "gossip-averaging":
            return float(num_steps * len(names))


def seeded_training(
    training: TrainingConfig, arm: ArmConfig, seed: int, averaging_share: float | str = 0.0
) -> TrainingConfig:
    """The arm's `training` under one of the scenario's seeds. Each site derives its own from it (`TrainingConfig.of_site`).

    If a site has several workers but one model, its batch size is that of all workers together. Codistilled sites with an
    `averaging_share` start alike, as those of other arms that average weights do.
    """
    averages = arm.of_kind.starts_alike or (arm.kind == "codistilled" and averaging_share != 0)
    initialisation = arm.initialisation or ("same" if averages else None)
    initialisation_seed = training.initialisation_seed
    if initialisation == "same" and initialisation_seed is None:
        initialisation_seed = seed
    elif initialisation == "different":
        initialisation_seed = None
    num_workers = arm.num_workers if arm.of_kind.module is None and arm.num_workers is not None else 1
    return training.model_copy(
        update={
            "seed": seed,
            "initialisation_seed": initialisation_seed,
            "batch_size": training.batch_size * num_workers,
        }
    )


def startable(waiting: Sequence[Job], *, num_free_cores: int, num_cores: int) -> list[Job]:
    """The jobs in `waiting` that can start now, in order: those that fit on the free cores.

    A job that needs more cores than there are starts once all `num_cores` are free.
    """
    chosen = []
    for job in waiting:
        num_needed = min(job.num_cores, num_cores)
        if num_needed <= num_free_cores:
            chosen.append(job)
            num_free_cores -= num_needed
    return chosen


def plan(jobs: Sequence[Job], *, num_cores: int, widen: bool) -> list[Job]:
    """`jobs` in the order in which they should start.

    With `widen`, the jobs that start last get extra threads on cores that would otherwise be idle, distributed evenly and at
    most `MAX_PLANNED_THREADS` for each process. Single-process jobs only get extra threads if there are fewer jobs than
    cores, because waiting for two free cores would leave one of them idle. `num_cores` is at least 1.
    """
    # Pooled jobs come last among equals, so that extra threads go to them, and lone sites compute as codistilled ones do.
    waiting = sorted(
        jobs, key=lambda job: (-min(job.num_cores, num_cores), -job.cost, job.arm.kind == "pooled")
    )
    if not widen or (len(jobs) >= num_cores and all(job.is_one_process for job in jobs)):
        return waiting
    planned: list[Job] = []
    running: list[tuple[float, int]] = []  # a heap of (estimated end, cores)
    now, num_free_cores = 0.0, num_cores
    while waiting:
        starting = startable(waiting, num_free_cores=num_free_cores, num_cores=num_cores)
        if len(starting) == len(waiting):
            num_spare = num_free_cores - sum(min(job.num_cores, num_cores) for job in starting)
            num_more = min(MAX_PLANNED_THREADS - 1, num_spare // sum(job.num_processes for job in starting))
            return planned + [replace(job, num_threads=job.num_threads + num_more) for job in starting]
        for job in starting:
            waiting.remove(job)
            heapq.heappush(running, (now + job.cost, min(job.num_cores, num_cores)))
            num_free_cores -= min(job.num_cores, num_cores)
        planned += starting
        now = running[0][0]
        while running and running[0][0] <= now:
            num_free_cores += heapq.heappop(running)[1]
    return planned
