"""Each step of a large model counts exactly once, whenever its site is saved, stopped or killed.

Every step of a member adds the same to a row of weights that is its own. So the last model tells how many were counted.
"""

import copy
import random
from typing import Any

import pytest
import torch
from helpers.seeds import seeds
from torch import nn

from benchmarks.board import MemoryBoard
from benchmarks.sites.as_if_large import as_if_large
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.federated.global_model.config import GlobalModelConfig

NAMES = ("a", "b", "c")
NUM_STEPS, INTERVAL_STEPS = 45, 6
STEP = 3 / 1024


class Site:
    def __init__(self, name: str, board: MemoryBoard) -> None:
        self._name, self._board = name, board
        self._saved: Any = None
        self.launch()

    def launch(self) -> None:
        self.model = nn.Linear(7, len(NAMES), bias=False)
        nn.init.ones_(self.model.weight)
        self.is_told_to_stop = self._is_finishing = False
        exchange: Any = self._board.exchange(self._name, NAMES, frames=FramesConfig(delta="lossless"))
        inbox = exchange.inbox
        exchange.inbox = lambda: inbox()._replace(stop_requested=self.is_told_to_stop)
        self.codistiller = make_codistiller(
            self.model,
            CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
            exchange=exchange,
            teachers=[{other: 1.0 for other in NAMES if other != self._name}],
            site=self._name,
            global_model=GlobalModelConfig(),
            weight=1,
            num_steps=NUM_STEPS,
            clock=lambda: 0.0,
            sleep=None,
        )
        self.load()

    def save(self) -> None:
        self._saved = copy.deepcopy((self.model.state_dict(), self.codistiller.state_dict()))

    def load(self) -> None:
        if self._saved is not None:
            weights, state = copy.deepcopy(self._saved)
            self.model.load_state_dict(weights)
            self.codistiller.load_state_dict(state)

    def advance(self) -> None:
        codistiller = self.codistiller
        if codistiller.stop_requested:
            self.save()
            codistiller.close()
            self.launch()
        elif codistiller.is_held:
            codistiller.poll()
        elif codistiller.skip_published_steps() < NUM_STEPS:
            self.model.weight.data[NAMES.index(self._name)] += STEP
            codistiller.step()
        elif not self._is_finishing:
            self._is_finishing = True
            codistiller.finish()


@pytest.mark.parametrize("seed", seeds(60, in_ci=range(3)))
def test_no_step_is_lost_or_counted_twice(seed: int) -> None:
    rng, board = random.Random(seed), MemoryBoard()
    with as_if_large([2, 4, 9, 1][seed % 4], piece=10):
        sites = [Site(name, board) for name in NAMES]
        for _ in range(100 * NUM_STEPS):
            if not (training := [site for site in sites if site.codistiller.global_model is None]):
                break
            site, chance = rng.choice(training), rng.random()
            if chance < 0.1:
                site.save()
            elif chance < 0.12:
                site.launch()
            elif chance < 0.14:
                site.is_told_to_stop = True
            site.advance()
    assert not training, "a site never ends"
    for site in sites:
        assert torch.equal(site.model.weight, sites[0].model.weight)
        counted_steps = (site.model.weight.detach() - 1) * len(NAMES) / STEP
        assert counted_steps.flatten().tolist() == pytest.approx([NUM_STEPS] * 21, abs=0.2)
