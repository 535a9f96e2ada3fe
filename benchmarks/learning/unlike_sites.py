"""Sites that differ in model, subject, data and labels: each alone, with the paper's weight of 1, and with fitted weights.

    python -m benchmarks unlike_sites [SEED ... | --only-time]

- `unlike_sites`: each site's test loss on its own kind of text, minus its loss alone. Small networks predict the next byte
  of Python's sources or of its manual. The sites take turns in one process, and their checkpoints pass through the codec.
- `resting_step`: the processor time of a small transformer's step while its teacher rests, against that of a lone site.
"""

from __future__ import annotations

import argparse
import functools
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.figure import print_figure
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.config.tasks import LanguageModelConfig
from p2pcodistill.federated.codistiller import Codistiller
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.training.tasks.language_model.transformer import TransformerModel

NUM_STEPS = 600
SEEDS = (0, 1, 2)
_BATCH_SIZE = 8
_WINDOW_BYTES = 32
_CONTEXT_BYTES = 4
_NUM_TEST_ROWS = 1000
_NUM_VALIDATION_ROWS = 64


@dataclass(frozen=True)
class Site:
    """What sets a site apart. A `width` of 0 stands for the transformer."""

    text: str = "code"
    width: int = 96
    num_rows: int = 4000
    has_shuffled_labels: bool = False


CASES = {
    "scarce": {"first": Site(num_rows=400), "second": Site(num_rows=400)},
    "unequal": {"large": Site(), "small": Site(width=12)},
    "subjects": {"code": Site(), "prose": Site("prose")},
    "rare": {"first": Site(), "second": Site()},
    "four": {
        "first": Site(),
        "second": Site(),
        "small": Site(num_rows=400),
        "shuffled": Site(has_shuffled_labels=True),
    },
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


def _model_of(site: Site) -> nn.Module:
    if site.width:
        return Network(site.width)
    config = LanguageModelConfig(
        model="transformer", num_layers=2, hidden_size=64, window_tokens=_WINDOW_BYTES
    )
    return TransformerModel(config, 128)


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
        self._site = site = sites[index]
        rows = rows_of(site.text)
        own = rows[_NUM_TEST_ROWS + index * (Site.num_rows + _NUM_VALIDATION_ROWS) :]
        self._validation = own[:_NUM_VALIDATION_ROWS]
        self._training = own[_NUM_VALIDATION_ROWS:][: site.num_rows]
        self._generator = torch.Generator().manual_seed(10 * seed + index)
        torch.manual_seed(10 * seed + index)
        self._model = _model_of(site)
        self._optimizer = torch.optim.AdamW(self._model.parameters(), weight_decay=0.05, fused=True)
        teachers = {str(other): _model_of(sites[other]) for other in sites if other != index}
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
        inputs = rows[:, :-1]
        targets = rows[:, 1:].roll(int(self._site.has_shuffled_labels), 0)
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
    def test_loss(self, text: str = "") -> float:
        """In nats a byte, once training is over. Without a kind of `text`, it is the site's own."""
        rows = rows_of(text or self._site.text)[:_NUM_TEST_ROWS]
        logits, _ = self._model(rows[:, :-1], None)
        return float(functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten()))


@functools.cache
def _test_losses(
    sites: Sequence[tuple[int, Site]],
    seed: int,
    weight: float | Literal["fitted"] = 0.0,
    interval_steps: int = 50,
) -> list[float]:
    config = CodistillationConfig(
        burn_in_steps=NUM_STEPS // 10, exchange_interval_steps=interval_steps, weight=weight
    )
    board = MemoryBoard()
    students = [Student(index, dict(sites), seed, config, board) for index, _ in sites]
    for step in range(NUM_STEPS):
        for student in students:
            student.update(step)
    return [student.test_loss() for student in students]


def _resting_step_ratio() -> float:
    """The teacher is untrained, and has a new version at each exchange. Both sites validate, and their steps take turns.
    The time includes encoding and loading checkpoints."""
    config = CodistillationConfig(burn_in_steps=NUM_STEPS // 10)
    board = MemoryBoard()
    sites = {0: Site(width=0), 1: Site(width=0)}
    student, teacher = (Student(index, sites, 0, config, board) for index in sites)
    lone = Student(0, {0: sites[0]}, 0, config, board)
    seconds = {student: 0.0, lone: 0.0}
    for step in range(NUM_STEPS):
        teacher.codistiller.step()
        for each in seconds:
            start_s = time.process_time()
            each.update(step)
            seconds[each] += (time.process_time() - start_s) * (step >= NUM_STEPS // 3)
    fit = student.codistiller.context.fit
    assert fit is not None and fit.weights == {"1": 0.0}, "the teacher rests"
    return seconds[student] / seconds[lone]


def _compare(case: str, seed: int) -> None:
    sites = tuple(enumerate(CASES[case].values()))
    interval_steps = 300 if case == "rare" else 50
    for (index, site), name in zip(sites, CASES[case], strict=True):
        if site.has_shuffled_labels:
            continue
        losses = {
            "alone": _test_losses(((index, site),), seed)[0],
            "paper": _test_losses(sites, seed, 1.0, interval_steps)[index],
            "fitted": _test_losses(sites, seed, "fitted", interval_steps)[index],
        }
        print_figure(
            "unlike_sites",
            round(losses["fitted"] - losses["alone"], 4),
            "nats above the site alone",
            on=f"{NUM_STEPS} steps, an exchange every {interval_steps}",
            case=f"{case}-{name} seed {seed}",
            losses={rule: round(loss, 4) for rule, loss in losses.items()},
        )


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "seeds", type=int, nargs="*", default=SEEDS, help="the time of a step is measured with seed 0"
    )
    parser.add_argument("--only-time", action="store_true", help="measure no losses")
    options = parser.parse_args()
    torch.set_num_threads(1)
    if not options.only_time:
        for seed in options.seeds:
            for case in CASES:
                _compare(case, seed)
    if options.only_time or 0 in options.seeds:
        on = "the built-in transformer, 2 x 64 units, 8 x 32 bytes a step"
        print_figure("resting_step", round(_resting_step_ratio(), 3), "of a lone site's step", on=on)


if __name__ == "__main__":
    main()
