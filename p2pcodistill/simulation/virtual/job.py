"""Runs a job of a scenario in virtual time. `worker` starts a process for each.

A job leaves the same files as real nodes (see `simulation.files`), except for the stores of frames. Timestamps in the logs
are virtual seconds from the start of the job.
"""

from __future__ import annotations

import functools
import os
import sys
from dataclasses import replace
from pathlib import Path

from p2pcodistill.core.runfolder import SCENARIO_FILE
from p2pcodistill.errors import UserError
from p2pcodistill.simulation.faults import impostor_of
from p2pcodistill.simulation.files import NodeFiles, write_node_files
from p2pcodistill.simulation.jobs import Job, make_jobs
from p2pcodistill.simulation.loopback import loopback
from p2pcodistill.simulation.processes.machines import add_impostor
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.gpus import only_gpus, visible_gpus
from p2pcodistill.simulation.scripts.memory import Footprint, require_room
from p2pcodistill.simulation.synthetic.job import SyntheticJob
from p2pcodistill.simulation.virtual.forked.failures import note_failure
from p2pcodistill.simulation.virtual.forked.probe import Probe, read_footprint
from p2pcodistill.simulation.virtual.forked.template import SCRIPTS_VARIABLE, ScriptSetup
from p2pcodistill.simulation.virtual.logs import VirtualLogs

_FIRST_PORT = 5600
"""Nobody listens there, but node files need an address."""


@functools.cache
def scenario_in(folder: str) -> ScenarioConfig:
    """That of this run folder. A template reads it once for all its jobs."""
    return load_scenario(Path(folder, SCENARIO_FILE))


def take_gpu(number: int) -> None:
    """If the machine has several GPUs, let this process see only one of them, which depends on `number`."""
    gpus = visible_gpus()  # does not initialise CUDA, see _FORKABLE in pool.py
    if len(gpus) > 1:
        os.environ.update(only_gpus(gpus[number % len(gpus)]))


def do_job(scenario: ScenarioConfig, folder: Path, index: int, *, num_threads: int, seat: int = 0) -> int:
    """Run a job of the run folder's `scenario` and return its exit status: 0, or 2 with one line on standard error. Why a
    script has failed is also left for `take_failure`."""
    job = replace(make_jobs(scenario)[index], num_threads=num_threads)
    try:
        run_job(job, scenario, folder, seat=seat)
    except UserError as error:
        print(f"p2pcodistill: {error}", file=sys.stderr)
        if scenario.has_script:
            note_failure(job, folder, error)
        return 2
    return 0


def run_job(job: Job, scenario: ScenarioConfig, folder: Path, *, seat: int = 0) -> None:
    """Run all sites of `job`. `scenario` is that of the run folder."""
    logs = VirtualLogs()
    try:
        if scenario.has_script:
            _run_scripts(job, scenario, folder, logs, seat)
        elif scenario.synthetic is None:
            _train(job, scenario, folder, logs)
        else:
            SyntheticJob(job, scenario, folder, logs).run()
    finally:
        logs.flush()


def _lay_out(job: Job, scenario: ScenarioConfig, folder: Path) -> dict[str, NodeFiles]:
    """Write the files of each machine, be it a site's or an impostor's."""
    addresses = [loopback(_FIRST_PORT + index) for index in range(len(job.sites))]
    places = {place.site: place for place in write_node_files(job, scenario, folder, addresses=addresses)}
    for fault in scenario.of_arm(job.arm).faults:
        for name in fault.sites if fault.kind == "impostor" else ():
            places[impostor_of(name)] = add_impostor(places[name], port=_FIRST_PORT + len(places))
    return places


def _run_scripts(job: Job, scenario: ScenarioConfig, folder: Path, logs: VirtualLogs, seat: int) -> None:
    from p2pcodistill.simulation.virtual.forked.job import ForkedJob  # late: no other job needs these
    from p2pcodistill.simulation.virtual.forked.job_scripts import JobScripts

    setup = ScriptSetup.model_validate_json(os.environ.pop(SCRIPTS_VARIABLE))

    def check(footprint: Footprint) -> None:
        for arm in scenario.arms:  # all that have to run, so that none is refused hours later
            if arm.name == job.arm.name or arm.name not in scenario.report.extra_arms:
                require_room(footprint, scenario, arm)

    probe = None
    if scenario.virtual.probes_memory:
        if (footprint := read_footprint(setup.template)) is None:
            probe = Probe(setup.template, setup.gpus, len(scenario.sites), check)
        else:
            check(footprint)
            setup = setup.model_copy(update={"gpus": footprint.gpus or setup.gpus})
    places = _lay_out(job, scenario, folder)
    scripts = JobScripts(job, scenario, folder, places, logs, setup=setup, seat=seat, probe=probe)
    if scenario.is_lockstep(job.arm):
        from p2pcodistill.simulation.virtual.lockstep.job import run_in_lockstep  # late: it imports torch

        run_in_lockstep(job, scenario, folder, scripts)
    else:
        ForkedJob(job, scenario, folder, scripts).run()


def _train(job: Job, scenario: ScenarioConfig, folder: Path, logs: VirtualLogs) -> None:
    import torch  # late, with all that trains: synthetic jobs do not need it

    from p2pcodistill.core.distributed.devices import waiting_for_events
    from p2pcodistill.simulation.virtual.training_job import TrainingJob

    places = _lay_out(job, scenario, folder)
    torch.set_num_threads(job.num_threads)
    with waiting_for_events():
        if job.arm.of_kind.module is None:
            TrainingJob(job, scenario.of_arm(job.arm), folder, places, logs).run()
        else:
            from p2pcodistill.simulation.arms.run import ArmRun, run_arm

            run_arm(ArmRun(job, scenario, folder, places, logs))
