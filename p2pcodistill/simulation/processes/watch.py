"""Follows jobs from start to end: updates the live view, and records those that have finished."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from p2pcodistill.assembly.simulation_events import SyntheticMeasured
from p2pcodistill.core.telemetry.records import Record, to_record
from p2pcodistill.core.telemetry.training_events import (
    StepMeasured,
    StepsCounted,
    TrainingEnded,
    TrainingStarted,
    WorkerWarned,
)
from p2pcodistill.core.words import named
from p2pcodistill.report.terminal.run_progress import JobProgress, RunProgress
from p2pcodistill.report.terminal.view import View
from p2pcodistill.simulation.finished import FinishedJobs
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.first_steps import FirstSteps

_STEP_EVENTS = frozenset(
    event.name for event in (TrainingStarted, StepMeasured, StepsCounted, TrainingEnded, SyntheticMeasured)
)


class JobWatch:
    """Follows the jobs of one scenario in its run folder. `stage` has their entries in `progress`, by job name."""

    def __init__(
        self,
        scenario: ScenarioConfig,
        stage: Mapping[str, JobProgress],
        *,
        progress: RunProgress,
        finished: FinishedJobs,
        view: View,
    ) -> None:
        self._scenario, self._stage = scenario, stage
        self._progress, self._finished, self._view = progress, finished, view
        self._begun_s: dict[str, float] = {}
        self._first_steps = FirstSteps()
        view.show_jobs(progress)

    def begin(self, job: Job) -> None:
        """`job` is about to start."""
        self._begun_s[job.name] = time.monotonic()
        self._progress.begin(self._stage[job.name])
        self._view.show_jobs(self._progress)

    def note(self, job: Job, site: str, record: Record) -> None:
        """`site` of `job` has logged `record`."""
        if record.get("event") in _STEP_EVENTS:
            step = record.get("step", record.get("start_step"))
            if isinstance(step, int):
                self._progress.advance(self._stage[job.name], site, step, record.get("num_steps"))
        self._view.update(group_of(job, self._scenario), site, record)
        for why in self._first_steps.doubts(job, site, record):
            self._view.update(group_of(job, self._scenario), site, record | to_record(WorkerWarned(why)))

    def end(self, job: Job) -> None:
        """`job` has ended by itself. Raises GroupError if its training had not finished."""
        duration_s = time.monotonic() - self._begun_s[job.name]
        self._progress.end(self._stage[job.name], duration_s)
        self._finished.add(job, duration_s)
        self._view.show_jobs(self._progress)


def group_of(job: Job, scenario: ScenarioConfig) -> str:
    """The heading under which the job's sites are shown."""
    return job.arm.name if len(scenario.seeds) == 1 else f"{job.arm.name} seed {job.seed}"


def stage_of(jobs: Sequence[Job], scenario: ScenarioConfig, num_cores: int) -> dict[str, JobProgress]:
    """The initial progress of `jobs`, by name."""
    return {job.name: _progress_of(job, scenario, num_cores) for job in jobs}


def _progress_of(job: Job, scenario: ScenarioConfig, num_cores: int) -> JobProgress:
    group = group_of(job, scenario)
    return JobProgress(
        group=group,
        kinds=(job.arm.name, job.arm.kind),
        cost=job.cost * max(1, job.num_cores / num_cores),  # more sites than cores take turns
        num_cores=job.num_cores,
        num_sites=1 if scenario.synthetic is not None else len(job.sites),
        title=f"{group}, {' and '.join(named(site.name) for site in job.sites)}"
        if job.shares_folder
        else group,
    )
