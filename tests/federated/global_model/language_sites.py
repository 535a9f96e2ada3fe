"""Sites whose scripts pre-train a tiny language model in nanoGPT's style, in one process and without nodes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import METADATA, ContributionMetadata
from p2pcodistill.federated.global_model.sparse.entries import read_entry

NUM_IDS, WIDTH, WINDOW, INTERVAL_STEPS = 128, 48, 16, 8
_RANKS_V = torch.randperm(NUM_IDS, generator=torch.Generator().manual_seed(0)) + 1.0
FREQUENCIES_V = _RANKS_V**-1.3


class Model(nn.Module):
    """Returns a tuple, and without targets only the logits of the last position."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embedding, self.hidden = nn.Embedding(NUM_IDS, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.head = nn.Linear(WIDTH, NUM_IDS, bias=False)

    def forward(self, tokens_BT: Tensor, targets: Tensor | None = None) -> tuple[Tensor, Tensor | None]:
        hidden_BTD = self.hidden(self.embedding(tokens_BT)).relu()
        if targets is None:
            return self.head(hidden_BTD[:, -1:]), None
        logits_BTV = self.head(hidden_BTD)
        return logits_BTV, functional.cross_entropy(logits_BTV.flatten(0, 1), targets.flatten())


def adam(model: Model) -> list[torch.optim.Optimizer]:
    return [torch.optim.Adam(model.parameters(), lr=0.003)]


def sgd_and_adam(model: Model) -> list[torch.optim.Optimizer]:
    """Like Muon, the first keeps no second moments."""
    matrices = [model.embedding.weight, model.hidden.weight]
    return [
        torch.optim.SGD(matrices, lr=0.1),
        torch.optim.Adam([model.hidden.bias, model.head.weight], lr=0.003),
    ]


@dataclass
class Script:
    """How a site trains."""

    seed: int
    batch_size: int = 8
    frequencies_V: Tensor = FREQUENCIES_V
    loss_factor: float = 1.0
    counts_tokens: bool = True
    make_optimizers: Callable[[Model], list[torch.optim.Optimizer]] = adam
    options: dict[str, Any] = field(default_factory=dict)


class Site:
    def __init__(
        self, name: str, names: Sequence[str], board: MemoryBoard, script: Script, **table: Any
    ) -> None:
        self._name, self._board, self._script, self.model = name, board, script, Model()
        self.optimizers = script.make_optimizers(self.model)
        self._order = torch.Generator().manual_seed(script.seed)
        self.events: list[Event] = []
        self.codistiller = make_codistiller(
            self.model,
            CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
            exchange=board.exchange(name, names, on_event=self.events.append),
            teachers=[{other: 1.0 for other in names if other != name}],
            site=name,
            global_model=GlobalModelConfig(wait_s=0.0, **table),
            **{"optimizer": self.optimizers, "weight": 100} | script.options,
        )
        self.codistiller.wait()

    def draw(self) -> tuple[Tensor, Tensor]:
        num_tokens = self._script.batch_size * (WINDOW + 1)
        tokens_N = self._script.frequencies_V.multinomial(num_tokens, replacement=True, generator=self._order)
        return tokens_N.view(-1, WINDOW + 1)[:, :-1], tokens_N.view(-1, WINDOW + 1)[:, 1:]

    def update(self) -> None:
        inputs_BT, targets_BT = self.draw()
        (self.model(inputs_BT, targets_BT)[1] * self._script.loss_factor).backward()
        for optimizer in self.optimizers:
            optimizer.step()
            optimizer.zero_grad()
        self.codistiller.step(num_tokens=targets_BT.numel() if self._script.counts_tokens else None)

    @property
    def warnings(self) -> list[str]:
        return [event.why for event in self.events if isinstance(event, WorkerWarned)]

    @property
    def metadata(self) -> ContributionMetadata:
        """What the others are told."""
        if self._name in self._board.logs:
            *_, frame = self._board.chains[self._name].values()
            return read_entry(0, frame, keeps_bodies=False).metadata
        return ContributionMetadata.decode(self._board.newest[self._name].tensors[METADATA])


def trained_together(
    first: Script, second: Script, *, num_steps: int = 2 * INTERVAL_STEPS, **table: Any
) -> tuple[Site, Site]:
    """Berlin and Tokyo after so many steps each."""
    board, names = MemoryBoard(), ["berlin", "tokyo"]
    berlin, tokyo = Site("berlin", names, board, first, **table), Site("tokyo", names, board, second, **table)
    for _ in range(num_steps):
        berlin.update()
        tokyo.update()
    return berlin, tokyo
