"""How soon frames that the node has offered reach the weights of a small model."""

from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest
import torch
from federated.global_model.labs import make_model

from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.telemetry.training_events import TeacherSwapped
from p2pcodistill.federated.global_model import arrivals, coordinator
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.board import MemoryBoard

INTERVAL_STEPS = 4


@pytest.mark.parametrize(("outer_optimizer", "is_taken"), [("orthogonal", True), ("none", False)])
def test_with_an_outer_optimizer_a_late_frame_is_taken_by_the_step_that_finds_it(
    outer_optimizer: Any, is_taken: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    board, events, exchanges, sites = MemoryBoard(), [], {}, {}
    for name, other in ("ab", "ba"):
        exchanges[name] = board.exchange(name, "ab", on_event=events.append)
        exchanges[name].folder = tmp_path
        codistiller = make_codistiller(
            model := make_model(),
            CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
            exchange=exchanges[name],
            teachers=[{other: 1.0}],
            site=name,
            global_model=GlobalModelConfig(outer_optimizer=outer_optimizer, max_lead_intervals=2),
            outputs="none",
            weight=1,
        )
        sites[name] = model, codistiller

    def update(name: str) -> None:
        model, codistiller = sites[name]
        for weight in model.parameters():
            weight.data.add_(torch.full_like(weight, 1e-3))
        codistiller.step(num_tokens=1)

    for name in "abab":
        sites[name][1].poll()
    for name in "a" * INTERVAL_STEPS + "b" * INTERVAL_STEPS:
        update(name)
    decoded, decoding = board.newest["b"], Future()
    monkeypatch.setattr(exchanges["a"], "prepare", lambda _: decoding)  # it is only done if it is awaited
    monkeypatch.setattr(arrivals, "wait", lambda *_: decoding.done() or decoding.set_result(decoded))
    monkeypatch.setattr(coordinator, "_MAX_DECODING_WAIT_S", 600.0)
    events.clear()
    update("a")

    assert [event.teacher for event in events if isinstance(event, TeacherSwapped)] == ["b"] * is_taken
