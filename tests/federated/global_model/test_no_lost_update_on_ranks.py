"""With DDP and FSDP2, too, the updates before the first `step` of each launch and after the last one count."""

import contextlib
import copy
import functools
import itertools
import os
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks
from torch import nn

from benchmarks.board import MemoryBoard
from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.runfolder import REPLACED_MODEL_FILE
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.results.events import ResultSpec


def launch(wrap, board, folder, saved=None, interval_steps=50):
    """Returns the model, its codistiller, and a function for updates, each of which adds 1 to every weight."""
    nn.init.zeros_((model := nn.Linear(4, 4)).weight)
    nn.init.zeros_(model.bias)
    wrapped = wrap(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    codistiller = make_codistiller(
        wrapped,
        CodistillationConfig(exchange_interval_steps=interval_steps),
        exchange=board.exchange("a", "a"),
        teachers=[],
        site="a",
        global_model=GlobalModelConfig(wait_s=0),
        outputs="none",
        weight=1,
        result=ResultSpec(run_folder=folder, run="run", site="a"),
    )
    if saved is not None:
        model.load_state_dict(saved[0])
        codistiller.load_state_dict(saved[1])

    def update(num_updates):
        for _ in range(num_updates):
            optimizer.zero_grad()
            (-wrapped(torch.ones(4)).sum()).backward()
            optimizer.step()

    return model, codistiller, update


def rank_main(rank: int, root: Path) -> None:
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo", f"file://{root / 'store'}", rank=rank, world_size=2)
    mesh = dist.device_mesh.init_device_mesh("cpu", (2,))
    wrappers = functools.partial(fully_shard, mesh=mesh), nn.parallel.DistributedDataParallel
    for number, (wrap, is_spread) in enumerate(itertools.product(wrappers, (False, True))):
        (folder := root / str(number)).mkdir(exist_ok=True)
        board, saved = MemoryBoard(), None
        with in_fragments(10) if is_spread else contextlib.nullcontext():
            for _ in range(2):
                model, codistiller, update = launch(wrap, board, folder, saved)
                for _ in range(2):
                    update(3)
                    codistiller.step()
                saved = copy.deepcopy((model.state_dict(), codistiller.state_dict()))
            update(6)
            model.load_state_dict(saved[0])
            codistiller.finish()
            found = torch.cat([full_tensor(each).detach().flatten() for each in model.parameters()])
            assert found.tolist() == pytest.approx([18] * 20, abs=0.1), (number, found)
            assert (folder / REPLACED_MODEL_FILE).exists()
            codistiller.close()
            (folder := folder / "after an exchange").mkdir(exist_ok=True)
            model, codistiller, update = launch(wrap, MemoryBoard(), folder, interval_steps=4)
            for _ in range(4):
                update(1)
                codistiller.step()
            update(4)
            codistiller.finish()
            assert full_tensor(model.bias).tolist() == pytest.approx([8] * 4, abs=0.1), number
            assert not (folder / REPLACED_MODEL_FILE).exists(), number
            codistiller.close()
        dist.barrier()
    os._exit(0)


@pytest.mark.slow
def test_no_update_is_lost_on_two_ranks(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
