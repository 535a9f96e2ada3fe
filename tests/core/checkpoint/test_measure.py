"""The checksum and the largest magnitude of tensors, wherever their pieces are cut."""

from __future__ import annotations

import math
import struct

import pytest
import torch
from helpers.plain_decoder import checksum_of

from p2pcodistill.core.checkpoint import staging
from p2pcodistill.core.checkpoint.codec.measure import (
    checksum_each,
    checksum_tensor,
    largest_of_each,
)
from p2pcodistill.core.checkpoint.codec.reference import raw_bytes

FLOATS = [torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.float8_e4m3fn, torch.float8_e5m2]


def find_largest(tensor: torch.Tensor) -> float:
    return largest_of_each([tensor])[0]


@pytest.fixture(autouse=True, params=[2048, 1 << 20], ids=["in pieces", "at once"])
def piece_size(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staging, "HOST_PIECE_BYTES", request.param)


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("length", [1, 5, 512, 1024, 1025, 5003])
def test_the_largest_magnitude_is_found_wherever_and_of_whichever_sign(
    dtype: torch.dtype, length: int
) -> None:
    generator = torch.Generator().manual_seed(length)
    for sign in (-1.0, 1.0):
        for index in {0, length // 2, length - 1}:
            values = torch.rand(length, generator=generator) - 0.5
            for numbers in (values, values.abs() * sign):
                numbers[index] = 3.0 * sign
                tensor = numbers.to(dtype)
                assert find_largest(tensor) == 3.0


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("bad", [math.nan, -math.nan, math.inf, -math.inf])
def test_what_is_not_finite_is_not_overlooked(dtype: torch.dtype, bad: float) -> None:
    for index in (0, 700, 5002):
        tensor = torch.randn(5003).to(dtype)
        tensor[index] = bad
        if dtype != torch.float8_e4m3fn or math.isnan(bad):  # this dtype has no infinity
            assert not math.isfinite(find_largest(tensor))


def test_negative_nan_by_its_bits() -> None:
    (bits,) = struct.unpack("<h", struct.pack("<H", 0xFFFF))
    tensor = torch.full((5,), bits, dtype=torch.int16).view(torch.float16)
    assert math.isnan(find_largest(tensor))
    assert math.isnan(find_largest(torch.tensor([1.0, -math.nan, math.inf])))


def test_other_dtypes_and_nothing_at_all() -> None:
    assert find_largest(torch.arange(5)) == find_largest(torch.tensor([True])) == 0.0
    assert find_largest(torch.empty(0, 3)) == find_largest(-torch.zeros(3)) == 0.0
    assert find_largest(torch.tensor([1 + 2j, -7j])) == 7.0
    assert math.isnan(find_largest(torch.tensor([1.0, complex(0, math.nan)])))
    assert (
        find_largest(torch.finfo(torch.float64).min * torch.ones(2, dtype=torch.float64))
        == torch.finfo(torch.float64).max
    )


def test_each_of_many_tensors_has_its_own_largest_magnitude() -> None:
    tensors = [
        torch.full((length,), -float(length), dtype=dtype)
        for length in (3, 0, 2048, 1, 5000)
        for dtype in FLOATS[2:4]
    ]
    tensors[4][-1] = math.nan
    found = largest_of_each([*tensors, torch.arange(9)])
    assert math.isnan(found.pop(4)) and found == [3, 3, 0, 0, 2048, 1, 1, 5000, 5000, 0]


def test_tensors_that_are_summed_together_have_the_checksums_of_the_format() -> None:
    dtypes = [torch.bool, torch.uint8, torch.int64, torch.bfloat16, torch.float16, torch.complex128]
    shapes = [(0,), (0, 7), (), (1,), (512,), (513,), (511, 3), (4, 1024), (2049,), (9, 1021)]
    tensors = [(1000 * torch.randn(shape)).to(dtype) for shape in shapes for dtype in dtypes]
    expected = [checksum_of([raw_bytes(tensor).numpy().tobytes()]) for tensor in tensors]
    assert checksum_each(tensors) == [*map(checksum_tensor, tensors)] == expected


def test_a_checksum_takes_a_weight_as_the_script_has_it_and_leaves_it_resizable() -> None:
    weight = torch.ones(2, 2, dtype=torch.bfloat16)
    assert checksum_tensor(weight[:1, 0]) == checksum_tensor(torch.ones(1, dtype=torch.bfloat16))
    assert checksum_tensor(weight) and weight.untyped_storage().resizable()


def test_the_checksums_of_parts_add_up_to_that_of_the_whole() -> None:
    whole = torch.randn(5000)
    parts = checksum_tensor(whole[:768]) + checksum_tensor(whole[768:], first_byte=3072)
    assert parts % 2**64 == checksum_tensor(whole)


@pytest.mark.parametrize("length", [3000, 2048])
def test_a_view_of_odd_bytes_is_summed_up(length: int) -> None:
    view = torch.empty(2 + 2 * length, dtype=torch.uint8)[2:].view(torch.float16).copy_(torch.arange(length))
    assert checksum_tensor(view) == checksum_tensor(torch.arange(length).half())
