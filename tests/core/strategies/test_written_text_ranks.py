"""Further inputs with the usual ways to shard, checkpoint and compile a model. Run as a script, this is two ranks."""

from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.checkpoint import checkpoint

from benchmarks.board import MemoryBoard
from p2pcodistill import Strategy
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.errors import ConfigError


class Block(nn.Linear):
    def forward(self, hidden):
        return hidden + super().forward(hidden).tanh()


class Model(nn.Module):
    def __init__(self, is_reentrant=None, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.is_reentrant = is_reentrant
        self.embedding = nn.Embedding(8, 8)
        self.blocks = nn.ModuleList(Block(8, 8) for _ in range(2))
        self.head = Block(8, 8)

    def forward(self, tokens):
        hidden = self.embedding(tokens)
        for block in self.blocks:
            if self.is_reentrant is None or not self.training:
                hidden = block(hidden)
            else:
                hidden = checkpoint(block, hidden, use_reentrant=self.is_reentrant)
        return self.head(hidden)


class Experts(Model):
    """Each token has its own, and no token has the last."""

    def __init__(self, seed=0):
        super().__init__(seed=seed)
        self.blocks = nn.ModuleList(Block(8, 8) for _ in range(9))

    def forward(self, tokens):
        hidden = self.embedding(tokens)
        for token in tokens.unique():
            hidden = self.blocks[token](hidden).where(tokens[..., None] == token, hidden)
        return self.head(hidden)


def shard(model, **options):
    for module in (*model.blocks, model):
        fully_shard(module, **options)
    return model


class TwoMorePasses(Strategy):
    def setup(self, context):
        self.context = context

    def loss(self, batch, step):
        return sum(self.context.distil((batch.inputs + shift) % 8) / shift for shift in (1, 2))


def gradients(model, weight=1.0, num_steps=4, teacher=Model, strategies=()):
    """Those of the last update, with a scaled loss and two batches. Burn-in takes three."""
    board = MemoryBoard()
    board.exchange("tokyo", []).publish(take_snapshot(teacher(seed=1), 99))
    exchange = board.exchange("berlin", ["tokyo"])
    exchange.inbox()
    config = CodistillationConfig(
        burn_in_steps=3, agreement_interval_steps=1, weight=1.0, written_text_weight=weight
    )
    codistiller = make_codistiller(
        model, config, exchange=exchange, teachers=[{"tokyo": 1.0}], outputs="classes", strategies=strategies
    )
    batches = torch.randint(8, (2, 3, 4), generator=torch.Generator().manual_seed(dist.get_rank()))
    for _ in range(num_steps):
        model.zero_grad()
        for tokens in batches:
            logits = model(tokens)
            loss = codistiller.loss(logits, tokens, tokens)
            loss += nn.functional.cross_entropy(logits.mT, tokens)
            (4 * loss).backward()
        codistiller.step()
    codistiller.close()
    found = (torch.zeros_like(own) if own.grad is None else own.grad for own in model.parameters())
    return torch.cat([full_tensor(each).flatten() for each in found])


def written_text_may_use_other_experts():
    expected = gradients(Experts(), teacher=Experts)
    dist.all_reduce(expected)
    model = nn.parallel.DistributedDataParallel(Experts(), find_unused_parameters=True)
    torch.testing.assert_close(gradients(model, teacher=Experts), expected / 2)
    assert model.module.blocks[-1].weight.grad is None


def a_strategy_may_distil_twice_more():
    def of(model, **options):
        return gradients(model, 0.0, strategies=[TwoMorePasses()], **options)

    dist.all_reduce(expected := of(Model()))
    assert not torch.allclose(
        expected / 2, gradients(nn.parallel.DistributedDataParallel(Model()), 0.0), atol=0.01
    )
    for model in (nn.parallel.DistributedDataParallel(Model()), shard(Model(is_reentrant=False))):
        torch.testing.assert_close(of(model), expected / 2)
    dist.all_reduce(expected := of(Experts(), teacher=Experts))
    model = nn.parallel.DistributedDataParallel(Experts(), find_unused_parameters=True)
    torch.testing.assert_close(of(model, teacher=Experts), expected / 2)


def gradients_are_sharded_block_by_block():
    model = shard(Model())
    are_sharded = []

    def watch(_block, _inputs, output):
        if output.requires_grad:
            output.register_hook(lambda _: are_sharded.append(model.blocks[-1].weight.grad is not None))

    model.blocks[0].register_forward_hook(watch)
    gradients(model)
    assert len(are_sharded) == 12 and all(are_sharded), "eight batches, two trials and two of written text"


def rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    replicate = nn.parallel.DistributedDataParallel
    expected = gradients(replicate(Model()))
    assert not torch.allclose(expected, gradients(replicate(Model()), 0.0), atol=0.01)
    assert torch.equal(*(gradients(replicate(Model()), weight, 1) for weight in (0.0, 1.0))), (
        "a trial adds nothing"
    )

    torch._dynamo.config.recompile_limit = 4
    compiled = Model()
    for index, block in enumerate(compiled.blocks):
        compiled.blocks[index] = torch.compile(block, backend="eager", fullgraph=True, dynamic=False)
    for model in (
        replicate(Model(is_reentrant=False), static_graph=True),
        shard(Model(is_reentrant=False)),
        shard(Model(is_reentrant=True), reshard_after_forward=False),
        shard(compiled),
        fully_shard(torch.compile(Model(), backend="eager"), reshard_after_forward=True),
    ):
        torch.testing.assert_close(gradients(model), expected)
    gradients_are_sharded_block_by_block()
    written_text_may_use_other_experts()
    a_strategy_may_distil_twice_more()
    with pytest.raises(ConfigError, match="use_reentrant=False"):
        gradients(replicate(Model(is_reentrant=True)), num_steps=1)
    dist.barrier()
    dist.destroy_process_group()


def test_each_way_gets_the_same_gradients_or_is_refused_in_the_first_step(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
