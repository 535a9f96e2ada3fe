"""The speed of ternary delta frames, for `make gpu-check`.

Encoding starts from a snapshot on the GPU and ends with the frame in memory; decoding starts from the frame and ends with
the weights on the GPU. The stall is what the training thread waits for at an exchange: the snapshot, and copying a decoded
teacher into place.
"""

from __future__ import annotations

import copy
import io
import itertools
import statistics
import time

import torch
from torch import Tensor, nn

from benchmarks.large_models.large_model import change_weights
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.config.codistillation import FramesConfig

NUM_FRAMES = 7  # the first is a keyframe, the second warms up
MAX_BYTES = 1 << 34


def time_codec(model: nn.Module, *, on_device: bool) -> tuple[float, float, float]:
    """The MB of fp16 that are encoded and decoded in a second, and the seconds of the stall. This changes the weights.

    Without `on_device`, the sender keeps its snapshot and reference on the host.
    """
    device = next(model.parameters()).device
    generator = torch.Generator(device).manual_seed(0)
    teacher = copy.deepcopy(model)
    encoder = FrameEncoder(FramesConfig(delta="ternary"))
    reference: Reference | None = None
    encode_s, decode_s, stall_s = [], [], []

    def now_s() -> float:
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        return time.perf_counter()

    for step in range(NUM_FRAMES):
        change_weights(model, generator)
        sink = io.BytesIO()
        times_s = [now_s()]
        snapshot = take_snapshot(model, step, on_device=on_device)
        times_s.append(now_s())
        frame = encoder.encode(snapshot, sink)
        times_s.append(now_s())
        reference = decode_frame(sink.getbuffer(), reference, max_bytes=MAX_BYTES)
        times_s.append(now_s())
        _load(teacher, reference.tensors)
        times_s.append(now_s())
        snapshot_s, encoded_s, decoded_s, loaded_s = (
            after - before for before, after in itertools.pairwise(times_s)
        )
        encode_s.append(encoded_s)
        decode_s.append(decoded_s + loaded_s)
        stall_s.append(snapshot_s + loaded_s)
    num_mb = frame.num_fp16_bytes / 1e6
    encoded_s, decoded_s, stalled_s = (
        statistics.median(seconds[2:]) for seconds in (encode_s, decode_s, stall_s)
    )
    return num_mb / encoded_s, num_mb / decoded_s, stalled_s


@torch.no_grad()
def _load(model: nn.Module, tensors: dict[str, Tensor]) -> None:
    for name, parameter in model.named_parameters():
        parameter.copy_(tensors[name], non_blocking=True)
