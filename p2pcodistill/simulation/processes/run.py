"""Runs a scenario on this machine: starts its jobs on the available cores, follows them, stops them, and reports.

With real node processes, one asyncio TaskGroup holds a task for each job (see `job_run`). Cancelling a task stops the job's
processes, cleanly at first and by force after a bounded wait. So every process ends whenever the simulation does: when the
last node finishes, when one fails, on a signal, or after a bug. Nodes also die with this process.
"""

from __future__ import annotations

import asyncio
import functools
import io
import os
import shlex
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, TextIO

from p2pcodistill.assembly.mirror.originals import Originals
from p2pcodistill.assembly.mirror.snapshot import ProjectSnapshot
from p2pcodistill.cli.node_ranks import has_gpu_driver
from p2pcodistill.core.config.strict import load_toml
from p2pcodistill.core.node.workers.program import require_program
from p2pcodistill.core.runfolder import SCENARIO_FILE, lock_folder
from p2pcodistill.errors import ConfigError, GroupError, NeedsRealNodesError
from p2pcodistill.report.terminal.bar import BarView
from p2pcodistill.report.terminal.run_progress import JobProgress, RunProgress
from p2pcodistill.report.terminal.view import View, make_view
from p2pcodistill.simulation.correction import correct, is_edited, lay_out
from p2pcodistill.simulation.data import ScenarioText, prepare_data
from p2pcodistill.simulation.files import (
    REPLACED_FOLDER,
    SNAPSHOT_FOLDER,
    create_run_folder,
    find_run_folder,
    node_files,
    point_latest,
    remove_job,
    rewrite_scenario,
)
from p2pcodistill.simulation.finished import FinishedJobs
from p2pcodistill.simulation.jobs import Job, make_jobs, plan, startable
from p2pcodistill.simulation.length import load_with_length
from p2pcodistill.simulation.outcome import read_results, report
from p2pcodistill.simulation.preflight import check_arms
from p2pcodistill.simulation.processes.job_run import JobRun
from p2pcodistill.simulation.processes.namespaces import remove_leftovers, require_namespaces
from p2pcodistill.simulation.processes.site_process import NODE_COMMAND
from p2pcodistill.simulation.processes.watch import JobWatch, stage_of
from p2pcodistill.simulation.run_record import (
    Setup,
    note_scenario,
    note_shared_files,
    note_start,
    read_setup,
    write_run_record,
)
from p2pcodistill.simulation.scenario.checks import graph_notes
from p2pcodistill.simulation.scenario.duplicates import duplicate_notes, without_duplicates
from p2pcodistill.simulation.scenario.file import scenario_digest
from p2pcodistill.simulation.scenario.loading import find_scenario, load_scenario
from p2pcodistill.simulation.scenario.mode import mode_in_words
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.code import settle_code
from p2pcodistill.simulation.scripts.doubts import doubts
from p2pcodistill.simulation.scripts.gpus import Gpus, visible_gpus
from p2pcodistill.simulation.scripts.job import ScriptJob, originals_of
from p2pcodistill.simulation.scripts.named_arms import DEFAULT_GLOBAL_MODEL, PLAIN_GLOBAL_MODEL
from p2pcodistill.simulation.scripts.ways import with_plain_global_model
from p2pcodistill.simulation.scripts.written import written_files
from p2pcodistill.simulation.search import SEARCH_FOLDER, choose, describe_choice
from p2pcodistill.simulation.virtual.forked.template import ScriptTemplate, why_real_nodes
from p2pcodistill.simulation.virtual.pool import VirtualJobs
from p2pcodistill.training.tasks.preflight import refuse_own_files

# On top of the time that a node gives its workers to stop.
STOP_MARGIN_S = 15.0
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def simulate(
    path: Path,
    *,
    data: Sequence[Path] = (),
    overrides: Sequence[str] = (),
    table: dict[str, Any] | None = None,
    graphs: Sequence[str] = (),
    corrects: Path | None = None,
    run_root: Path,
    stream: TextIO,
    node_command: Sequence[str] = NODE_COMMAND,
    real_nodes: bool = False,
    in_namespaces: bool = False,
    show: Callable[[str], View] | None = None,
    how_to_go_on: str = "",
) -> int:
    """Run the scenario `path`, a file or a name (see `find_scenario`), report on `stream`, and return the exit status: 0, or
    128 + signal if stopped. With a `table`, that is the scenario, and `path` only stands for it in messages.

    Everything is kept in a new folder in `run_root` (see `simulation/files.py`), where `resume` can continue. `data`
    replaces the scenario's data, `overrides` are `key=value` assignments, and `graphs` are those of `--topology`.
    `in_namespaces`: each site of a codistilled arm gets its own network namespace and address (Linux, root). `node_command`
    runs a node when the path of its file is appended. `show` makes the view of the jobs from a title; by default, the view
    is on `stream`. `how_to_go_on` is the advice after an early end, for a caller whose own work `resume` would not finish.

    A script runs in virtual time, unless `real_nodes` is set or its scenario needs them (see `with_script_mode`).

    With `corrects`, the scenario replaces that of this earlier run, which resumes with the arms that have not changed.

    Call it from the main thread: SIGINT and SIGTERM stop the nodes cleanly, and a second signal kills them. No process is
    left when this returns.

    Raises ConfigError, TopologyError, DataError, NamespaceError or RunFolderError before anything starts, and GroupError if
    a node fails, after all others have been stopped.
    """
    if table is None:
        path = find_scenario(path)
    earlier = corrects and find_run_folder(corrects, run_root)
    needs_nodes = real_nodes or in_namespaces or (earlier is not None and _has_real_nodes(earlier))
    load = functools.partial(load_scenario, path, overrides, data=data, table=table, graphs=graphs)
    scenario = load(real_nodes=needs_nodes)
    if scenario.has_script and why_real_nodes(scenario):
        scenario = load(real_nodes=True)
    scenario = without_duplicates(scenario)
    if real_nodes or in_namespaces:
        _require_processes(scenario, "--namespaces" if in_namespaces else "--real-nodes")
    if in_namespaces:
        require_namespaces()
    text = _checked(scenario, run_root)
    _announce(scenario, stream)
    stream.writelines(f"{note}\n" for note in (*graph_notes(scenario), *duplicate_notes(scenario)))
    digest = scenario_digest(path, overrides, data=data) if table is None and not graphs else ""
    folder = earlier or create_run_folder(run_root, scenario.name, datetime.now())
    with lock_folder(folder, "simulation"):
        if corrects is None:
            point_latest(folder)
            write_run_record(folder, available_cores(), digest, in_namespaces=in_namespaces)
            lay_out(scenario, text, folder)
        else:
            _correct(scenario, text, folder, digest, is_own_file=path.resolve().parent == folder.resolve())
        return _Simulation(folder, stream, node_command, show, how_to_go_on).go_on()


def _has_real_nodes(folder: Path) -> bool:
    return load_toml(folder / SCENARIO_FILE).get("mode") != "virtual"


def _require_processes(scenario: ScenarioConfig, flag: str) -> None:
    if scenario.mode == "virtual":
        raise ConfigError(
            f'{flag} is for mode = "processes", and this scenario sets "virtual": leave out one of them'
        )


def _announce(scenario: ScenarioConfig, stream: TextIO) -> None:
    if scenario.has_script:
        print(mode_in_words(scenario, why_real_nodes(scenario)), file=stream, flush=True)


def _checked(scenario: ScenarioConfig, run_root: Path) -> ScenarioText | None:
    """The scenario's text, once its script, its data and all its arms have passed their checks. Raises UserError."""
    if scenario.group.script is not None and not scenario.group.script.is_file():
        raise ConfigError(f"no such script: {scenario.group.script}")
    require_program(scenario.group)
    of_sites = [path for site in scenario.sites for path in site.data]
    refuse_own_files([*scenario.data.paths, *scenario.data.held_out, *of_sites], [run_root.absolute()])
    text = prepare_data(scenario)
    check_arms(scenario, text)
    return text


def _correct(
    scenario: ScenarioConfig, text: ScenarioText | None, folder: Path, digest: str, *, is_own_file: bool
) -> None:
    if read_setup(folder).in_namespaces:
        _require_processes(scenario, "--namespaces")
    correct(scenario, text, folder, is_own_file=is_own_file)
    note_scenario(folder, digest)


def resume(
    run: Path,
    *,
    run_root: Path,
    stream: TextIO,
    seeds: Sequence[int] = (),
    overrides: Sequence[str] = (),
    node_command: Sequence[str] = NODE_COMMAND,
) -> int:
    """Resume the simulation in the run folder `run`; see `simulate`.

    `latest` is the newest one in `run_root`. Finished jobs are not run again; if all have finished, only the report is
    written again. If the folder's scenario was edited, the arms that this has changed begin anew, and if a script's code
    was, all of them. `seeds` and the assignments in `overrides` replace the scenario's keys. Raises RunFolderError if `run`
    is not such a folder, or is in use.
    """
    folder = find_run_folder(run, run_root)
    with lock_folder(folder, "simulation"):
        read_setup(folder)  # which refuses a folder of another format before its scenario is read
        if seeds or overrides or is_edited(folder):
            scenario = load_scenario(
                folder / SCENARIO_FILE, [*[f"seeds={[*seeds]}"] * bool(seeds), *overrides]
            )
            _correct(scenario, _checked(scenario, folder.parent), folder, "", is_own_file=True)
        _announce(load_scenario(folder / SCENARIO_FILE), stream)
        return _Simulation(folder, stream, node_command).go_on()


class _ExtraArmError(GroupError):
    """An arm that the user has not asked for has failed. The arguments are its name, and how."""


class _Simulation:
    """The simulation in the run folder `folder`, which this process has locked."""

    def __init__(
        self,
        folder: Path,
        stream: TextIO,
        node_command: Sequence[str],
        show: Callable[[str], View] | None = None,
        how_to_go_on: str = "",
    ) -> None:
        self._how_to_go_on = how_to_go_on
        self._show = show
        self._folder, self._stream, self._node_command = folder, stream, node_command
        self._setup = read_setup(folder)
        self._num_cores = available_cores()

    def go_on(self) -> int:
        """Run the jobs that have not finished, report, and return the exit status."""
        if self._setup.in_namespaces:
            require_namespaces()
            remove_leftovers()
        if (scenario := load_scenario(self._folder / SCENARIO_FILE)).has_script:
            lines = settle_code(scenario, self._folder, self._setup.started_in)
            self._stream.writelines(f"{line}\n" for line in lines)
        resuming = f"to resume: p2pcodistill simulate --resume {shlex.quote(str(self._folder))}"
        try:
            stopped_by = self._run_in_either_mode()
        except (GroupError, KeyboardInterrupt) as error:
            if isinstance(error, GroupError):
                ProjectSnapshot(self._folder / SNAPSHOT_FOLDER).note_failure(str(error))
            kept = "finished jobs are kept" + " unless you edit the script's code" * scenario.has_script
            self._tell_early_end(self._how_to_go_on or f"{kept}; {resuming}")
            raise
        if stopped_by is not None:
            self._tell_early_end(f"stopped by {stopped_by.name}; {self._how_to_go_on or resuming}")
            return 128 + stopped_by
        return 0

    def _tell_early_end(self, line: str) -> None:
        print(*doubts([], None, written_files(self._folder)), line, sep="\n", file=self._stream)

    def _run_in_either_mode(self) -> signal.Signals | None:
        try:
            return self._run()
        except NeedsRealNodesError as error:
            scenario = load_scenario(self._folder / SCENARIO_FILE, real_nodes=True)
            print(mode_in_words(scenario, str(error)), file=self._stream, flush=True)
        _correct(scenario, None, self._folder, "", is_own_file=True)
        for folder in (self._folder, *[self._folder / SEARCH_FOLDER] * (scenario.search is not None)):
            FinishedJobs(load_scenario(folder / SCENARIO_FILE), folder).follow_scenario()
        return self._run()

    def _run(self) -> signal.Signals | None:
        folder = self._folder
        scenario = load_with_length(folder, self._stream)
        stages = {"": stage_of(self._planned(scenario), scenario, self._num_cores)}
        if scenario.search is None:  # there was none, or its choice has been made
            progress = self._progress(stages)
        else:
            trials_folder = folder / SEARCH_FOLDER
            trials = load_with_length(trials_folder, io.StringIO())
            stages = {"search": stage_of(self._planned(trials), trials, self._num_cores)} | stages
            progress = self._progress(stages)
            title = f"{scenario.title}: search"
            stopped_by = self._run_jobs(trials, trials_folder, title, progress, stages["search"])
            if stopped_by is not None:
                return stopped_by
            chosen = choose(scenario, read_results(trials, trials_folder), folder)
            rewrite_scenario(chosen, folder)
            scenario = load_scenario(folder / SCENARIO_FILE)
            print("\n".join(describe_choice(folder)), file=self._stream)
        try:
            stopped_by = self._run_jobs(scenario, folder, scenario.title, progress, stages[""])
        except _ExtraArmError as error:
            name, why = error.args
            print(f"warning: the arm {name} is left out, because {why}", file=self._stream)
            FinishedJobs(scenario, folder).leave_out(name)
            return self._run()
        if stopped_by is None:
            if (
                extended := with_plain_global_model(scenario, lambda: read_results(scenario, folder))
            ) is not None:
                print(
                    f"{DEFAULT_GLOBAL_MODEL} has lost, so {PLAIN_GLOBAL_MODEL} runs without an outer optimizer, too",
                    file=self._stream,
                )
                FinishedJobs(scenario, folder).replace_scenario(extended)
                return self._run()
            report(scenario, folder, self._stream)
        return stopped_by

    def _planned(self, scenario: ScenarioConfig) -> list[Job]:
        """Plan for the number of cores at the start of the run, so that threads, and hence results, stay the same."""
        is_widened = scenario.synthetic is None and "num_threads" not in scenario.group.model_fields_set
        return plan(
            make_jobs(scenario), num_cores=self._setup.num_cores, widen=is_widened and not scenario.has_script
        )

    def _progress(self, stages: Mapping[str, Mapping[str, JobProgress]]) -> RunProgress:
        in_order = [(name, list(entries.values())) for name, entries in stages.items()]
        return RunProgress(in_order, self._num_cores)

    def _view(self, scenario: ScenarioConfig, title: str) -> View:
        if self._show is not None:
            return self._show(title)
        if scenario.has_script and scenario.mode == "virtual":
            return BarView(self._stream)
        return make_view(title, self._stream)

    def _run_jobs(
        self,
        scenario: ScenarioConfig,
        folder: Path,
        title: str,
        progress: RunProgress,
        stage: Mapping[str, JobProgress],
    ) -> signal.Signals | None:
        """Run the unfinished jobs of the scenario in `folder`; return the signal that stopped them, if any."""
        finished = FinishedJobs(scenario, folder)
        if changed := finished.follow_scenario():
            print(
                f"these arms have changed, and begin anew: {', '.join(changed)}; what they had left is in "
                f"{folder / REPLACED_FOLDER}",
                file=self._stream,
            )
        waiting, kept = [], []
        for job in self._planned(scenario):
            duration_s = finished.duration_s(job)
            if duration_s is None:
                waiting.append(job)
            else:
                kept += [place.node_file for place in node_files(job, folder) if place.node_file.exists()]
                progress.end(stage[job.name], duration_s)
        script, snapshot = scenario.group.script, ProjectSnapshot(self._folder / SNAPSHOT_FOLDER)
        edited_s = script.stat().st_mtime if script and script.exists() and not snapshot.exists else 0.0
        if any(edited_s > node_file.stat().st_mtime for node_file in kept):
            print(
                f"warning: {script} has changed, but the runs that have finished are kept", file=self._stream
            )
        if not waiting:
            print(f"{folder} is complete", file=self._stream)
            return None
        originals = None
        if scenario.has_script:
            copies = snapshot.folder if snapshot.exists else None
            originals = originals_of(scenario, self._setup.started_in, snapshot=copies)
            originals.require_safe()
        note_start(self._folder, self._num_cores)
        with self._view(scenario, title) as view:
            watch = JobWatch(scenario, stage, progress=progress, finished=finished, view=view)
            try:
                if originals is not None:
                    originals.lease()
                if scenario.mode == "virtual":
                    return self._run_virtually(scenario, folder, waiting, watch, originals)
                nodes = NodeProcesses(
                    scenario,
                    folder,
                    node_command=self._node_command,
                    watch=watch,
                    setup=self._setup,
                    run_root=self._folder.resolve().parent,
                    originals=originals,
                )
                return asyncio.run(nodes.run(waiting, num_cores=self._num_cores))
            finally:
                if originals is not None:
                    originals.release()
                    note_shared_files(self._folder, originals.written())

    def _run_virtually(
        self,
        scenario: ScenarioConfig,
        folder: Path,
        jobs: Sequence[Job],
        watch: JobWatch,
        originals: Originals | None,
    ) -> signal.Signals | None:
        if originals is None:
            return VirtualJobs(scenario, folder, watch=watch).run(jobs, num_cores=self._num_cores)
        run_root, gpus = self._folder.resolve().parent, _gpus_for(scenario)
        with ScriptTemplate(
            scenario, originals, run_root=run_root, num_cores=self._num_cores, gpus=gpus
        ) as template:
            virtual = VirtualJobs(scenario, folder, watch=watch, template=template)
            try:
                return virtual.run(jobs, num_cores=self._num_cores)
            except (ConfigError, GroupError) as error:
                if virtual.failed is not None and not isinstance(error, NeedsRealNodesError):
                    _leave_out_if_extra(virtual.failed, scenario, error)
                raise


def _leave_out_if_extra(job: Job, scenario: ScenarioConfig, error: BaseException) -> None:
    """Raise _ExtraArmError if the simulation can do without the `job` that has failed with this `error`."""
    if job.arm.name in scenario.report.extra_arms and isinstance(error, ConfigError | GroupError):
        lines = str(error).splitlines()
        raise _ExtraArmError(job.arm.name, ": ".join([lines[0], *lines[1:][-1:]])) from None


def _gpus_for(scenario: ScenarioConfig) -> list[str]:
    """Those that are dealt to the sites of a script."""
    deals_gpus = scenario.has_script and scenario.group.device != "cpu" and has_gpu_driver()
    return visible_gpus() if deals_gpus else []


def available_cores() -> int:
    """Number of cores that this process may use."""
    if sys.platform == "linux":
        num_cores = len(os.sched_getaffinity(0))
    else:
        num_cores = os.cpu_count() or 1
    return num_cores


class NodeProcesses:
    """The node processes of one simulation, for a single run."""

    def __init__(
        self,
        scenario: ScenarioConfig,
        folder: Path,
        *,
        node_command: Sequence[str],
        watch: JobWatch,
        setup: Setup,
        run_root: Path,
        originals: Originals | None = None,
    ) -> None:
        self._originals = originals
        self._setup = setup
        self._run_root = run_root
        self._gpus = Gpus(_gpus_for(scenario))
        self._scenario = scenario
        self._folder = folder
        self._node_command = tuple(node_command)
        self._watch = watch
        self._runs: list[JobRun] = []
        self._stopped_by: signal.Signals | None = None

    async def run(self, jobs: Sequence[Job], *, num_cores: int) -> signal.Signals | None:
        """Run `jobs`, in the planned order, on `num_cores`; return the signal that stopped them, or None if they finished.

        Jobs that were interrupted continue from their training checkpoints, but those with faults or scripts start again.
        Raises GroupError if a node exits with a status other than 0, or if a fault never happened. All processes have ended
        when this returns or raises.
        """
        loop, task = asyncio.get_running_loop(), asyncio.current_task()
        assert task is not None
        former_handler = signal.getsignal(signal.SIGTERM)
        for signum in _STOP_SIGNALS:
            loop.add_signal_handler(signum, self._on_signal, signum, task)
        try:
            await self._run(jobs, num_cores)
        except asyncio.CancelledError:
            if self._stopped_by is None:
                raise
            task.uncancel()
        except BaseExceptionGroup as errors:
            # The first error is the cause: a node may have failed because another one did.
            first = _first_leaf(errors)
            if self._stopped_by is None or not isinstance(first, GroupError):
                raise first from None
        finally:
            for signum in _STOP_SIGNALS:
                loop.remove_signal_handler(signum)
            signal.signal(signal.SIGTERM, former_handler)
        return self._stopped_by

    def _on_signal(self, signum: signal.Signals, task: asyncio.Task[object]) -> None:
        if self._stopped_by is None:
            self._stopped_by = signum
            task.cancel()
        else:
            for run in self._runs:
                run.kill_now()

    async def _run(self, jobs: Sequence[Job], num_cores: int) -> None:
        waiting = list(jobs)
        num_cores_of: dict[asyncio.Task[None], int] = {}
        async with asyncio.TaskGroup() as tasks:
            while waiting or num_cores_of:
                num_free = num_cores - sum(num_cores_of.values())
                for job in startable(waiting, num_free_cores=num_free, num_cores=num_cores):
                    if (gpus := self._gpus.take(job)) is None:
                        continue
                    waiting.remove(job)
                    num_cores_of[tasks.create_task(self._run_job(job, gpus))] = job.num_cores
                done, _ = await asyncio.wait(num_cores_of, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    del num_cores_of[task]

    async def _run_job(self, job: Job, gpus: Mapping[str, str]) -> None:
        # The times of faults count from the start of the job, and nodes without files have nothing to resume.
        # Nothing tells whether a script can resume.
        has_begun = any(place.events.exists() for place in node_files(job, self._folder))
        if self._scenario.of_arm(job.arm).faults or self._scenario.has_script or not has_begun:
            remove_job(job, self._folder)
        self._watch.begin(job)
        scripts = None
        if self._originals is not None:
            scripts = ScriptJob(
                job,
                self._scenario,
                self._folder,
                gpus=gpus,
                originals=self._originals,
                run_root=self._run_root,
            )
        run = JobRun(
            job,
            self._scenario,
            self._folder,
            node_command=self._node_command,
            stop_timeout_s=self._scenario.group.stop_grace_s + STOP_MARGIN_S,
            on_record=self._watch.note,
            in_namespaces=self._setup.in_namespaces,
            scripts=scripts,
        )
        self._runs.append(run)
        try:
            await run.run()
        except (ExceptionGroup, ConfigError, GroupError) as error:
            _leave_out_if_extra(job, self._scenario, _first_leaf(error))
            raise
        self._gpus.release(job)
        self._watch.end(job)


def _first_leaf(error: BaseException) -> BaseException:
    return _first_leaf(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error
