"""The other sites' copy of a site's model, in arms that average weights.

Sites send the difference to this copy, either rounded or in 4-bit codes, as in Streaming DiLoCo (Douillard et al. 2025) and,
between neighbours, CHOCO-SGD (Koloskova et al. 2019). Between neighbours, rounding errors become part of the next
difference. If all sites continue from a common mean, it has the errors in it, and further training corrects them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.codes import Codes, segments_of
from p2pcodistill.core.checkpoint.codec.entropy import compress_symbols
from p2pcodistill.core.checkpoint.codec.quantize import ALPHABETS
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.simulation.arms.weights import num_bytes, put, rounded
from p2pcodistill.simulation.scenario.arms import Precision

_ALPHABET = ALPHABETS["4-bit"]
_STEP = 0.5
"""Distance between two levels, in units of the difference's rms. The seven levels on each side cover nearly all values, and
a sixth of the difference is missing."""


class RemoteReplica:
    """The other sites' copy of a model, which starts as an exact copy of `weights`.

    The first `num_parameters` tensors are parameters. The others are buffers, for which 4 bits would not be enough.
    """

    def __init__(self, weights: Sequence[Tensor], num_parameters: int, precision: Precision) -> None:
        self.weights = [tensor.clone() for tensor in weights]
        self._num_parameters = num_parameters
        self._precision = precision

    @property
    def is_chain(self) -> bool:
        """Whether a receiver needs every message. Otherwise whole weights could be sent instead, in the same size."""
        return self._precision == "4-bit"

    def follow(self, weights: Sequence[Tensor]) -> int:
        """Move towards `weights` by the difference as it is sent, and return the size of that in bytes."""
        if self._precision != "4-bit":
            missing = [target - held for target, held in zip(weights, self.weights, strict=True)]
            torch._foreach_add_(self.weights, rounded(missing, self._precision))
            return num_bytes(weights, self._precision)
        size = 0
        for index, (target, held) in enumerate(zip(weights, self.weights, strict=True)):
            if index < self._num_parameters:
                size += _move_by_codes(held.view(-1), target.view(-1))
            else:
                held.copy_(target)
                size += target.nbytes
        return size

    def move_to(self, weights: Sequence[Tensor]) -> None:
        """Set the copy to `weights`, which all sites can compute themselves."""
        put(weights, self.weights)


def _move_by_codes(held: Tensor, target: Tensor) -> int:
    """Move `held` towards `target`, both flat, by 4-bit codes, and return the compressed size of these in bytes."""
    rms = float((target - held).square().mean().sqrt())
    if not math.isfinite(rms):  # training has diverged, and averaging will spread that
        held.copy_(target)
        return target.numel() // 2
    codes, size = Codes(segments := segments_of([held]), _ALPHABET, CopyStream()), 0
    codes.make(segments_of([target]), [_STEP * rms] * len(segments))
    for scales, symbols in codes.of_segments:
        size += len(compress_symbols(symbols.view(-1).numpy()))
        size += len(compress_symbols(scales.view(torch.int16).numpy().view(np.uint16)))
    return size
