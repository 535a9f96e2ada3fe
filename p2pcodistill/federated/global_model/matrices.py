"""Views parameters as matrices (one for each expert of a stack), and orthogonalises them for the outer optimizers."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

_MIN_EXPERT_WIDTH = 16
_NEWTON_SCHULZ = (3.4445, -4.775, 2.0315)
"""Muon's coefficients: five steps take all but the smallest singular values to between 0.7 and 1.2."""
_NUM_NEWTON_SCHULZ_STEPS = 5
_MAX_FLOAT32_TERMS = 1 << 20
_MIN_FLOAT16_SIDE = 512
"""The products of a smaller matrix are cheap in float32, too."""


def is_expert_stack(name: str, shape: Sequence[int]) -> bool:
    """Whether a parameter is (experts, rows, columns), and not a 1-D convolution's (outputs, inputs, kernel).

    PyTorch calls a convolution's parameter `weight`, and its kernel is short, or shorter than its number of outputs.
    """
    if len(shape) != 3 or min(shape) <= 1:
        return False
    if "weight" in name:
        return shape[2] >= max(_MIN_EXPERT_WIDTH, shape[0])
    return "expert" in name or shape[2] >= _MIN_EXPERT_WIDTH


def as_matrices(name: str, shape: Sequence[int]) -> tuple[int, int, int] | None:
    """A parameter's shape as (matrices, rows, columns); None for gains and biases, also the stacked biases of experts.

    Axes of length one do not count. A convolution is one matrix, with a row for each output.
    """
    if is_expert_stack(name, shape):
        return shape[0], shape[1], shape[2]
    sizes = [size for size in shape if size != 1]
    if len(sizes) <= 1 or 0 in sizes or name.endswith("bias"):
        return None
    return 1, sizes[0], math.prod(sizes[1:])


def inner_product(one: Tensor, other: Tensor) -> Tensor:
    """Summed in float64, piece by piece. In float32, the norm of a large embedding comes out so small that Newton-Schulz
    diverges."""
    parts = (torch.split(each.reshape(-1), _MAX_FLOAT32_TERMS) for each in (one, other))
    return torch.stack([*map(torch.dot, *parts, strict=True)]).sum(dtype=torch.float64)


def _product_dtype(matrix: Tensor) -> torch.dtype:
    """Tensor cores need a half precision, and nobody needs the owner's bits. All numbers are below five, so float16 holds
    them, unless it also has to hold the partial sums. Muon's bfloat16 would drown a matrix of low rank in rounding."""
    is_large = matrix.is_cuda and min(matrix.shape) >= _MIN_FLOAT16_SIDE
    return (
        torch.float16
        if is_large and not torch.backends.cuda.matmul.allow_fp16_accumulation
        else torch.float32
    )


def orthogonalised(matrix: Tensor) -> tuple[Tensor, Tensor]:
    """A new `matrix` with nearly equal singular values, scaled to be as close to it as possible; and the share of `matrix`
    that this keeps, along its own direction. Zeros stay zeros."""
    squares = inner_product(matrix, matrix)
    is_zero = squares == 0
    is_tall = matrix.shape[0] > matrix.shape[1]
    wide = (matrix.T if is_tall else matrix) / squares.sqrt().masked_fill_(is_zero, 1).float()
    wide = wide.to(_product_dtype(matrix))
    linear, cubic, quintic = _NEWTON_SCHULZ
    with torch.autocast(matrix.device.type, enabled=False):  # a small model's step runs within the script's
        for _ in range(_NUM_NEWTON_SCHULZ_STEPS):
            gram = wide @ wide.T
            wide = wide.addmm(gram.addmm(gram, gram, beta=cubic, alpha=quintic), wide, beta=linear)
    orthogonal = (wide.T if is_tall else wide).contiguous().float()
    product = inner_product(orthogonal, matrix)
    scale = (product / inner_product(orthogonal, orthogonal)).masked_fill_(is_zero, 0)
    return orthogonal.mul_(scale.float()), (scale * product / squares).masked_fill_(is_zero, 1).float()
