"""`Codistiller.metrics`: its values, and the totals that the node adds."""

from __future__ import annotations

from unittest import mock

import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange, descend, joined, linear, reference_of
from torch import nn

import p2pcodistill
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.group.exchange import RankExchange
from p2pcodistill.core.group.link_messages import Welcome
from p2pcodistill.core.telemetry.state.totals import RunTotals


def update(model: nn.Module, codistiller: Codistiller) -> float:
    """Returns the term that the codistiller has added to the loss."""
    logits = model(inputs := torch.eye(3))
    term = codistiller.loss(logits, inputs)
    (logits.square().mean() + term).backward()
    descend(model, 0.1)
    codistiller.step()
    return float(term.detach())


def test_without_a_node_there_is_nothing_to_wait_for() -> None:
    codistiller = p2pcodistill.join(model := linear(0), num_steps=1)
    assert codistiller.metrics() == {"waiting_seconds": 0.0}
    update(model, codistiller)
    codistiller.finish()
    codistiller.close()
    assert codistiller.metrics() == {"waiting_seconds": 0.0}


def test_the_weight_times_the_loss_is_the_term_that_the_student_trains_on() -> None:
    exchange = ScriptedExchange(ready=reference_of(linear(1), 1))
    config = EACH_STEP.model_copy(update={"weight": 0.5, "burn_in_steps": 3})
    codistiller = joined(model := linear(0), exchange, config)
    assert codistiller.metrics() == {"teacher_weight/tokyo": 0.0, "waiting_seconds": 0.0}
    exchange.offer(1)
    exchange.announced["tokyo"] = Version(0, 9)
    terms = []
    for _ in range(6):
        weight = codistiller.metrics()["teacher_weight/tokyo"]
        terms.append(update(model, codistiller))
        assert terms[-1] == pytest.approx(weight * codistiller.metrics().get("distillation_loss", 0.0))
    assert terms[1] == 0 < terms[-1] and weight == 0.5
    assert codistiller.metrics()["teacher_staleness_steps/tokyo"] == 8


def test_the_totals_include_earlier_launches() -> None:
    exchange = ScriptedExchange()
    exchange.totals = RunTotals(500, 700, 3, 12.5)  # type: ignore[attr-defined]
    metrics = joined(linear(0), exchange, EACH_STEP.model_copy(update={"averaging_share": 0.5})).metrics()
    keys = "sent_bytes", "received_bytes", "averaging_steps", "waiting_seconds"
    assert [metrics[key] for key in keys] == [500, 700, 3, 12.5]


@pytest.mark.parametrize(("is_resumed", "earlier"), [(True, (3, 12.5)), (False, (0, 0.0))])
def test_a_launch_counts_once_and_an_aborted_attempt_not_at_all(
    is_resumed: bool, earlier: tuple[int, float]
) -> None:
    exchange = RankExchange(mock.Mock(), mock.Mock(), lambda: 0.0)
    exchange.greet(Welcome((), totals=RunTotals(500, 700, 3, 12.5)))
    exchange.begin_attempt(1, is_resumed=is_resumed)
    exchange.greet(Welcome((), totals=RunTotals(550, 750, 9, 20.0)))  # the node of a job has restarted
    exchange.obey(RunTotals(600, 800))
    assert exchange.totals == RunTotals(600, 800, *earlier)
