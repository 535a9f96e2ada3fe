"""Two ranks own the fragments of a global model, and the script's next line is a collective that holds their streams."""

import functools
import os
import signal
import sys
from unittest import mock

import pytest
import torch
import torch._dynamo  # before the GPU is pretended
import torch.distributed as dist
from gpu.pretended import pretended_cuda
from helpers.ranks import fork_ranks, run_ranks
from torch import nn

from benchmarks.board import MemoryBoard
from benchmarks.sites.as_if_large import as_if_large, in_fragments
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed import preemption
from p2pcodistill.federated.global_model.config import GlobalModelConfig

NUM_STEPS = 6
DELAY_STEPS = 3
"""So long does an outer step take to reach the weights."""


class Script:
    """One rank of it. Both draw the same batches."""

    def __init__(self, machine, control, interval_steps=50, **table):
        torch.manual_seed(0)
        self._machine, self._control = machine, control
        self.model = nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 5), nn.Linear(5, 9)).to("cuda")
        self._optimizer = torch.optim.SGD(self.model.parameters(), 0.05)
        self.codistiller = make_codistiller(
            self.model,
            CodistillationConfig(exchange_interval_steps=interval_steps, agreement_interval_steps=1),
            exchange=MemoryBoard().exchange("berlin", ("berlin", "tokyo")),
            teachers=[{"tokyo": 1.0}],
            site="berlin",
            global_model=GlobalModelConfig(wait_s=0.0, outer_optimizer="orthogonal", **table),
            process_group=control,
            weight=1,
            num_steps=NUM_STEPS,
            optimizer=self._optimizer,
        )
        self.codistiller.wait()

    def train(self, num_steps=NUM_STEPS):
        while self.codistiller.num_steps < num_steps and not self.codistiller.stop_requested:
            self._optimizer.zero_grad()
            self.model(torch.randn(8, 6, device="cuda")).square().mean().backward()
            self._optimizer.step()
            self.codistiller.step()
        return self

    def sum_up(self, at_rank_zero=lambda: None):
        """As for a mean loss. Rank 0 only comes once rank 1 has queued its part, and it has done something alone."""
        total = torch.ones(1, device="cuda")
        if dist.get_rank():
            dist.all_reduce(total)
        dist.barrier(self._control)
        if not dist.get_rank():
            at_rank_zero()
            dist.all_reduce(total)
        assert total.tolist() == [2.0]

    def go_on_undisturbed(self):
        """No other thread uses this rank's device from now on."""
        before = self._machine.num_launches["p2pcodistill-owner"]
        self.sum_up()
        assert self._machine.num_launches["p2pcodistill-owner"] == before
        assert before or not dist.get_rank(), "the outer step has used it"

    def finish(self):
        self.codistiller.finish()
        self.codistiller.close()
        return [weights.tolist() for weights in self.model.parameters()]


def stop(start):
    script = start().train(3)
    preemption.listen()
    signal.raise_signal(signal.SIGTERM)
    assert script.train().codistiller.stop_requested
    script.go_on_undisturbed()
    script.codistiller.close()


def publish_on_all_ranks(start):
    script = start().train()
    script.codistiller.publish()
    script.go_on_undisturbed()
    script.finish()


def publish_on_rank_zero(start):
    """With the short interval, the last outer step has yet to reach the weights."""
    for table in ({}, {"density": 0.1}, {"interval_steps": NUM_STEPS - 1}):
        script = start(**table).train()
        script.sum_up(script.codistiller.publish)
        assert script.finish() == start(**table).train().finish()


def save_during_first_outer_step(start):
    script = start(interval_steps=NUM_STEPS - 1).train()
    script.sum_up(script.codistiller.state_dict)
    script.finish()


def correct_weights(start):
    """With NCCL, an outer step goes from GPU to GPU. With gloo, it passes through the hosts."""
    found = []
    for backends in ("cuda:nccl", "cpu:gloo,cuda:gloo"):
        with mock.patch.object(dist, "get_backend_config", return_value=backends):
            script = start(interval_steps=NUM_STEPS - 1).train(NUM_STEPS + DELAY_STEPS + 1)
            found.append([weights.tolist() for weights in script.model.parameters()])
            script.finish()
    assert found[0] == found[1]


CASES = {
    each.__name__: each
    for each in (stop, publish_on_all_ranks, publish_on_rank_zero, save_during_first_outer_step)
}


@pytest.mark.parametrize("name", CASES)
def test_no_rank_waits_behind_the_collective_of_another(name, tmp_path):
    run_ranks(__file__, tmp_path, name)


def test_an_outer_step_reaches_the_weights_alike_with_either_backend(tmp_path):
    run_ranks(__file__, tmp_path, correct_weights.__name__)


def rank_main(rank, folder):
    dist.init_process_group("gloo", init_method=(folder / "store").as_uri(), rank=rank, world_size=2)
    control = dist.new_group(backend="gloo")
    with pretended_cuda(1) as machine, in_fragments(60), as_if_large(DELAY_STEPS):
        globals()[sys.argv[2]](functools.partial(Script, machine, control))
        assert not machine.intrusions
    dist.barrier(control)
    os._exit(0)


if __name__ == "__main__":
    torch.set_num_threads(1)
    fork_ranks(rank_main)
