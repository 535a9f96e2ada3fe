"""Unequal sites that keep training checkpoints, and to which things happen, in virtual time.

They fit a linear regression. Their rows lie in different regions, so their contributions cancel, and the loss shows at once
if one is missing or counts twice.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from federated.global_model.audit import SPARSE
from federated.global_model.hospitals import late_links
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import UserError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.events import GlobalModelFinished, GlobalModelJoined
from p2pcodistill.federated.global_model.status import GlobalModelState, shortfalls_of
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.virtual.disk import empty_store

NUM_STEPS = 80
INTERVAL_STEPS = 8
STEP_S = 0.25
WAIT_S = 10.0
SLOPES_F = torch.tensor([3.0, -2.0, 1.0, 0.5])
SIZES = {"a": 400, "b": 200, "c": 800, "d": 100}


def draw(seed: int, num_rows: int, offset: float = 0.5) -> tuple[Tensor, Tensor]:
    """Rows on which the true model has a loss of 1."""
    generator = torch.Generator().manual_seed(seed)
    inputs_NF = torch.randn(num_rows, 4, generator=generator) + offset * torch.randn(4, generator=generator)
    return inputs_NF, inputs_NF @ SLOPES_F + torch.randn(num_rows, generator=generator)


@torch.no_grad()
def loss_of(model: nn.Module) -> float:
    inputs_NF, targets_N = draw(999, 2000, offset=0.0)
    return float(functional.mse_loss(model(inputs_NF)[:, 0], targets_N))


class Student:
    def __init__(self, name: str, join: Any, consortium: Consortium) -> None:
        self._name, self._consortium = name, consortium
        self._inputs_NF, self._targets_N = draw(ord(name), consortium.sizes[name])
        self._targets_N = self._targets_N + consortium.label_offsets.get(name, 0.0)
        torch.manual_seed(consortium.seeds.get(name, 0))
        self.model = consortium.make_model()
        self._optimizer = torch.optim.Adam(self.model.parameters(), fused=True)
        self.codistiller = join(
            self.model,
            outputs="numbers",
            optimizer=self._optimizer,
            weight=len(self._targets_N),
            num_steps=NUM_STEPS,
        )
        if (saved := copy.deepcopy(consortium.checkpoints.get(name))) is not None:
            for part, state in zip(self._parts(), saved, strict=True):
                part.load_state_dict(state)
        self.num_updates = 0

    def _parts(self) -> tuple[Any, ...]:
        return self.model, self._optimizer, self.codistiller

    def update(self) -> bool:
        codistiller = self.codistiller
        step = codistiller.skip_published_steps()
        if codistiller.progress < 1 and not codistiller.stop_requested:
            generator = torch.Generator().manual_seed(1000 * ord(self._name) + step)
            rows_B = torch.randint(len(self._targets_N), (32,), generator=generator)
            inputs_BF, targets_B1 = self._inputs_NF[rows_B], self._targets_N[rows_B, None]
            outputs_B1 = self.model(inputs_BF)
            self._optimizer.zero_grad()
            (functional.mse_loss(outputs_B1, targets_B1) + codistiller.loss(outputs_B1, inputs_BF)).backward()
            self._optimizer.param_groups[0]["lr"] = 0.25 * (1 - codistiller.progress)
            self._optimizer.step()
            self._consortium.after_step(self._name, self)
            codistiller.step(num_tokens=self._consortium.step_tokens)
            self.num_updates += 1
            if codistiller.num_steps % 20 == 0 or codistiller.stop_requested:
                self._consortium.checkpoints[self._name] = copy.deepcopy(
                    [each.state_dict() for each in self._parts()]
                )
        if codistiller.stop_requested:
            return False
        if codistiller.progress < 1:
            return True
        codistiller.finish()
        return False


@dataclass(frozen=True)
class Outcome:
    """What a site's last start has left: whether its node would end with status 0, its model, and what it has said."""

    is_well: bool
    said: str
    finished: GlobalModelFinished | None = None
    loss: float = float("nan")


class Consortium:
    interval_steps = INTERVAL_STEPS
    step_tokens: int | None = None
    folder: Path | None = None
    """If set, it has each site's checkpoints of the global model."""

    def __init__(
        self, sizes: Mapping[str, int] = SIZES, topology: str = "full", late_s: float = 0.0, **table: Any
    ) -> None:
        self.sizes = dict(sizes)
        self.seeds: dict[str, int] = {}
        self.label_offsets: dict[str, float] = {}
        self.after_step: Callable[[str, Student], None] = lambda _name, _student: None
        self.checkpoints: dict[str, Any] = {}
        self.outcomes: dict[str, Outcome] = {}
        self.launched: list[tuple[str, Student]] = []
        self.events: list[tuple[str, Event]] = []
        self.copies = Copies(
            build_topology(topology, [*sizes]),
            self._launch,
            codistillation=CodistillationConfig(exchange_interval_steps=self.interval_steps),
            global_model=GlobalModelConfig(**{"wait_s": WAIT_S} | table),
            step_time_s={name: STEP_S * (1 + 0.2 * index) for index, name in enumerate(sizes)},
            shapes=late_links([*sizes], late_s) if late_s else None,
            on_event=lambda _time_s, name, event: self._hear(name, event),
            forget=lambda name: self.checkpoints.pop(name, None),
            on_failure=self._fail,
        )
        self.nodes = self.copies.network.sites

    def make_model(self) -> nn.Module:
        return nn.Linear(4, 1)

    def configure(self, names: str, **table: Any) -> None:
        """Kill these sites, and change their files."""
        self.kill(names)
        for ranks in map(self.copies._ranks.get, names):
            ranks._global_model = ranks._global_model.model_copy(update=table)

    def _launch(self, name: str, join: Any) -> Student:
        self.outcomes.pop(name, None)
        if self.folder is not None:
            join = functools.partial(join, checkpoint_folder=self.folder / name)
        self.launched.append((name, Student(name, join, self)))
        return self.launched[-1][1]

    def _hear(self, name: str, event: Event) -> None:
        self.events.append((name, event))
        if isinstance(event, GlobalModelFinished):
            found = shortfalls_of(GlobalModelState(GlobalModelJoined([], 1.0, False), finished=event), name)
            is_well, said = not any(is_fault for _, is_fault in found), " ".join(text for text, _ in found)
            self.outcomes[name] = Outcome(is_well, said, event, loss_of(dict(self.launched)[name].model))

    def _fail(self, name: str, error: UserError) -> None:
        self.outcomes[name] = Outcome(False, str(error))

    def of(self, kind: type[Event], site: str) -> list[Any]:
        return [event for name, event in self.events if name == site and isinstance(event, kind)]

    def num_updates(self, site: str) -> int:
        return sum(student.num_updates for name, student in self.launched if name == site)

    def start(self, names: str) -> None:
        """Run the command at these sites, again if it has ended there."""
        for name in names:
            if name in self.outcomes:
                self.nodes[name].kill()
            self.nodes[name].start()

    def kill(self, names: str) -> None:
        for name in names:
            self.nodes[name].kill()

    def wipe(self, name: str) -> None:
        self.nodes[name].kill()
        self.nodes[name].forget()
        self.outcomes.pop(name, None)

    def cut(self, names: str) -> None:
        self.copies.network.apply(FaultConfig(kind="partition", sites=tuple(names), at_s=0.0))

    def heal(self, names: str) -> None:
        self.copies.network.apply(FaultConfig(kind="heal", sites=tuple(names), at_s=0.0))

    def wait(self, duration_s: float) -> None:
        self.copies.network.clock.run(self.copies.now_s + duration_s)

    def wait_for(self, kind: type[Event], site: str) -> None:
        num_before = len(self.of(kind, site))
        self.copies.network.clock.run(
            self.copies.now_s + 30, is_over=lambda: len(self.of(kind, site)) > num_before
        )
        assert len(self.of(kind, site)) > num_before

    def settle(self) -> None:
        """Until all nodes that run have ended their training."""

        def is_over() -> bool:
            return all(name in self.outcomes for name, node in self.nodes.items() if node.is_up)

        self.wait(1.0)
        self.copies.network.clock.run(self.copies.now_s + 1000, is_over=is_over)
        assert is_over(), "a site never ends"
        self.wait(1.0)

    def run(self, names: str) -> Consortium:
        self.start(names)
        self.settle()
        return self

    def agreed(self, names: str) -> Outcome:
        """The outcome of the first of these sites, which all have to end well, and with one model."""
        assert [self.outcomes[name].said for name in names if not self.outcomes[name].is_well] == []
        assert len({self.outcomes[name].finished.digest for name in names}) == 1
        return self.outcomes[names[0]]


class _WithBuffers(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 1)
        self.register_buffer("mean", torch.zeros(4))
        self.register_buffer("count", torch.tensor(0))

    def forward(self, inputs_BF: Tensor) -> Tensor:
        if torch.is_grad_enabled():
            self.mean.lerp_(inputs_BF.mean(0), 0.1)
            self.count += 1
        return super().forward(inputs_BF)


class SparseConsortium(Consortium):
    """Its run has 27 intervals of about a second, so logs are pruned."""

    interval_steps = 3
    step_tokens = 1

    def __init__(self, names: str = "abc", **options: Any) -> None:
        table = SPARSE | {"outer_optimizer": "nesterov", "outer_rate": 0.5, "wait_s": 2.0}
        super().__init__({name: SIZES[name] for name in names}, **table | options)

    def make_model(self) -> nn.Module:
        return _WithBuffers()


def back_up(consortium: Consortium, site: str) -> Callable[[], None]:
    """Copy the disk of `site`. Returns the call that kills the site, and restores that copy."""
    node, checkpoint = consortium.nodes[site], copy.deepcopy(consortium.checkpoints.get(site))
    store = empty_store(site)
    store.record.save_incarnation(node.store.incarnation)
    for origin, schema_hash in node.store.record.pinned_schemas.items():
        store.record.pin_schema(origin, schema_hash)
    for stored in (stored for origin in node.store.origins for stored in node.store.frames(origin)):
        store.adopt(stored.signed, b"".join(stored.chunks))

    def restore() -> None:
        node.kill()
        node.store, consortium.checkpoints[site] = store, checkpoint

    return restore
