"""Describes a tensor that a file leaves out by a few sums, to which each of its numbers adds with a weight of its own.

The sums are of the numbers as bfloat16 and as float16. So a cast to either gives the same sums, and no tolerance has to
hide its rounding. They only have to allow for processors that compute a table, or draw a seed's numbers, a bit apart.
"""

from __future__ import annotations

import functools
import math
from dataclasses import replace

import torch
from blake3 import blake3
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.core.checkpoint.snapshot import dtype_name
from p2pcodistill.core.distributed.full_tensors import LazyFullTensor
from p2pcodistill.core.distributed.shards import values_at
from p2pcodistill.results.changes import is_plain
from p2pcodistill.results.weights import NUM_SUMS, Fingerprint, digest_of

# Stored files depend on these.
_PIECE, _NUM_SHIFTS, _LANES = 1 << 20, 1 << 16, 64
_LARGEST = 1e15
"""The squares of a piece of such numbers still add up in float32."""

_SAME, _ROUNDED = 1e-4, 0.01
"""Distances as shares of a tensor's norm: between the same numbers, and between those that were rounded in two ways."""


def is_packed(tensor: Tensor) -> bool:
    """Whether it holds quantised weights, whose packing may differ between processors."""
    if nn.parameter.is_lazy(tensor) or tensor.is_meta or tensor.layout != torch.strided:
        return False
    is_weight = tensor.is_floating_point() or (
        isinstance(tensor, nn.Parameter) and tensor.dtype != torch.bool
    )
    return hasattr(tensor, "quant_state") or not is_plain(tensor) or (is_weight and tensor.itemsize == 1)


def fingerprint_of(tensor: Tensor, whole: LazyFullTensor | None = None) -> Fingerprint | None:
    """None if its numbers cannot be read. Without the `whole` of a sharded tensor, all ranks have to call this."""
    if nn.parameter.is_lazy(tensor) or tensor.is_meta or is_packed(tensor):
        return None
    try:
        return _fingerprint(tensor, whole)
    except NotImplementedError:  # PyTorch only stores some types and layouts
        return None


def _fingerprint(tensor: Tensor, whole: LazyFullTensor | None) -> Fingerprint:
    integers = []
    if tensor.layout != torch.strided:
        sparse = tensor.detach().to_sparse().coalesce()
        integers, whole = [LazyFullTensor.of(sparse.indices())], LazyFullTensor.of(sparse.values())
    whole, sums = whole or LazyFullTensor.of(tensor), [0.0] * (1 + 2 * NUM_SUMS)
    if tensor.is_floating_point() or tensor.is_complex():
        sums = _sums(whole)
    else:
        integers.append(whole)
    return Fingerprint(
        dtype=dtype_name(tensor.dtype),
        shape=tuple(tensor.shape),
        integers=digest_of(("", _as_int64(each)) for each in integers) if integers else "",
        norm=math.sqrt(sums[0]),
        bfloat16=tuple(sums[1:][:NUM_SUMS]),
        float16=tuple(sums[1:][NUM_SUMS:]),
    )


def are_same(old: Fingerprint, new: Fingerprint) -> bool:
    """Whether the tensors are, but for a cast of either to 16 bits."""
    kinds = {old.dtype, new.dtype}
    if (old.shape, old.integers) != (new.shape, new.integers):
        return False
    coarse, fine = math.dist(old.bfloat16, new.bfloat16), math.dist(old.float16, new.float16)
    # Only one of the two has been rounded, so the last bit of a number may have tipped it the other way.
    one_number = _ROUNDED / math.sqrt(math.prod(old.shape) or 1) if len(kinds) > 1 else 0.0
    if coarse <= (_ROUNDED if kinds == {"bfloat16", "float16"} else _SAME + one_number) * old.norm:
        return True
    # In float16, all large numbers are alike, and so are all small ones.
    return fine <= _SAME * old.norm and ("float16" in kinds or coarse <= _ROUNDED * old.norm)


def has_samples(tensor: Tensor, samples: tuple[float, ...]) -> bool:
    """Whether a plain tensor has the evenly spaced numbers that are all that files of 0.9.0 tell. All ranks call this."""
    if not tensor.numel() or tensor.is_complex():
        return False
    places = torch.arange(len(samples), device="cpu") * (tensor.numel() - 1) // max(1, len(samples) - 1)
    found = values_at(tensor.detach(), places).nan_to_num().tolist()
    pairs = zip(samples, found, strict=True)
    return all(math.isclose(*pair, rel_tol=_ROUNDED, abs_tol=1e-6) for pair in pairs)


def _as_int64(whole: LazyFullTensor) -> LazyFullTensor:
    return replace(whole, dtype=torch.int64, read=lambda start, stop: whole.read(start, stop).long())


def _sums(whole: LazyFullTensor) -> list[float]:
    """The sum of squares, and the weighted sums in both types. The numbers stay on their device."""
    total = torch.zeros(1 + 2 * NUM_SUMS, dtype=torch.float64, device="cpu")
    for index, span in enumerate(whole.spans(_PIECE // (1 + whole.dtype.is_complex))):
        piece = whole.read(*span)
        piece = torch.view_as_real(piece).flatten() if piece.is_complex() else piece
        if missing := -len(piece) % _LANES:
            piece = functional.pad(piece, (0, missing))
        factors = _factors()[index % _NUM_SHIFTS :][: len(piece)].to(piece.device)
        if not (found := _sums_of_piece(piece, factors, is_tamed=False)).isfinite().all():  # as in a mask
            found = _sums_of_piece(piece, factors, is_tamed=True)
        total += found
    return total.tolist()


def _sums_of_piece(piece: Tensor, factors: Tensor, *, is_tamed: bool) -> Tensor:
    found: list[Tensor] = []
    for dtype in (torch.bfloat16, torch.float16):
        numbers = piece.to(dtype).float()
        if is_tamed:
            numbers.nan_to_num_(nan=3.0, posinf=2.0, neginf=-2.0).clamp_(-_LARGEST, _LARGEST)
        found = found or [torch.dot(numbers, numbers).view(1)]
        found.append(numbers.mul_(factors).view(-1, _LANES).sum(0).view(-1, NUM_SUMS).sum(0))
    return torch.cat(found).cpu()


@functools.cache
def _factors() -> Tensor:
    """Random numbers of either sign and of a size from 0.5 to 1, which no release of PyTorch draws otherwise."""
    with torch.inference_mode(False):
        bits = bytearray(blake3(b"p2pcodistill").digest(2 * (_PIECE + _NUM_SHIFTS)))
        numbers = torch.frombuffer(bits, dtype=torch.int16).float().add_(0.5).div_(1 << 16)
        return numbers + numbers.sign() / 2
