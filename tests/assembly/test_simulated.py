"""What a script is told under `simulate` only."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import torch

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.assembly.simulated import SimulatedCodistiller
from p2pcodistill.assembly.this_site import Simulation
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.training_events import Evaluated, WorkerWarned
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.own_model.events import OTHER_MODEL_LOGGED, ProgressTested
from p2pcodistill.results import testing


def test_a_loop_that_logs_its_best_checkpoint_for_the_global_model_is_warned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    simulated = partial(SimulatedCodistiller, Simulation(start_file=Path()))
    monkeypatch.setattr("p2pcodistill.assembly.joining.Codistiller", simulated)
    model, exchange = torch.nn.Linear(2, 2), MemoryBoard().exchange("a", ["a", "b"])
    events: list[object] = []
    monkeypatch.setattr(exchange, "report", events.append)
    codistiller = make_codistiller(
        model,
        CodistillationConfig(),
        exchange=exchange,
        teachers=[{"b": 1.0}],
        site="a",
        global_model=GlobalModelConfig(wait_s=0.0, weight=1),
    )
    codistiller.step()
    codistiller.finish()
    codistiller.log(val_loss=1.0)
    assert WorkerWarned(OTHER_MODEL_LOGGED) not in events
    model.load_state_dict(torch.nn.Linear(2, 2).state_dict())
    codistiller.log(val_loss=0.9)
    assert WorkerWarned(OTHER_MODEL_LOGGED) in events
    codistiller.close()
    assert [each.val_loss for each in events if isinstance(each, Evaluated)][-1] == 1.0


def test_a_test_curve_leaves_the_training_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    def test(model: torch.nn.Module) -> tuple[dict[str, float], int]:
        return {"score": model(torch.randn(8, 2)).mean().item()}, 8

    weights, steps = [], []
    for has_test_curve in (False, True):
        torch.manual_seed(0)
        model, exchange = torch.nn.BatchNorm1d(2), MemoryBoard().exchange("a", ["a"])
        events: list[object] = []
        monkeypatch.setattr(exchange, "report", events.append)
        codistiller = SimulatedCodistiller(
            Simulation(start_file=Path(), has_test_curve=has_test_curve),
            model,
            CodistillationConfig(),
            exchange=exchange,
            teachers=[],
            testing=testing.Testing("a", test),
        )
        for _ in range(25):
            model(torch.randn(8, 2))
            codistiller.step()
        codistiller.close()
        weights.append(model.running_mean)
        steps.append([each.step for each in events if isinstance(each, ProgressTested)])
    assert steps == [[], [10, 20]]
    torch.testing.assert_close(*weights, rtol=0, atol=0)
