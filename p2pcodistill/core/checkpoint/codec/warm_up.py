"""Loads the CUDA kernels of the checkpoint codec before training begins, to avoid a deadlock.

CUDA loads a kernel at its first launch, and may wait for an idle device to do so. A rank's device is never idle while it
waits in a collective for rank 0, which may in turn be waiting for that rank to encode or decode.
"""

from __future__ import annotations

import io
import itertools
from collections.abc import Collection

import torch

from p2pcodistill.core.checkpoint.blocks import BLOCK_ELEMENTS
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.measure import squares_of_each
from p2pcodistill.core.checkpoint.slabs import HOST
from p2pcodistill.core.checkpoint.snapshot import Snapshot, copy_state
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.config.codistillation import FramesConfig

_SIZES = 3, 3, 5, 8, BLOCK_ELEMENTS + 1, BLOCK_ELEMENTS + 1, 32 * BLOCK_ELEMENTS
"""Tensors that travel exactly and as codes, that are stacked, padded and sampled."""


def warm_up(dtypes: Collection[torch.dtype], gpu: torch.device, *, on_device: bool) -> None:
    """Send and receive tiny frames of each kind, with tensors of these `dtypes`. With `on_device`, snapshots stay there."""
    copy_stream, snapshots = CopyStream(gpu), []
    for step in (1, 2):
        tensors = {
            str(index): (torch.arange(size, device=HOST) * step % 7).to(dtype).to(gpu)
            for index, (dtype, size) in enumerate(itertools.product(dtypes, _SIZES))
        }
        state = Snapshot(step, tensors, {}, tolerances=dict.fromkeys(tensors, 1.0))
        snapshots.append(copy_state(state, on_device=on_device, copy_stream=copy_stream))
    squares_of_each([torch.ones(size, dtype=torch.float16, device=HOST) for size in _SIZES], copy_stream)
    kinds = itertools.product(("fp16", "bf16", "fp32"), ("ternary", "4-bit", "8-bit"))
    for keyframe, delta in (*kinds, ("int8", "lossless")):
        encoder, reference = (
            FrameEncoder(FramesConfig.model_validate({"keyframe": keyframe, "delta": delta}), copy_stream),
            None,
        )
        for snapshot in snapshots:
            encoder.encode(snapshot, frame := io.BytesIO())
            reference = decode_frame(frame.getvalue(), reference, max_bytes=1 << 30, copy_stream=copy_stream)
