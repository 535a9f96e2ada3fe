"""Private sites for tests: one with a loop of its own and no peers, and some with the reference loop in virtual time."""

from __future__ import annotations

import functools
import operator
import random
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.sites.private_sites import prepare
from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.privacy.accounting import noise_multiplier_for
from p2pcodistill.federated.privacy.config import PrivacyPlan, PrivacySpec
from p2pcodistill.federated.privacy.ledger import write_ledger
from p2pcodistill.federated.privacy.training import PrivateTraining
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.virtual.training_job import ReferenceStudent

PLAN = PrivacyPlan(
    epsilon=3.0, delta=1e-5, num_units=100, unit_column=None, clip_norm=2.0, batch_size=20, num_steps=20
)
NOISE_MULTIPLIER = 1.630859375
"""What the accountant finds for `PLAN`. Its search would take each worker ten seconds or more."""
TABLE = {
    "name": "table",
    "classes": ["well", "ill"],
    "features": ["fever", "ward"],
    "scales": {"fever": [38.0, 1.0]},
    "categories": {"ward": ["east", "west"]},
}
PRIVACY = {"epsilon": 3.0, "num_units": 100, "unit_column": "patient"}


def make_ledger(folder: Path, **changes: Any) -> PrivacySpec:
    spec = PrivacySpec(
        plan=PLAN.model_copy(update=changes), ledger=folder / "run.ledger", max_rows_at_once=256
    )
    accounted = operator.attrgetter("epsilon", "delta", "sampling_rate", "num_steps")
    is_usual = accounted(spec.plan) == accounted(PLAN)
    write_ledger(spec, NOISE_MULTIPLIER if is_usual else noise_multiplier_for(spec.plan))
    return spec


def join_alone(
    model: nn.Module, on_event: Callable[[Event], None] = lambda _: None, **options: Any
) -> Codistiller:
    return make_codistiller(
        model,
        CodistillationConfig(exchange_interval_steps=1000),
        exchange=MemoryBoard().exchange("north", {}, on_event=on_event),
        teachers=({},),
        site="north",
        **{"global_model": GlobalModelConfig()} | options,
    )


class Alone:
    """A launch of a private site without peers. By default, its `model` tells the signs of random rows apart."""

    def __init__(
        self,
        spec: PrivacySpec,
        model: nn.Module | None = None,
        losses: Callable[[Tensor], Tensor] | None = None,
        *,
        rows: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> None:
        torch.manual_seed(0)
        self.model = model or nn.Linear(4, 2)
        self.inputs_NF = torch.randn(100, 4)
        self.labels_N = (self.inputs_NF[:, 0] > 0).long()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.private = PrivateTraining(losses or self.losses, **(rows or {"num_rows": 100}))
        self.events: list[Event] = []
        options = {"privacy": spec, "private": self.private, "optimizer": self.optimizer} | options
        self.codistiller = join_alone(self.model, self.events.append, **options)

    def losses(self, rows_B: Tensor) -> Tensor:
        return functional.cross_entropy(
            self.model(self.inputs_NF[rows_B]), self.labels_N[rows_B], reduction="none"
        )

    def step(self) -> None:
        self.private.backward()
        self.optimizer.step()
        self.codistiller.step()

    def train(self) -> Alone:
        while self.private.has_steps_left:
            self.step()
        return self


def write_patients(path: Path, num_patients: int, *, seed: int, ill_share: float = 0.5) -> str:
    """A table with two visits of each patient, who has a fever if ill."""
    chance, lines = random.Random(seed), ["patient,fever,ward,text,label"]
    for patient in range(num_patients):
        is_ill = chance.random() < ill_share
        for visit in range(2):
            fever, ward = chance.gauss(37 + 2 * is_ill, 0.5), chance.choice(["east", "west"])
            note = f"{'hot' if is_ill else 'fine'} {seed} {patient} {'x' * visit}"
            lines.append(f"p{seed}x{patient},{fever:.3f},{ward},{note},{'ill' if is_ill else 'well'}")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines) + "\n")
    return str(path)


def site_table(
    folder: Path, name: str, *, seed: int, num_patients: int = 100, **tables: Any
) -> dict[str, Any]:
    """The file of a private site, whose data are written to `folder`; a table that is None is left out."""
    ill_share = 0.3 + 0.1 * (seed % 5)
    files = {
        "data": [write_patients(folder / f"{name}.csv", num_patients, seed=seed, ill_share=ill_share)],
        "held_out": [write_patients(folder / f"{name}-held-out.csv", num_patients // 2, seed=100 + seed)],
    }
    table = {"name": name, "global_model": {}, "privacy": PRIVACY, "training": {"num_steps": 20}} | tables
    table["task"] = files | tables.get("task", TABLE)
    return {key: value for key, value in table.items() if value is not None}


class Run:
    """Sites with these `tables` train with the reference loop, each in a folder of its name inside of `folder`."""

    def __init__(
        self, folder: Path, tables: Sequence[Mapping[str, Any]], faults: Sequence[Mapping[str, Any]] = ()
    ) -> None:
        configs = [parse_model(NodeConfig, dict(table), source="site.toml") for table in tables]
        self.specs = {config.name: prepare(config, folder / config.name) for config in configs}
        self.events: list[tuple[str, Event]] = []
        self.copies = Copies(
            build_topology("full", [*self.specs]),
            self._launch,
            codistillation=configs[0].codistillation,
            global_model=GlobalModelConfig(),
            faults=[FaultConfig(**fault) for fault in faults],
            on_event=lambda _time_s, name, event: self.events.append((name, event)),
            forget=self._forget,
        )
        self.copies.run()

    def _launch(self, name: str, join: Any) -> ReferenceStudent:
        spec = self.specs[name]
        joined = functools.partial(join, privacy=spec.privacy)
        return ReferenceStudent(spec, joined, clock=lambda: self.copies.now_s)

    def _forget(self, name: str) -> None:
        for path in sorted(self.specs[name].training_folder.rglob("*"), reverse=True):
            path.rmdir() if path.is_dir() else path.unlink()

    def of(self, kind: type[Any], site: str) -> list[Any]:
        return [event for name, event in self.events if name == site and isinstance(event, kind)]
