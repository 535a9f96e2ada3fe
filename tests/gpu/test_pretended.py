"""The pretended GPU finds what it is meant to find, and computes what the CPU does."""

import copy
import threading
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from gpu.hardware import PINNED, DeviceFault
from gpu.pretended import pretended_cuda
from helpers.ranks import fork_ranks, run_ranks
from torch import nn
from torch.nn import functional as F


def ones(device="cuda"):
    return torch.ones(4, device=device)


def on_another_stream(function, tensor):
    with torch.cuda.stream(torch.cuda.Stream()):
        return function(tensor)


def change_what_is_being_sent():
    pinned = ones("cpu").pin_memory()
    pinned.to("cuda", non_blocking=True)
    pinned.zero_()


def read_beside(tensor):
    """Returns the stream that reads it."""
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        tensor.sum()
    return side


def change_what_another_stream_reads():
    read_beside(weights := ones())
    weights.zero_()


def free_what_another_stream_reads():
    read_beside(ones())
    ones()


def shuffle_by_default_on_the_gpu():
    with torch.device("cuda"):
        torch.randperm(4, generator=torch.Generator())


class ForgetsItsDevice(torch.autograd.Function):
    @staticmethod
    def forward(_, tensor):
        return tensor.sum()

    @staticmethod
    def backward(_, gradient):
        return gradient.expand(4) * torch.ones(4)


FAULTS = {
    "host and GPU": lambda: ones() + ones("cpu"),
    "two GPUs": lambda: torch.cat([ones("cuda:0"), ones("cuda:1")]),
    "a third GPU": lambda: ones("cuda:2"),
    "stacked scalars": lambda: torch.stack([ones().sum(), ones("cpu").sum()]),
    "into a scalar of the host": lambda: torch.zeros(()).add_(ones().sum()),
    "lists": lambda: torch._foreach_add_([ones()], [ones("cpu")]),
    "a layer": lambda: nn.Linear(4, 1)(ones()),
    "indices": lambda: ones("cpu")[ones().long()],
    "numpy": lambda: ones().numpy(),
    "pinning": lambda: ones().pin_memory(),
    "a generator": shuffle_by_default_on_the_gpu,
    "an early sum": lambda: ones().to("cpu", non_blocking=True)[:2].sum(),
    "an early array": lambda: ones().to("cpu", non_blocking=True).numpy(),
    "an early change": change_what_is_being_sent,
    "another stream": lambda: on_another_stream(torch.sum, ones()),
    "an early update": change_what_another_stream_reads,
    "an early free": free_what_another_stream_reads,
    "backward": lambda: ForgetsItsDevice.apply(ones().requires_grad_()).backward(),
}
WAITS = {
    "item": lambda: ones().sum().item(),
    "if": lambda: bool(ones().any()),
    "tolist": lambda: ones().tolist(),
    "equal": lambda: torch.equal(ones(), ones()),
    "to the host": lambda: ones().cpu(),
    "from the host": lambda: ones("cpu").cuda(),
    "from pageable memory": lambda: ones("cpu").to("cuda", non_blocking=True),
    "from numbers": lambda: torch.tensor([1.0], device="cuda"),
    "a mask": lambda: ones()[ones() > 0],
    "a list of indices": lambda: ones()[[0, 1]],
    "a bound": lambda: ones()[: ones().long().sum()],
    "unique": lambda: ones().unique(),
    "an event": lambda: torch.cuda.current_stream().record_event().synchronize(),
}
NO_WAITS = {
    "a scalar of the host": lambda: ones() * torch.tensor(2.0),
    "from pinned memory": lambda: ones("cpu").pin_memory().to("cuda", non_blocking=True).sum(),
    "to pinned memory": lambda: ones().to("cpu", non_blocking=True).view(2, 2).shape,
    "between GPUs": lambda: ones().to("cuda:1").sum(),
    "filling": lambda: ones().__setitem__(ones() > 0, 2.0),
    "one_hot": lambda: F.one_hot(ones().long(), 3),
    "the host alone": lambda: ones("cpu").sum().item(),
}


@pytest.mark.parametrize("name", FAULTS)
def test_what_would_fail_on_a_gpu_fails(gpu, name):
    with pytest.raises(DeviceFault, match=r"test_pretended\.py"):
        FAULTS[name]()
    gpu.faults.clear()


@pytest.mark.parametrize("name", WAITS | NO_WAITS)
def test_waits_are_counted(gpu, name):
    (WAITS | NO_WAITS)[name]()
    assert len(gpu.waits) == (name in WAITS), gpu.waits


def test_a_wait_covers_only_what_was_queued_before_it(gpu):
    first = ones().to("cpu", non_blocking=True)
    event = torch.cuda.current_stream().record_event()
    second = ones().to("cpu", non_blocking=True)
    assert [event.query(), event.query()] == [False, True]
    assert first.sum() == 4 and not gpu.waits
    with pytest.raises(DeviceFault):
        second.sum()
    gpu.faults.clear()


def wait_through_a_third_stream(_, side):
    third = torch.cuda.Stream()
    third.wait_stream(side)
    third.synchronize()


SAFEGUARDS = {
    "record_stream": lambda tensor, side: tensor.record_stream(side),
    "its stream waits": lambda _, side: torch.cuda.current_stream().wait_stream(side),
    "the host waits": lambda _, side: side.record_event().synchronize(),
    "the host waits for the device": lambda *_: torch.cuda.synchronize(),
    "a third stream": wait_through_a_third_stream,
}


@pytest.mark.parametrize("name", SAFEGUARDS)
def test_memory_may_be_freed_behind_a_safeguard(gpu, name):
    tensor = ones()
    SAFEGUARDS[name](tensor, read_beside(tensor))
    del tensor
    ones()
    assert not gpu.faults


def test_a_worker_has_to_wait_before_it_frees_what_training_has_made(gpu):
    def work(held):
        side = read_beside(held[0])
        held.clear()
        side.synchronize()

    thread = threading.Thread(target=work, args=([ones()],))
    thread.start()
    thread.join()
    assert "freed memory is used again" in gpu.faults.pop()


def test_pieces_of_one_buffer_are_used_side_by_side(gpu):
    pinned, side = torch.zeros(8, pin_memory=True), torch.cuda.Stream()
    with torch.cuda.stream(side):
        pinned[:4].copy_(ones(), non_blocking=True)
        first = side.record_event()
        pinned[4:].copy_(ones(), non_blocking=True)
    first.synchronize()
    assert pinned[:4].mul_(2).sum() == 8
    with pytest.raises(DeviceFault, match="the host reads"):
        pinned[3:5].sum()
    gpu.faults.clear()


def test_launches_are_counted_by_thread_and_copies_by_stream(gpu):
    pinned = [torch.zeros(4, pin_memory=True) for _ in range(2)]

    def work():
        with torch.cuda.stream(torch.cuda.Stream()):
            torch._foreach_copy_(pinned, [ones(), ones()], non_blocking=True)

    thread = threading.Thread(target=work, name="worker")
    thread.start()
    thread.join()
    torch.empty(4, device="cuda").view(2, 2).zero_().to("cpu", non_blocking=True)
    assert gpu.num_launches == {"worker": 4, threading.current_thread().name: 2}
    assert gpu.num_default_stream_bytes == 16 and not gpu.waits and not gpu.intrusions


def test_a_worker_that_waits_for_the_training_stream_is_noted(gpu):
    thread = threading.Thread(target=lambda: torch.cuda.Stream().wait_stream(torch.cuda.current_stream()))
    thread.start()
    thread.join()
    assert ["test_pretended.py" in where for where in gpu.intrusions] == [True]


def test_a_collective_holds_its_stream_until_all_ranks_have_come(tmp_path):
    run_ranks(__file__, tmp_path)


def rank_main(rank, folder):
    dist.init_process_group("gloo", init_method=(folder / "store").as_uri(), rank=rank, world_size=2)
    control = dist.new_group(backend="gloo")
    with pretended_cuda() as machine:
        total, behind, beside = ones(), torch.cuda.Stream(), torch.cuda.Stream()
        if rank == 0:
            dist.all_reduce(total)
            behind.wait_stream(torch.cuda.current_stream())
            event = behind.record_event()
            assert not any(event.query() for _ in range(3))
            with mock.patch.object(machine, "patience_s", 0.01), torch.cuda.stream(beside):
                ones().tolist()
                for hanging in (behind.synchronize, lambda: ones().exp()):
                    with pytest.raises(DeviceFault, match="collective"):
                        hanging()
            machine.faults.clear()
        dist.barrier(control)
        if rank == 1:
            dist.all_reduce(total)
        assert total.tolist() == [2.0] * 4
    dist.destroy_process_group()


def test_a_fault_that_another_thread_catches_fails_the_test():
    def forgiving():
        with pytest.raises(RuntimeError):
            ones() + ones("cpu")

    with pytest.raises(AssertionError, match="tensors of cpu and cuda:0"), pretended_cuda():
        thread = threading.Thread(target=forgiving)
        thread.start()
        thread.join()


def test_memory_is_counted_once_for_all_views_with_what_backward_passes_make(gpu):
    weights = torch.zeros(1000, device="cuda:1", requires_grad=True)
    views, pinned = weights.split(10), torch.zeros(10, pin_memory=True)
    assert +gpu.num_bytes == {"cuda:1": 4000, PINNED: 40}
    weights.exp().sum().backward()
    assert gpu.num_bytes["cuda:1"] == 8000 and weights.grad.device == torch.device("cuda:1")
    assert 12_000 <= gpu.peak_bytes["cuda:1"] < 12_100, "with the result of exp, which its gradient needs"
    del weights, views, pinned
    assert not +gpu.num_bytes


def test_a_model_on_two_gpus_learns_what_it_does_on_the_cpu():
    def train(first, second):
        torch.manual_seed(0)
        layers = copy.deepcopy(nn.ModuleList([nn.Embedding(5, 4).to(first), nn.Linear(4, 5).to(second)]))
        optimizer = torch.optim.Adam(layers.parameters(), lr=0.1, foreach=True)
        for _ in range(3):
            tokens = torch.randint(5, (8,), device=first)
            F.cross_entropy(layers[1](layers[0](tokens).to(second)), tokens.to(second)).backward()
            optimizer.step()
        assert [str(weights.grad.device) for weights in layers.parameters()] == [first, second, second]
        return [weights.tolist() for weights in layers.parameters()]

    with pretended_cuda() as machine:
        pretended = train("cuda:0", "cuda:1")
    assert pretended == train("cpu", "cpu")
    assert len(machine.waits) == 6, "three tensors there and back, and none in a step"


if __name__ == "__main__":
    fork_ranks(rank_main)
