"""The scripts of one job: where they start, what they are told, when they may train, and what went wrong."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing
from pathlib import Path

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.assembly.this_site import (
    NUM_SITES_VARIABLE,
    NUMBER_VARIABLE,
    SEED_VARIABLE,
    SIMULATION_VARIABLE,
    Simulation,
)
from p2pcodistill.core.node.workers.group_process import log_tail
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.node_events import GroupExited
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import GroupError
from p2pcodistill.federated.own_model.events import OTHER_MODEL_TESTED, RESTORED_LATE, StartFingerprinted
from p2pcodistill.report.fairness import PROGRAM_REFUSED
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.simulation.faults import joiners
from p2pcodistill.simulation.files import NodeFiles, node_files
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scenario.script import mirrored
from p2pcodistill.simulation.scripts.folders import own_folder
from p2pcodistill.simulation.scripts.gpus import only_gpus
from p2pcodistill.simulation.scripts.guard import p2pcodistill_programs as programs
from p2pcodistill.simulation.scripts.originals import Originals

_CONNECT_S = 10.0
"""How long sites wait for their links. Some never come about, as between two sites behind NAT."""
_OLD_FILES = "move its old checkpoints away, and let it save in p2pcodistill.site().folder"
_DENIAL = re.compile("permission denied|cross-device link", re.IGNORECASE)
"""The first version of Landlock, up to Linux 5.18, answers any move or link between two folders with EXDEV."""
_TRACEBACK = "Traceback (most recent call last)"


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
        self._start_file = node_files(job, folder.absolute())[0].run_folder.parent / "started"
        late = joiners(scenario.of_arm(job.arm).faults)
        self._awaited = {site.name: SiteState() for site in job.sites if site.name not in late}
        self._first_steps: dict[str, int] = {}
        self._begun_s = time.monotonic()

    def working_folder(self, place: NodeFiles) -> Path:
        """Make the folder in which this node and its script start."""
        originals = self._originals
        return self._folders.enter_context(
            own_folder(place.run_folder, originals.started_in, self._run_root, originals.roots)
        )

    def environment(self, site: str, others: Mapping[str, str]) -> dict[str, str]:
        """The variables for the node of `site`, on top of `others`. A lone site keeps its number, and so its data."""
        python_path = {**os.environ, **others}.get("PYTHONPATH")
        simulation = self._simulation()
        variables = {
            **self._originals.environment(self._start_file.parent / site, python_path),
            NUMBER_VARIABLE: str(self._scenario.site_names.index(site)),
            NUM_SITES_VARIABLE: str(len(self._scenario.sites)),
            SEED_VARIABLE: str(self._job.seed),
            SIMULATION_VARIABLE: simulation.model_dump_json(),
        }
        if self._gpus or self._scenario.group.device == "cpu":
            variables |= only_gpus(self._gpus.get(site, ""))
        return variables

    def _simulation(self) -> Simulation:
        """Beside an arm with a global model, each site of the other arms gets an equal share of its budget."""
        scenario = self._scenario
        if scenario.of_arm(self._job.arm).global_model is None:
            for arm in scenario.arms:
                if (table := scenario.of_arm(arm).global_model) is not None:
                    num_shares = len(scenario.sites_of(arm))
                    return Simulation(
                        start_file=self._start_file, num_tokens=table.num_tokens, num_shares=num_shares
                    )
        return Simulation(start_file=self._start_file)

    def note(self, site: str, record: Record) -> None:
        """`site` has logged `record`."""
        if record.get("event") == StartFingerprinted.name:
            self._first_steps.setdefault(site, record["step"])
        if site in self._awaited:
            self._awaited[site].update(record)

    def check(self) -> None:
        """Raise GroupError if the scripts have to be stopped."""
        self._originals.require_no_writer()
        for site, step in self._first_steps.items():
            if step and not self._scenario.of_arm(self._job.arm).faults:
                raise GroupError(
                    f"the script at site {site} has resumed another run at step {step}: {_OLD_FILES}"
                )

    def start_if_ready(self) -> None:
        """Let the scripts train, once all have joined and their nodes have connected."""
        for state in self._awaited.values():
            if not (state.has_joined or state.has_finished or state.state in ("killed", "stopped")):
                return
            is_connecting = not self._awaited.keys().isdisjoint(state.missing_neighbours)
            if is_connecting and time.monotonic() - self._begun_s < _CONNECT_S:
                return
        self._awaited = {}
        self._start_file.touch()

    def close(self) -> None:
        """Tidy the working folders."""
        self._folders.close()


def script_failure(job: Job, place: NodeFiles, exited: GroupExited) -> str:
    """How the site's script failed, with its traceback, or else with its last lines."""
    log = RunPaths(place.run_folder).group_log
    mirror = str(mirrored(place.run_folder.absolute(), Path("/")))
    lines = log_tail(log, max_lines=200).replace(mirror, "").splitlines()
    first = next((index for index, line in enumerate(lines) if _TRACEBACK in line), -12)
    how = exited.signal or f"status {exited.exit_status}"
    return "\n".join(
        [
            f"the script at {_where(job, place)} failed ({how}); its output is in {log}",
            *lines[first:],
            *_refusal(place, lines),
        ]
    )


def require_result(job: Job, place: NodeFiles) -> None:
    """Raise GroupError unless the script, which has ended by itself, has left something to compare."""
    history = SiteHistory.read(place.events)
    script = f"the script at {_where(job, place)}"
    if not history.state.has_joined:
        raise GroupError(
            f"{script} never joined the other sites: add codistiller = p2pcodistill.join(model), as in "
            f"docs/how-to/training-loop.md. Its output is in {RunPaths(place.run_folder).group_log}"
        )
    if history.start is None:
        raise GroupError(
            f"{script} made no step: call codistiller.step() after each update. If it resumed a finished run, {_OLD_FILES}"
        )
    if not history.has_result:
        raise GroupError(
            f"{script} logged no validation loss, so there is nothing to compare: pass join validate= and call finish(), or "
            'add codistiller.log(val_loss=...). Lightning needs self.log("val_loss", ...) in validation_step'
        )


def pass_on_late_warning(place: NodeFiles) -> None:
    """Add to the site's events what only its script's output shows. Few scripts notice that a program has failed."""
    output = RunPaths(place.run_folder).group_log.read_text(errors="replace")
    warnings = [each for each in (OTHER_MODEL_TESTED, RESTORED_LATE) if each in output]
    warnings += _refusal(place, output.splitlines())
    if (place.run_folder / programs.UNCONFINED_FILE).exists():
        warnings.append(
            "the script started programs, which only Linux with Landlock can keep from changing your files: set "
            f"{programs.TRUST_VARIABLE}=yes if they change none"
        )
    for warning in warnings:
        with closing(EventLog(place.events)) as log:
            log.write(WorkerWarned(warning))


def _refusal(place: NodeFiles, lines: list[str]) -> list[str]:
    """What to say of the first of the script's `lines` that tells of a confined program's denial, if any does."""
    denied = next(filter(_DENIAL.search, lines), None)
    if denied is None or not (place.run_folder / programs.CONFINED_FILE).exists():
        return []
    advice = "let it write in p2pcodistill.site().folder"
    if "denied" not in denied.lower():
        advice = "let it copy files to other folders instead of moving or linking them"
    return [
        f"{PROGRAM_REFUSED} ({denied[-200:]}): {advice}, or set "
        f"{programs.TRUST_VARIABLE}=yes, which lets programs change your files"
    ]


def _where(job: Job, place: NodeFiles) -> str:
    return f"site {place.site} ({job.arm.name}, seed {job.seed})"
