"""In the simulator: runs one site's script from collective to collective, and writes the event log that a node would."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

from p2pcodistill.assembly.simulation_events import RoundCompleted
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.group.link_messages import (
    EventHappened,
    Finishing,
    FinishRecorded,
    Joined,
    NodeMessage,
    StopRequested,
    Welcome,
    decode_link_message,
    encode_link_message,
)
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    GroupJoined,
    GroupStarted,
    NodeStarted,
    NodeStopped,
    ResultFixed,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.totals import RunTotals
from p2pcodistill.core.telemetry.training_events import RowsCounted
from p2pcodistill.errors import GroupError
from p2pcodistill.simulation.arms.network import Participant, total_traffic
from p2pcodistill.simulation.faults import FaultSchedule
from p2pcodistill.simulation.forking.fork import Fork
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual.forked.barrier import TimeGrant
from p2pcodistill.simulation.virtual.forked.cores import Cores, ScriptLaunch
from p2pcodistill.simulation.virtual.forked.launches import Launches
from p2pcodistill.simulation.virtual.forked.ranks import START_S
from p2pcodistill.simulation.virtual.lockstep.messages import Mix, Request, Settings, decode_request
from p2pcodistill.simulation.virtual.step_time import StepTimes


@dataclass(frozen=True, slots=True)
class LockstepResources:
    """What the sites of a job share."""

    scenario: ScenarioConfig
    """As the arm runs it."""
    run: str
    cores: Cores
    step_times: StepTimes
    log: Callable[[float, str, Event], None]
    """Takes the virtual time, the site and an event."""
    log_fault: Callable[[float, str, FaultConfig, int], None]
    """The same for a fault, with the steps that the site has completed."""


class _LazyReplyLaunch(ScriptLaunch):
    """Computes the reply to a collective only when the script gets a core, so that W X is never held beside X."""

    reply: Callable[[], Any] | None = None

    def begin_slice(self, grant: TimeGrant) -> tuple[Fork, Connection]:
        reply, self.reply = self.reply, None
        return super().begin_slice(grant if reply is None else grant._replace(reply=reply()))


class LockstepSite(Participant):
    """One site, with a clock of its own. Its methods raise the errors of `Launches`. A failed script is not restarted."""

    def __init__(self, name: str, launches: Launches, shared: LockstepResources) -> None:
        super().__init__(name)
        self._launches, self._shared = launches, shared
        self._script = _LazyReplyLaunch(launches.fork, self._check_hang, self._fail_early)
        self._faults = FaultSchedule([each for each in shared.scenario.faults if name in each.sites])
        self._state, self._orders = SiteState(), list[bytes]()
        self._step_time_s, self._slowness = 0.0, 1.0
        self._kill_s = math.inf  # when the grace period of a site that leaves is over
        self._has_started = self._has_new_traffic = False
        self.num_steps = 0
        self.num_rows: int | None = None
        """The training examples, if the script or its trainer has counted them."""
        self.request: Request | None = None
        """The collective at which the script waits, if any."""
        self.has_ended = False

    @property
    def _is_leaving(self) -> bool:
        return self._kill_s < math.inf

    def launch(self, settings: Settings) -> None:
        """Queue the start of the script."""
        self._launches.prepare()
        self.report(
            NodeStarted(self.name, self._shared.run, "virtual", 0, [], 0, **self._launches.logged_at_start)
        )
        self.report(GroupStarted(attempt=0, num_ranks=1, pid=0))
        self._script.reply = lambda: settings
        self._resume(START_S)

    def advance(self) -> None:
        """Wait for the script's running time slice. Afterwards, it has a `request`, `has_ended`, or is running again."""
        if (time_slice := self._shared.cores.wait_for_slice(self._script)) is None:
            self._note_exit()
            return
        self._script.time_slice = None  # only `request` keeps the site's row of X
        for time_s, data, _ in time_slice.sent:
            self.now_s = time_s
            self._receive(data)
        self.now_s, self.num_steps = time_slice.now_s, time_slice.num_steps
        if self._has_started:  # or the first site could take the initial weights with it
            self._apply_faults()
        if self.has_ended:
            return
        if time_slice.request is None:
            self._resume(time_slice.pause_s)
        else:
            self.request = decode_request(time_slice.request)

    def answer(self, reply: Callable[[], Any]) -> None:
        """Let the script continue from its collective, whose time and traffic have been charged."""
        request, self.request, self._script.reply = self.request, None, reply
        self._has_started = True
        if isinstance(request, Mix):
            event = RoundCompleted(self.num_steps + (request.checksum is not None))
            self._shared.log(self.now_s, self.name, event)
            self._has_new_traffic = True
        self._send(RunTotals(self.sent.total(), self.received.total()))
        self._resume(0.0)

    def report(self, event: Event) -> None:
        """Log `event`, after the traffic that has led to it."""
        if self._has_new_traffic and (traffic := total_traffic([self])) is not None:
            self._shared.log(self.now_s, self.name, traffic)
        self._has_new_traffic = False
        self._state.update(to_record(event))
        self._shared.log(self.now_s, self.name, event)

    def close(self) -> None:
        """End the script at once."""
        if not self.has_ended:
            self.has_ended = True
            self._script.close()

    def _send(self, message: NodeMessage) -> None:
        self._orders.append(encode_link_message(message))

    def _resume(self, pause_s: float | None) -> None:
        """Start the next time slice after `pause_s`, or after the time of an update if that is None."""
        virtual = self._shared.scenario.virtual
        if pause_s is None:
            pause_s = self._step_time_s = self._shared.step_times(self.name) * self._slowness
        self.now_s += pause_s
        is_steady = virtual.step_time_tail == "none" and not (self._faults.pending or self._is_leaving)
        next_barrier_s = math.inf if is_steady and self._step_time_s else self.now_s
        orders, self._orders = self._orders, []
        grant = TimeGrant(
            orders, self.now_s, next_barrier_s, self._step_time_s, virtual.teacher_time_ratio, None
        )
        self._shared.cores.resume(self._script, grant)

    def _receive(self, data: bytes) -> None:
        match decode_link_message(data, self._state.event_types):
            case Joined():
                self.report(GroupJoined())
                self._send(Welcome((), totals=RunTotals()))
            case EventHappened(record) if (event := self._state.event_types.from_record(record)) is not None:
                if isinstance(event, RowsCounted):
                    self.num_rows = event.num_rows
                self.report(event)
            case Finishing():
                if not self._is_leaving:
                    self.report(ResultFixed())
                self._send(FinishRecorded())

    def _apply_faults(self) -> None:
        while (fault := self._faults.pop_due(self.now_s, {self.name: self.num_steps})) is not None:
            self._shared.log_fault(self.now_s, self.name, fault, self.num_steps)
            if fault.factor is not None:
                self._slowness, self._step_time_s = (
                    fault.factor,
                    self._step_time_s * fault.factor / self._slowness,
                )
            elif fault.kind == "leave":
                self._kill_s = self.now_s + self._launches.group.stop_grace_s
                self._send(StopRequested())
            else:
                self.close()
        if self.now_s >= self._kill_s:
            self.report(NodeStopped(self.name, "stopped"))
            self.close()

    def _check_hang(self, busy_s: float) -> None:
        self._launches.check_hang(busy_s, self.report, may_restart=False)

    def _fail_early(self, status: int) -> None:
        if status and not self._is_leaving:
            self._launches.handle_exit(status, self._state, self.report, None, is_stopped=False)

    def _note_exit(self) -> None:
        assert self._script.fork is not None, "it has run"
        status = self._script.fork.wait()
        self.close()
        self._launches.handle_exit(status, self._state, self.report, None, is_stopped=self._is_leaving)
        self.report(NodeStopped(self.name, "stopped" if self._is_leaving else "finished"))
        for fault in self._faults.pending:
            raise GroupError(
                f"the fault {fault.kind!r} of {self.name} never happened: choose an earlier moment"
            )
