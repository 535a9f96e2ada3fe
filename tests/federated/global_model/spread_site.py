"""A site whose ranks own fragments, beside a member of one rank on a board. All ranks draw the same batches, so any number
of ranks should learn the same. `python spread_site.py FOLDER` runs the launches that `test_owners` judges."""

import importlib
import os
import pickle
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from federated.global_model.labs import draw, make_model
from helpers.ranks import fork_ranks
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional

from benchmarks.board import MemoryBoard
from benchmarks.sites.as_if_large import as_if_large, in_fragments
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.federated.global_model import rebalancing
from p2pcodistill.federated.global_model.checkpoints.store import CheckpointStore
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.sparse import storing
from p2pcodistill.federated.global_model.training import weights

NUM_STEPS, SAVED_STEP = 24, 13
LAUNCHES = {
    # The kind, the ranks, the outer optimizer, and the launch from whose checkpoint it goes on.
    "one": ("plain", 1, "orthogonal", None),
    "sharded": ("fsdp", 4, "orthogonal", None),
    "one-again": ("plain", 1, "orthogonal", "one"),
    "three": ("plain", 3, "orthogonal", "sharded"),
    "unlike": ("unlike", 2, "orthogonal", None),
    "one-sparse": ("plain", 1, "sparse", None),
    "sharded-sparse": ("fsdp", 2, "sparse", None),
    "one-sparse-again": ("plain", 1, "sparse", "one-sparse"),
    "three-sparse": ("plain", 3, "sparse", "sharded-sparse"),
    "one-aged": ("plain", 1, "nesterov", None),
    "sharded-aged": ("fsdp", 2, "nesterov", None),
    "one-by-importance": ("plain", 1, "none", None),
    "sharded-by-importance": ("fsdp", 2, "none", None),
}


class Loop:
    def __init__(
        self,
        name: str,
        board: MemoryBoard,
        outer: str,
        *,
        kind: str = "plain",
        group: Any = None,
        folder: Path | None = None,
        **table: Any,
    ) -> None:
        self._name, self.model, self._scale = name, make_model(), 1
        if outer == "sparse":
            outer = "orthogonal"
            table["density"] = 0.1
        if kind == "fsdp":
            fully_shard(self.model)
            self._scale = 0 if dist.get_rank() else dist.get_world_size()  # so that the mean rounds nothing
        if kind == "unlike" and dist.get_rank():
            nn.utils.vector_to_parameters(
                -nn.utils.parameters_to_vector(self.model.parameters()), self.model.parameters()
            )
        self._optimizer = torch.optim.Adam(self.model.parameters(), lr=3e-3, foreach=False)
        self.codistiller = make_codistiller(
            self.model,
            CodistillationConfig(exchange_interval_steps=8, agreement_interval_steps=1),
            exchange=board.exchange(name, "ab"),
            teachers=[{other: 1.0 for other in "ab" if other != name}],
            site=name,
            global_model=GlobalModelConfig(wait_s=0, outer_optimizer=outer, own_model_share=0, **table),
            checkpoint_folder=folder,
            process_group=group,
            optimizer=self._optimizer,
            weight=1,
            num_steps=NUM_STEPS,
        )
        for weight in self.model.parameters() if kind == "unlike" else ():  # as DDP does, after `join`
            dist.broadcast(weight.detach(), 0)

    def update(self) -> None:
        self.codistiller.wait()
        if (step := self.codistiller.skip_published_steps()) < NUM_STEPS:
            inputs, targets = draw(16, torch.Generator().manual_seed(1000 * ord(self._name) + step))
            self._optimizer.zero_grad()
            (self._scale * functional.cross_entropy(self.model(inputs), targets)).backward()
            self._optimizer.step()
            self.codistiller.step()

    def finish(self) -> tuple[torch.Tensor, Any]:
        self.codistiller.finish()
        self.codistiller.close()
        return nn.utils.parameters_to_vector(
            [full_tensor(each.detach()) for each in self.model.parameters()]
        ), (self.codistiller.global_model)


def other_member(board: MemoryBoard, outer: str) -> Loop:
    with mock.patch.object(dist, "is_initialized", return_value=False):  # it is no rank of this site
        return Loop("b", board, outer)


def launch(name: str, rank: int, folder: Path) -> None:
    kind, num_ranks, outer, earlier = LAUNCHES[name]
    if name.endswith("aged"):
        rebalancing.HORIZON_INTERVALS = 1
    dist.init_process_group("gloo", f"file://{folder}/{name}.store", rank=rank, world_size=num_ranks)
    saved = pickle.loads((folder / f"{earlier}.saved").read_bytes()) if earlier else None  # noqa: S301
    board = saved["board"] if saved else MemoryBoard()
    if (
        saved and outer == "sparse"
    ):  # as if pruned, so that the launch needs the sum that other ranks have stored
        board.chains["a"] = dict([*board.chains["a"].items()][4:])
    group = dist.new_group() if num_ranks > 1 else None
    store = CheckpointStore(folder / name)
    store.folder.mkdir(exist_ok=True)
    site = Loop("a", board, outer, kind=kind, group=group, folder=store.folder)
    other = other_member(board, outer) if rank == 0 else None
    if saved:
        site.model.load_state_dict(saved["model"])
        site.codistiller.load_state_dict(saved["codistiller"])
    with mock.patch.object(dist, "broadcast", wraps=dist.broadcast) as broadcast:
        for step in range(1, NUM_STEPS + 1):
            site.update()
            if other is not None:
                other.update()
            if step == 1:
                broadcast.reset_mock()
            if step == SAVED_STEP and not saved:
                model = {key: full_tensor(tensor) for key, tensor in site.model.state_dict().items()}
                if rank == 0:  # alone, as in the Trainer
                    state = {"model": model, "codistiller": site.codistiller.state_dict(), "board": board}
                    (folder / f"{name}.saved").write_bytes(pickle.dumps(state))
    ended: dict[str, Any] = {
        "broadcasts": sum(call.args[0].dtype == torch.float32 for call in broadcast.mock_calls)
    }
    if other is not None:
        other.finish()
        if kind == "plain":
            site.codistiller.publish()  # a script may do that on rank 0 alone
    ended["weights"], finished = site.finish()
    if other is not None:
        ended["other"], its_end = other_member(board, outer).finish()
        ended |= {"digests": [finished.digest, its_end.digest], "steps": finished.steps}
        ended["rebalanced"] = (
            site.codistiller.exchanging.syncer.coordinator.member.own.metadata.history.rebalanced
        )
    dist.barrier()
    ended["checkpoint"] = store.listed()[-1].digest
    if name == "sharded":
        back = Loop(
            "a",
            MemoryBoard(),
            outer,
            kind=kind,
            group=group,
            folder=store.folder,
            rollback=1,
            checkpoint=ended["checkpoint"],
        )
        back.codistiller.wait()
        ended["rolled back"], _ = back.finish()
    torch.save(ended, folder / f"{name}-{rank}.pt")


if __name__ == "__main__":
    for module in ("torch._dynamo", "torch.distributed.tensor"):  # once, instead of at every rank
        importlib.import_module(module)
    torch.set_num_threads(1)
    if hasattr(os, "SCHED_BATCH"):  # otherwise, gloo spins on a busy machine
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    weights._BATCH = 100
    storing._MAX_UNSTORED_INTERVALS = 1
    with in_fragments(60), as_if_large(1, piece=300):
        for each, (_, num_ranks, _, _) in LAUNCHES.items():
            if not os.fork():
                fork_ranks(
                    lambda rank, folder, name=each: (launch(name, rank, folder), os._exit(0)), num_ranks
                )
            if os.wait()[1]:
                sys.exit(f"{each} has failed")
