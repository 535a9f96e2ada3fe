"""A script may move its model to a GPU without making that the current one."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import p2pcodistill
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.transfers import RankTransfers
from p2pcodistill.core.group.machine import submit
from p2pcodistill.core.models.part import ModelPart


@pytest.mark.parametrize(
    ("device", "backends", "expected"),
    [
        ("cuda:1", "cuda:nccl", "cuda:1"),
        ("cuda:1", "cpu:gloo,cuda:nccl", "cuda:1"),
        ("cpu", "cpu:gloo,cuda:nccl", "cpu"),
        ("cpu", "cuda:nccl", "cuda:0"),
    ],
)
def test_pieces_travel_on_the_device_of_the_weights(gpu, device: str, backends: str, expected: str) -> None:
    transfers = RankTransfers(ModelPart(nn.Linear(2, 2).to(device)), ["weight"], Ranks())
    with mock.patch.multiple(dist, get_backend_config=lambda: backends, broadcast=lambda *_: None):
        pieces = [transfers.broadcast(batch, 4, 0) for batch in (None, torch.ones(4))]
    assert [str(piece.device) for piece in pieces] == [expected] * 2


def test_the_threads_of_a_site_take_the_gpu_of_its_weights_and_the_script_keeps_its_own(sites) -> None:
    sites.launch("berlin")
    with mock.patch.object(torch.cuda, "is_initialized", lambda: True):
        codistiller = p2pcodistill.join(nn.Linear(2, 2).to("cuda:1"))
    wire = sites.wires["berlin"]
    for thread in (wire._sender._thread, wire._receiver._thread):
        assert submit(thread, torch.cuda.current_device).result() == 1
    assert torch.cuda.current_device() == 0
    codistiller.close()
