"""Connects one site's script to its simulated node, as that node's `VirtualRanks`. It replaces a real node's supervisor and
its link to the ranks."""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.group.link_messages import (
    FragmentArrived,
    FrameOffered,
    FrameReady,
    Joined,
    Left,
    NodeMessage,
    NodeOrder,
    ReferenceReady,
    StopRequested,
    decode_link_message,
    encode_link_message,
)
from p2pcodistill.core.node.dispatch import Dispatcher
from p2pcodistill.core.node.workers.base import RankNews
from p2pcodistill.core.node.workers.group_process import restart_delay_s
from p2pcodistill.core.telemetry.node_events import GroupJoined, GroupStarted, ResultFixed
from p2pcodistill.core.telemetry.records import Record, to_record
from p2pcodistill.core.telemetry.state.totals import RunTotals
from p2pcodistill.core.telemetry.training_events import Evaluated
from p2pcodistill.simulation.virtual.clock import VirtualClock
from p2pcodistill.simulation.virtual.forked.barrier import TimeGrant, TimeSlice
from p2pcodistill.simulation.virtual.forked.cores import Cores, ScriptLaunch
from p2pcodistill.simulation.virtual.forked.frame_files import JobFrameFiles, OfferedFiles
from p2pcodistill.simulation.virtual.forked.launches import Launches
from p2pcodistill.simulation.virtual.forked.run_ahead import RunAhead
from p2pcodistill.simulation.virtual.node import VirtualNode

START_S = 1.0
"""The virtual time from a launch to the script's `join`, in which the nodes connect."""
_EPSILON_S = 1e-6
"""A fork is resumed this long after the end of its time slice, so that all other events of that instant come first."""


@dataclass(frozen=True, slots=True)
class JobResources:
    """The resources that the scripts of a job share."""

    clock: VirtualClock
    cores: Cores
    files: JobFrameFiles
    step_time_s: Callable[[str], float]
    """Samples the duration of the named site's next update."""
    may_run_ahead: Callable[[], bool]
    """Returns whether forks may skip barriers: updates take a fixed time, and no pending fault needs a script's exact
    step."""
    teacher_time_ratio: float
    seed: int


@dataclass(eq=False, slots=True)
class _Launch:
    script: ScriptLaunch
    offered: OfferedFiles
    run_ahead: RunAhead
    orders: list[bytes] = field(default_factory=list)
    state: SiteState = field(default_factory=SiteState)
    on_stopped: Callable[[], None] | None = None
    totals: RunTotals | None = None
    """The traffic that the rank was last sent."""


class ScriptRanks:
    """See `virtual.ranks.VirtualRanks`. The errors of `Launches`, which end the job, are raised from the clock's
    callbacks."""

    def __init__(
        self, node: VirtualNode, launches: Launches, shared: JobResources, finish: Callable[[], None]
    ) -> None:
        """`finish` is called whenever `has_finished` has changed."""
        self._node, self._launches, self._shared, self._note_finish = node, launches, shared, finish
        self._clock = shared.clock
        self._launch: _Launch | None = None
        self._num_restarts = 0
        self._has_checkpoints = False
        self._factor, self.step_time_s = 1.0, 0.0
        self._ruin_seed: int | None = None
        self.num_steps = 0
        self.stepped_s = 0.0
        """The virtual time of the script's last step, or of its launch if it has made none."""
        self.has_finished = False
        node.is_heard = False

    # --- for the node --------------------------------------------------------------------------------------------------

    def launch(self, offers: Sequence[CheckpointOffer]) -> None:
        """See `VirtualRanks`. The script gets its offers when it joins."""
        self._launches.prepare()
        script = ScriptLaunch(self._launches.fork, self._check_hang, self._fail_early)
        run_ahead = RunAhead(has_peers=bool(self._node.links))
        self._launch = launch = _Launch(script, OfferedFiles(self._shared.files), run_ahead)
        self.num_steps, self.stepped_s, self.has_finished = 0, self._clock.now_s, False
        self._note_finish()
        self._node.report(GroupStarted(attempt=self._num_restarts, num_ranks=1, pid=0))
        self._resume(launch, self._clock.now_s, START_S)

    def kill(self) -> None:
        """See `VirtualRanks`. The running time slice is completed first, or real timing would decide what the script has
        saved."""
        if self._launch is not None:
            self._shared.cores.wait_for_slice(self._launch.script)
        self.close()
        self._num_restarts, self._ruin_seed = 0, None

    def close(self) -> None:
        """End the script at once."""
        launch, self._launch, self._node.is_heard = self._launch, None, False
        if launch is not None:
            launch.script.close()
            launch.offered.close()

    def leave(self, done: Callable[[], None]) -> None:
        """See `VirtualRanks`."""
        if (launch := self._launch) is None:
            done()
            return
        launch.on_stopped = done
        self.obey(StopRequested())
        grace_s = self._launches.group.stop_grace_s if launch.state.has_joined else 0.0
        self._clock.call_later(grace_s, self._stop_by_force, launch, done)

    def obey(self, order: NodeOrder) -> None:
        """See `VirtualRanks`."""
        if self._launch is None or not self._node.is_heard:
            return
        if isinstance(order, FrameOffered | FragmentArrived):
            is_complete = isinstance(order, FrameOffered)
            order = type(order)(
                self._launch.offered.add(order.offer, self._node.store, is_complete=is_complete)
            )
        self._launch.run_ahead.note_order(order)
        self._send(self._launch, order)

    def slow_down(self, factor: float) -> None:
        """See `VirtualRanks`."""
        self._factor = factor

    def forget(self) -> None:
        """See `VirtualRanks`."""
        self._has_checkpoints = False
        self._launches.replace_machine()

    def corrupt(self) -> None:
        """See `VirtualRanks`."""
        self._ruin_seed = self._shared.seed

    # --- time slices ---------------------------------------------------------------------------------------------------

    def _send(self, launch: _Launch, message: NodeMessage) -> None:
        launch.orders.append(encode_link_message(message))

    def _resume(self, launch: _Launch, from_s: float, pause_s: float | None) -> None:
        shared, next_barrier_s = self._shared, from_s
        if pause_s is None:
            pause_s = self.step_time_s = shared.step_time_s(self._node.name) * self._factor
            if shared.may_run_ahead() and launch.on_stopped is None:
                next_barrier_s = launch.run_ahead.until_s(from_s, self.num_steps, pause_s)
        until_s = max(from_s + pause_s, self._clock.now_s + _EPSILON_S)
        if self._node.is_heard and launch.totals != (totals := self._node.totals()):
            launch.totals = totals
            self._send(launch, totals)
        orders, launch.orders = launch.orders, []
        launch.offered.begin_slice()
        grant = TimeGrant(
            orders, until_s, next_barrier_s, self.step_time_s, shared.teacher_time_ratio, self._ruin_seed
        )
        shared.cores.resume(launch.script, grant)
        self._clock.call_at(until_s, self._collect, launch)

    def _collect(self, launch: _Launch) -> None:
        if launch is not self._launch:
            return
        if (time_slice := self._shared.cores.wait_for_slice(launch.script)) is None:
            self._note_exit(launch)
            return
        if time_slice.num_steps != self.num_steps:  # a time slice may span many steps
            self.stepped_s = time_slice.now_s
        for time_s, data, frame in time_slice.sent:
            self._clock.call_at(time_s, self._receive, launch, data, frame)
        self._clock.call_at(time_slice.now_s + _EPSILON_S, self._end_slice, launch, time_slice)

    def _end_slice(self, launch: _Launch, time_slice: TimeSlice) -> None:
        if launch is self._launch:
            self.num_steps = time_slice.num_steps
            if time_slice.pause_s == 0:
                launch.run_ahead.note_frame(time_slice.num_steps)
            self._resume(launch, time_slice.now_s, time_slice.pause_s)

    def _receive(self, launch: _Launch, data: bytes, frame: bytes | None) -> None:
        if launch is not self._launch:
            return
        message = decode_link_message(data, launch.state.event_types)
        if isinstance(message, Joined):
            self._welcome(launch)
        else:
            assert isinstance(message, RankNews), "the fork sends no others"
            self._dispatch(launch, message, frame)

    def _dispatch(self, launch: _Launch, message: RankNews, frame: bytes | None = None) -> None:
        node, state = self._node, launch.state

        def log(record: Record) -> None:
            state.update(record)
            self._has_checkpoints |= state.has_checkpoints
            if isinstance(event := state.event_types.from_record(record), Evaluated):
                node.report_traffic()  # so that losses can also be compared over bytes
            node.log(event)

        def submit(ready: FrameReady | ReferenceReady) -> None:
            assert frame is not None, "the fork sends both together"
            node.take(ready, frame)

        async def fix_result() -> None:
            if launch.on_stopped is None:
                log(to_record(ResultFixed()))

        node.is_heard &= not isinstance(message, Left)
        node.dispatch(Dispatcher(state, log, submit, fix_result), message)

    def _welcome(self, launch: _Launch) -> None:
        node = self._node
        launch.state.update(to_record(GroupJoined()))
        node.report(GroupJoined())
        welcome = node.welcome(may_resume=self._has_checkpoints)
        offers = tuple(launch.offered.add(offer, node.store) for offer in welcome.offers)
        self._send(launch, replace(welcome, offers=offers))
        node.is_heard = True

    # --- the end of a launch -------------------------------------------------------------------------------------------

    def _check_hang(self, busy_s: float) -> None:
        may_restart = self._num_restarts < self._launches.group.max_restarts
        if self._launches.check_hang(busy_s, self._node.report, may_restart=may_restart):
            assert self._launch is not None and self._launch.script.fork is not None, "it is computing"
            self._launch.script.fork.send_signal(signal.SIGKILL)  # which counts as a crash

    def _fail_early(self, status: int) -> None:
        """Raise the error of an exit that fails the job right away. If another script hangs, the simulator would never reach
        the virtual time of that exit."""
        launch, launches = self._launch, self._launches
        may_restart = self._num_restarts < launches.group.max_restarts or launches.has_to_begin_again
        if status and launch is not None and launch.on_stopped is None and not may_restart:
            launches.handle_exit(status, launch.state, self._node.report, None, is_stopped=False)

    def _note_exit(self, launch: _Launch) -> None:
        assert launch.script.fork is not None, "it has ended"
        status, node = launch.script.fork.wait(), self._node
        if node.is_heard:  # the rank has exited without sending `Left`
            self._dispatch(launch, Left())
        self.close()
        group, is_stopped = self._launches.group, launch.on_stopped is not None
        delay_s = restart_delay_s(group.restart_delay_s, self._num_restarts)
        restart_in_s = delay_s if self._num_restarts < group.max_restarts else None
        action = self._launches.handle_exit(
            status, launch.state, node.report, restart_in_s, is_stopped=is_stopped
        )
        if launch.on_stopped is not None:
            launch.on_stopped()
        elif action == "begin again":
            node.launch()
        elif action == "restart":
            self._num_restarts += 1
            self._clock.call_later(delay_s, self._restart, node.num_starts)
        else:
            self.has_finished = True
            node.finish()
            self._note_finish()

    def _restart(self, start: int) -> None:
        if self._node.is_up and self._node.num_starts == start:
            self._node.launch()

    def _stop_by_force(self, launch: _Launch, done: Callable[[], None]) -> None:
        if launch is self._launch:
            self.kill()
            done()
