"""The node process: the asyncio program that does a site's networking and supervises its training ranks (*workers*).

It opens the sockets and the store, and calls a `SiteRuntime` whenever something has arrived or is due. It has one
TaskGroup and one shutdown path: when the workers have finished, it keeps serving its peers for a while, and exits.

The node imports no feature. It is given `NodeFeatures`, most of which are services (`service.py`).

If the members of the run change, the node shuts down in the same orderly way, and its `successor` takes over in the same
process. So everything that depends on the members is computed in one place, at the start.

No input from a peer can stop the node: it is refused. Any other failure ends the node, after an orderly stop of its
workers.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

from p2pcodistill.core.checkpoint.store import quota
from p2pcodistill.core.checkpoint.store.store import FrameStore
from p2pcodistill.core.config.roster import MemberStatus
from p2pcodistill.core.config.site import CoreConfig
from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.gossip.finished_run import leaves_weights
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.group.link_messages import (
    FrameReady,
    ReferenceReady,
    Welcome,
)
from p2pcodistill.core.node.dispatch import Dispatcher
from p2pcodistill.core.node.full_disk import FullDiskRetries
from p2pcodistill.core.node.linger import linger, wait_until, wait_until_delivered
from p2pcodistill.core.node.membership.former_keys import FormerKeys
from p2pcodistill.core.node.membership.trust import Trust
from p2pcodistill.core.node.plan import CorePlan
from p2pcodistill.core.node.service import Service, ServiceFactory
from p2pcodistill.core.node.site import TICK_S, SiteRuntime
from p2pcodistill.core.node.workers.absent import NoWorkers
from p2pcodistill.core.node.workers.base import NodeHooks, RankNews, Workers
from p2pcodistill.core.node.workers.launched import LaunchedWorkers
from p2pcodistill.core.node.workers.supervise import StopSwitch, first_of
from p2pcodistill.core.node.world import RunningClock, World
from p2pcodistill.core.runfolder import FULL_DISK, HEARTBEAT_S, KEPT_MODEL_FILE, RunPaths, beat, is_full_disk
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.node_events import (
    AdmissionAwaited,
    NodeStarted,
    NodeStopped,
    NodeStopping,
    Refused,
    ResultFixed,
)
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.state.ending import ending_of, shows_finish
from p2pcodistill.core.telemetry.state.saving import read_state_of, saved
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.state.totals import RunTotals
from p2pcodistill.core.transport.buffers import keep_freed_buffers
from p2pcodistill.core.transport.sockets import Timing
from p2pcodistill.core.transport.zeromq import ZeroMQTransport
from p2pcodistill.errors import LateFailureError, MachineError, RunFolderError, UnansweredError, UserError

Afterwards: TypeAlias = Callable[[Callable[[Event], None], StopSwitch], Awaitable[None]]
"""Is given what writes the site's log, and the switch for a node of its own."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a node ended. `exit_status` is 0 if training finished, 2 if it did but the exchange with the neighbours had no
    effect (see telemetry/state/ending.py), and 128 + signal if the node was stopped."""

    reason: str
    exit_status: int


RESTARTING = Outcome("restarting", 1)
"""The members have changed: run the node's `successor`."""


@dataclass(frozen=True)
class NodeFeatures[ConfigT: CoreConfig, StateT: CoreState]:
    """The extensions that features give a node. `NodeFeatures(CorePlan, CoreState)` is the core alone."""

    plan_type: type[CorePlan[ConfigT]]
    state_type: type[StateT]
    services: Callable[[ConfigT], Sequence[ServiceFactory[ConfigT, StateT]]] = lambda config: ()
    """For a site's configuration: what makes the node's services, in their order."""


class Node[ConfigT: CoreConfig, StateT: CoreState]:
    """The node of one site. Create it (invalid input raises UserError before anything starts), then `await run()` once."""

    def __init__(
        self,
        config: ConfigT,
        *,
        base_folder: Path,
        features: NodeFeatures[ConfigT, StateT],
        subscriber: Callable[[Record], None] | None = None,
        reload: Callable[[], ConfigT] | None = None,
        has_trained: bool = False,
        stop: StopSwitch | None = None,
    ) -> None:
        """Relative paths in `config` start from `base_folder`.
        `subscriber` receives every event as a record. `reload` reads the configuration again on SIGHUP; without it, SIGHUP
        stops the node. A site that `has_trained` launches nothing. A successor gets the `stop` of the node before it."""
        self._features = features
        self.afterwards: Afterwards | None = None
        """See `run`; None once that is done."""
        self.served_step: int | None = None
        """If training ends at this step, its students have had their time: the node only lingers if a peer is there."""
        self._services: list[Service[ConfigT, StateT]] = []
        for make_service in features.services(config):
            if (service := make_service(config, base_folder)) is not None:
                self._services.append(service)
                config = service.configure(config)
        self._subscriber, self._has_trained = subscriber, has_trained
        self._config = config  # as at the start: `trust` has the one in force
        self._plan = plan = features.plan_type(config, base_folder=base_folder)
        self._transport = ZeroMQTransport(
            plan.identity,
            config.listen,
            plan.endpoints,
            denied=plan.roster.refused,
            run=config.hello_run,
            proxy=plan.proxy,
            detours=plan.detours,
            max_streams=config.max_streams,
        )
        self._folder = plan.open_run_folder()
        self._store = FrameStore(
            self._folder.store,
            site=config.name,
            keys=plan.keys,
            max_bytes=quota.cap_bytes(config.max_frame_bytes, len(plan.teachers)),
            former_keys=plan.roster.former_keys,
        )
        self.state = read_state_of(self._folder.events, features.state_type)
        """The site's state as derived from its events, across restarts of the node; always up to date."""
        self._events = EventLog(
            self._folder.events,
            self.state.update,
            *([subscriber] if subscriber else []),
            recap=lambda: saved(self.state),
        )
        self._full_disk, self._runs_workers = FullDiskRetries(self._events, self.state, self._fail), False
        self._stop = stop or StopSwitch(self._events)
        self._stop.serve(self._events)
        hooks = NodeHooks(
            self._begin_launch,
            self._welcome,
            lambda news: self._guard(self._hear, news),
            features.state_type.event_types,
        )
        self._awaited = next(filter(None, (service.awaited for service in self._services)), None)
        self._workers: Workers
        if self._awaited is not None or has_trained:
            self._workers = NoWorkers(self._stop, lambda: self._awaited is not None)
        elif config.only_relays:
            self._workers = NoWorkers(self._stop, self._is_needed_as_relay)
        else:
            self._workers = workers_of(config, plan, self._folder, self._events, self._stop, hooks)
        role = plan.role()
        self._recall_finish(role)
        former = plan.roster.former_keys
        keys = FormerKeys(
            plan.keys, former, [one.signed for name in former for one in self._store.frames(name)]
        )
        world = World(
            RunningClock(time.monotonic),
            on_thread,
            self._store,
            self._transport,
            self._workers,
            self._events.write,
            verify=keys.verify,
        )
        self._site = SiteRuntime(role, world, self._services, StatementStore(self._folder.store))
        if config.only_relays:
            self._transport.serve_as_relay(role.caps, self._site.uploads.is_asked)
        self.trust = Trust(
            config=config,
            base_folder=base_folder,
            plan=plan,
            site=self._site,
            transport=self._transport,
            store=self._store,
            ranks=self._workers,
            report=self._events.write,
            reload=reload,
            stop=self._stop.requested,
        )

    def _recall_finish(self, role: Role) -> None:
        """If the event log shows that the run has finished, record that in the store, because the next launch hides it
        in the log. Up to 0.6.0, stores did not record it at all."""
        state, name = self.state, role.name
        has_taken_part = leaves_weights(role, has_published=bool(self._store.frames(name)))
        if shows_finish(state) and has_taken_part:
            # Only a script can come without training checkpoints. A shortfall may need all members to run again.
            is_complete = self._config.has_own_training and not ending_of(state).shortfalls
            self._store.record.save_finish((name, *state.teachers) if is_complete else ())

    # --- lifecycle -------------------------------------------------------------------------------------------------

    @property
    def run_folder(self) -> Path:
        """The folder of this run."""
        return self._plan.run_folder

    @property
    def graph_notes(self) -> tuple[str, ...]:
        """See `CorePlan`."""
        return self._plan.graph_notes

    @property
    def warning(self) -> str | None:
        """A warning to show at once, although the site can start."""
        return self._plan.warning

    @property
    def has_teachers(self) -> bool:
        """Whether the topology gives the site any."""
        return bool(self._plan.teachers)

    def successor(self) -> Node[ConfigT, StateT]:
        """The node that goes on after this one has ended with RESTARTING. Make and run it at once, in the same event
        loop: signals wait for it. Raises UserError."""
        try:
            config = self._next_config()
            is_void = config.training_basis != self._config.training_basis
            node = Node(
                config,
                base_folder=self.trust.base_folder,
                features=self._features,
                subscriber=self._subscriber,
                reload=self.trust.reload,
                # The reference loop finds that it has finished, and takes in what new members bring. A script might begin
                # anew.
                has_trained=self._has_trained and config.has_own_training and not is_void,
                stop=self._stop,
            )
        except BaseException:
            self._stop.release()
            raise
        # A SIGHUP may have come too late for this node.
        node.trust.reload_requested = self.trust.reload_requested
        return node

    def _next_config(self) -> ConfigT:
        """The configuration of the node's successor. Raises UserError if a service allows no successor."""
        config = self.trust.config
        for service in self._services:
            config = service.configure(config)
        return config

    def _page(self) -> str | None:
        return next(filter(None, (service.page(self) for service in self._services)), None)

    async def run(self, afterwards: Afterwards | None = None) -> Outcome:
        """Train and exchange checkpoints until the run is finished or stopped. A run that has finished well is followed by
        `afterwards`, while the node goes on serving its peers.

        Raises UserError, for example if the port is in use, the disk is full or the workers keep crashing, and MachineError
        for other failures of the system.
        """
        keep_freed_buffers()
        self.afterwards = afterwards
        outcome, metrics = Outcome("failed", 1), None
        with self._stop.on_signals(self.trust.reload_requested.set if self.trust.reload else None):
            try:
                await self._transport.open()
                if self._config.metrics_port is not None:  # other nodes start without its library
                    from p2pcodistill.core.node.http_server import MetricsServer

                    metrics = MetricsServer(self._config, self.state, self._folder.path, self._page)
                self._events.write(
                    NodeStarted(
                        site=self._config.name,
                        run=self._config.run,
                        listen=self._transport.listen_address,
                        incarnation=self._store.incarnation,
                        neighbours=list(self._plan.neighbours),
                        pid=os.getpid(),
                        teachers=list(self._plan.teachers),
                        students=list(self._plan.students),
                        burn_in_steps=self._config.codistillation.burn_in_steps,
                        only_relays=self._config.only_relays,
                        only_tests=self._config.only_tests,
                        **self._plan.logged_at_start,
                    )
                )
                if self._awaited is not None:
                    self._events.write(AdmissionAwaited(self._awaited))
                await self.trust.begin()
                outcome = await self._run_tasks([metrics.run] if metrics else [])
            except (OSError, BaseExceptionGroup) as error:
                raise self._explain(_first_leaf(error)) from error
            finally:
                self._stop.stop_logging()
                # The error that ended the tasks already reports a full disk.
                with contextlib.suppress(OSError):
                    self._site.flush()
                    self._events.write(NodeStopped(site=self._config.name, reason=outcome.reason))
                if metrics is not None:
                    metrics.close()
                await self._transport.close()
                await asyncio.to_thread(self._store.close)  # it may wait for the disk
                if outcome is RESTARTING and self._stop.is_pressed:  # the signal came while it closed
                    outcome = Outcome("stopped", 128 + self._stop.signal)
                    with contextlib.suppress(OSError):
                        self._events.write(NodeStopped(site=self._config.name, reason=outcome.reason))
                self._events.close()
                self._folder.close()
            self._stop.has_successor = outcome is RESTARTING
        return outcome

    async def _run_tasks(self, servers: Sequence[Callable[[], Awaitable[None]]]) -> Outcome:
        async with asyncio.TaskGroup() as tasks:
            pumps = [
                tasks.create_task(self._guard(pump), name=pump.__qualname__)
                for pump in (
                    self._pump_transport,
                    self._pump_ticks,
                    self._keep_beating,
                    self.trust.follow_reloads,
                    self._pump_frames,
                    self._pump_uploads,
                    self._tell_who_is_out_of_reach,
                    *servers,
                )
            ]
            pumps += [
                tasks.create_task(self._guard(service.run, self), name=type(service).__name__)
                for service in self._services
            ]
            outcome = await self._train()
            await _until(self._stop.requested, self._full_disk.drained())  # the last screen reads the log
            for pump in pumps:
                pump.cancel()
        return outcome

    async def _pump_frames(self) -> None:
        await self._site.signer.run(self._full_disk.store)

    async def _guard[**P](
        self, work: Callable[P, Awaitable[None]], /, *args: P.args, **kwargs: P.kwargs
    ) -> None:
        try:
            await work(*args, **kwargs)
        except Exception as error:
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        """Raise `error`, which ends the node. If its workers are running, request their stop instead, and keep the first
        error until they have stopped."""
        if not self._runs_workers:
            raise error
        if (stop := self._stop).failure is None:
            stop.failure, stop.is_patient = error, not (stop.is_pressed or self.state.has_checkpoints)
            stop.requested.set()
            why = FULL_DISK if isinstance(error, OSError) and is_full_disk(error) else str(_first_leaf(error))
            self._events.write(NodeStopping("", why or type(error).__name__))

    def _explain(self, error: BaseException) -> BaseException:
        if not isinstance(error, OSError):
            return error
        if is_full_disk(error):
            return RunFolderError(
                f"the disk with the run folder {self._folder.path} is full: make room, then run the same command again; "
                "nothing that was complete is lost"
            )
        what = ": ".join(str(part) for part in (error.filename, error.strerror or repr(error)) if part)
        return MachineError(
            f"a system error stopped the node with the run folder {self._folder.path} ({what}): run the same command again "
            "to resume from the last checkpoint; if it fails again, check the disk"
        )

    # --- the workers -----------------------------------------------------------------------------------------------

    async def _run_workers(self) -> bool:
        self._runs_workers = True
        try:
            return await self._workers.run()
        finally:
            self._runs_workers = False
            if self._stop.failure is not None:
                raise self._stop.failure

    async def _train(self) -> Outcome:
        late_failure = None
        try:
            finished = await self._run_workers()
        except* LateFailureError as errors:  # the others still get all that a finished site has for them
            finished, late_failure = True, _first_leaf(errors)
        except* UserError:  # the others may need this site's last part of a sum to come to the same refusal
            await self._deliver()
            await self._leave(has_failed=True)
            raise
        site = self._site
        if self._stop.is_pressed and not (finished or shows_finish(self.state)):
            await site.feed(
                gossip.RanksStopped(on_purpose=True, is_interrupt=self._stop.signal is signal.SIGINT)
            )
        await _until(self._stop.at_once, site.signer.drained())
        for service in self._services:  # before the others hear that this site has finished, and leave
            await service.finish(self)
        if finished:
            self._has_trained = True
            await site.feed(gossip.TrainingFinished())
            has_ended_well = not (
                late_failure or self._stop.requested.is_set() or ending_of(self.state).is_fault
            )
            if self.afterwards and has_ended_well:
                await self.afterwards(self._events.write, self._stop.inner())
            self.afterwards = None
            # Only its own frames count: it may relay those of others for as long as they train.
            delivered = functools.partial(site.uploads.delivered, self._config.name)
            if self.state.peers.connected or self.state.step != self.served_step:
                # A site that only teaches is there for nothing else, and its students may start much later.
                if "linger_s" not in self._config.model_fields_set:
                    waiting = wait_until(lambda: not self.state.awaited_students, site.moved)
                    await _until(self._stop.requested, waiting)
                lingering = linger(
                    site.gossip, site.moved, linger_s=self._config.linger_s, delivered=delivered
                )
                await _until(self._stop.requested, lingering)
                await self._deliver()
        elif self._stop.is_pressed and shows_finish(self.state):  # the script was past its training
            await site.feed(gossip.TrainingFinished())
        await self._leave(has_failed=late_failure is not None)
        self._folder.job_finished.unlink(missing_ok=True)  # the next start is meant for another job
        if late_failure is not None:
            kept = self._folder.path / KEPT_MODEL_FILE
            safe = f", and its result is safe in {kept}" if kept.is_file() else ""
            raise LateFailureError(
                f"the run has finished{safe}. Nothing is restarted, but after finish(), {late_failure}"
            )
        if self._stop.is_pressed:
            return Outcome("stopped", 128 + self._stop.signal)
        if self.trust.has_stopped:
            self._next_config()  # which raises ConfigError if there can be no successor
            return RESTARTING
        if not finished:  # a service has stopped it
            return Outcome("stopped", 1)
        return Outcome("finished", UserError.exit_status if ending_of(self.state).is_fault else 0)

    async def _leave(self, *, has_failed: bool) -> None:
        for service in self._services:
            await service.leave(self, has_failed=has_failed)
        for service in self._services:
            if not self._stop.requested.is_set():
                await _until(self._stop.requested, service.stay(self))

    async def _deliver(self) -> None:
        """Keep serving the peers until each service has delivered its data to them."""
        delivered = functools.partial(self._site.uploads.delivered, self._config.name)
        for service in self._services:
            if not service.is_delivered():
                delivery = wait_until_delivered(
                    service.is_delivered,
                    self._site.moved,
                    linger_s=self._config.linger_s,
                    delivered=delivered,
                )
                await _until(self._stop.requested, delivery)

    def _is_needed_as_relay(self) -> bool:
        """A relay is needed until all sites have finished and left, also before a restart of this node."""
        gone = self.trust.roster.having(MemberStatus.REVOKED, MemberStatus.RETIRED)
        return not self.state.peers.finished.union(gone).issuperset(self._plan.neighbours)

    async def _begin_launch(self) -> None:
        await self._site.begin_launch()
        for leftover in self._folder.outbox.iterdir():
            leftover.unlink()

    def _welcome(self) -> Welcome:
        void = self.trust.roster.having(MemberStatus.KEYLESS, MemberStatus.REVOKED)
        offers = self._site.offers
        known = (*offers.known(), *offers.loose(self._site.role.name))
        finished = self._site.run_finished(self.state.refused_step)
        attempts = self._site.attempts_known(may_resume=self.state.has_checkpoints)
        state = self.state
        num_averaged = sum(each.num_averaged for each in state.learning.teachers.values())
        waiting_s = state.times.seconds.get("waiting", 0.0)
        totals = RunTotals(state.num_bytes_sent, state.num_bytes_received, num_averaged, waiting_s)
        return Welcome(offers.newest(), known, void, finished, attempts, totals)

    async def _hear(self, message: RankNews) -> None:
        dispatcher = Dispatcher(self.state, self._events.write_record, self._submit, self._fix_result)
        await dispatcher.dispatch(self._site, message)

    def _submit(self, ready: FrameReady | ReferenceReady) -> None:
        self._site.signer.submit(ready, self._folder.outbox / Path(ready.path).name)

    async def _fix_result(self) -> None:
        if not self._stop.is_interrupting:
            self._events.write(ResultFixed())
            await asyncio.to_thread(self._events.sync)

    # --- the site --------------------------------------------------------------------------------------------------

    async def _pump_transport(self) -> None:
        while True:
            await self._site.receive(await self._transport.receive())

    async def _pump_ticks(self) -> None:
        traffic = RunTotals()
        while True:
            await asyncio.sleep(TICK_S)
            self._full_disk.retry()
            # Ranks that crash do not say that they have left.
            if self.state.state in ("restarting", "failed"):
                await self._site.feed(gossip.RanksStopped())
            await self._site.tick()
            if traffic != (traffic := RunTotals(self.state.num_bytes_sent, self.state.num_bytes_received)):
                await self._workers.send(traffic)

    async def _keep_beating(self) -> None:
        while True:
            beat(self._folder.path)
            await asyncio.sleep(HEARTBEAT_S)

    async def _pump_uploads(self) -> None:
        while True:
            wait_s = await self._site.upload()
            await asyncio.sleep(0)  # others get a turn between two bursts
            if wait_s != 0:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(wait_s):
                        await self._site.uploads.asked.wait()

    async def _tell_who_is_out_of_reach(self) -> None:
        """Report the neighbours that no address leads to, unless they connect soon, locally or through a tunnel."""
        await asyncio.sleep(Timing().unanswered_s)
        for name, why in self._plan.out_of_reach.items():
            if name not in self.state.peers.known and self._awaited is None:
                self._events.write(Refused(name, UnansweredError.reason, why))


def workers_of(
    config: CoreConfig,
    plan: CorePlan[Any],
    folder: RunPaths,
    events: EventLog,
    stop: StopSwitch,
    node: NodeHooks,
) -> Workers:
    """The workers that `config` asks for. They hold nothing that needs closing, except while they `run`."""
    if config.job.listen is None:
        return LaunchedWorkers(config, plan, folder, events, stop, node)
    from p2pcodistill.core.node.workers.attached import AttachedWorkers  # other nodes start sooner without it

    return AttachedWorkers(config, plan, folder, events, stop, node)


def on_thread[**P, T](work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[T]:
    """The `world.Executor` of a real node."""
    return asyncio.get_running_loop().run_in_executor(None, functools.partial(work, *args, **kwargs))


async def _until(stop: asyncio.Event, waiting: Coroutine[Any, Any, None]) -> None:
    """Await `waiting`, unless `stop` is set first."""
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(waiting)
        await first_of(task, stop)
        task.cancel()


def _first_leaf(error: BaseException) -> BaseException:
    return _first_leaf(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error
