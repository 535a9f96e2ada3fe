"""Tensors between their owning rank and the others, on every kind of mesh, and the memory through which they pass."""

import os
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import local_shard_like, to_local
from p2pcodistill.core.distributed.transfers import RankTransfers
from p2pcodistill.core.models.part import ModelPart


def replicas_get_a_large_tensor_piece_by_piece(rank: int) -> None:
    model = nn.Linear(5, 6)
    sent = {"weight": torch.arange(30.0).view(6, 5).half(), "bias": torch.arange(6.0)}
    known = {name: each if rank == 1 else each.to("meta") for name, each in sent.items()}
    transfers = RankTransfers(part := ModelPart.of(model), sent, Ranks(dist.group.WORLD))
    with (
        mock.patch("p2pcodistill.core.distributed.transfers._PIECE_NUMBERS", 8),
        mock.patch.object(transfers, "_empty", wraps=transfers._empty) as allocate,
    ):
        model.load_state_dict(
            dict(transfers.distribute(known, dict.fromkeys(sent, 1), into=part)), strict=False
        )
    assert all(torch.equal(each, sent[name].float()) for name, each in model.state_dict().items())
    assert [call.args[0] for call in allocate.mock_calls] == ([] if rank == 1 else [8, 8, 8, 6, 6])


def rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=4)
    line = init_device_mesh("cpu", (4,))
    square = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))
    for data_mesh, tensor_mesh in [
        (line, None),
        (None, line),
        (square, None),
        (square["data"], square["tensor"]),
    ]:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(5, 6), nn.Linear(6, 1))  # uneven and empty shards
        values = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        if tensor_mesh is not None:
            parallelize_module(model, tensor_mesh, {"0": ColwiseParallel(), "1": RowwiseParallel()})
        if data_mesh is not None:
            fully_shard(model, mesh=data_mesh)
        own = model.state_dict()
        transfers = RankTransfers(ModelPart.of(model), values, Ranks(dist.group.WORLD))
        for name, shard in transfers.distribute(values, dict.fromkeys(values, 1)):
            assert torch.equal(shard, to_local(own[name]))
            gathered = transfers.gather(name, own[name], 2)
            assert rank != 2 or torch.equal(gathered, values[name])
        shapes = {name: values[name].shape for name in ("0.weight", "1.weight")}
        batch = torch.cat([values[name].flatten() for name in shapes])
        with mock.patch.object(transfers, "_empty", wraps=transfers._empty) as allocate:
            for name, got in transfers.scatter(batch if rank == 3 else None, shapes, 3):
                assert torch.equal(
                    got if line in (data_mesh, tensor_mesh) else local_shard_like(got, own[name]),
                    to_local(own[name]),
                )
        assert all(call.args[0] <= len(batch) for call in allocate.mock_calls)
    replicas_get_a_large_tensor_piece_by_piece(rank)
    dist.barrier()
    os._exit(0)


def test_on_any_mesh_each_rank_gets_its_shard_and_no_buffer_exceeds_the_tensors(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main, 4)
