"""The pretended GPU finds what it is meant to find, and computes what the CPU does."""

import copy
import threading

import pytest
import torch
from gpu.hardware import PINNED, DeviceFault
from gpu.pretended import pretended_cuda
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
