"""SIGTERM at a rank: all ranks stop after the same step, and nothing is published as final."""

from __future__ import annotations

import math
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from helpers.ranks import fork_ranks, run_ranks
from torch import nn

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed import preemption
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import METADATA, ContributionMetadata


@pytest.fixture(autouse=True)
def sigterm_as_before() -> Iterator[None]:
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGTERM, before)


class Site:
    """Each step takes `step_s` by its clock."""

    def __init__(self, *, is_global: bool, step_s: float = 0.1, waits: bool = True) -> None:
        self.board, self.model, self._step_s, self._now_s = MemoryBoard(), nn.Linear(3, 4), step_s, 0.0
        self.asked_step = math.inf
        exchange = self.board.exchange("berlin", ["berlin", "tokyo"])
        inbox = exchange.inbox
        exchange.inbox = lambda: inbox()._replace(
            stop_requested=self.codistiller.num_steps >= self.asked_step
        )
        self.codistiller: Codistiller = make_codistiller(
            self.model,
            CodistillationConfig(exchange_interval_steps=100, agreement_interval_steps=5),
            exchange=exchange,
            teachers=[{"tokyo": 1.0}],
            site="berlin",
            global_model=GlobalModelConfig(wait_s=0.0) if is_global else None,
            weight=10,
            clock=lambda: self._now_s,
        )
        preemption.listen()
        if waits:
            self.codistiller.wait()

    def step(self) -> None:
        self._now_s += self._step_s
        self.model.bias.data += 0.001
        self.codistiller.step()

    def train(self, signalled_step: int | None) -> int:
        while not self.codistiller.stop_requested and self.codistiller.num_steps < 30:
            if self.codistiller.num_steps + 1 == signalled_step:
                signal.raise_signal(signal.SIGTERM)
            self.step()
        self.codistiller.finish()
        self.codistiller.close()
        return self.codistiller.num_steps


def test_a_signalled_member_contributes_its_steps_but_not_as_its_last() -> None:
    site = Site(is_global=True)
    assert site.train(signalled_step=7) == 7
    metadata = ContributionMetadata.decode(site.board.newest["berlin"].tensors[METADATA])
    assert (metadata.step, metadata.is_final) == (7, False)
    signal.raise_signal(signal.SIGTERM)  # torchrun repeats it, while the script may still be saving


def test_sigterm_has_its_usual_effect_again_after_training() -> None:
    assert Site(is_global=False).train(signalled_step=None) == 30
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def test_a_handler_of_the_script_stays_in_force() -> None:
    heard = []
    signal.signal(signal.SIGTERM, lambda number, _: heard.append(number))
    assert Site(is_global=False).train(signalled_step=3) == 30
    assert heard == [signal.SIGTERM]


def test_a_script_that_disregards_the_stop_is_ended_by_the_signal(monkeypatch: pytest.MonkeyPatch) -> None:
    site, raised = Site(is_global=False, step_s=4.0), []
    signal.raise_signal(signal.SIGTERM)
    monkeypatch.setattr(signal, "raise_signal", lambda number: raised.append(signal.getsignal(number)))
    for _ in range(3):
        site.step()
    assert raised == []
    site.step()
    assert raised == [signal.SIG_DFL]


def test_a_signal_during_a_wait_leaves_time_for_a_slow_update(monkeypatch: pytest.MonkeyPatch) -> None:
    """The `Trainer` and Lightning first look for the stop after an update, which may have to compile the model."""
    site, raised = Site(is_global=True, step_s=60.0, waits=False), []
    signal.raise_signal(signal.SIGTERM)
    monkeypatch.setattr(signal, "raise_signal", raised.append)
    site.codistiller.wait()
    assert site.codistiller.stop_requested
    site.step()
    assert raised == []
    site.step()
    assert raised == [signal.SIGTERM]


def rank_main(rank: int, folder: Path) -> None:
    torch.distributed.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=2)
    for is_global in (False, True):
        for step_s, last_step in ((0.1, 11), (10.0, 7)):
            site = Site(is_global=is_global, step_s=step_s)
            assert site.train(signalled_step=7 if rank == 1 else None) == last_step
            site = Site(is_global=is_global, step_s=step_s)
            site.asked_step = 7 if rank == 0 else math.inf
            assert site.train(signalled_step=None) == last_step
    finished = Site(is_global=True).codistiller
    finished.finish()
    assert not finished.votes_to_stop()
    if rank == 1:
        signal.raise_signal(signal.SIGTERM)
    assert finished.votes_to_stop() and not finished.stop_requested
    assert preemption.is_signalled(), "so rank 0 tells its node that work is left"
    finished.close()
    summing = Site(is_global=False).codistiller
    assert next(summing.sums.pause_if_stopped(), "goes on") == "goes on"
    if rank == 1:
        signal.raise_signal(signal.SIGTERM)
    assert next(summing.sums.pause_if_stopped(), "goes on") is None and summing.stop_requested
    torch.distributed.barrier()
    os._exit(0)


def test_ranks_stop_together_if_any_is_signalled_and_slow_ones_at_once(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
