"""Runs one job of a scenario without training, logs its progress, and writes its result."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pcodistill.assembly.simulation_events import SyntheticMeasured
from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.node.world import MEASURE_INTERVAL_S
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import TrainingEnded
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.core.topology.statistics import diameter
from p2pcodistill.report.html.edges import EdgeResult, sample_steps_behind
from p2pcodistill.simulation.faults import told
from p2pcodistill.simulation.files import node_files, simulator_events
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.processes.links import connected_pairs, link_shapes, upload_caps
from p2pcodistill.simulation.report.synthetic import Curve, SyntheticResult, SyntheticSite
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scenario.synthetic import RESULT_FILE
from p2pcodistill.simulation.synthetic.run import SyntheticRun
from p2pcodistill.simulation.synthetic.site import SyntheticModel, SyntheticSchedule
from p2pcodistill.simulation.synthetic.spread import SpreadTracker
from p2pcodistill.simulation.virtual.logs import VirtualLogs
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

MAX_SITES_IN_DETAIL = 40
"""With more sites, the result does not list when each site first learnt from each other one."""
_NUM_MEASUREMENTS = 100
_NUM_TIMES = 200


class SyntheticJob:
    """`job` of a `scenario` with `[synthetic]`, in the run folder `folder`."""

    def __init__(self, job: Job, scenario: ScenarioConfig, folder: Path, logs: VirtualLogs) -> None:
        synthetic = scenario.synthetic
        assert synthetic is not None
        self._job, self._synthetic, self._logs = job, synthetic, logs
        self._step_time_s = scenario.virtual.step_time_s
        self._simulator_path = simulator_events(job, folder)
        self._result_path = folder / job.run / RESULT_FILE
        self._logs_of: dict[str, Path] = {}
        if synthetic.event_logs:
            for place in node_files(job, folder):
                place.run_folder.mkdir(parents=True)
                self._logs_of[place.site] = place.events
        self._topology = build_topology(scenario.topology, scenario.site_names)
        self._offsets_s = dict.fromkeys(scenario.site_names, 0.0)  # of the sites' wall clocks
        self._finished: set[str] = set()
        self._faults: dict[str, list[tuple[str, int]]] = {name: [] for name in scenario.site_names}
        self._run = SyntheticRun(
            self._topology,
            SyntheticModel.of(
                synthetic.num_parameters,
                keyframe_ratio=synthetic.keyframe_ratio,
                delta_ratio=synthetic.delta_ratio,
            ),
            SyntheticSchedule(
                synthetic.num_versions,
                synthetic.exchange_interval_steps,
                self._step_time_s,
                first_step=synthetic.first_step,
            ),
            settings=VirtualSettings(
                seed=job.seed,
                caps=upload_caps(scenario, self._topology),
                pairs=connected_pairs(scenario, self._topology),
                traffic_interval_s=MEASURE_INTERVAL_S if synthetic.event_logs else None,
            ),
            shapes=link_shapes(scenario, self._topology),
            faults=scenario.faults,
            keep_curves=True,
            on_event=self._note_event,
            on_fault=self._note_fault,
        )

    def run(self) -> None:
        """Run the job to its end, and write its result. Raises GroupError if a fault never happened."""
        begun_s = time.process_time()
        interval_s = self._synthetic.num_steps * self._step_time_s / _NUM_MEASUREMENTS
        self._run.network.clock.call_later(interval_s, self._measure, interval_s)
        self._run.run()
        network = self._run.network
        for link in network.links.values():
            self._write(network.clock.now_s, link.measure())
        write_whole(self._result_path, self._result(time.process_time() - begun_s).to_json().encode())

    # --- events --------------------------------------------------------------------------------------------------------

    def _write(self, time_s: float, event: Event) -> None:
        self._logs.write(self._simulator_path, time_s, event)

    def _note_event(self, time_s: float, site: str, event: Event) -> None:
        if isinstance(event, TrainingEnded):
            self._finished.add(site)
        if (path := self._logs_of.get(site)) is not None:
            self._logs.write(path, time_s + self._offsets_s[site], event)

    def _note_fault(self, time_s: float, fault: FaultConfig) -> None:
        for name in fault.sites:
            step = self._run.network.sites[name].ranks.num_steps
            self._faults[name].append((fault.kind, step))
            self._write(time_s, told(fault, name, step))
            if fault.offset_s is not None:
                self._offsets_s[name] = fault.offset_s

    def _measure(self, interval_s: float) -> None:
        """Log the progress for the live view, now and after every further interval."""
        run, clock = self._run, self._run.network.clock
        self._write(
            clock.now_s,
            SyntheticMeasured(
                step=min(self._synthetic.num_steps, round(clock.now_s / self._step_time_s)),
                num_steps=self._synthetic.num_steps,
                num_sites=len(self._topology.members),
                num_sites_up=sum(site.is_up for site in run.network.sites.values()),
                mean_staleness_steps=run.steps_behind.mean_steps,
                max_staleness_steps=max(run.steps_behind.seconds_at, default=0),
                known_ratio=run.spread.known_ratio,
                num_deliveries=run.num_deliveries,
                num_bytes_sent=sum(run.bytes_by_link().values()),
            ),
        )
        self._logs.flush()
        clock.call_later(interval_s, self._measure, interval_s)

    # --- result --------------------------------------------------------------------------------------------------------

    def _result(self, processor_s: float) -> SyntheticResult:
        run, members = self._run, self._topology.members
        carried = run.bytes_by_link()
        sent = dict.fromkeys(members, 0)
        for (sender, _), num_bytes in carried.items():
            sent[sender] += num_bytes
        spread, end_s = run.spread, run.network.clock.now_s
        return SyntheticResult(
            seed=self._job.seed,
            topology=Path(self._topology.source).name,
            diameter=diameter(self._topology),
            num_steps=self._synthetic.num_steps,
            exchange_interval_steps=self._synthetic.exchange_interval_steps,
            virtual_s=end_s,
            processor_s=processor_s,
            num_events=run.network.clock.num_events,
            num_deliveries=run.num_deliveries,
            num_due_deliveries=run.num_due_deliveries,
            num_resent_bytes=run.num_resent_bytes,
            is_complete=run.is_complete,
            sites=tuple(self._site(name, sent[name]) for name in members),
            edges=_edges(run, self._topology, carried),
            seconds_at_steps_behind=tuple(sorted(run.steps_behind.seconds_at.items())),
            steps_behind=[list(row) for row in sample_steps_behind(run.steps_behind, 0.0, end_s, _NUM_TIMES)],
            known=known_over_time(spread, end_s),
            known_ratio=spread.known_ratio,
            everyone_knows_everyone_s=spread.complete_s,
            by_hops=_by_hops(spread),
            arrivals_s=_arrivals(spread) if len(members) <= MAX_SITES_IN_DETAIL else (),
        )

    def _site(self, name: str, num_bytes_sent: int) -> SyntheticSite:
        site = self._run.network.sites[name]
        return SyntheticSite(
            name,
            min(site.ranks.num_steps, self._synthetic.num_steps),
            name in self._finished,
            site.num_starts,
            tuple(self._faults[name]),
            num_bytes_sent,
        )


def _edges(
    run: SyntheticRun, topology: Topology, num_bytes: Mapping[tuple[str, str], int]
) -> tuple[EdgeResult, ...]:
    """The results of all edges of the topology, including unused ones."""
    edges = []
    for student in topology.members:
        for teacher in topology.teachers_of(student):
            used = run.steps_behind.edges.get((teacher, student))
            edges.append(
                EdgeResult(
                    teacher,
                    student,
                    num_bytes.get((teacher, student), 0),  # there is no link between two sites behind NAT
                    used.num_versions if used else 0,
                    used.mean_steps if used else 0.0,
                    used.max_steps if used else 0,
                )
            )
    return tuple(edges)


def known_over_time(spread: SpreadTracker, end_s: float) -> Curve:
    """Rows of (seconds, fraction of sites that an origin has reached by then: mean, slowest and fastest origin)."""
    times_s = np.linspace(0.0, end_s, _NUM_TIMES + 1)
    arrivals_s = np.sort(spread.times_s, axis=0)[1:]  # without the origin itself, which comes first
    shares: npt.NDArray[np.float64] = np.stack(
        [np.searchsorted(column, times_s, side="right") for column in arrivals_s.T]
    ) / len(arrivals_s)
    rows = zip(times_s, shares.mean(axis=0), shares.min(axis=0), shares.max(axis=0), strict=True)
    return [[float(value) for value in row] for row in rows]


def _by_hops(spread: SpreadTracker) -> tuple[tuple[int, int, float, float, float], ...]:
    times_s, hops = spread.times_s, spread.hops
    is_known = np.isfinite(times_s) & ~np.eye(len(times_s), dtype=np.bool_)
    rows = []
    for num_hops in np.unique(hops[is_known]):
        came_s = times_s[is_known & (hops == num_hops)]
        rows.append(
            (int(num_hops), len(came_s), float(came_s.min()), float(came_s.mean()), float(came_s.max()))
        )
    return tuple(rows)


def _arrivals(spread: SpreadTracker) -> tuple[tuple[float | None, ...], ...]:
    return tuple(
        tuple(float(time_s) if np.isfinite(time_s) else None for time_s in row) for row in spread.times_s
    )
