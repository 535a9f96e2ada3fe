"""Rank 0 reads whole tensors piece by piece, however four ranks have cut them, and gives them back."""

import math
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor

from p2pcodistill.core.distributed import full_tensors
from p2pcodistill.core.distributed.full_tensors import (
    LazyFullTensor,
    fill_local_shard,
    gather_to_rank0,
    scatter_from_rank0,
)
from p2pcodistill.core.distributed.ranks import Ranks, new_gloo_group
from p2pcodistill.errors import NonFiniteError

PLACEMENTS = [(Shard(0), Shard(0)), (Replicate(), Shard(0)), (Shard(0), Shard(1)), (Shard(1), Replicate())]


def same_bits(one, other):
    return one.reshape(-1).view(torch.uint8).equal(other.reshape(-1).view(torch.uint8))


def rank_main(rank: int, root: Path) -> None:
    dist.init_process_group("gloo", store=dist.FileStore(str(root / "store"), 4), rank=rank, world_size=4)
    mesh, ranks = init_device_mesh("cpu", (2, 2)), Ranks(new_gloo_group())
    full_tensors.PIECE_ELEMENTS, full_tensors._GATHERED_ELEMENTS = 7, 10
    torch.manual_seed(0)
    plain, tensors = {}, {}
    for shape in ((13, 3), (1, 5), (3, 4, 5), (0, 2)):
        for placements in PLACEMENTS:
            plain[name := f"{shape} {placements}"] = torch.randn(shape).relu().neg().bfloat16()  # with -0.0
            tensors[name] = distribute_tensor(plain[name], mesh, placements, src_data_rank=None)
    check_writing(ranks, plain, tensors)
    plain |= {"own": torch.zeros(3), "no boxes": torch.full((5, 3), 2.0)}
    tensors["own"] = torch.full((3,), float(rank))
    tensors["no boxes"] = DTensor.from_local(torch.ones(5, 3), mesh, [Partial(), Replicate()])
    with gather_to_rank0(ranks, tensors) as wholes:
        assert (wholes is None) == bool(rank)
        for name, each in reversed((wholes or {}).items()):
            assert same_bits(torch.cat([*each.pieces(4), plain[name].new_zeros(0)]), plain[name]), name
    check_waiting(ranks, tensors, root)
    dist.destroy_process_group()


def check_writing(ranks, plain, tensors):
    for name, tensor in tensors.items():
        filled, given = torch.ones_like(tensor), torch.ones_like(tensor)
        fill_local_shard(filled, LazyFullTensor.of(plain[name]))
        scatter_from_rank0(given, None if ranks.rank else LazyFullTensor.of(plain[name]), ranks)
        assert filled.to_local().equal(tensor.to_local()) and given.to_local().equal(tensor.to_local()), name


def check_waiting(ranks, tensors, root):
    """The others begin no collective of the job that rank 0 has not asked for, and an error there releases them."""
    with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as reducing:
        try:
            with gather_to_rank0(ranks, tensors) as wholes:
                if wholes is not None:
                    wholes[f"{(13, 3)} {PLACEMENTS[1]}"].read(0, 2)
                    (root / "done").touch()
                    raise OSError("full")
        except OSError:
            assert not ranks.rank
    assert (root / "done").exists() and [call.args[0].numel() for call in reducing.mock_calls] == [4 * 3 * 2]
    ranks.barrier()


def test_four_ranks(tmp_path):
    run_ranks(__file__, tmp_path)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float8_e5m2, torch.complex64])
@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
def test_one_number_that_is_not_finite_is_found(dtype, number):
    tensor = torch.ones(1000)
    assert LazyFullTensor.of(tensor.to(dtype)).is_finite()
    tensor[501] = number
    assert not LazyFullTensor.of(tensor.to(dtype)).is_finite()
    with pytest.raises(NonFiniteError, match="'head'"):
        LazyFullTensor.of(tensor.to(dtype)).finite("head").tensor()


if __name__ == "__main__":
    fork_ranks(rank_main, 4)
