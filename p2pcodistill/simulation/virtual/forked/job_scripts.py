"""The parts of a job of forked scripts that do not depend on how its sites exchange: folders, cores, cleanup and results."""

from __future__ import annotations

import contextlib
import signal
import sys
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import TrainingStarted
from p2pcodistill.own_model.events import StartFingerprinted
from p2pcodistill.report.script_result import pass_on_late_warning
from p2pcodistill.simulation.faults import absentees
from p2pcodistill.simulation.files import NodeFiles
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.loopback import Ports
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.job import ScriptJob, originals_of
from p2pcodistill.simulation.virtual.forked.cores import Cores
from p2pcodistill.simulation.virtual.forked.launches import Launches
from p2pcodistill.simulation.virtual.forked.probe import Probe
from p2pcodistill.simulation.virtual.forked.template import ScriptSetup
from p2pcodistill.simulation.virtual.logs import VirtualLogs


class JobScripts:
    """The scripts of `job`, of the `scenario` in the run folder `folder`. `places` has each machine's files."""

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
        self._job, self._template, self._probe = job, setup.template, probe
        self.places, self.logs = places, logs
        names, gpus = [site.name for site in job.sites], setup.gpus
        self._scripts = ScriptJob(
            job,
            scenario,
            folder,
            gpus={name: gpus[(seat + index) % len(gpus)] for index, name in enumerate(names) if gpus},
            originals=originals_of(scenario, setup.started_in, setup.originals),
            run_root=setup.run_root,
        )
        num_at_once = max(2, setup.num_cores // job.num_threads)  # a script may block on I/O
        self.cores = Cores(num_at_once, logs.flush, probe)
        gone = absentees(scenario.of_arm(job.arm).faults)
        self.expected = [name for name in names if name not in gone]
        """The sites that no fault removes for good."""

    @contextlib.contextmanager
    def running(self) -> Iterator[contextlib.ExitStack]:
        """The context in which the scripts run. Push the callbacks that end them onto the stack that it returns.

        SIGTERM raises SystemExit, so that the cleanup removes the mirrors' links to the user's files."""
        with contextlib.ExitStack() as cleanup:
            handler = signal.signal(signal.SIGTERM, lambda signum, _frame: sys.exit(128 + signum))
            cleanup.callback(signal.signal, signal.SIGTERM, handler)
            cleanup.callback(self._scripts.close)
            self._ports = cleanup.enter_context(Ports())
            self._scripts.start()
            try:
                yield cleanup
            finally:
                signal.signal(signal.SIGTERM, signal.SIG_IGN)  # during the cleanup

    def launches(self, machine: str) -> Launches:
        """Within `running`: prepare the launches of the script at this machine."""
        place = self.places[machine]
        return Launches(
            self._job, place, self._scripts, template=self._template, take_port=lambda: self._ports.take(1)[0]
        )

    def note_event(self, site: str, event: Event) -> None:
        """Call this with each event that is logged. Raises GroupError if the scripts have to be stopped."""
        if isinstance(event, StartFingerprinted):
            self._scripts.note(site, to_record(event))
            self._scripts.check()
        elif isinstance(event, TrainingStarted) and self._probe is not None:
            self._probe.num_trained = event.num_parameters - event.num_frozen

    def require_results(self, sites: Collection[str] | None = None) -> None:
        """Raise GroupError if an `expected` site among these, by default all, has ended without a result to compare."""
        self.logs.flush()
        for name in self.expected:
            if sites is None or name in sites:
                self._scripts.require_result(self.places[name])
                pass_on_late_warning(self.places[name].run_folder)
