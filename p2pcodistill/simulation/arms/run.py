"""Runs arms whose kind has its own module, and provides what these modules need.

Such a module has a function `run(arm)`. It creates learners, trains them, lets them exchange weights or gradients, and
counts the bytes that this would take. It leaves event logs and final models in the run folder.
"""

from __future__ import annotations

import importlib
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.simulation.arms.kinds import POOLED_SITE
from p2pcodistill.simulation.arms.learner import ArmLearner, Tell
from p2pcodistill.simulation.arms.network import Network
from p2pcodistill.simulation.data import task_of_site
from p2pcodistill.simulation.files import NodeFiles
from p2pcodistill.simulation.jobs import Job, seeded_training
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
        self._folder, self._places, self._logs = folder, places, logs

    @cached_property
    def topology(self) -> Topology:
        """The topology of the arm's sites, for kinds that have one."""
        return build_topology(self.scenario.topology, self.sites)

    @cached_property
    def network(self) -> Network:
        """The links of the arm's topology, or of the scenario's if the arm has none."""
        return Network(self.scenario, self.topology if self.config.has_graph else self.scenario.links_graph())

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
