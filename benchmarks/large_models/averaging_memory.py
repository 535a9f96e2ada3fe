"""`averaging_memory`: how many more copies of its weights a site keeps on the host if it averages with two neighbours.

    python -m benchmarks averaging_memory [MILLIONS]      # by default 100, which takes 5 GB

The site and its memory are those of `teacher_fragments`, with one rank. Its neighbours' checkpoints are its own, and come
one and two exchanges late. So it has to keep snapshots, and its validation admits every move.
"""

from __future__ import annotations

import functools
import itertools
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from benchmarks.figure import print_figure
from benchmarks.large_models.forked_ranks import WIDTH, count_memory_from_now, make_layers, run_ranks
from benchmarks.large_models.teacher_fragments import EchoExchange
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.core.checkpoint.offer import Offer
from p2pcodistill.core.group.link_messages import FrameOffered, NodeOrder
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WeightsAveraged
from p2pcodistill.federated.codistiller import Codistiller

NUM_EXCHANGES = 4
_LAGS = {"near": 1, "far": 2}
_MOVE_RMS, _POLL_S = 2e-4, 0.02


class _LateEchoes(EchoExchange):
    """Holds back the `offers` of the site's frames, and notes with whom it has `averaged`."""

    def __init__(self, folder: Path, student: ModelPart) -> None:
        self.offers: dict[int, Offer] = {}
        self.averaged: set[str] = set()
        super().__init__(folder, student=student)

    def obey(self, order: NodeOrder) -> None:
        if isinstance(order, FrameOffered) and order.offer.teacher not in _LAGS:
            self.offers[order.offer.step] = order.offer
        else:
            super().obey(order)

    def report(self, event: Event) -> None:
        if isinstance(event, WeightsAveraged):
            self.averaged.add(event.teacher)


def _launch(folder: Path, num_layers: int, share: Any, _rank: int) -> None:
    model, noise = make_layers(num_layers, is_sharded=False), torch.randn(WIDTH, WIDTH)
    exchange, losses = _LateEchoes(folder, ModelPart.of(model)), itertools.count(1000, -1)
    codistiller = Codistiller(
        model,
        CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1, weight=0.3, averaging_share=share),
        exchange=exchange,
        teachers=[dict.fromkeys(_LAGS, 1.0)],
        validate=lambda _model: next(losses),
        clock=lambda: 0.0,
    )
    link = codistiller.context.link
    assert link is not None
    count_memory_from_now(folder)
    for step in range(1, NUM_EXCHANGES + 1):
        for weight in model.parameters():
            weight.detach().add_(noise, alpha=_MOVE_RMS)
        codistiller.step()
        exchange.wait_for(step)
        for name, lag in _LAGS.items():
            if (offer := exchange.offers.get(step - lag)) is not None:
                exchange.obey(FrameOffered(replace(offer, teacher=name)))
                while codistiller.teacher_versions.get(name) != offer.version and not link.refused:
                    link.sync(step)
                    time.sleep(_POLL_S)
    if link.refused or (share and exchange.averaged != _LAGS.keys()):
        raise RuntimeError("a neighbour's weights were not taken")
    codistiller.close()


def main(arguments: Sequence[str]) -> None:
    """Print the figure."""
    (millions,) = [*map(int, arguments)] or [100]
    num_layers, copies = round(millions * 10**6 / WIDTH**2), []
    for share in (0.0, "auto"):
        with tempfile.TemporaryDirectory() as name:
            peak, _ = run_ranks(Path(name), 1, functools.partial(_launch, Path(name), num_layers, share))
        copies.append(peak / (4 * num_layers * WIDTH**2))
    on, more = f"{millions} million weights, two neighbours", round(copies[1] - copies[0], 2)
    print_figure("averaging_memory", more, "copies in float32", on=on, without=round(copies[0], 2))


if __name__ == "__main__":
    main(sys.argv[1:])
