"""Runs arms whose kind has its own module, and provides what these modules need.

Such a module has a function `run(arm)`. It creates learners, trains them, lets them exchange weights or gradients, and
counts the bytes that this would take. It leaves event logs and final models in the run folder.
"""

from __future__ import annotations

import importlib
import math
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import networkx as nx

from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.core.transport.shaper import BYTES_PER_MBIT
from p2pcodistill.simulation.arms.kinds import POOLED_SITE
from p2pcodistill.simulation.arms.learner import ArmLearner, Tell
from p2pcodistill.simulation.data import task_of_site
from p2pcodistill.simulation.files import NodeFiles
from p2pcodistill.simulation.jobs import Job, seeded_training
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.processes.links import connected_pairs, shapes_by_ends
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual.logs import VirtualLogs
from p2pcodistill.simulation.virtual.specs import spec_of_node
from p2pcodistill.simulation.virtual.step_time import StepTimes


class ArmRun:
    """One arm under one seed. `places` has the files of the sites that have a log."""

    def __init__(
        self,
        job: Job,
        scenario: ScenarioConfig,
        folder: Path,
        places: Mapping[str, NodeFiles],
        logs: VirtualLogs,
    ) -> None:
        self.config = job.arm
        self.scenario = scenario.of_arm(job.arm)
        self.sites = scenario.sites_of(job.arm)
        self.training: TrainingConfig = seeded_training(self.scenario.training, job.arm, job.seed)
        self.step_times = StepTimes(self.scenario.virtual, seed=job.seed)
        self._cap_mbit = self.scenario.upload_caps_mbit()
        self._folder, self._places, self._logs = folder, places, logs

    @cached_property
    def topology(self) -> Topology:
        """The topology of the arm's sites, for kinds that have one."""
        return build_topology(self.scenario.topology, self.sites)

    @cached_property
    def _links_topology(self) -> Topology:
        """The topology whose edges are the links that there are."""
        has_own = "topology" in self.config.of_kind.keys
        return build_topology(self.scenario.topology, self.sites if has_own else self.scenario.site_names)

    @cached_property
    def _shape(self) -> Callable[[str, str], LinkShape]:
        return shapes_by_ends(self.scenario, self._links_topology)

    def transfer_s(self, sender: str, receiver: str, num_bytes: int) -> float:
        """Seconds until `num_bytes` from one site are at another: the link's delay, then its bandwidth or upload cap."""
        shape = self._shape(sender, receiver)
        rates_mbit = (shape.bandwidth_mbit, self._cap_mbit(sender, receiver))
        slowest_mbit = min((rate for rate in rates_mbit if rate is not None), default=math.inf)
        return shape.delay_s + num_bytes / (BYTES_PER_MBIT * slowest_mbit)

    def all_reduce_s(self, total_bytes: int) -> float:
        """Seconds that a ring all-reduce takes between all sites: 2 (n - 1) rounds, each as long as its slowest part. Sites
        that are no neighbours use the quickest path between them."""
        if len(self.sites) == 1:
            return 0.0
        part_bytes = total_bytes // len(self.sites)
        graph: nx.DiGraph[str] = nx.DiGraph()
        for a, b in connected_pairs(self.scenario, self._links_topology):
            graph.add_edge(a, b, seconds=self.transfer_s(a, b, part_bytes))
            graph.add_edge(b, a, seconds=self.transfer_s(b, a, part_bytes))
        ring = zip(self.sites, [*self.sites[1:], self.sites[0]], strict=True)
        round_s = max(
            graph.edges[a, b]["seconds"]
            if graph.has_edge(a, b)
            else nx.dijkstra_path_length(graph, a, b, "seconds")
            for a, b in ring
        )
        return 2 * (len(self.sites) - 1) * round_s

    @property
    def interval_steps(self) -> int:
        """The interval at which sites average their weights."""
        return self.config.interval_steps or self.scenario.codistillation.exchange_interval_steps

    def exchange_is_due(self, num_steps: int) -> bool:
        """Whether sites average their weights after `num_steps`: at every multiple of the interval, and like codistilled
        sites also at the end of burn-in: after a long first interval, an average is much worse than what it is made of.
        """
        burn_in_steps = self.scenario.codistillation.burn_in_of(self.scenario.training.num_steps)
        return num_steps % self.interval_steps == 0 or num_steps == burn_in_steps

    @property
    def folder(self) -> Path:
        """The run folder of the site, in arms with one site for all data."""
        return self._places[POOLED_SITE].run_folder

    def tell(self, site: str = POOLED_SITE) -> Tell:
        """A function that writes events to the log of `site`."""
        path = self._places[site].events
        return lambda time_s, event: self._logs.write(path, time_s, event)

    def learner(
        self,
        site: str,
        *,
        name: str | None = None,
        is_result: bool = False,
        tell: Tell | None = None,
        num_workers: int = 1,
        share: tuple[int, int] = (0, 1),
        teachers: Sequence[str] = (),
        codistillation: CodistillationConfig | None = None,
        now_s: float = 0.0,
        **training: Any,
    ) -> ArmLearner:
        """A learner that trains on the data of `site` (see `ScenarioConfig.shards_of`).

        If a site has several learners, each has its own `name` and a `share` of the site's data, in the site's order. In
        arms with one site for all, the model that `is_result` is saved as the arm's. Events go to `tell`, by default to the
        site's log if it has one. `training` overrides keys of `[training]`. For the other arguments, see `ArmLearner`.
        """
        name = name or site
        place = self._places.get(site) or self._places[POOLED_SITE]
        spec = spec_of_node(place)
        has_place = is_result or place.site == site
        folder = place.run_folder if has_place else place.run_folder / "workers" / name
        (folder / "training").mkdir(parents=True, exist_ok=True)
        shards = self.scenario.shards_of(self.config, site)
        task = task_of_site(self.scenario, shards, self._folder, Path("..", ".."))
        # These arms cannot be resumed, so one checkpoint at the end is enough.
        training = {"checkpoint_interval_steps": self.training.num_steps} | training
        starts_alike = task.starts_alike and self.config.initialisation != "different"
        seeded = self.training.of_site(site if share[1] > 1 else name, starts_alike=starts_alike)
        spec = spec.model_copy(
            update={
                "site": name,
                "training_folder": folder / "training",
                "model_path": folder / "model.safetensors",
                "task": task.located_in(place.node_file.parent),
                "training": seeded.model_copy(update=training),
                "codistillation": codistillation or spec.codistillation,
            }
        )
        tell = tell or (self.tell(site) if site in self._places else lambda _time_s, _event: None)
        return ArmLearner(
            name,
            spec,
            tell,
            self.step_times,
            num_workers=num_workers,
            share=share,
            teachers=teachers,
            now_s=now_s,
        )


def make_workers(arm: ArmRun, *, first_reports: bool) -> list[ArmLearner]:
    """One worker for each site, or `num_workers` of them, assigned to the sites in turn.

    Workers at the same site share its data. With `first_reports`, the first worker writes the arm's log and model.
    """
    num_workers = arm.config.num_workers or len(arm.sites)
    workers = []
    for index in range(num_workers):
        turn, place = divmod(index, len(arm.sites))
        site = arm.sites[place]
        num_at_site = len(range(place, num_workers, len(arm.sites)))
        workers.append(
            arm.learner(
                site,
                name=f"{site}+{turn}" if turn else site,
                is_result=index == 0 and first_reports,
                tell=arm.tell() if index == 0 and first_reports else None,
                num_workers=num_workers,
                share=(turn, num_at_site),
            )
        )
    return workers


def run_arm(arm: ArmRun) -> None:
    """Run an arm whose kind has a module."""
    name = arm.config.of_kind.module
    assert name is not None, "other kinds run as nodes or copies"
    importlib.import_module(f"p2pcodistill.simulation.arms.{name}").run(arm)
