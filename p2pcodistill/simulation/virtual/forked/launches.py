"""Prepares the files and environment variables of one site's script, and handles its exits, as a real node does."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal, TypeAlias

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.config.site import VIRTUAL_TIME_VARIABLE
from p2pcodistill.core.config.strict import load_toml, parse_model
from p2pcodistill.core.node.attempts import AttemptCounter
from p2pcodistill.core.node.workers.exits import ExitJudge, GroupEnd, signal_name, state_at_exit
from p2pcodistill.core.node.workers.group_process import (
    environment_of,
    log_tail,
    open_log,
    python_arguments_of,
    shorten_log,
    write_launch,
)
from p2pcodistill.core.node.workers.supervise import STALL_TOLD_S
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import GroupHung, GroupStalled
from p2pcodistill.errors import GroupError, NeedsRealNodesError
from p2pcodistill.simulation.files import NodeFiles
from p2pcodistill.simulation.forking.fork import Fork
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.processes.machines import replace_machine
from p2pcodistill.simulation.scripts.job import ScriptJob, script_at, script_failure
from p2pcodistill.simulation.virtual.forked import entering

NextAction: TypeAlias = Literal["none", "restart", "begin again"]
Report: TypeAlias = Callable[[Event], None]

_TRACEBACK_LINES = 200


class Launches:
    """Launches the script of the site whose files are `place`. `template` is the folder of the fork server.

    The methods raise GroupError if the script has failed and is not restarted, and NeedsRealNodesError if it has several
    ranks.
    """

    def __init__(
        self, job: Job, place: NodeFiles, scripts: ScriptJob, *, template: str, take_port: Callable[[], int]
    ) -> None:
        self._job, self._place, self._scripts, self._template = job, place, scripts, template
        config = parse_model(NodeConfig, load_toml(place.node_file), source=str(place.node_file))
        plan = SitePlan(config, base_folder=place.node_file.parent)
        plan.open_run_folder().close()
        self._paths = paths = RunPaths(place.run_folder.absolute())
        self._description = {path: path.read_bytes() for path in paths.path.glob("*.json")}
        self._spec = plan.group_spec(paths, link_address=f"ipc://{paths.outbox / 'link'}", link_token="")
        self._stage = plan.stage
        self.group = config.group
        self.logged_at_start: dict[str, Any] = plan.logged_at_start | {
            "teachers": [*plan.teachers],
            "students": [*plan.students],
            "burn_in_steps": config.codistillation.burn_in_steps,
        }
        """See `VirtualNode`."""
        self._environment = environment_of(config.group, take_port)
        self._environment |= scripts.environment(config.name, {}, machine=place.site)
        self._working_folder: Path | None = None
        self._log_offset_bytes = 0
        self._next_stall_s = STALL_TOLD_S
        self._exits = ExitJudge(paths.group_log)

    @property
    def has_to_begin_again(self) -> bool:
        """Whether the last launch has requested a restart without its training checkpoints."""
        return self._spec.begin_again_path.exists()

    def prepare(self) -> None:
        """Empty the outbox, and write the settings of the next launch."""
        for leftover in self._paths.outbox.iterdir():
            leftover.unlink()
        (attempts := AttemptCounter(self._paths)).enter(self._stage)
        spec = self._spec.model_copy(update={"attempt": attempts.number})
        self._environment |= write_launch(spec, self._paths.group_spec)

    def fork(self, connection: int) -> Fork:
        """Start the script. `connection` is the file descriptor of its connection to the simulator. Raises MachineError."""
        self._working_folder = self._working_folder or self._scripts.working_folder(self._place)
        with open_log(self._paths.group_log) as log, Path(os.devnull).open("rb") as nothing:
            self._log_offset_bytes, self._next_stall_s = log.tell(), STALL_TOLD_S
            return Fork(
                self._template,
                python_arguments_of(self._spec),
                environment=self._environment,
                folder=self._working_folder,
                streams=(nothing.fileno(), log.fileno(), log.fileno()),
                descriptors={VIRTUAL_TIME_VARIABLE: connection},
                prepare=f"{entering.__name__}:enter",
            )

    def replace_machine(self) -> None:
        """Simulate a new machine: empty the site's disk, and then restore the project's files, as a user would."""
        replace_machine(self._place)
        self._working_folder = None
        for folder in (self._paths.outbox, self._paths.training):
            folder.mkdir()
        for path, data in self._description.items():
            path.write_bytes(data)

    def check_hang(self, busy_s: float, report: Report, *, may_restart: bool) -> bool:
        """Check a script that has computed for `busy_s` real seconds without a heartbeat. Returns whether it hangs, and has
        to be killed and restarted."""
        self._require_one_rank()
        shorten_log(self._paths.group_log)
        if 0 < self.group.hang_timeout_s < busy_s:
            report(GroupHung(busy_s))
            if may_restart:
                return True
            raise GroupError(
                f"{script_at(self._job, self._place)} has made no step for {busy_s:.0f} s, so it was ended: if it needs "
                f"longer, raise group.hang_timeout_s; its output is in {self._paths.group_log}\n{self._tail()}".strip()
            )
        if busy_s >= self._next_stall_s:
            report(GroupStalled(busy_s, self._tail(1)))
            self._next_stall_s *= 2
        return False

    def handle_exit(
        self, status: int, state: SiteState, report: Report, restart_in_s: float | None, *, is_stopped: bool
    ) -> NextAction:
        """Report that the script has exited with `status`, and return what to do next. `restart_in_s` is None if no restarts
        after a crash are left."""
        self._require_one_rank()
        end = GroupEnd(
            status if status >= 0 else 128 - status,
            self._tail(),
            signal_name(-status),
            long_tail=self._tail(_TRACEBACK_LINES),
            state=state_at_exit(self._spec, has_finished=state.is_fixed),
        )
        decision = self._exits.judge(self._spec, end, is_stopped=is_stopped, restart_in_s=restart_in_s)
        if decision.ends_attempt:
            AttemptCounter(self._paths).begin_again()
        report(decision.event)
        match decision.outcome:
            case "finished" | "stopped":
                return "none"
            case "begin again":
                return "begin again"
            case "crashed" if restart_in_s is not None:
                return "restart"
        raise GroupError(script_failure(self._job, self._place, decision.event))

    def _require_one_rank(self) -> None:
        if self._spec.needs_node_path.exists():
            raise NeedsRealNodesError("the script starts ranks of its own")

    def _tail(self, max_lines: int = 12) -> str:
        return log_tail(self._paths.group_log, max_lines=max_lines, from_bytes=self._log_offset_bytes)
