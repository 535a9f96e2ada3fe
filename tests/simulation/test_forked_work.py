"""What a forward pass is charged in virtual time."""

from collections import OrderedDict
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from p2pcodistill.simulation.virtual.forked.work import WorkMeter


@pytest.mark.parametrize("calls_parts", [False, True])
@pytest.mark.parametrize("kind", ["language", "images"])
def test_the_charge_does_not_depend_on_how_the_loop_calls_its_model(
    kind: str, calls_parts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for hooks in ("pre_hooks", "hooks", "hooks_always_called", "hooks_with_kwargs"):
        monkeypatch.setattr(nn.modules.module, f"_global_forward_{hooks}", OrderedDict())
    if kind == "language":
        layer = nn.TransformerEncoderLayer(32, 2, 128, batch_first=True)  # which is fused in evaluation
        model = nn.Sequential(nn.Embedding(100, 32), layer, nn.Linear(32, 100))
        batch = torch.randint(100, (4, 8))
    else:
        model = nn.Sequential(nn.Conv2d(3, 16, 3), nn.Conv2d(16, 16, 3), nn.Flatten(), nn.Linear(256, 2))
        batch = torch.randn(4, 3, 8, 8)
    stopwatch: Any = SimpleNamespace(activity="training", is_paused=False)
    charged: list[float] = []
    meter = WorkMeter(stopwatch, lambda _activity, num_passes: charged.append(num_passes))
    (model.forward if calls_parts else model)(batch)
    meter.end_update()
    stopwatch.activity = "validation"
    with torch.no_grad():
        model.eval()(torch.cat([batch] * 3))
    assert charged == [pytest.approx(3, rel=0.25 if calls_parts else 0)]


@pytest.mark.filterwarnings("ignore:`torch.jit.")  # it is deprecated
def test_a_trace_is_no_work(monkeypatch: pytest.MonkeyPatch) -> None:
    for hooks in ("pre_hooks", "hooks", "hooks_always_called", "hooks_with_kwargs"):
        monkeypatch.setattr(nn.modules.module, f"_global_forward_{hooks}", OrderedDict())
    model, batch = nn.Sequential(nn.Linear(3, 2)), torch.ones(4, 3)
    stopwatch: Any = SimpleNamespace(activity="training", is_paused=False)
    charged: list[float] = []
    meter = WorkMeter(stopwatch, lambda _activity, num_passes: charged.append(num_passes))
    torch.jit._trace.trace(model, batch, check_trace=False)
    torch.fx.symbolic_trace(model)
    model(batch)
    meter.end_update()
    stopwatch.activity = "teachers"
    with torch.no_grad():
        model(batch)
    assert charged == [1] and type(charged[0]) is float
