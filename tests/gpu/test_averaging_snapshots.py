"""The weights of a GPU cross the bus once for publishing and averaging, and under DDP only at their owning rank."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange
from gpu.hardware import PINNED, Machine
from torch import Tensor, nn

from p2pcodistill import Codistiller
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.strategies.averaging.arithmetic import AveragingUpdate, ReferenceWeights, copy_of
from p2pcodistill.core.strategies.averaging.owners import TensorOwners


@pytest.mark.parametrize("on_device", [False, True])
def test_one_pinned_snapshot_serves_both_unless_frames_are_made_on_the_device(
    gpu: Machine, on_device: bool
) -> None:
    model, exchange = nn.Linear(256, 256).to("cuda"), ScriptedExchange()
    config = EACH_STEP.model_copy(update={"averaging_share": 0.5, "exchange_interval_steps": 4})
    site = Codistiller(model, config, exchange=exchange, teachers=[{"b": 1.0}], snapshots_on_device=on_device)
    for _ in range(4):
        model.weight.data += 0.01
        site.step()
    (snapshot,) = exchange.published
    assert gpu.num_bytes[PINNED] == pytest.approx(model.weight.nbytes, rel=0.1)
    assert snapshot.tensors["weight"].is_cuda == on_device
    snapshot.wait()
    assert torch.equal(snapshot.tensors["weight"].cpu(), model.weight.detach().cpu())


def test_ranks_meet_in_gloo_and_then_broadcast_on_their_devices(
    gpu: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []

    def broadcast(sent: Tensor, owner: int) -> None:
        calls.append((owner, sent.device.type))
        if owner == 0:
            sent.view(torch.float32).fill_(7.0)

    monkeypatch.setattr(torch.distributed, "broadcast", broadcast)
    shapes = {"large": (1024, 512), "small": (8,), "tiny": (), "own": (1024, 512)}
    ranks = SimpleNamespace(rank=1, barrier=lambda: calls.append("barrier"))
    owners = TensorOwners({name: int(name == "own") for name in shapes}, ranks)
    state = {name: torch.ones(shape, device="cuda") for name, shape in shapes.items()}
    theirs = {name: 3 * each for name, each in state.items()}
    origin = copy_of(state, owners.own(state), CopyStream(torch.device("cuda", 0)))
    gpu.waits.clear()
    AveragingUpdate(theirs, ReferenceWeights(origin.for_training()), 0.5, owners=owners).add_to(state)
    assert calls == ["barrier", (0, "cuda"), (0, "cuda"), (1, "cuda")] and not gpu.waits
    assert gpu.num_bytes[PINNED] == state["own"].nbytes
    assert [each.cpu().unique().tolist() for each in state.values()] == [[7.0], [7.0], [7.0], [2.0]]
