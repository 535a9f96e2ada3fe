"""Runs the scripts of one job in the simulator, with their nodes, links and faults."""

from __future__ import annotations

import functools
import math
import shutil
from pathlib import Path

from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.topology.flooded import FloodedTopology
from p2pcodistill.errors import GroupError
from p2pcodistill.federated.sums.rules import Rules
from p2pcodistill.simulation.faults import impostor_of
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual.forked.frame_files import JobFrameFiles
from p2pcodistill.simulation.virtual.forked.job_scripts import JobScripts
from p2pcodistill.simulation.virtual.forked.ranks import JobResources, ScriptRanks
from p2pcodistill.simulation.virtual.job_network import JobNetwork
from p2pcodistill.simulation.virtual.run import STUCK_S, VirtualRun
from p2pcodistill.simulation.virtual.step_time import StepTimes


class ForkedJob:
    """Runs the `scripts` of `job`, each with a simulated node. `folder` is the run folder of the `scenario`."""

    def __init__(self, job: Job, scenario: ScenarioConfig, folder: Path, scripts: JobScripts) -> None:
        self._job, self._scripts = job, scripts
        self._scenario = of_arm = scenario.of_arm(job.arm)
        self._frames_folder = folder.absolute() / job.run / f".frames-{job.sites[0].name}"
        names = [site.name for site in job.sites]
        graph = build_topology(of_arm.topology if len(names) > 1 else "full", names)
        self._network = network = JobNetwork(job, of_arm, folder, graph, scripts.places, scripts.logs)
        self._run = VirtualRun(
            graph if of_arm.global_model is None else FloodedTopology(graph),
            name=job.run,
            settings=network.settings,
            shapes=network.shapes,
            faults=of_arm.faults,
            on_event=self._note_event,
            on_fault=lambda time_s, fault: network.note_fault(self._run, time_s, fault),
        )
        self._ranks: dict[str, ScriptRanks] = {}
        self._unfinished = {*scripts.expected}

    def run(self) -> None:
        """Run all scripts to their end.

        Raises UserError, after all scripts have ended, if one has failed or has produced no result to compare, or if a fault
        was never triggered."""
        with self._scripts.running() as cleanup:
            make_folder(self._frames_folder)
            cleanup.callback(shutil.rmtree, self._frames_folder)
            self._attach_scripts()
            for ranks in self._ranks.values():
                cleanup.callback(ranks.close)
            self._run.clock.call_later(STUCK_S, self._require_progress)
            self._run.run(math.inf, is_over=lambda: not self._unfinished)
        self._network.note_links(self._run)
        self._scripts.require_results()

    def _attach_scripts(self) -> None:
        job, scenario, run = self._job, self._scenario, self._run
        is_steady = scenario.virtual.step_time_tail == "none"
        shared = JobResources(
            run.clock,
            self._scripts.cores,
            JobFrameFiles(self._frames_folder),
            StepTimes(scenario.virtual, seed=job.seed),
            lambda: is_steady and not run.has_pending_faults,
            scenario.virtual.teacher_time_ratio,
            job.seed,
        )
        members, table = run.topology.members, scenario.global_model
        rules = None if scenario.sums is None else Rules.of(scenario.sums, table, members, ())
        for name, node in (run.sites | {impostor_of(site): it for site, it in run.impostors.items()}).items():
            launches = self._scripts.launches(name)
            ranks = ScriptRanks(node, launches, shared, functools.partial(self._note_finish, name))
            node.ranks = self._ranks[name] = ranks
            node.logged_at_start = launches.logged_at_start
            node.sum_rules, node.global_model = lambda: rules, lambda: table

    def _note_event(self, time_s: float, site: str, event: Event) -> None:
        self._network.note_event(time_s, site, event)
        self._scripts.note_event(site, event)

    def _note_finish(self, name: str) -> None:
        ranks = self._ranks[name]
        if name not in self._scripts.expected:
            return
        (self._unfinished.discard if ranks.has_finished else self._unfinished.add)(name)
        if ranks.has_finished and not ranks.num_steps:  # the other sites would wait for it forever
            self._scripts.require_results([name])

    def _require_progress(self) -> None:
        scenario, clock = self._scenario, self._run.clock
        wait_s = (scenario.global_model or scenario.codistillation).wait_s
        step_time_s = max(ranks.step_time_s for ranks in self._ranks.values())
        idle_s = clock.now_s - max(ranks.stepped_s for ranks in self._ranks.values())
        if idle_s > STUCK_S + wait_s + step_time_s and not self._run.has_timed_faults:
            raise GroupError(
                f"{', '.join(sorted(self._unfinished))} will never finish, as nobody has made a step for a simulated hour: "
                "do they wait for a site that has gone, or for one that has no checkpoint?"
            )
        clock.call_later(STUCK_S, self._require_progress)
