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
from collections.abc import Collection, Mapping
from pathlib import Path

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.manifest import DIGEST_BYTES, digest_chunks
from p2pcodistill.core.checkpoint.start_frame import StartFrame, write_start
from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES
from p2pcodistill.errors import MalformedError, RefusedError
from p2pcodistill.federated.results import weights
from p2pcodistill.federated.results.weights import Header

_STEPS_PER_RMS = 16
"""At least. So no weight is rounded by more than 1/32 of the change (rms) of its tensor, and the error (rms) is half of
what an averaged checkpoint may have."""
_MAX_MOVED_SHARE = 0.25
"""A tensor that has moved by more of its size is not rounded."""
_MAX_SIZE_SHARE = 0.4
"""Of the whole file. Members with another start fetch both."""
_HEADER_BYTES = 16 << 20


def save_with_change(
    tensors: Mapping[str, Tensor],
    header: Header,
    start: StartFrame,
    trained: Collection[str],
    path: Path,
    change_path: Path,
) -> bool:
    """Save `tensors` with the change of the `trained` matrices rounded, and that change. Returns False, and leaves
    no change, if that would spare little. Raises OSError."""
    parts: dict[str, Tensor] = {}
    with contextlib.suppress(RefusedError):  # such as for a constant that is not finite
        for name, tensor in tensors.items():
            parts |= _parts_of(name, tensor, start, may_round=name in trained and tensor.ndim > 1)
        max_bytes = _MAX_SIZE_SHARE * sum(each.nbytes for each in tensors.values())
        if sum(each.nbytes for name, each in parts.items() if name.startswith("whole.")) > max_bytes:
            return False
        weights.save(_tensors_of(parts, start), header, path)
        said = {
            "header": header.model_dump_json().encode(),
            "digests": b"".join(digest_chunks(path, PIECE_BYTES)),
        }
        parts |= {name: torch.frombuffer(bytearray(data), dtype=torch.uint8) for name, data in said.items()}
        with change_path.open("wb") as file:
            write_start(parts.items(), file)
        if change_path.stat().st_size <= max_bytes:
            return True
    change_path.unlink(missing_ok=True)
    return False


def _parts_of(name: str, tensor: Tensor, start: StartFrame, *, may_round: bool) -> dict[str, Tensor]:
    if tensor.is_floating_point() and tensor.itemsize > 1 and start.has(name, tensor):
        if torch.equal(before := start.tensor(name), tensor):
            return {f"step.{name}": torch.zeros((), device="cpu")}
        change = tensor.double().sub(before)
        rms, size = (float(each.norm()) / math.sqrt(each.numel()) for each in (change, before.float()))
        if may_round and 0 < rms < _MAX_MOVED_SHARE * size:
            step = 2.0 ** math.floor(math.log2(rms / _STEPS_PER_RMS))
            codes = change.div_(step).round_().int()
            return {f"step.{name}": change.new_tensor(step), f"codes.{name}": (codes << 1) ^ (codes >> 31)}
    return {f"whole.{name}": tensor}


def _tensors_of(parts: Mapping[str, Tensor], start: StartFrame) -> dict[str, Tensor]:
    """The product is exact, and the sum is rounded as in `consensus.plain_mean`, so all processors agree."""
    tensors = {}
    for key, part in parts.items():
        kind, _, name = key.partition(".")
        if kind == "whole":
            tensors[name] = part
        elif kind == "step":
            tensors[name] = tensor = start.tensor(name)
            if step := float(part):
                codes = parts[f"codes.{name}"].view(tensor.shape)
                moved = ((codes >> 1) ^ -(codes & 1)).double().mul_(step).add_(tensor)
                tensor.copy_(moved if tensor.dtype == torch.float64 else moved.float())
    return tensors


def rebuild(change_path: Path, start: StartFrame, path: Path) -> list[int]:
    """Save a guess at a member's file, and return the pieces that its change calls right. Raises RefusedError and
    OSError."""
    max_bytes = 8 * start.num_weights + _HEADER_BYTES
    if change_path.stat().st_size > max_bytes:
        raise MalformedError("the change is that of a larger model")
    parts = decode_frame(change_path.read_bytes(), None, max_bytes=max_bytes).tensors
    try:
        header, digests = (parts[name].numpy().tobytes() for name in ("header", "digests"))
        weights.save(_tensors_of(parts, start), Header.model_validate_json(header), path)
    except (KeyError, ValueError, TypeError, RuntimeError) as error:
        raise MalformedError(f"the change does not fit this model: {error}") from None
    found = enumerate(digest_chunks(path, PIECE_BYTES))
    return [index for index, digest in found if digests.startswith(digest, index * DIGEST_BYTES)]
