"""Memory for the tensors of a checkpoint."""

import itertools

import pytest
import torch

from p2pcodistill.core.checkpoint.slabs import SlabLayout, pinned_size
from p2pcodistill.core.distributed import allocation
from p2pcodistill.core.distributed.allocation import empty_tensor

DTYPES = (torch.float16, torch.bfloat16, torch.complex128, torch.bool, torch.uint8)


def test_large_new_tensors_are_like_any_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(allocation, "_SMALL_BYTES", 1024)
    monkeypatch.setattr(allocation, "_HUGE_PAGE_BYTES", 1024)
    for dtype, shape in itertools.product(DTYPES, ((0, 5), (3,), (1000, 3))):
        tensor = empty_tensor(shape, dtype)
        assert (tensor.shape, tensor.dtype, tensor.is_contiguous()) == (shape, dtype, True)
        assert tensor.nbytes < 1024 or tensor.data_ptr() % 1024 == 0
        tensor.fill_(1)
    assert empty_tensor((1000, 3), torch.float16, torch.device("meta")).device.type == "meta"


def test_tensors_in_slabs_do_not_overlap() -> None:
    shapes = ((0, 5), (), (3,), (1000, 33), (70_001,))
    specs = {str(index): spec for index, spec in enumerate(itertools.product(shapes, DTYPES))}
    layout = SlabLayout(specs)
    tensors = layout.tensors_in([torch.zeros(size, dtype=torch.uint8) for size in layout.sizes_bytes])
    assert {name: (each.shape, each.dtype) for name, each in tensors.items()} == specs
    for tensor in tensors.values():
        assert not tensor.any()
        tensor.fill_(1)
    assert all((tensor == 1).all() for tensor in tensors.values())


def test_slabs_lose_little_to_the_rounding_of_pinned_memory() -> None:
    shapes = [(50304, 768), *[(768, 2304), (768, 768), (768, 3072), (3072, 768), (768,)] * 12]
    specs = {str(index): (shape, torch.float32) for index, shape in enumerate(shapes)}
    sizes_bytes = [4 * torch.Size(shape).numel() for shape in shapes]
    assert sum(map(pinned_size, sizes_bytes)) > 1.5 * sum(sizes_bytes)
    assert SlabLayout(specs).num_wasted_bytes < 0.05 * sum(sizes_bytes)
