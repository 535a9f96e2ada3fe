"""In the simulator: runs the scripts of one job of a lockstep arm."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from pathlib import Path

import torch

from p2pcodistill.core.config.codistillation import CHOSEN_PACE, USUAL_MIN_EXCHANGES
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.simulation.faults import told
from p2pcodistill.simulation.files import simulator_events
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual.forked.job_scripts import JobScripts
from p2pcodistill.simulation.virtual.lockstep.collectives import Collectives
from p2pcodistill.simulation.virtual.lockstep.messages import Settings
from p2pcodistill.simulation.virtual.lockstep.site import LockstepResources, LockstepSite
from p2pcodistill.simulation.virtual.step_time import StepTimes


def run_in_lockstep(job: Job, scenario: ScenarioConfig, folder: Path, scripts: JobScripts) -> None:
    """Run all `scripts` of `job` to their end. Raises UserError, after all scripts have ended, if one has failed or has
    produced no result to compare, if the sites do not fit together, or if a fault was never triggered."""
    torch.set_num_threads(1)  # the scripts have the cores
    arm, of_arm, logs = job.arm, scenario.of_arm(job.arm), scripts.logs
    names = [site.name for site in job.sites]
    topology = build_topology(of_arm.topology, names) if arm.has_graph else scenario.links_graph()
    collectives = Collectives(arm, of_arm, topology)

    def log(time_s: float, site: str, event: Event) -> None:
        logs.write(scripts.places[site].events, time_s, event)
        scripts.note_event(site, event)

    def log_fault(time_s: float, site: str, fault: FaultConfig, step: int) -> None:
        logs.write(simulator_events(job, folder), time_s, told(fault, site, step))

    step_times = StepTimes(of_arm.virtual, seed=job.seed)
    shared = LockstepResources(of_arm, job.run, scripts.cores, step_times, log, log_fault)
    config = of_arm.codistillation
    interval_steps = arm.interval_steps or config.exchange_interval_steps
    min_exchanges = config.min_exchanges if CHOSEN_PACE & config.model_fields_set else USUAL_MIN_EXCHANGES
    min_rounds = 0 if arm.interval_steps else min_exchanges
    with scripts.running() as cleanup:
        sites = [LockstepSite(name, scripts.launches(name), shared) for name in names]
        for site in sites:
            cleanup.callback(site.close)
        for site in sites:
            site.launch(Settings(arm.kind, interval_steps, is_first=site is sites[0], min_rounds=min_rounds))
        while sites := _advance_to_collective(sites, scripts):
            collectives.run(sites)
    scripts.require_results()


def _advance_to_collective(sites: Sequence[LockstepSite], scripts: JobScripts) -> list[LockstepSite]:
    """Run the `sites` in parallel until each waits at a collective or has ended. Returns the former."""
    running = deque(sites)
    while running:
        site = running.popleft()
        site.advance()
        if site.has_ended and not site.num_steps:  # do not let the others train in vain
            scripts.require_results([site.name])
        if site.request is None and not site.has_ended:
            running.append(site)
    return [site for site in sites if not site.has_ended]
