"""Joining leaves nothing of ours in the copies, pickles and traces of the user's model."""

from __future__ import annotations

import copy
import io
import pickle
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.jit._script import script
from torch.jit._trace import trace  # as TensorBoard does: torch 2.16 no longer exports it
from torch.nn.functional import cross_entropy

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly import joining
from p2pcodistill.assembly.simulated import SimulatedCodistiller
from p2pcodistill.assembly.this_site import Simulation
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.models import hooks
from p2pcodistill.federated.global_model.config import GlobalModelConfig

pytestmark = pytest.mark.filterwarnings("ignore:`torch.jit.")  # it is deprecated
ROWS, LABELS = torch.randn(6, 4, generator=torch.Generator().manual_seed(0)), torch.arange(6) % 2
TRACERS: dict[str, Callable[[nn.Module], Any]] = {
    "trace": lambda model: trace(model, ROWS),
    "script": script,
    "fx": torch.fx.symbolic_trace,
    "export": lambda model: torch.export.export(model, (ROWS,)).module(),
    "strict export": lambda model: torch.export.export(model, (ROWS,), strict=True).module(),
}


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 3), nn.ReLU(), nn.Linear(3, 2))


def attributes_of(model: nn.Module) -> list[dict[str, Any]]:
    """For each module, the names of its attributes, with the size of those that are tables."""
    return [
        {name: len(value) if isinstance(value, dict) else None for name, value in vars(module).items()}
        for module in model.modules()
    ]


def require_plain_copies(model: nn.Module) -> None:
    torch.save(model, saved := io.BytesIO())
    saved.seek(0)
    with torch.serialization.safe_globals([nn.Sequential, nn.Linear, nn.ReLU]):
        loaded = torch.load(saved)
    assert attributes_of(loaded) == attributes_of(copy.deepcopy(model)) == attributes_of(network())


@pytest.mark.parametrize("is_simulated", [False, True])
@pytest.mark.parametrize("mode", ["codistilled", "averaged", "global"])
def test_a_model_is_saved_copied_and_traced_at_any_time(
    mode: str, is_simulated: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_simulated:
        monkeypatch.setattr(
            joining, "Codistiller", partial(SimulatedCodistiller, Simulation(start_file=Path()))
        )
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    is_global = mode == "global"
    codistiller = joining.make_codistiller(
        model,
        CodistillationConfig(averaging_share="auto" if mode == "averaged" else 0.0, final_average_wait_s=0),
        exchange=MemoryBoard().exchange("a", "a" if is_global else "b"),
        teachers=[] if is_global else [{"b": 1.0}],
        site="a",
        global_model=GlobalModelConfig(wait_s=0) if is_global else None,
        optimizer=optimizer,
        validate=lambda model: cross_entropy(model(ROWS), LABELS),
        weight=1,
        num_steps=2,
    )
    for _ in range(2):
        require_plain_copies(model)
        assert b"p2pcodistill" not in pickle.dumps(optimizer)
        traced, logits = trace(model, ROWS), model(ROWS)
        assert torch.equal(traced(ROWS), logits)
        optimizer.zero_grad()
        (cross_entropy(logits, LABELS) + codistiller.loss(logits, ROWS, LABELS)).backward()
        optimizer.step()
        codistiller.step()
    codistiller.finish()
    require_plain_copies(model)
    codistiller.close()
    assert attributes_of(model) == attributes_of(network())


@pytest.mark.parametrize("tracer", TRACERS)
def test_a_trace_does_not_run_our_hooks(tracer: str) -> None:
    model, calls = network(), []
    hooks.add_forward_pre_hook(model, lambda *_: calls.append(torch.is_grad_enabled()), with_kwargs=True)
    hooks.add_forward_hook(model[0], lambda *_: calls.append(torch.is_grad_enabled()))
    traced = TRACERS[tracer](model)
    assert not any(calls), "only the check of a trace calls the model as usual, without gradients"
    calls.clear()
    assert torch.equal(traced(ROWS), model(ROWS)) and calls[-2:] == [True, True]


def test_hooks_run_in_a_compiled_model_without_breaking_its_graph() -> None:
    model, outputs = network(), []
    hooks.add_forward_hook(model, lambda _module, _inputs, output: outputs.append(output))
    assert torch.equal(torch.compile(model, backend="eager", fullgraph=True)(ROWS), outputs[0])


def doubled(_module: nn.Module, _inputs: Any, _keywords: Any, output: torch.Tensor) -> torch.Tensor:
    return 2 * output


def test_the_users_hooks_are_copied_and_their_handles_still_work() -> None:
    model = network()
    plain, unhooked = model(ROWS), pickle.dumps(model)
    handles = [model.register_forward_hook(doubled, with_kwargs=True)]
    ours = hooks.add_forward_hook(model, lambda *call: 3 * call[-1], with_kwargs=True)
    handles.append(model.register_forward_hook(doubled, with_kwargs=True))
    assert torch.allclose(model(ROWS), 12 * plain) and torch.equal(copy.deepcopy(model)(ROWS), 4 * plain)
    for handle in handles:
        handle.remove()
    assert len(pickle.dumps(model)) == len(unhooked) and torch.allclose(model(ROWS), 3 * plain)
    ours.remove()
    assert torch.equal(model(ROWS), plain)


def test_an_attribute_stays_with_the_original() -> None:
    model = network()
    for name in ("first", "second"):
        hooks.add_attribute(model, name, lambda: None)
    hooks.remove_attribute(model, "first")
    model.second = 2
    require_plain_copies(model)
    assert model.second == 2
    for _ in range(2):
        hooks.remove_attribute(model, "second")
    assert attributes_of(model) == attributes_of(network())


def test_a_model_that_0_14_0_has_saved_in_a_simulation_opens() -> None:
    model = torch.load(Path(__file__).with_name("stored-model-0.14.0.pt"), weights_only=False)
    assert model._forward_pre_hooks and model._load_state_dict_pre_hooks
    model.load_state_dict({"weight": torch.eye(4), "bias": torch.zeros(4)})
    assert torch.equal(copy.deepcopy(model)(ROWS), ROWS)
