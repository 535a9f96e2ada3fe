"""Runs the scripts of one job in the simulator, with their nodes, links and faults."""

from __future__ import annotations

import contextlib
import functools
import math
import shutil
import signal
import sys
from collections.abc import Mapping
from pathlib import Path

from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import TrainingStarted
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.topology.flooded import FloodedTopology
from p2pcodistill.errors import GroupError
from p2pcodistill.federated.sums.rules import Rules
from p2pcodistill.own_model.events import StartFingerprinted
from p2pcodistill.report.script_result import pass_on_late_warning
from p2pcodistill.simulation.faults import absentees, impostor_of
from p2pcodistill.simulation.files import NodeFiles
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.loopback import Ports
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.job import ScriptJob, originals_of
from p2pcodistill.simulation.virtual.forked.cores import Cores
from p2pcodistill.simulation.virtual.forked.frame_files import JobFrameFiles
from p2pcodistill.simulation.virtual.forked.launches import Launches
from p2pcodistill.simulation.virtual.forked.probe import Probe
from p2pcodistill.simulation.virtual.forked.ranks import JobResources, ScriptRanks
from p2pcodistill.simulation.virtual.forked.template import ScriptSetup
from p2pcodistill.simulation.virtual.job_network import JobNetwork
from p2pcodistill.simulation.virtual.logs import VirtualLogs
from p2pcodistill.simulation.virtual.run import STUCK_S, VirtualRun
from p2pcodistill.simulation.virtual.step_time import StepTimes


class ForkedJob:
    """Runs the scripts of `job`, a job of `scenario`, in the run folder `folder`. `places` has each machine's files."""

    def __init__(
        self,
        job: Job,
        scenario: ScenarioConfig,
        folder: Path,
        places: Mapping[str, NodeFiles],
        logs: VirtualLogs,
        *,
        setup: ScriptSetup,
        seat: int,
        probe: Probe | None = None,
    ) -> None:
        """`seat` is the job's index among the jobs that run in parallel, and selects its GPUs. A `probe` measures the memory
        of the first site."""
        self._probe = probe
        self._job, self._places, self._logs, self._setup = job, places, logs, setup
        self._scenario = of_arm = scenario.of_arm(job.arm)
        self._frames_folder = folder.absolute() / job.run / f".frames-{job.sites[0].name}"
        names, gpus = [site.name for site in job.sites], setup.gpus
        self._scripts = ScriptJob(
            job,
            scenario,
            folder,
            gpus={name: gpus[(seat + index) % len(gpus)] for index, name in enumerate(names) if gpus},
            originals=originals_of(scenario, setup.started_in, setup.originals),
            run_root=setup.run_root,
        )
        graph = build_topology(of_arm.topology if len(names) > 1 else "full", names)
        self._network = network = JobNetwork(job, of_arm, folder, graph, places, logs)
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
        self._expected = [name for name in names if name not in absentees(of_arm.faults)]
        self._unfinished = {*self._expected}

    def run(self) -> None:
        """Run all scripts to their end.

        Raises UserError, after all scripts have ended, if one has failed or has produced no result to compare, or if a fault
        was never triggered. SIGTERM raises SystemExit, so that the cleanup removes the mirrors' links to the user's
        files."""
        with contextlib.ExitStack() as cleanup:
            handler = signal.signal(signal.SIGTERM, lambda signum, _frame: sys.exit(128 + signum))
            cleanup.callback(signal.signal, signal.SIGTERM, handler)
            cleanup.callback(self._scripts.close)
            make_folder(self._frames_folder)
            cleanup.callback(shutil.rmtree, self._frames_folder)
            self._attach_scripts(cleanup.enter_context(Ports()))
            for ranks in self._ranks.values():
                cleanup.callback(ranks.close)
            # Ignore SIGTERM during the other cleanup callbacks.
            cleanup.callback(signal.signal, signal.SIGTERM, signal.SIG_IGN)
            self._scripts.start()
            self._run.clock.call_later(STUCK_S, self._require_progress)
            self._run.run(math.inf, is_over=lambda: not self._unfinished)
        self._network.note_links(self._run)
        self._logs.flush()
        for name in self._expected:
            self._scripts.require_result(self._places[name])
            pass_on_late_warning(self._places[name].run_folder)

    def _attach_scripts(self, ports: Ports) -> None:
        job, scenario, run = self._job, self._scenario, self._run
        num_at_once = max(2, self._setup.num_cores // job.num_threads)  # a script may block on I/O
        is_steady = scenario.virtual.step_time_tail == "none"
        shared = JobResources(
            run.clock,
            Cores(num_at_once, self._logs.flush, self._probe),
            JobFrameFiles(self._frames_folder),
            StepTimes(scenario.virtual, seed=job.seed),
            lambda: is_steady and not run.has_pending_faults,
            scenario.virtual.teacher_time_ratio,
            job.seed,
        )
        members, table = run.topology.members, scenario.global_model
        rules = None if scenario.sums is None else Rules.of(scenario.sums, table, members, ())
        for name, node in (run.sites | {impostor_of(site): it for site, it in run.impostors.items()}).items():
            place, template = self._places[name], self._setup.template
            launches = Launches(
                job, place, self._scripts, template=template, take_port=lambda: ports.take(1)[0]
            )
            ranks = ScriptRanks(node, launches, shared, functools.partial(self._note_finish, name))
            node.ranks = self._ranks[name] = ranks
            node.logged_at_start = launches.logged_at_start
            node.sum_rules, node.global_model = lambda: rules, lambda: table

    def _note_event(self, time_s: float, site: str, event: Event) -> None:
        self._network.note_event(time_s, site, event)
        if isinstance(event, StartFingerprinted):
            self._scripts.note(site, to_record(event))
            self._scripts.check()
        elif isinstance(event, TrainingStarted) and self._probe is not None:
            self._probe.num_trained = event.num_parameters - event.num_frozen

    def _note_finish(self, name: str) -> None:
        ranks = self._ranks[name]
        if name not in self._expected:
            return
        (self._unfinished.discard if ranks.has_finished else self._unfinished.add)(name)
        if ranks.has_finished and not ranks.num_steps:  # the other sites would wait for it forever
            self._logs.flush()
            self._scripts.require_result(self._places[name])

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
