"""The room on a GPU, from the figures that its driver and PyTorch give."""

import contextlib
from types import SimpleNamespace

import pytest
import torch

from p2pcodistill.core.distributed import gpu_memory
from p2pcodistill.core.distributed.gpu_memory import SidePool, note_update, spare_bytes

GPU = torch.device("cuda", 0)


@pytest.fixture
def memory(monkeypatch):
    """Of 80 bytes, 3 are taken outside of PyTorch, and 20 by tensors that last."""
    now = SimpleNamespace(held=20, peak=20, reserved=70, fraction=1.0)
    monkeypatch.setattr(gpu_memory, "_step_bytes", {})
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (77 - now.reserved, 80))
    monkeypatch.setattr(torch.cuda, "memory_allocated", lambda _: now.held)
    monkeypatch.setattr(torch.cuda, "max_memory_allocated", lambda _: now.peak)
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: now.reserved)
    monkeypatch.setattr(torch.cuda, "get_per_process_memory_fraction", lambda _: now.fraction)
    return now


@pytest.mark.parametrize(
    ("peak", "reserved"), [(70, 70), (20, 70), (70, 20)], ids=["plain", "peak-reset", "cache-emptied"]
)
def test_neither_the_memory_of_a_step_nor_that_of_nccl_is_spare(peak, reserved, memory):
    memory.peak, memory.reserved = peak, reserved
    assert spare_bytes(GPU) == 7


def test_the_cache_is_spare_beyond_the_peak_of_a_step_also_after_a_reset(memory):
    memory.peak = 30
    assert spare_bytes(GPU) == 77 - 33
    note_update(GPU, 1)
    memory.peak = 20
    note_update(GPU, 2)
    assert spare_bytes(GPU) == 77 - 33
    memory.held = memory.peak = 30  # a teacher has been given memory from the cache
    assert spare_bytes(GPU) == 77 - 44


def test_a_small_peak_after_a_reset_in_each_step_is_not_taken_for_that_of_the_step(memory):
    note_update(GPU, 1)
    memory.peak = 22
    assert spare_bytes(GPU) == 7


def test_only_the_share_that_the_script_allows_itself_is_spare(memory):
    memory.peak, memory.reserved, memory.fraction = 30, 35, 0.5
    assert spare_bytes(GPU) == 40 - 33


def test_a_side_stream_only_takes_what_the_driver_has_left_and_keeps_it_until_the_cache_is_emptied(
    memory, monkeypatch
):
    def reserve(num_bytes, **_):
        memory.reserved += num_bytes

    stats = {"num_device_free": 0}
    monkeypatch.setattr(torch.cuda, "memory_stats_as_nested_dict", lambda _: stats)
    monkeypatch.setattr(gpu_memory, "on_stream", contextlib.nullcontext)
    monkeypatch.setattr(torch, "empty", reserve)
    memory.peak, pool = 30, SidePool(SimpleNamespace(device=GPU))
    assert spare_bytes(GPU) == 44 and not pool.claim(4) and memory.reserved == 70
    assert pool.claim(3) and memory.reserved == 73
    memory.reserved = 77  # the cache of training has grown
    assert pool.claim(3) and memory.reserved == 77
    stats["num_device_free"] += 1
    assert not pool.claim(3)
    memory.peak = memory.held = 75
    memory.reserved = 20  # the driver's memory is that of the next step
    assert not pool.claim(3)
