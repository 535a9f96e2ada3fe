"""`sparse_steps`: sparse against dense outer steps, at sites that are unlike those on which the defaults were chosen.

    python -m benchmarks sparse_steps FOLDER

The folder has `.txt` or `.txt.xz` files. Each case trains the model of `versus_torchft` for 400 updates, with dense steps
every 30 and with sparse ones every 10, at one learning rate. The sites run in virtual time, and frames are two updates late.

`unlike`: one site has the texts, and the other the source of Python's standard library. The loss is the mean on both.
`unequal`: four sites have batches of 22, 6, 3 and 1.
"""

from __future__ import annotations

import itertools
import statistics
import sys
import sysconfig
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from benchmarks.figure import print_figure
from benchmarks.learning.pretraining_job import (
    DENSITY,
    INTERVAL_STEPS,
    WINDOW_BYTES,
    Transformer,
    write_pieces,
)
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import UserError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape

SEEDS = (0, 1, 2)
NUM_STEPS = 400
SPARSE_INTERVAL_STEPS = 10
_LATE_STEPS = 2
_RATE, _STEP_S = 4e-3, 0.06
_TEXT_BYTES = 4_000_000
_HELD_OUT_TOKENS = 100_000


@dataclass(frozen=True)
class Case:
    """Each site has one of the `batch_sizes`, and they take the `corpora` in turn."""

    batch_sizes: Sequence[int]
    corpora: Sequence[np.ndarray]


def _loss(model: nn.Module, tokens: np.ndarray, rng: np.random.Generator, batch_size: int) -> torch.Tensor:
    starts = rng.integers(0, len(tokens) - WINDOW_BYTES, (batch_size, 1))
    windows = torch.from_numpy(tokens[starts + np.arange(WINDOW_BYTES + 1)].astype(np.int64))
    return functional.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())


class _Site:
    def __init__(self, case: Case, index: int, seed: int, join: Join) -> None:
        torch.manual_seed(seed)
        self.model = Transformer()
        self._optimizer = torch.optim.AdamW(
            self.model.parameters(), betas=(0.9, 0.99), weight_decay=0.05, fused=True
        )
        corpus = case.corpora[index % len(case.corpora)]
        self._tokens = np.array_split(corpus[:-_HELD_OUT_TOKENS], len(case.batch_sizes))[index]
        self._rng, self._batch_size = np.random.default_rng(10 * seed + index), case.batch_sizes[index]
        self._codistiller = join(self.model, optimizer=self._optimizer, weight=1, num_steps=NUM_STEPS)

    def update(self) -> bool:
        codistiller = self._codistiller
        factor = min(1, 20 * (codistiller.num_steps + 1) / NUM_STEPS, 2 * (1 - codistiller.progress))
        self._optimizer.param_groups[0]["lr"] = factor * _RATE
        _loss(self.model, self._tokens, self._rng, self._batch_size).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0, foreach=True)
        self._optimizer.step()
        self._optimizer.zero_grad()
        codistiller.step(num_tokens=self._batch_size * WINDOW_BYTES)
        if codistiller.progress < 1:
            return True
        codistiller.finish()
        return False


def run(case: Case, seed: int, density: float | None, interval_steps: int) -> dict[str, float]:
    """The held-out loss, and the bytes of a site's delta frames."""
    names = [str(index) for index in range(len(case.batch_sizes))]
    sites: dict[str, _Site] = {}
    events: list[Event] = []
    link = LinkShape(latency_ms=1000 * _LATE_STEPS * _STEP_S / 3)  # an announcement, a request and the chunks
    Copies(
        build_topology("full", names),
        lambda name, join: sites.setdefault(name, _Site(case, int(name), seed, join)),
        codistillation=CodistillationConfig(exchange_interval_steps=interval_steps),
        global_model=GlobalModelConfig(outer_optimizer="orthogonal", density=density),
        step_time_s=_STEP_S,
        shapes=dict.fromkeys(itertools.combinations(names, 2), (link, link)),
        on_event=lambda _time_s, _site, event: events.append(event),
    ).run()
    with torch.no_grad():
        losses = [
            float(_loss(sites["0"].model, corpus[-_HELD_OUT_TOKENS:], np.random.default_rng(batch), 32))
            for corpus in case.corpora
            for batch in range(32)
        ]
    deltas = [event for event in events if isinstance(event, FramePublished) and event.kind == "delta"]
    return {
        "loss": round(statistics.fmean(losses), 3),
        "bytes": sum(event.num_bytes for event in deltas) // len(names),
    }


def main(arguments: list[str]) -> None:
    """Measure both cases with each seed. Raises UserError for too little text."""
    if len(arguments) != 1:
        raise SystemExit(__doc__)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as temporary:
        digest = write_pieces(Path(arguments[0]), pieces := Path(temporary, "pieces.npy"))
        text = np.load(pieces).ravel()[:_TEXT_BYTES]
    code = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    cases = {
        "unlike": Case([8, 8], [text, np.frombuffer(code, np.uint8)]),
        "unequal": Case([22, 6, 3, 1], [text]),
    }
    for (name, case), seed in itertools.product(cases.items(), SEEDS):
        dense = run(case, seed, None, INTERVAL_STEPS)
        sparse = run(case, seed, DENSITY, SPARSE_INTERVAL_STEPS)
        print_figure(
            "sparse_steps",
            round(sparse["loss"] / dense["loss"], 3),
            "held-out loss, sparse / dense",
            on=f"the text {digest}, virtual time",
            case=f"{name} seed {seed}",
            bytes_ratio=round(sparse["bytes"] / dense["bytes"], 2),
            dense=dense,
            sparse=sparse,
        )


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except UserError as error:
        sys.exit(str(error))
