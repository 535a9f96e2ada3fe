"""The `Workers` that the node itself launches, restarts and ends on its own machine."""

from __future__ import annotations

import asyncio
import secrets
from typing import Any

from p2pcodistill.core.config.site import CoreConfig, LaunchSpec
from p2pcodistill.core.group.link import NodeLink
from p2pcodistill.core.group.link_messages import (
    Finishing,
    Joined,
    Left,
    NodeOrder,
    Stepping,
    StopRequested,
)
from p2pcodistill.core.group.orphans import adopt_orphans
from p2pcodistill.core.node.attempts import AttemptCounter
from p2pcodistill.core.node.plan import CorePlan
from p2pcodistill.core.node.workers.base import NodeHooks
from p2pcodistill.core.node.workers.supervise import StopSwitch, Supervisor, first_of
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.node_events import GroupJoined, Refused
from p2pcodistill.errors import LateFailureError, MalformedError

LAST_WORDS_TIMEOUT_S = 20.0
_LATE_WORDS_TIMEOUT_S = 2.0
"""A rank that was killed never says that it has left."""


class LaunchedWorkers:
    """Runs the built-in training loop or `config.group.script` under a supervisor, and holds the link to its rank 0."""

    def __init__(
        self,
        config: CoreConfig,
        plan: CorePlan[Any],
        folder: RunPaths,
        events: EventLog,
        stop: StopSwitch,
        node: NodeHooks,
    ) -> None:
        self._plan, self._folder, self._events, self._stop, self._node = plan, folder, events, stop, node
        self._has_script = config.has_own_training
        self._link = NodeLink(folder.link_pointer, node.event_types)
        has_to_join = self._has_script and bool(plan.teachers or plan.students)
        self._supervisor = Supervisor(
            config.group, events, folder.group_spec, folder.group_log, stop, has_to_join
        )
        self._left = asyncio.Event()
        self._attempts = AttemptCounter(folder)

    @property
    def is_heard(self) -> bool:
        """See `Workers`."""
        return self._link.is_heard

    async def send(self, message: NodeOrder) -> None:
        """See `Workers`."""
        await self._link.send(message)

    async def run(self) -> bool:
        """See `Workers`."""
        adopt_orphans()
        await asyncio.to_thread(self._attempts.enter, self._plan.stage)
        try:
            address = self._link.open()
            async with asyncio.TaskGroup() as tasks:
                pump = tasks.create_task(self._pump(), name="link")
                finished = await self._supervisor.run(
                    lambda: self._prepare(address), self._ask_to_stop, self._attempts.begin_again
                )
                if self._link.joined:  # the last messages of rank 0 may still be on their way
                    timeout_s = (
                        _LATE_WORDS_TIMEOUT_S if self._supervisor.late_failure else LAST_WORDS_TIMEOUT_S
                    )
                    await first_of(self._left, self._stop.at_once, timeout_s=timeout_s)
                pump.cancel()
        finally:
            self._link.close()
        if self._supervisor.late_failure:
            raise LateFailureError(self._supervisor.late_failure)
        return finished

    async def _prepare(self, link_address: str) -> LaunchSpec:
        """Prepare the next launch, and return the settings for its ranks."""
        await self._node.begin_launch()
        token = secrets.token_hex(8)
        self._link.expect(token)
        spec = self._plan.group_spec(self._folder, link_address=link_address, link_token=token)
        return spec.model_copy(update={"attempt": self._attempts.number})

    async def _ask_to_stop(self) -> bool:
        """Ask the ranks to write a checkpoint and exit. False if none has joined, so that there is nothing to lose."""
        await self._link.send(StopRequested())
        return self._link.joined

    async def _pump(self) -> None:
        while True:
            try:
                message = await self._link.receive()
            except MalformedError as error:
                self._events.write(Refused(peer=None, reason=error.reason, why=f"from the ranks: {error}"))
                continue
            match message:
                case Joined():
                    self._left.clear()  # only now has all been heard of the launch before
                    self._supervisor.note_join()
                    self._events.write(GroupJoined())
                    await self._link.send(self._node.welcome())
                    if self._stop.requested.is_set():
                        await self._link.send(StopRequested())
                case Stepping():
                    self._supervisor.note_step()
                case Finishing():
                    if not self._stop.is_interrupting:
                        self._supervisor.note_finish()
                    await self._node.hear(message)
                case Left():
                    # A script may go on for long, to evaluate its model. The reference loop has nothing left to do.
                    self._supervisor.note_step(is_training=not self._has_script)
                    await self._node.hear(message)
                    self._left.set()
                case _:
                    await self._node.hear(message)
