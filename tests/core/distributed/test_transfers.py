"""The memory through which tensors pass between ranks on the host."""

import torch

from p2pcodistill.core.distributed.transfers import _HostBuffers


def test_memory_is_used_again_only_when_no_view_of_it_is_left() -> None:
    buffers = _HostBuffers()
    view = buffers.empty(100_000, torch.float32).fill_(1.0)[:10]
    address, other = view.data_ptr(), buffers.empty(100_000, torch.float32).zero_()
    assert other.data_ptr() != address and view.sum() == 10
    del view
    assert buffers.empty(90_000, torch.float16).data_ptr() == address
    assert len(buffers.empty(200_000, torch.float32).zero_()) == 200_000
