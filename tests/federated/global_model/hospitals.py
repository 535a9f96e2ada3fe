"""Small sites with skewed labels and unequal sizes, which train a global model with a loop of their own in virtual time."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.virtual.run import Shapes

NUM_CLASSES = 8
NUM_STEPS = 60
INTERVAL_STEPS = 10
NAMES = ("a", "b", "c", "d")
_CENTRES_KF = torch.randn(NUM_CLASSES, 12, generator=torch.Generator().manual_seed(0))


def draw(classes: Sequence[int], num_rows: int, seed: int) -> tuple[Tensor, Tensor]:
    labels_N = torch.tensor(classes).repeat(num_rows)[:num_rows]
    noise_NF = torch.randn(num_rows, _CENTRES_KF.shape[1], generator=torch.Generator().manual_seed(seed))
    return _CENTRES_KF[labels_N] + 0.8 * noise_NF, labels_N


def make_model(seed: int = 0, *, has_norm: bool = False) -> nn.Module:
    torch.manual_seed(seed)
    norm = nn.BatchNorm1d(96) if has_norm else nn.Identity()
    return nn.Sequential(nn.Linear(_CENTRES_KF.shape[1], 96), norm, nn.ReLU(), nn.Linear(96, NUM_CLASSES))


@torch.no_grad()
def accuracy(model: nn.Module) -> float:
    inputs_NF, labels_N = draw(range(NUM_CLASSES), 800, seed=99)
    return float((model.eval()(inputs_NF).argmax(1) == labels_N).float().mean())


@dataclass
class Site:
    """How a site differs from the usual one."""

    classes: Sequence[int] | None = None
    """By default, two of the eight."""
    learning_rate: float = 0.01
    num_steps: int = NUM_STEPS
    planned_steps: int | None = None
    """What it tells `join`, if not its `num_steps`."""
    num_rows: int | None = None
    seed: int = 0
    has_norm: bool = False
    dtype: torch.dtype = torch.float32
    relabel: Callable[[Tensor], Tensor] = lambda labels: labels
    before_step: Callable[[Student], None] = lambda _student: None


class Student:
    def __init__(self, index: int, site: Site, join: Any) -> None:
        classes = site.classes or [2 * index % NUM_CLASSES, (2 * index + 1) % NUM_CLASSES]
        self.site, self.model = site, make_model(site.seed, has_norm=site.has_norm).to(site.dtype)
        self.inputs_NF, labels_N = draw(classes, site.num_rows or 100 * (1 + index % 4), seed=index)
        self.labels_N, self.validation = site.relabel(labels_N), draw(classes, 100, seed=50 + index)
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=site.learning_rate, fused=True)
        self.codistiller = join(
            self.model,
            optimizer=self.optimizer,
            weight=len(labels_N),
            class_counts=self.labels_N.bincount(minlength=NUM_CLASSES),
            num_steps=site.planned_steps or site.num_steps,
        )
        self.generator = torch.Generator().manual_seed(index)
        self.num_updates = 0

    def update(self) -> bool:
        if self.codistiller.skip_published_steps() < self.site.num_steps:
            self.site.before_step(self)
            rows_B = torch.randint(len(self.labels_N), (16,), generator=self.generator)
            inputs_BF, labels_B = self.inputs_NF[rows_B].to(self.site.dtype), self.labels_N[rows_B]
            logits_BK = self.model(inputs_BF)
            loss = functional.cross_entropy(self.codistiller.correct(logits_BK), labels_B)
            self.optimizer.zero_grad()
            (loss + self.codistiller.loss(logits_BK, inputs_BF, labels_B)).backward()
            self.optimizer.step()
            self.codistiller.step()
            self.num_updates += 1
        if self.codistiller.stop_requested:
            return False
        if self.codistiller.num_steps < self.site.num_steps:
            return True
        self.codistiller.finish(self.evaluate)
        return False

    @torch.no_grad()
    def evaluate(self) -> float:
        inputs_NF, labels_N = self.validation
        logits_NK = self.model.eval()(inputs_NF.to(self.site.dtype))
        return float(
            functional.cross_entropy(self.codistiller.correct(logits_NK), self.site.relabel(labels_N))
        )


@dataclass
class Run:
    copies: Copies
    launched: list[tuple[str, Student]] = field(default_factory=list)
    events: list[tuple[float, str, Event]] = field(default_factory=list)

    @property
    def students(self) -> dict[str, Student]:
        return dict(self.launched)

    def of[E: Event](self, kind: type[E], site: str) -> list[E]:
        return [event for _, name, event in self.events if name == site and isinstance(event, kind)]

    def differ(self, names: Sequence[str] | None = None) -> list[str]:
        """Those whose models are not that of the first, to the bit."""
        states = {name: self.students[name].model.state_dict() for name in names or self.students}
        first = next(iter(states.values()))
        return [
            name
            for name, state in states.items()
            if not all(torch.equal(state[key], first[key]) for key in first)
        ]


def late_links(names: Sequence[str], late_s: float) -> Shapes:
    """Links between all sites, on which the announcement of a frame, the request and its chunks take `late_s` together."""
    shape = LinkShape(latency_ms=1000 * late_s / 3)
    return dict.fromkeys(itertools.combinations(names, 2), (shape, shape))


def prepare(
    topology: str = "full",
    *,
    names: Sequence[str] = NAMES,
    sites: Mapping[str, Site] | None = None,
    faults: Sequence[Mapping[str, Any]] = (),
    step_time_s: float | Mapping[str, float] = 0.1,
    interval_steps: int = INTERVAL_STEPS,
    late_steps: float = 0,
    **table: Any,
) -> Run:
    def make_student(name: str, join: Any) -> Student:
        run.launched.append((name, Student(names.index(name), (sites or {}).get(name, Site()), join)))
        return run.launched[-1][1]

    copies = Copies(
        build_topology(topology, names),
        make_student,
        codistillation=CodistillationConfig(exchange_interval_steps=interval_steps),
        global_model=GlobalModelConfig(**{"wait_s": 30.0} | table),
        step_time_s=step_time_s,
        shapes=late_links(names, 0.1 * late_steps) if late_steps else None,
        faults=[FaultConfig(**fault) for fault in faults],
        on_event=lambda time_s, name, event: run.events.append((time_s, name, event)),
    )
    run = Run(copies)
    return run


def train(*arguments: Any, **options: Any) -> Run:
    run = prepare(*arguments, **options)
    run.copies.run()
    return run
