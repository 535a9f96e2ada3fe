"""`node --baseline` with a script: after the run, a node without peers runs it again, in a mirror of the user's files."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

from p2pcodistill.assembly import this_site
from p2pcodistill.assembly.config import NodeConfig, Place
from p2pcodistill.assembly.mirror.folders import own_folder, project_paths
from p2pcodistill.assembly.mirror.originals import Originals, entries, mirrored
from p2pcodistill.assembly.mirror.start_files import StartFiles
from p2pcodistill.assembly.node import FEATURES
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.assembly.script_events import ScriptCompared
from p2pcodistill.cli.mirror import environment, hidden_folder, originals_of, run_guarded
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.config.site import identity_file_of
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.node.workers.supervise import StopSwitch
from p2pcodistill.core.runfolder import BASELINE_FOLDER, KEPT_MODEL_FILE, RunPaths, is_locked, lock_folder
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.state.ending import ending_of, shows_finish
from p2pcodistill.errors import GroupError, RunFolderError, UserError, escaped
from p2pcodistill.own_model.events import BaselineAdvanced
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.script_result import OLD_FILES, pass_on_late_warning, require_result
from p2pcodistill.report.site_baseline import (
    baseline_events,
    compare_with_baseline,
    mark_done,
    set_outdated_aside,
)
from p2pcodistill.report.site_result import site_warnings
from p2pcodistill.report.terminal.last_screen import LastScreen
from p2pcodistill.report.terminal.view import make_view
from p2pcodistill.results.writing import retire


class ScriptBaseline:
    """The baseline of the site with this `config`, which has `trains_baseline` and a script. Raises UserError."""

    def __init__(self, config: NodeConfig, base_folder: Path) -> None:
        self._config, self._base_folder = config, base_folder.absolute()
        self._plan = SitePlan(config, base_folder=base_folder)
        self._run = RunPaths(self._plan.run_folder)
        self._folder = self._run.path / BASELINE_FOLDER
        self.was_tried = False
        self._report_progress: Callable[[Event], None] | None = None
        self._stop: StopSwitch | None = None
        self._hidden = hidden_folder(config, self._run.path)

    def follow(self, config: NodeConfig) -> None:
        """The node goes on among other members, which decide the site's number and its neighbours."""
        self._config, self._plan = config, SitePlan(config, base_folder=self._base_folder)

    def is_all_that_is_left(self) -> bool:
        """Whether the run has finished well, and lacks its baseline. The script must not be started with peers then."""
        self._plan.check_run_folder()
        history = SiteHistory.read(self._run.events)
        has_ended_well = shows_finish(history.state) and not ending_of(history.state).is_fault
        has_ended_well &= history.state.state != "failed"  # the script has lines left to run
        can_compare = bool(self._plan.neighbours and history.evaluations)
        return has_ended_well and can_compare and compare_with_baseline(self._run.path, history) is None

    def comparing(self) -> contextlib.AbstractContextManager[None]:
        """Ranks that are launched within this context note what they begin with, and validate their final model."""
        if not ((start := StartFiles(self._run.path)).launches or is_locked(self._run.path)):
            originals = self._originals()
            paths = project_paths(originals.started_in, self._hidden, originals.roots)
            with contextlib.suppress(OSError):  # the node says what is wrong with its folder
                start.keep(path for path, way in paths if way != "outside")
        return environment({this_site.SIMULATION_VARIABLE: this_site.Simulation().model_dump_json()})

    async def conclude(self) -> int:
        """After the run: train the baseline if it is lacking. Returns the exit status of a signal that has stopped it, or
        else 0, since the run has its model in any case."""
        if self.was_tried:
            return 0
        with lock_folder(self._run.path, "node"), contextlib.closing(EventLog(self._run.events)) as log:
            return await self._measure(log.write)

    async def train_beside_node(self, report: Callable[[Event], None], stop: StopSwitch) -> None:
        """The `Afterwards` of the site's node, which is then still there to put the gain on its card."""
        self._report_progress, self._stop = report, stop
        await self._measure(report)

    async def _measure(self, report: Callable[[Event], None]) -> int:
        """Train the baseline if it is lacking, and `report` the verdict to the site's log. Returns as `conclude` does."""
        self.was_tried, history = True, SiteHistory.read(self._run.events)
        try:
            if compare_with_baseline(self._run.path, history) is None:
                if status := await self._train(history):
                    print(
                        "The baseline was stopped. The same command restarts it from step 0, and keeps the run's result."
                    )
                    return status
                pass_on_late_warning(self._run.path)
                mark_done(self._run.path, history := SiteHistory.read(self._run.events))
        except UserError as error:
            print(f"p2pcodistill: the run has finished, but has no baseline: {error}", file=sys.stderr)
            report(ScriptCompared(history.state.step, "unknown", str(error).partition("\n")[0]))
            return 0
        finally:
            StartFiles(self._run.path).drop_unchanged()
        if (entry := compare_with_baseline(self._run.path, history)) is not None:
            for event in baseline_events(self._run.path, history, entry):
                report(event)
        return 0

    async def _train(self, history: SiteHistory) -> int:
        """Raises UserError if the baseline can tell nothing."""
        if not self._plan.neighbours:
            raise GroupError("this site has no peers, so its run is already local-only")
        if not history.evaluations:
            require_result("the script", self._run.path)
        LastScreen(warnings=site_warnings(history.state)).show(sys.stderr)  # the lone run may take long
        self._clear_folder()
        originals, files = self._originals(), StartFiles(self._run.path)
        try:
            originals.require_safe()
            originals.lease()
            with (
                own_folder(
                    self._folder,
                    originals.started_in,
                    self._hidden,
                    originals.roots,
                    files,
                    shared=originals.shared,
                ) as own,
                contextlib.chdir(own),
                environment(self._variables(history, originals, files)),
            ):
                status = await self._run_node(originals)
        finally:
            originals.release()
        if written := originals.written():
            print(
                f"p2pcodistill: written during the baseline: {escaped(', '.join(written[:3]))}",
                file=sys.stderr,
            )
        if not status:
            require_result("the baseline's script", self._folder)
            pass_on_late_warning(self._folder)
            if (start := SiteHistory.read(RunPaths(self._folder).events).start) and start.step:
                raise GroupError(
                    f"the baseline's script has resumed the run at step {start.step}: {OLD_FILES}"
                )
        return status

    def _clear_folder(self) -> None:
        """An earlier baseline was stopped, has failed, or is that of a shorter run. One with a result is kept."""
        set_outdated_aside(self._run.path)
        if entries(self._folder):
            if not mirrored(self._folder, Path("/")).exists():
                raise RunFolderError(
                    f"{self._folder} holds other files: move them away, and run the command again"
                )
            if (self._folder / KEPT_MODEL_FILE).exists():
                retire(self._folder)
            else:
                shutil.rmtree(self._folder)

    def _originals(self) -> Originals:
        return originals_of(self._config, self._base_folder)

    def _variables(self, history: SiteHistory, originals: Originals, files: StartFiles) -> dict[str, str]:
        """The script keeps its `site()`. Of a budget that the members have shared, it gets what it has spent."""
        place, budget = Place.of(self._config), history.state.budget
        site = {
            this_site.NUMBER_VARIABLE: place.index,
            this_site.NUM_SITES_VARIABLE: place.num_members,
            this_site.SEED_VARIABLE: place.seed,
        }
        told = this_site.Simulation(
            members=self._plan.roster.names,
            num_tokens=None if budget is None else max(1, budget.spent.own_tokens),
        )
        return {
            **{name: os.environ.get(name, str(value)) for name, value in site.items()},
            **originals.environment(self._folder, os.environ.get("PYTHONPATH"), files.launches),
            this_site.SIMULATION_VARIABLE: told.model_dump_json(),
        }

    async def _run_node(self, originals: Originals) -> int:
        config, script = self._config, self._plan.script
        alone = NodeConfig(
            name=config.name,
            run=f"{config.run[:50]}-alone",  # a trainer resumes from the checkpoints that have its run's name
            listen="tcp://127.0.0.1:0",
            identity=identity_file_of(config, self._base_folder),
            run_folder=self._folder,
            codistillation=CodistillationConfig(
                local=config.codistillation.local
            ),  # starts are compared without these
            group=config.group.model_copy(
                update={"script": script and mirrored(self._folder, script.resolve()), "max_restarts": 0}
            ),
        )
        with make_view(f"{config.run}: {config.name} alone", sys.stdout) as view:
            node = Node(
                alone,
                base_folder=self._base_folder,
                features=FEATURES,
                subscriber=lambda record: view.update("alone", config.name, record),
                stop=self._stop,
            )
            step = None

            def tell_step() -> None:
                nonlocal step
                if self._report_progress is not None and node.state.step != step:
                    step = node.state.step
                    self._report_progress(BaselineAdvanced(step, node.state.num_steps or 0))

            outcome = await run_guarded(node, originals, tell_step)
        return 0 if outcome.reason == "finished" else outcome.exit_status
