"""The room on a GPU, from the figures that its driver and PyTorch give."""

import pytest
import torch

from p2pcodistill.core.models.device_memory import spare_bytes


@pytest.mark.parametrize(
    ("peak", "reserved"), [(70, 70), (20, 70), (70, 20)], ids=["plain", "peak-reset", "cache-emptied"]
)
def test_neither_the_memory_of_a_step_nor_that_of_nccl_is_spare(peak, reserved, monkeypatch):
    total, outside_torch = 80, 3
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (total - outside_torch - reserved, total))
    monkeypatch.setattr(torch.cuda, "max_memory_allocated", lambda _: peak)
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: reserved)
    assert spare_bytes(torch.device("cuda", 0)) == 7
