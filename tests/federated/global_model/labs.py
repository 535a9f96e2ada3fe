"""Labs that train a small network from scratch on endless data, with an outer optimizer, in virtual time."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from federated.global_model.hospitals import late_links
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.virtual.run import Shapes

NAMES = ("a", "b", "c")
BATCH_ROWS = 16
INTERVAL_STEPS = 10
STEP_S = 0.1
CHECKPOINT_STEPS = 25
NUM_STEPS = 200
BUDGET = NUM_STEPS * BATCH_ROWS * len(NAMES)


def make_model(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 8))


with torch.random.fork_rng():
    _TRUTH = make_model(seed=99).requires_grad_(False)


def draw(num_rows: int, generator: torch.Generator) -> tuple[Tensor, Tensor]:
    inputs_NF = 2 * torch.randn(num_rows, 16, generator=generator)
    return inputs_NF, (20 * _TRUTH(inputs_NF)).softmax(1)


@torch.no_grad()
def held_out_loss(model: nn.Module) -> float:
    """How far the model's predictions are from the truth, in nats."""
    inputs_NF, targets_NK = draw(2000, torch.Generator().manual_seed(1234))
    return float(functional.kl_div(model(inputs_NF).log_softmax(1), targets_NK, reduction="batchmean"))


class Lab:
    """One launch of a site's loop. `disk` has its last training checkpoint."""

    def __init__(
        self, index: int, join: Any, disk: dict[str, Any], *, batch_rows: int, num_steps: int
    ) -> None:
        self.model, self._disk, self._batch_rows = make_model(), disk, batch_rows
        self.optimizer = torch.optim.Adam(self.model.parameters(), fused=True)
        self.codistiller = join(self.model, optimizer=self.optimizer, weight=1, num_steps=num_steps)
        self._generator = torch.Generator().manual_seed(index)
        self.progresses: list[float] = []
        """The progress that each update of this launch went by."""
        if saved := copy.deepcopy(disk):
            self.model.load_state_dict(saved["model"])
            self.optimizer.load_state_dict(saved["optimizer"])
            self.codistiller.load_state_dict(saved["codistiller"])
            self._generator.set_state(saved["generator"])

    def update(self) -> bool:
        codistiller = self.codistiller
        codistiller.skip_published_steps()
        if (progress := codistiller.progress) < 1:
            self.progresses.append(progress)
            self.optimizer.param_groups[0]["lr"] = 3e-3 * min(1.0, 2 * (1 - progress))
            inputs_BF, targets_BK = draw(self._batch_rows, self._generator)
            self.optimizer.zero_grad()
            functional.cross_entropy(self.model(inputs_BF), targets_BK).backward()
            self.optimizer.step()
            codistiller.step(num_tokens=self._batch_rows)
            if codistiller.num_steps % CHECKPOINT_STEPS == 0 or codistiller.stop_requested:
                self._save()
        if codistiller.stop_requested:
            return False
        if codistiller.progress < 1:
            return True
        codistiller.finish()
        return False

    def _save(self) -> None:
        parts = {"model": self.model, "optimizer": self.optimizer, "codistiller": self.codistiller}
        self._disk.update(copy.deepcopy({name: part.state_dict() for name, part in parts.items()}))
        self._disk["generator"] = self._generator.get_state()


@dataclass
class Run:
    launches: dict[str, list[Lab]] = field(default_factory=dict)
    events: list[tuple[float, str, Event]] = field(default_factory=list)
    duration_s: float = 0.0
    copies: Copies = field(init=False)

    def of[E: Event](self, kind: type[E], site: str) -> list[E]:
        return [event for _, event in self.timed(kind, site)]

    def timed[E: Event](self, kind: type[E], site: str) -> list[tuple[float, E]]:
        return [
            (at_s, event) for at_s, name, event in self.events if name == site and isinstance(event, kind)
        ]

    def num_updates(self, site: str) -> int:
        return sum(len(lab.progresses) for lab in self.launches[site])

    def loss(self, site: str = "a") -> float:
        return held_out_loss(self.launches[site][-1].model)

    def differ(self, names: Sequence[str] | None = None) -> list[str]:
        """The sites whose models are not the first site's, to the bit."""
        names = names or sorted(self.launches)
        weights = [
            nn.utils.parameters_to_vector(self.launches[name][-1].model.parameters()) for name in names
        ]
        return [name for name, own in zip(names, weights, strict=True) if not torch.equal(own, weights[0])]


def train(
    *,
    names: Sequence[str] = NAMES,
    topology: str = "full",
    late_steps: float = 0,
    shapes: Shapes | None = None,
    step_time_s: Mapping[str, float] | None = None,
    batch_rows: Mapping[str, int] | None = None,
    faults: Sequence[Mapping[str, Any]] = (),
    interval_steps: int = INTERVAL_STEPS,
    num_steps: int = NUM_STEPS,
    on_failure: Callable[[str, Exception], None] | None = None,
    **table: Any,
) -> Run:
    run, disks = Run(), {name: dict[str, Any]() for name in names}

    def make_lab(name: str, join: Any) -> Lab:
        num_rows = (batch_rows or {}).get(name, BATCH_ROWS)
        lab = Lab(names.index(name), join, disks[name], batch_rows=num_rows, num_steps=num_steps)
        run.launches.setdefault(name, []).append(lab)
        return lab

    run.copies = copies = Copies(
        build_topology(topology, names),
        make_lab,
        codistillation=CodistillationConfig(exchange_interval_steps=interval_steps),
        global_model=GlobalModelConfig(**{"outer_optimizer": "orthogonal"} | table),
        step_time_s=dict.fromkeys(names, STEP_S) | {**(step_time_s or {})},
        shapes=shapes or (late_links(names, STEP_S * late_steps) if topology == "full" else None),
        faults=[FaultConfig(**fault) for fault in faults],
        on_event=lambda time_s, name, event: run.events.append((time_s, name, event)),
        on_failure=on_failure,
        forget=lambda name: disks[name].clear(),
    )
    copies.run()
    run.duration_s = copies.now_s
    return run
