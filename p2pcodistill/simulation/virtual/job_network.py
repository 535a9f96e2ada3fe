"""What a job that trains in virtual time takes from its scenario for its network, and what it logs of that."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.simulation.faults import told
from p2pcodistill.simulation.files import NodeFiles, simulator_events
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.processes.links import connected_pairs, link_shapes, upload_caps
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual.logs import VirtualLogs
from p2pcodistill.simulation.virtual.run import VirtualRun
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings


class JobNetwork:
    """That of `job`, under the scenario as it is for its arm. `places` has the files of each site."""

    def __init__(
        self,
        job: Job,
        scenario: ScenarioConfig,
        folder: Path,
        topology: Topology,
        places: Mapping[str, NodeFiles],
        logs: VirtualLogs,
    ) -> None:
        self._event_paths, self._logs = {name: place.events for name, place in places.items()}, logs
        self._simulator_path = simulator_events(job, folder)
        self._offsets_s = dict.fromkeys(places, 0.0)  # of the sites' wall clocks
        self._has_links = has_links = job.arm.kind == "codistilled"
        self.settings = VirtualSettings(
            seed=job.seed,
            fault_poll_s=scenario.virtual.step_time_s,
            caps=upload_caps(scenario, topology) if has_links else {},
            pairs=connected_pairs(scenario, topology) if has_links else None,
        )
        self.shapes = link_shapes(scenario, topology) if has_links else None

    def note_event(self, time_s: float, site: str, event: Event) -> None:
        """Add `event` to the log of `site`."""
        self._logs.write(self._event_paths[site], time_s + self._offsets_s[site], event)

    def note_fault(self, run: VirtualRun, time_s: float, fault: FaultConfig) -> None:
        """Add `fault` to the simulator's log."""
        for name in fault.sites:
            self._logs.write(self._simulator_path, time_s, told(fault, name, run.sites[name].ranks.num_steps))
            if fault.offset_s is not None:
                self._offsets_s[name] = fault.offset_s

    def note_links(self, run: VirtualRun) -> None:
        """At the end: add what the links have carried to the simulator's log."""
        for link in run.links.values() if self._has_links else ():
            self._logs.write(self._simulator_path, run.clock.now_s, link.measure())
