"""Two sites in virtual time whose model has a mark for each, which only that site's updates raise. Site b has a habit."""

import copy
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import nn

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.simulation.copies import Copies

NAMES, NUM_STEPS, INTERVAL = ("a", "b"), 65, 10
UNIT = 2**-7
"""What an update adds to the site's mark."""
type Habit = Callable[[Site, int], object]


def load(module: nn.Module, state: dict[str, torch.Tensor], prefix: str = "") -> None:
    module.load_state_dict({name: state[prefix + name] for name in module.state_dict()})


def overwrite(module: nn.Module, state: dict[str, torch.Tensor], prefix: str = "") -> None:
    for name, weight in module.named_parameters():
        weight.data.copy_(state[prefix + name])


def goes_back(how: Callable[..., None], at: int, to: int = 12, layer: str = "") -> Habit:
    def habit(site: Site, step: int) -> None:
        if step == at:
            how(site.model.get_submodule(layer), site.states[to], layer and f"{layer}.")

    return habit


class Script(NamedTuple):
    """Site b follows one habit `before` each call of `step`, and one `after` it. A `loop` is by `hand`, with an
    `optimizer`, or with a `closure`."""

    after: Habit | None = None
    before: Habit | None = None
    loop: str = "optimizer"
    num_steps: int = NUM_STEPS
    is_declared: bool = True
    skipped: tuple[int, ...] = ()


class Site:
    def __init__(
        self, name: str, join: Any, script: Script, disk: dict[str, Any], outputs: str | None
    ) -> None:
        self.number, self.disk = NAMES.index(name), disk
        self.script = script if name == "b" else script._replace(after=None, before=None, skipped=())
        layers = (
            nn.ParameterDict({"marks": torch.zeros(2), "noise": torch.linspace(1, 2, 40)}) for _ in "12"
        )
        self.model = nn.ModuleDict(dict(zip(("body", "head"), layers, strict=True)))
        self.generator, self.states = torch.Generator().manual_seed(self.number), {}
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        num_steps = script.num_steps if script.is_declared else None
        self.codistiller = join(self.model, outputs=outputs, weight=1, num_steps=num_steps)
        if saved := disk.get(name):
            self.model.load_state_dict(saved[0])
            self.codistiller.load_state_dict(saved[1])

    def marks(self, layer: str = "head") -> list[float]:
        return (self.model[layer]["marks"] / UNIT).tolist()

    def _backward(self) -> None:
        self.model.zero_grad()
        sum(
            (0.02 * torch.randn(40, generator=self.generator) * each["noise"]).sum()
            - UNIT * each["marks"][self.number]
            for each in self.model.values()
        ).backward()

    def _train(self, step: int) -> None:
        if self.script.loop == "closure" and step not in self.script.skipped:
            self.optimizer.step(self._backward)
            return
        self._backward()
        if step in self.script.skipped:
            return
        if self.script.loop == "optimizer":
            self.optimizer.step()
        else:
            for weight in self.model.parameters():
                weight.data -= weight.grad

    def update(self) -> bool:
        script = self.script
        if (step := self.codistiller.skip_published_steps() + 1) <= script.num_steps:
            self._train(step)
            if script.before:
                script.before(self, step)
            self.codistiller.step()
            self.states[step] = copy.deepcopy(self.model.state_dict())
            if script.after:
                script.after(self, step)
        if step >= script.num_steps:
            self.codistiller.finish()
        return step < script.num_steps


class Run:
    """Creating it trains both sites. The `options` are those of `Copies`."""

    def __init__(self, script: Script, keys: dict[str, Any] | None = None, **options: Any) -> None:
        self.events: list[tuple[str, Any]] = []
        disk: dict[str, Any] = {}
        copies = Copies(
            build_topology("full", NAMES),
            lambda name, join: Site(
                name, join, script, disk, None if keys and "averaging_share" not in keys else "none"
            ),
            codistillation=CodistillationConfig(exchange_interval_steps=INTERVAL, **keys or {}),
            on_event=lambda _s, site, event: self.events.append((site, event)),
            **options,
        )
        copies.run()
        self.a, self.b = (copies.students[name] for name in NAMES)

    @property
    def warnings(self) -> list[str]:
        """Of rollbacks."""
        return [
            each.why for _, each in self.events if isinstance(each, WorkerWarned) and "best epoch" in each.why
        ]

    def published(self, site: str) -> list[int]:
        """The steps of its frames."""
        return [
            each.step
            for name, each in self.events
            if name == site and type(each).__name__ == "FramePublished"
        ]
