"""The views show tokens a second, and the share of the time that training waits."""

from __future__ import annotations

import itertools

import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange
from torch import nn

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.throughput import throughput_of
from p2pcodistill.core.telemetry.training_events import StepMeasured
from p2pcodistill.report.terminal.progress import describe
from p2pcodistill.report.terminal.screen import _lay_out


def state_after(*events: StepMeasured) -> SiteState:
    state = SiteState(neighbours=("tokyo",))
    for event in events:
        state.update(to_record(event))
    return state


def screen_of(state: SiteState) -> str:
    return "\n".join(line.plain for line in itertools.chain(*_lay_out([("berlin", state)], 160)))


def test_a_wait_at_each_exchange_shows_as_its_share_of_the_interval() -> None:
    waits_s = [0.0, 0.0, 0.0, 8.0] * 5 + [0.0]
    state = state_after(*(StepMeasured(1, 1.0, None, 0.1, 1.0, wait_s, 10.0, 52_000.0) for wait_s in waits_s))
    assert throughput_of(state).waiting_share == pytest.approx(40 / 210, abs=0.005)
    assert "52,000 tokens/s" in describe(state) and "19%" in describe(state)
    assert "52,000" in screen_of(state) and "19%" in screen_of(state)


def test_a_site_without_tokens_or_waits_shows_neither() -> None:
    state = state_after(StepMeasured(1, 1.0, None, 0.1, 1.0, 0.0, 10.0))
    assert not any(word in describe(state) + screen_of(state) for word in ("tokens", "waits"))


@pytest.mark.parametrize(
    ("shape", "told", "expected"), [((2, 5), None, 10), ((2,), 64, 64), ((2,), None, None)]
)
def test_a_script_counts_the_tokens_of_sequences_or_those_that_it_tells(
    shape: tuple[int, ...], told: int | None, expected: int | None
) -> None:
    model, exchange, tokens = nn.Embedding(3, 3), ScriptedExchange(), torch.zeros(shape, dtype=torch.long)
    now_s = [0.0]
    codistiller = Codistiller(model, EACH_STEP, exchange=exchange, teachers=[], clock=lambda: now_s[0])
    for _ in range(2):
        codistiller.loss(model(tokens), tokens)
        codistiller.step(num_tokens=told)
        now_s[0] += 1.0
        codistiller.log(loss=1.0)
    assert [event.tokens_per_s for event in exchange.events if isinstance(event, StepMeasured)] == [
        expected
    ] * 2
