"""The script of `test_lockstep.py`, whose reference imports its parts. Its only argument is a JSON object of `Habits`."""

import json
import sys
from dataclasses import dataclass

import torch
import torch.nn.functional as F


@dataclass
class Habits:
    num_steps: int = 12
    declares: bool = True
    weight: float | None = None
    local: tuple[str, ...] = ()
    width: int = 6
    loads_late: bool = False
    rate: float = 0.1


class Site:
    """Has its own initial weights and skewed rows, and draws no random numbers while it trains."""

    def __init__(self, number: int, habits: Habits) -> None:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(number)
            layers = torch.nn.Linear(3, habits.width), torch.nn.BatchNorm1d(habits.width)
            self.model = torch.nn.Sequential(*layers, torch.nn.Tanh(), torch.nn.Linear(habits.width, 2))
            self.inputs = torch.randn(8, 3) + number
        self.model.register_buffer("mask", torch.tensor([0.3, -torch.inf]))
        self.labels = (self.inputs[:, 0] > number).long()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=habits.rate, momentum=0.5)

    def loss(self, model: torch.nn.Module) -> torch.Tensor:
        return F.cross_entropy(model(self.inputs), self.labels)

    def backward(self) -> None:
        self.optimizer.zero_grad()
        self.loss(self.model).backward()

    def update(self) -> None:
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), 0.2)
        self.optimizer.step()


if __name__ == "__main__":
    import p2pcodistill

    habits, here = Habits(**json.loads(sys.argv[1])), p2pcodistill.site()
    torch.manual_seed(here.seed)
    site = Site(here.number, habits)
    own = {name: each.clone() for name, each in site.model.state_dict().items()}
    length = habits.num_steps if habits.declares else None
    codistiller = p2pcodistill.join(
        site.model, validate=site.loss, num_steps=length, weight=habits.weight, local=habits.local
    )
    if habits.loads_late:
        site.model.load_state_dict(own)
    for _ in range(habits.num_steps):
        site.backward()
        site.update()
        codistiller.step()
        if codistiller.stop_requested:
            break
    codistiller.finish()
    (here.folder / "metrics.json").write_text(json.dumps(codistiller.metrics()))
