"""Runs one job in real processes: links, sites, event logs and faults.

A TaskGroup holds a task for each site, and one that follows the event logs and injects faults when they are due. A site's
task starts its node (or a program in its place) and waits for its end, once for each start. Cancelling the group ends every
process, cleanly at first and by force after a bounded wait.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from p2pcodistill.assembly.config import MAY_DIVERGE_VARIABLE
from p2pcodistill.assembly.events import from_record
from p2pcodistill.core.node.workers.group_process import log_tail
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.log import EventLog, EventTail
from p2pcodistill.core.telemetry.node_events import GroupExited, NodeStopped
from p2pcodistill.core.telemetry.records import Record, to_record
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    StepMeasured,
    TrainingEnded,
    TrainingStarted,
)
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import GroupError, UserError
from p2pcodistill.report.script_result import pass_on_late_warning
from p2pcodistill.simulation.faults import FaultSchedule, absentees, joiners, told
from p2pcodistill.simulation.files import NodeFiles, simulator_events, write_node_files
from p2pcodistill.simulation.hostile import Deed
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.loopback import Ports, loopback
from p2pcodistill.simulation.processes.clocks import WrongClock
from p2pcodistill.simulation.processes.links import JobLinks
from p2pcodistill.simulation.processes.machines import add_impostor, replace_machine
from p2pcodistill.simulation.processes.namespaces import SiteNetwork
from p2pcodistill.simulation.processes.site_process import LINGER_S, SiteProcess, describe_exit, tied
from p2pcodistill.simulation.scenario.faults import NEEDS_RUNNING, FaultConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.job import ScriptJob, script_failure

POLL_INTERVAL_S = 0.25
FAULT_POLL_INTERVAL_S = 0.05
"""How often events are read while faults are pending."""
HOSTILE_COMMAND = (sys.executable, "-m", "p2pcodistill.simulation.processes.hostile_node")

OnRecord: TypeAlias = Callable[[Job, str, Record], None]


class JobRun:
    """Runs one job, once."""

    def __init__(
        self,
        job: Job,
        scenario: ScenarioConfig,
        folder: Path,
        *,
        node_command: Sequence[str],
        stop_timeout_s: float,
        on_record: OnRecord,
        in_namespaces: bool = False,
        scripts: ScriptJob | None = None,
    ) -> None:
        """`in_namespaces`: each site of a codistilled arm gets its own network namespace."""
        self._job = job
        self._scripts = scripts
        self._scenario = scenario
        self._folder = folder
        scenario = scenario.of_arm(job.arm)
        names = [site.name for site in job.sites]
        is_codistilled = job.arm.kind == "codistilled"
        self._network = SiteNetwork(names) if in_namespaces and is_codistilled else None
        self._ports = Ports()
        if self._network is not None:
            self._addresses = self._network.addresses
        else:
            ports = self._ports.take(len(names))
            self._addresses = dict(zip(names, map(loopback, ports), strict=True))
        self._faults = scenario.faults
        topology = build_topology(scenario.topology if is_codistilled else "full", names)
        self._links = (
            JobLinks(scenario, topology, self._addresses, seed=job.seed, network=self._network)
            if is_codistilled
            else None
        )
        self._node_command = tuple(node_command)
        self._stop_timeout_s = stop_timeout_s
        self._on_record = on_record
        self._schedule = FaultSchedule(self._faults)
        self._log: EventLog | None = None
        self._places: dict[str, NodeFiles] = {}
        self._sites: dict[str, SiteProcess] = {}
        self._tails: dict[str, EventTail] = {}
        self._is_wanted = {name: asyncio.Event() for name in names}
        self._steps: dict[str, int] = {}
        self._finished: set[str] = set()
        self._ended: set[str] = set()  # nodes that have ended by themselves, after training
        self._crashes: dict[str, GroupExited] = {}  # of scripts
        self._crawls: dict[str, asyncio.Task[None]] = {}
        self._clocks: dict[str, WrongClock] = {}
        self._deeds: dict[str, Deed] = {}  # of sites that are hostile or corrupt since their last start
        self._restarting: set[str] = set()
        self._impostors: dict[SiteProcess, asyncio.Task[None]] = {}
        self._begun_s = 0.0

    async def run(self) -> None:
        """Run the job until its last process has ended. Raises GroupError if a site fails or a fault never happens."""
        try:
            if self._links is not None:
                await self._links.open()
            places = write_node_files(
                self._job,
                self._scenario,
                self._folder,
                addresses=list(self._addresses.values()),
                dialled=self._links.address if self._links else None,
            )
            for fault in self._faults:
                if fault.kind == "clock":
                    for name in fault.sites:
                        folder = self._folder / self._job.run / "clocks" / name
                        self._clocks[name] = self._clocks.get(name) or WrongClock(folder)
            self._places = {place.site: place for place in places}
            self._sites = {place.site: self._process(place) for place in places}
            self._tails = {place.site: EventTail(place.events) for place in places}
            if self._links is not None:
                self._log = EventLog(simulator_events(self._job, self._folder))
            self._begun_s = time.monotonic()
            late = joiners(self._faults)
            async with asyncio.TaskGroup() as tasks:
                follower = tasks.create_task(self._follow(tasks))
                running = []
                for name, site in self._sites.items():
                    if name not in late:
                        self._is_wanted[name].set()
                    running.append(tasks.create_task(self._run_site(name, site)))
                await asyncio.wait(running)
                follower.cancel()
                for task in (*self._impostors.values(), *self._crawls.values()):
                    task.cancel()
            self._read_events()
            self._require_all_faults()
            for place in places:
                if self._scripts is not None and place.site in expected_to_finish(self._job, self._scenario):
                    self._scripts.check()
                    self._scripts.require_result(place)
                    pass_on_late_warning(place.run_folder)
        finally:
            try:
                if self._scripts is not None:
                    self._scripts.close()
                self._read_events()
            finally:
                self._ports.close()
                if self._links is not None:
                    await self._links.close()
                if self._log is not None and self._links is not None:
                    for carried in self._links.measure():
                        self._log.write(carried)
                    self._log.close()

    def kill_now(self) -> None:
        """kill -9 of all nodes."""
        for site in (*self._sites.values(), *self._impostors):
            site.kill_now()

    # --- sites -----------------------------------------------------------------------------------------------------

    def _process(self, place: NodeFiles, *, site: str | None = None) -> SiteProcess:
        """A node with the files `place`, in the network of `site` (by default its own)."""
        network = self._network
        clock = self._clocks.get(place.site)
        environment = dict(clock.environment) if clock else {}
        if self._scripts is not None:
            environment |= self._scripts.environment(site or place.site, environment)
        return SiteProcess(
            place.site,
            place.log,
            stop_timeout_s=self._stop_timeout_s,
            environment=os.environ | environment | {"PYTHONUNBUFFERED": "1", MAY_DIVERGE_VARIABLE: "yes"},
            working_folder=self._scripts.working_folder(place) if self._scripts else None,
            command_prefix=network.command_prefix(site or place.site) if network else (),
        )

    async def _start(self, site: SiteProcess, place: NodeFiles, command: Sequence[str] | None = None) -> None:
        """Start the node, or `command` in its place."""
        await site.start([*tied(command or self._node_command), str(place.node_file.absolute())])

    async def _run_site(self, name: str, site: SiteProcess) -> None:
        """Start a site again and again, until it exits by itself or no fault will start it again."""
        place = self._places[name]
        while self._is_wanted[name].is_set() or name in self._restarting or self._schedule.starts(name):
            await self._is_wanted[name].wait()
            deed = self._deeds.get(name)
            self._read_events()
            self._finished.discard(name)  # it may have finished before this restart
            self._ended.discard(name)
            await self._start(site, place, None if deed is None else (*HOSTILE_COMMAND, deed))
            self._is_wanted[name].clear()
            try:
                status = await site.wait()
            finally:
                await site.end()
            if not site.is_expected_to_end:
                self._read_events()
                # A node that has finished also complains if nothing came of the exchange. The report says so.
                if status != 0 and not (status == UserError.exit_status and name in self._ended):
                    if name in self._crashes:
                        raise GroupError(script_failure(self._job, place, self._crashes[name]))
                    raise GroupError(failure(self._job, place, describe_exit(status)))
                return

    async def _run_impostor(self, impostor: SiteProcess, place: NodeFiles) -> None:
        try:
            await self._start(impostor, place)
            status = await impostor.wait()
        finally:
            await impostor.end()
        if status != 0 and not impostor.is_expected_to_end:
            raise GroupError(failure(self._job, place, describe_exit(status)))

    # --- events and faults -----------------------------------------------------------------------------------------

    async def _follow(self, tasks: asyncio.TaskGroup) -> None:
        idle_from_s: float | None = None
        while True:
            self._read_events()
            if self._scripts is not None:
                self._scripts.check()
                self._scripts.start_if_ready()
            while not self._is_starting and (fault := self._pop_due()) is not None:
                await self._inject(fault, tasks)
            running = {name for name, site in self._sites.items() if site.is_running}
            if self._schedule.pending and not (running or self._is_starting or self._schedule.next_s):
                self._require_all_faults()
            # Finished sites wait a long time for others that are gone or unreachable, or whose last message was lost.
            is_idle = not (self._schedule.pending or self._is_starting)
            if not (is_idle and running <= self._finished | self._deeds.keys()):
                idle_from_s = None
            elif idle_from_s is None:
                idle_from_s = time.monotonic()
            elif time.monotonic() - idle_from_s > LINGER_S:
                await asyncio.gather(*(self._sites[name].end() for name in running))
            await asyncio.sleep(FAULT_POLL_INTERVAL_S if self._schedule.pending else POLL_INTERVAL_S)

    @property
    def _is_starting(self) -> bool:
        return any(wanted.is_set() for wanted in self._is_wanted.values())

    def _pop_due(self) -> FaultConfig | None:
        return self._schedule.pop_due(time.monotonic() - self._begun_s, self._steps)

    def _read_events(self) -> None:
        for name, tail in self._tails.items():
            for record in tail.read():
                with suppress(ValueError):  # an event of another version
                    self._note(name, from_record(record))
                self._pass_on(name, record)

    def _pass_on(self, name: str, record: Record) -> None:
        if self._scripts is not None:
            self._scripts.note(name, record)
        self._on_record(self._job, name, record)

    def _note(self, name: str, event: Event) -> None:
        match event:
            case TrainingStarted(start_step=step):
                self._finished.discard(name)
            case TrainingEnded(step=step, finished=finished):
                if finished and self._scripts is None:  # a script may go on, to test or save its model
                    self._finished.add(name)
            case GroupExited(exit_status=0, is_unfinished=False) if self._scripts is not None:
                self._finished.add(name)
                return
            case GroupExited(restart_in_s=None) if self._scripts is not None:
                self._crashes[name] = event
                return
            case StepMeasured(step=step):
                pass
            case Evaluated(step=step) if self._scripts is not None:  # it may log nothing else
                pass
            case NodeStopped(reason="finished"):
                self._ended.add(name)
                return
            case _:
                return
        self._steps[name] = max(step, self._steps.get(name, 0))

    async def _inject(self, fault: FaultConfig, tasks: asyncio.TaskGroup) -> None:
        for name in fault.sites:
            site = self._sites[name]
            is_there = site.is_running or (fault.kind == "replace" and site.is_expected_to_end)
            if fault.kind in (*NEEDS_RUNNING, "replace") and not is_there:
                raise GroupError(
                    f"{_describe(fault)} came too late: the node of {name!r} had already ended; choose an earlier moment"
                )
        sites = [self._sites[name] for name in fault.sites]
        match fault.kind:
            case "kill":
                await asyncio.gather(*(site.kill() for site in sites))
            case "leave":
                await asyncio.gather(*(site.end() for site in sites))
            case "restart" | "join":
                for name in fault.sites:
                    self._ask_to_start(name)
            case "replace" | "corrupt" | "hostile":
                self._restarting.update(fault.sites)
                await asyncio.gather(*(site.kill() for site in sites if site.is_running))
                for name in fault.sites:
                    if fault.kind == "replace":
                        await asyncio.to_thread(replace_machine, self._places[name])
                    self._ask_to_start(name, "ruin" if fault.kind == "corrupt" else fault.does)
                self._restarting.difference_update(fault.sites)
            case "impostor":
                for name in fault.sites:
                    (port,) = self._ports.take(1)
                    twin = add_impostor(self._places[name], port=port)
                    impostor = self._process(twin, site=name)
                    self._impostors[impostor] = tasks.create_task(self._run_impostor(impostor, twin))
            case "clock":
                for name in fault.sites:
                    self._clocks[name].set(fault.offset_s or 0.0)
            case "partition" | "black-hole" | "heal":
                assert self._links is not None
                self._links.apply(fault)
            case "slow-down":
                for name in fault.sites:
                    self._slow_down(name, fault.factor or 1.0, tasks)
        self._read_events()  # so that earlier events come first
        assert self._log is not None
        for name in fault.sites:
            record = to_record(told(fault, name, self._steps.get(name, 0)))
            self._log.write_record(record)
            self._pass_on(name, record)

    def _ask_to_start(self, name: str, deed: Deed | None = None) -> None:
        """Start a site that is down, as an honest node or as one that only does `deed`."""
        self._deeds.pop(name, None)
        if deed is not None:
            self._deeds[name] = deed
        self._is_wanted[name].set()

    def _slow_down(self, name: str, factor: float, tasks: asyncio.TaskGroup) -> None:
        if (crawl := self._crawls.pop(name, None)) is not None:
            crawl.cancel()
        if factor > 1:
            self._crawls[name] = tasks.create_task(self._sites[name].crawl(factor))

    def _require_all_faults(self) -> None:
        for fault in self._schedule.pending:
            raise GroupError(
                f"{_describe(fault)} never happened: the sites had ended at "
                + ", ".join(f"step {self._steps.get(name, 0)} ({name})" for name in self._sites)
                + "; choose an earlier moment"
            )


def _describe(fault: FaultConfig) -> str:
    return f"the fault {fault.kind!r} of {', '.join(map(repr, fault.sites))} {fault.when}"


def failure(job: Job, place: NodeFiles, what: str) -> str:
    """The message for a site that failed: which one, how, and the end of its log."""
    tail = log_tail(place.log)
    log = f"the end of its log, {place.log}:\n{tail}" if tail else f"its log, {place.log}, is empty"
    return f"the site {place.site} of the arm {job.arm.name} (seed {job.seed}) {what}; {log}"


def expected_to_finish(job: Job, scenario: ScenarioConfig) -> frozenset[str]:
    """The sites of the job that no fault removes for good."""
    gone = absentees(scenario.of_arm(job.arm).faults)
    return frozenset(site.name for site in job.sites if site.name not in gone)
