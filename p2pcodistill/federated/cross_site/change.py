"""Kept weights as a change of the site's initial weights.

The file that a member signs always has whole tensors, and only that file is tested and averaged. If they are the start plus
a rounded change, the member also offers that change, from which others rebuild the file with their own start. Pieces that
come out with another hash are fetched. So all members hold the same bytes, whatever their start and release.

A change is a keyframe with these tensors:

    header       the JSON of the file's header
    digests      the BLAKE3 hash of each of the file's pieces
    whole.NAME   a tensor as it is
    step.NAME    a power of two; 0 for a tensor that has not changed
    codes.NAME   by how many steps each number has moved, zigzag coded
"""

from __future__ import annotations

import contextlib
import math
import mmap
from collections.abc import Collection, Mapping
from pathlib import Path

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe, write_initial_keyframe
from p2pcodistill.core.checkpoint.manifest import DIGEST_BYTES, digest_chunks
from p2pcodistill.core.distributed.full_tensors import LazyFullTensor
from p2pcodistill.core.files.private import private
from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES
from p2pcodistill.errors import MalformedError, RefusedError
from p2pcodistill.results import weights
from p2pcodistill.results.weights import WeightsHeader

_STEPS_PER_RMS = 16
"""At least. So no weight is rounded by more than 1/32 of the change (rms) of its tensor, and the error (rms) is half of
what an averaged checkpoint may have."""
_MAX_MOVED_SHARE = 0.25
"""A tensor that has moved by more of its size is not rounded."""
_MAX_SIZE_SHARE = 0.4
"""Of the whole file. Members with another start fetch both."""
_HEADER_BYTES = 16 << 20


def save_with_change(
    tensors: Mapping[str, Tensor | LazyFullTensor],
    header: WeightsHeader,
    start: InitialKeyframe,
    trained: Collection[str],
    path: Path,
    change_path: Path,
) -> bool:
    """Save `tensors` with the change of the `trained` matrices rounded, and that change. Returns False, and leaves
    no change, if that would spare little. The `tensors` are read three times, piece by piece. Raises OSError."""
    parts: dict[str, LazyFullTensor] = {}
    with contextlib.suppress(RefusedError):  # such as for a constant that is not finite
        for name, tensor in tensors.items():
            parts |= _parts_of(
                name, LazyFullTensor.of(tensor), start, may_round=name in trained and len(tensor.shape) > 1
            )
        max_bytes = _MAX_SIZE_SHARE * sum(each.nbytes for each in tensors.values())
        if sum(each.nbytes for name, each in parts.items() if name.startswith("whole.")) > max_bytes:
            return False
        weights.save(_tensors_of(parts, start), header, path)
        said = {
            "header": header.model_dump_json().encode(),
            "digests": b"".join(digest_chunks(path, PIECE_BYTES)),
        }
        for name, data in said.items():
            parts[name] = LazyFullTensor.of(torch.frombuffer(bytearray(data), dtype=torch.uint8))
        with open(change_path, "wb", opener=private) as file:
            write_initial_keyframe(parts.items(), file)
        if change_path.stat().st_size <= max_bytes:
            return True
    change_path.unlink(missing_ok=True)
    return False


def _parts_of(
    name: str, whole: LazyFullTensor, start: InitialKeyframe, *, may_round: bool
) -> dict[str, LazyFullTensor]:
    if whole.dtype.is_floating_point and whole.dtype.itemsize > 1 and start.has(name, whole):
        before = start.whole(name)
        if all(map(torch.equal, before.pieces(), whole.pieces(), strict=False)):
            return {f"step.{name}": LazyFullTensor.of(torch.zeros((), device="cpu"))}
        if may_round and (step := _step_of(whole, before)):

            def read_codes(*span: int) -> Tensor:
                change = whole.read(*span).to("cpu", torch.float64, copy=True).sub_(before.read(*span))
                codes = change.div_(step).round_().int()
                return (codes << 1) ^ (codes >> 31)

            return {
                f"step.{name}": LazyFullTensor.of(torch.tensor(step, dtype=torch.float64, device="cpu")),
                f"codes.{name}": LazyFullTensor(torch.int32, whole.shape, read_codes),
            }
    return {f"whole.{name}": whole}


def _step_of(whole: LazyFullTensor, before: LazyFullTensor) -> float:
    """0 if the tensor is not to be rounded."""
    change = size = 0.0
    for now, then in zip(whole.pieces(), before.pieces(), strict=True):
        change = math.hypot(change, float(now.to(torch.float64, copy=True).sub_(then).norm()))
        size = math.hypot(size, float(then.float().norm()))
    if not 0 < change < _MAX_MOVED_SHARE * size:
        return 0.0
    return math.ldexp(1.0, math.floor(math.log2(change / math.sqrt(whole.numel()) / _STEPS_PER_RMS)))


def _tensors_of(parts: Mapping[str, LazyFullTensor], start: InitialKeyframe) -> dict[str, LazyFullTensor]:
    tensors = {}
    for key, part in parts.items():
        kind, _, name = key.partition(".")
        if kind == "whole":
            tensors[name] = part
        elif kind == "step":
            before, step = start.whole(name), float(_small(part))
            tensors[name] = _moved(before, step, parts[f"codes.{name}"]) if step else before
    return tensors


def _moved(before: LazyFullTensor, step: float, codes: LazyFullTensor) -> LazyFullTensor:
    """The product is exact, and the sum is rounded as in `consensus.plain_mean`, so all processors agree."""
    if codes.numel() != before.numel():
        raise ValueError("a tensor has another number of codes")

    def read(*span: int) -> Tensor:
        zigzag = codes.read(*span)
        moved = ((zigzag >> 1) ^ -(zigzag & 1)).double().mul_(step).add_(before.read(*span))
        return moved if before.dtype == torch.float64 else moved.float().to(before.dtype)

    return LazyFullTensor(before.dtype, before.shape, read)


def _small(part: LazyFullTensor) -> Tensor:
    if part.nbytes > _HEADER_BYTES:
        raise ValueError("its description is too long")
    return part.tensor()


def rebuild(change_path: Path, start: InitialKeyframe, path: Path) -> list[int]:
    """Save a guess at a member's file, and return the pieces that its change calls right. Raises RefusedError and
    OSError."""
    max_bytes = 8 * start.num_weights + _HEADER_BYTES
    if change_path.stat().st_size > max_bytes:
        raise MalformedError("the change is that of a larger model")
    try:
        with change_path.open("rb") as file:
            frame = InitialKeyframe(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ), max_bytes=max_bytes)
        parts = {name: frame.whole(name) for name in frame.names}
        header, digests = (_small(parts[name]).numpy().tobytes() for name in ("header", "digests"))
        weights.save(_tensors_of(parts, start), WeightsHeader.model_validate_json(header), path)
    except (KeyError, ValueError, TypeError, RuntimeError) as error:
        raise MalformedError(f"the change does not fit this model: {error}") from None
    found = enumerate(digest_chunks(path, PIECE_BYTES))
    return [index for index, digest in found if digests.startswith(digest, index * DIGEST_BYTES)]
