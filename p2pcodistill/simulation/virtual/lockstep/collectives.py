"""In the simulator: answers the requests of all sites that have reached a collective, and charges its time and bytes."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, cast

import numpy as np
import torch

from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.core.words import named
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.arms.mixing import mean, mixing_rows
from p2pcodistill.simulation.arms.network import Network
from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual.lockstep.messages import LocalPlan, Mix, Start
from p2pcodistill.simulation.virtual.lockstep.site import LockstepSite

_REPLICAS_DIFFER = (
    "the sites of synchronous SGD have made different updates, so they no longer have the same model: give them the same "
    "learning rate schedule and the same number of backward passes for each update, and load no weights after join"
)


class Collectives:
    """The collectives of one job of `arm`. `topology` has its links, and for gossip averaging its W."""

    def __init__(self, arm: ArmConfig, scenario: ScenarioConfig, topology: Topology) -> None:
        self._arm, self._topology, self._network = arm, topology, Network(scenario, topology)
        self._weights: dict[str, float] = {}
        self._num_rounds = 0
        self._has_warned = False

    def run(self, sites: Sequence[LockstepSite]) -> None:
        """Answer the `request` of each site that has not dropped out. Raises ConfigError if they do not fit together."""
        requests = {site.name: site.request for site in sites}
        match sites[0].request:
            case Start():
                replies = self._start(cast("dict[str, Start]", requests))
            case LocalPlan():
                replies = self._plan(sites, cast("dict[str, LocalPlan]", requests))
            case _:
                replies = self._mix(sites, cast("dict[str, Mix]", requests))
        for site, reply in zip(sites, replies, strict=True):
            site.answer(reply)

    def _require_equal(self, values: dict[str, Any], advice: str) -> None:
        first, value = next(iter(values.items()))
        for name in (name for name, each in values.items() if each != value):
            raise ConfigError(f"the arm {self._arm.name!r}: {named(first)} and {named(name)} {advice}")

    def _start(self, starts: dict[str, Start]) -> list[Callable[[], Any]]:
        """The common start costs nothing, since real sites would get it from a common seed."""
        self._require_equal(
            {name: each.layout for name, each in starts.items()},
            "differ in their models' tensors, frozen weights, classes or features, so these have no mean: build the same "
            "model at all sites, or pass the tensors that differ as local=",
        )
        values = next(iter(starts.values())).values
        return [lambda: values] * len(starts)

    def _plan(self, sites: Sequence[LockstepSite], plans: dict[str, LocalPlan]) -> list[Callable[[], Any]]:
        self._require_equal(
            {name: each.loaded for name, each in plans.items()},
            "have loaded different weights after join, and all sites have to start alike: load them before join",
        )
        if self._arm.kind == "fedavg":
            given = {site.name: site.num_rows for site in sites} | {
                name: each.weight for name, each in plans.items() if each.weight is not None
            }
            self._require_equal(
                {name: each is None for name, each in given.items()},
                "differ in whether they pass weight= to join: pass it at all sites, or at none",
            )
            self._weights = {name: each for name, each in given.items() if each is not None}
            for name in (name for name, each in self._weights.items() if not 0 < each < math.inf):
                raise ConfigError(
                    f"{named(name)} has passed weight={self._weights[name]:g} to join: pass its number of training examples"
                )
        shortest = min((each.length_steps for each in plans.values() if each.length_steps), default=None)
        return [lambda: shortest] * len(plans)

    def _mix(self, sites: Sequence[LockstepSite], rows: dict[str, Mix]) -> list[Callable[[], Any]]:
        self._require_equal(
            {name: (len(each.vector), each.dtype) for name, each in rows.items()},
            "no longer train the same tensors: add, freeze and unfreeze layers at the same step at all sites",
        )
        self._num_rounds += 1
        if self._arm.kind == "gossip-averaging":
            return self._gossip(sites, rows)
        if not self._has_warned and len({each.checksum for each in rows.values()}) > 1:
            self._has_warned = True
            sites[0].report(WorkerWarned(_REPLICAS_DIFFER))
        self._network.all_reduce(sites, rows[sites[0].name].num_bytes)
        mixed = _mean_of([*rows.values()], [self._weights.get(name, 1.0) for name in rows])
        return [lambda: mixed] * len(rows)

    def _gossip(self, sites: Sequence[LockstepSite], rows: dict[str, Mix]) -> list[Callable[[], Any]]:
        """Each reply only keeps the rows of X that it needs, so X is freed as the sites continue."""
        matrix = mixing_rows(self._topology, self._num_rounds - 1, as_in_file=True)
        tables = {
            name: {source: weight for source, weight in matrix[name].items() if source in rows}
            for name in rows
        }
        tables |= {name: {name: 1.0} for name, table in tables.items() if sum(table.values()) <= 0}
        sizes_bytes = {name: each.num_bytes for name, each in rows.items()}
        self._network.gossip({site.name: site for site in sites}, sizes_bytes, tables)
        return [
            functools.partial(_mean_of, [rows[source] for source in table], [*table.values()])
            for table in tables.values()
        ]


def _mean_of(rows: Sequence[Mix], weights: Sequence[float]) -> bytes:
    """Accumulates in float64, so that float32 values which are equal at all sites, such as frozen weights, stay exact."""
    dtype = rows[0].dtype
    wide = ([torch.from_numpy(np.frombuffer(each.vector, dtype).astype(np.float64))] for each in rows)
    return mean(wide, weights)[0].to(getattr(torch, dtype)).numpy().tobytes()
