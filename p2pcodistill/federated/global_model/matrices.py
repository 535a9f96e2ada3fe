"""Which matrices a parameter holds, for the optimizers that orthogonalise them."""

from __future__ import annotations

import math
from collections.abc import Sequence

_MIN_EXPERT_WIDTH = 16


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
