"""The scripts of one job: where they start, what they are told, when they may train, and what went wrong."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

from p2pcodistill.assembly.mirror.folders import own_folder
from p2pcodistill.assembly.mirror.originals import MirrorSettings, Originals, mirrored
from p2pcodistill.assembly.mirror.snapshot import ProjectSnapshot
from p2pcodistill.assembly.mirror.temporary import own_temporary_folder
from p2pcodistill.assembly.this_site import (
    NUM_SITES_VARIABLE,
    NUMBER_VARIABLE,
    SEED_VARIABLE,
    SIMULATION_VARIABLE,
    Simulation,
)
from p2pcodistill.core.node.workers.group_process import from_traceback, log_tail
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.node_events import GroupExited
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.errors import GroupError
from p2pcodistill.own_model.events import StartFingerprinted
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.metric_order import may_be_tested
from p2pcodistill.report.part import obstacles_of
from p2pcodistill.report.script_result import OLD_FILES, refusal_in, require_result
from p2pcodistill.simulation.faults import joiners
from p2pcodistill.simulation.files import NodeFiles
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.processes.start_line import StartLine
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scenario.script import budget_shares
from p2pcodistill.simulation.scripts.gpus import only_gpus


class ScriptJob:
    """The scripts of `job`, in the run folder `folder`. `gpus` has those of each site. Call `close` in the end."""

    def __init__(
        self,
        job: Job,
        scenario: ScenarioConfig,
        folder: Path,
        *,
        gpus: Mapping[str, str],
        originals: Originals,
        run_root: Path,
    ) -> None:
        self._job = job
        self._scenario = scenario
        self._gpus = gpus
        self._originals = originals
        self._run_root = run_root
        self._folders = ExitStack()
        self._start_file = folder.absolute() / job.run / f".started-{job.sites[0].name}"
        self._start_file.unlink(missing_ok=True)  # of an earlier launch, if the job shares its folder
        late = joiners(scenario.of_arm(job.arm).faults)
        self._start_line = StartLine(
            self._start_file, (site.name for site in job.sites if site.name not in late)
        )
        self._first_steps: dict[str, int] = {}

    def working_folder(self, place: NodeFiles) -> Path:
        """Make the folder in which this node and its script start."""
        originals = self._originals
        return self._folders.enter_context(
            own_folder(
                place.run_folder,
                originals.started_in,
                self._run_root,
                originals.roots,
                shared=originals.shared,
                sources=ProjectSnapshot(originals.snapshot).paths() if originals.snapshot else None,
            )
        )

    def environment(self, site: str, others: Mapping[str, str], *, machine: str = "") -> dict[str, str]:
        """The variables for the node of `site`, or for its impostor's `machine`, on top of `others`. A lone site keeps its
        number, and so its data."""
        python_path = {**os.environ, **others}.get("PYTHONPATH")
        simulation = Simulation(
            start_file=self._start_file,
            members=self._scenario.site_names,
            has_test_curve=may_be_tested(self._scenario.report.metric),
            **budget_shares(self._scenario, self._job.arm),
        )
        variables = {
            **self._originals.environment(self._start_file.parent / (machine or site), python_path),
            **self._folders.enter_context(own_temporary_folder(self._originals.handover.temporary)),
            NUMBER_VARIABLE: str(self._scenario.site_names.index(site)),
            NUM_SITES_VARIABLE: str(len(self._scenario.sites)),
            SEED_VARIABLE: str(self._job.seed),
            SIMULATION_VARIABLE: simulation.model_dump_json(),
        }
        if self._gpus or self._scenario.group.device == "cpu":
            variables |= only_gpus(self._gpus.get(site, ""))
        return variables

    def note(self, site: str, record: Record) -> None:
        """`site` has logged `record`."""
        if record.get("event") == StartFingerprinted.name:
            self._first_steps.setdefault(site, record["step"])
        self._start_line.note(site, record)

    def check(self) -> None:
        """Raise GroupError if the scripts have to be stopped."""
        self._originals.require_no_writer()
        for site, step in self._first_steps.items():
            if step and not self._scenario.of_arm(self._job.arm).faults:
                raise GroupError(
                    f"the script at site {site} has resumed another run at step {step}: {OLD_FILES}"
                )

    def require_result(self, place: NodeFiles) -> None:
        """Raise GroupError if the script has left nothing to compare, or in an extra arm, no global model."""
        script, arm = script_at(self._job, place), self._job.arm
        require_result(script, place.run_folder)
        if arm.name in self._scenario.report.extra_arms and self._scenario.of_arm(arm).global_model:
            for why in obstacles_of(place.site, SiteHistory.read(place.events)):
                raise GroupError(f"at site {place.site}, {why}")

    def start(self) -> None:
        """Let the scripts train as soon as they have joined. In virtual time, none can be late."""
        self._start_file.touch()

    def start_if_ready(self) -> None:
        """Let the scripts train, once all have joined and their nodes have connected."""
        self._start_line.open_if_ready()

    def close(self) -> None:
        """Tidy the working folders, and remove the temporary ones."""
        self._folders.close()


def originals_of(
    scenario: ScenarioConfig,
    started_in: Path,
    handover: MirrorSettings | None = None,
    *,
    snapshot: Path | None = None,
) -> Originals:
    """The user's files, with the arguments of all sites and arms."""
    arguments = [*scenario.group.script_arguments]
    arguments += [argument for site in scenario.sites for argument in site.script_arguments]
    arguments += [argument for arm in scenario.arms for argument in arm.script_arguments]
    group = scenario.group
    return Originals(
        group.script, arguments, started_in, shared=group.shared_folders, snapshot=snapshot, handover=handover
    )


def script_failure(job: Job, place: NodeFiles, exited: GroupExited) -> str:
    """How the site's script failed, with its traceback, or else with its last lines."""
    log = RunPaths(place.run_folder).group_log
    mirror = str(mirrored(place.run_folder.absolute(), Path("/")))
    lines = log_tail(log, max_lines=200).replace(mirror, "").splitlines()
    how = exited.signal or f"status {exited.exit_status}"
    how += ", but without finish()" * exited.is_unfinished
    return "\n".join(
        [
            f"{script_at(job, place)} failed ({how}); its output is in {log}",
            *from_traceback(lines),
            *refusal_in(place.run_folder, lines),
        ]
    )


def script_at(job: Job, place: NodeFiles) -> str:
    """What messages call this run of the script."""
    return f"the script at site {place.site} ({job.arm.name}, seed {job.seed})"
