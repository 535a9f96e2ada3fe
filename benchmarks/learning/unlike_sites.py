"""`unlike_sites`: what codistillation gives sites that differ in their models or in their subjects.

Small networks predict the next byte of Python's sources or of its manual. They take turns in one process, and their
checkpoints pass through the codec. Each site trains alone, codistils with the defaults, and, if the subjects differ,
with `written_text_weight = 1`. The figure is its test loss on its own kind of text, and `other` that on its neighbour's.
"""

from __future__ import annotations

import functools
import os
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.board import MemoryBoard
from benchmarks.figure import print_figure
from benchmarks.work import Work
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig

NUM_STEPS = 600
SEEDS = (0, 1, 2)
_BATCH_SIZE = 8
_WINDOW_BYTES = 32
_CONTEXT_BYTES = 4
_NUM_TRAINING_ROWS = 4000
_NUM_TEST_ROWS = 1000
_NUM_VALIDATION_ROWS = 64


@dataclass(frozen=True)
class Site:
    """What sets a site apart."""

    text: str = "code"
    width: int = 96


CASES = {
    "unequal": {"large": Site(), "small": Site(width=12)},
    "subjects": {"code": Site(), "prose": Site("prose")},
}


class Network(nn.Module):
    """One hidden layer on the last few bytes. It is called like the built-in language models."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(128, 16)
        self.layers = nn.Sequential(nn.Linear(16 * _CONTEXT_BYTES, width), nn.ReLU(), nn.Linear(width, 128))

    def forward(self, bytes_BT: Tensor, state: None) -> tuple[Tensor, None]:
        """The logits of each next byte."""
        contexts = functional.pad(bytes_BT, (_CONTEXT_BYTES - 1, 0)).unfold(1, _CONTEXT_BYTES, 1)
        return self.layers(self.embedding(contexts).flatten(2)), None


@functools.cache
def rows_of(text: str) -> Tensor:
    """Shuffled rows of bytes from Python's manual (`prose`) or its sources (`code`)."""
    if text == "prose":
        data = "\n".join(dict.fromkeys("\n".join(topics.values()).splitlines())).encode()
    else:
        data = b"".join(file.read_bytes() for file in sorted(Path(os.__file__).parent.glob("*.py")))
    rows = torch.frombuffer(bytearray(data), dtype=torch.uint8).unfold(
        0, _WINDOW_BYTES + 1, _WINDOW_BYTES + 1
    )
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))].long().clamp_max(127)


class Student:
    """The site `index` among `sites`. It has the same start and the same batches whoever teaches it."""

    def __init__(
        self, index: int, sites: dict[int, Site], seed: int, config: CodistillationConfig, board: MemoryBoard
    ) -> None:
        site = sites[index]
        rows = rows_of(site.text)
        own = rows[_NUM_TEST_ROWS + index * (_NUM_TRAINING_ROWS + _NUM_VALIDATION_ROWS) :]
        self._validation = own[:_NUM_VALIDATION_ROWS]
        self._training = own[_NUM_VALIDATION_ROWS:][:_NUM_TRAINING_ROWS]
        self._generator = torch.Generator().manual_seed(10 * seed + index)
        torch.manual_seed(10 * seed + index)
        self.work = Work()
        self._model = self.work.watch(Network(site.width))
        self._optimizer = torch.optim.AdamW(self._model.parameters(), weight_decay=0.05, fused=True)
        teachers = {
            str(other): self.work.watch(Network(sites[other].width)) for other in sites if other != index
        }
        self.codistiller = Codistiller(
            self._model,
            config,
            exchange=board.exchange(str(index), teachers) if teachers else None,
            teachers=[dict.fromkeys(teachers, 1.0)],
            teacher_models=teachers,
            forward=lambda model, inputs, _: (model(inputs, None)[0], None),
            outputs="classes",
        )

    def _losses(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        inputs, targets = rows[:, :-1], rows[:, 1:]
        logits, _ = self._model(inputs, None)
        loss = functional.cross_entropy(logits.flatten(0, 1), targets.flatten())
        return loss, self.codistiller.loss(logits, inputs, targets)

    def update(self, step: int) -> None:
        """Make one update, and validate now and then."""
        self._optimizer.param_groups[0]["lr"] = 1e-2 * min(1, (step + 1) / 30, 2 - 2 * step / NUM_STEPS)
        chosen = torch.randint(len(self._training), (_BATCH_SIZE,), generator=self._generator)
        self._optimizer.zero_grad()
        torch.autograd.backward(torch.add(*self._losses(self._training[chosen])))
        self._optimizer.step()
        self.codistiller.step()
        if step % 25 == 12:
            with torch.no_grad():
                self.codistiller.log(val_loss=self._losses(self._validation)[0])

    @torch.no_grad()
    def test_loss(self, text: str) -> float:
        """In nats a byte, once training is over."""
        rows = rows_of(text)[:_NUM_TEST_ROWS]
        logits, _ = self._model(rows[:, :-1], None)
        return float(functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten()))


def train(sites: dict[int, Site], way: str, seed: int) -> list[Student]:
    """The sites, after training `alone`, `codistilled` or with `written` text."""
    config = CodistillationConfig(burn_in_steps=NUM_STEPS // 10, written_text_weight=float(way == "written"))
    board = MemoryBoard()
    students = [
        Student(index, {index: site} if way == "alone" else sites, seed, config, board)
        for index, site in sites.items()
    ]
    for step in range(NUM_STEPS):
        for student in students:
            student.update(step)
    return students


def main() -> None:
    """Print the figures."""
    torch.set_num_threads(1)
    for seed in SEEDS:
        for case, named in CASES.items():
            sites = dict(enumerate(named.values()))
            lone_passes: dict[str, int] = {}
            for way in ("alone", "codistilled", *["written"] * (case == "subjects")):
                for index, (name, student) in enumerate(zip(named, train(sites, way, seed), strict=True)):
                    passes = student.work.num_passes
                    print_figure(
                        "unlike_sites",
                        round(student.test_loss(sites[index].text), 4),
                        "nats a byte",
                        on=f"{NUM_STEPS} steps",
                        case=f"{name}-{way} seed {seed}",
                        work=round(passes / lone_passes.setdefault(name, passes), 4),
                        other=round(student.test_loss(sites[1 - index].text), 4),
                    )


if __name__ == "__main__":
    main()
