"""How fast frames are encoded and decoded on one core and on two, and how much memory that takes.

`keyframe_encode_ratio`, `keyframe_decode_ratio`: seconds of the bare compressor (Blosc2 on the raw fp16 bytes, in the same
pieces, with the same settings) / seconds of the whole path, in memory. Encoding: check, cast, checksum, compress, hash;
decoding: hash each chunk, decompress, check for NaN, checksum. Both take turns; the figure is the median of the ratios.
`delta_encode_mb_s`, `delta_decode_mb_s`: MB of fp16 per second for ternary delta frames, including the update of the
reference. For comparison, in turns and on the same weights: the codec of `straightforward`, and how many times as fast the
package's is. `entropy_coder_share` is the share of the time that Pcodec and Blosc2 take, and `two_cores` how many times as
fast the same frames are with a second core. The case `version 4` is that of `frames.format_version`; `size_ratio` compares
its frames with those of version 3.
`training_core_share`: the share of a core that a busy training thread keeps while delta frames are encoded, on two cores.
`codec_extra_memory_ratio`: the peak resident memory while a frame is encoded or decoded, beyond the model, the reference and
the mapped file, as a share of the fp16 model; each case in its own process.

The weights are checkpoints of the demo's model 50 steps apart, trained here and tiled to 64 M parameters. Each tile is
scaled by a different factor and has its columns in another order, so that no compressor recognises the last one.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import operator
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Literal
from unittest import mock

import blosc2
import numpy as np
import torch
from pcodec import standalone

from benchmarks.figure import print_figure
from benchmarks.large_models import straightforward
from benchmarks.traffic.training import Run, train_checkpoints
from p2pcodistill.assembly.config import FramesConfig
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.entropy import BLOCK_BYTES, MAX_RAW_BYTES
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.manifest import DEFAULT_CHUNK_BYTES, digest_chunks
from p2pcodistill.core.checkpoint.snapshot import Snapshot

NUM_PARAMETERS = 64_000_000
NUM_PAIRS = 7
NUM_CHECKPOINTS = 7  # the first is a keyframe, the first delta warms up
MAX_BYTES = 1 << 34
_VERSIONS: tuple[Literal[3, 4], ...] = (3, 4)


def main() -> None:
    """Measure and print all figures."""
    torch.set_num_threads(1)
    cores = sorted(os.sched_getaffinity(0))
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        run = Run("language-model", "cosine", seed=0, num_steps=2000, frames=None)
        checkpoints = list(train_checkpoints(run, folder, NUM_CHECKPOINTS))
    with on_cores(cores[:1]):
        print_keyframe_ratios(tile(checkpoints[0]))
        print_delta_rates(checkpoints, cores[:2])
    if len(cores) > 1:
        with on_cores(cores[:2]):
            print_training_share(checkpoints[-4:])
    print_memory()
    if torch.cuda.is_available():
        from benchmarks.large_models.codec_gpu import print_gpu_figures

        print_gpu_figures()


@contextlib.contextmanager
def on_cores(cores: Sequence[int]) -> Iterator[None]:
    """Let this thread, and those that it starts, use these cores only. The codec follows that."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cores)
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


def tile(checkpoint: Snapshot, num_parameters: int = NUM_PARAMETERS) -> Snapshot:
    """A model of at least `num_parameters`: each tensor is repeated along its first axis, each tile with its own scale and
    order of columns."""
    num_tiles = -(-num_parameters // sum(tensor.numel() for tensor in checkpoint.tensors.values()))
    generator = torch.Generator().manual_seed(0)
    factors = torch.rand(num_tiles, generator=generator) * 0.5 + 0.75
    tensors = {}
    for name, tensor in checkpoint.tensors.items():
        tiles = torch.empty(num_tiles, *tensor.shape)
        for one, factor in zip(tiles, factors, strict=True):
            columns = torch.randperm(tensor.shape[-1], generator=generator)
            torch.gather(tensor, -1, columns.expand_as(tensor), out=one).mul_(factor)
        tensors[name] = tiles.flatten(0, 1)
    return Snapshot(checkpoint.step, tensors, {})


# --- keyframes --------------------------------------------------------------------------------------------------


def print_keyframe_ratios(snapshot: Snapshot) -> None:
    """Print the speed of the whole path against the bare compressor, encoding and decoding."""
    raw = [tensor.half().view(-1).view(torch.uint8).numpy() for tensor in snapshot.tensors.values()]
    pieces = [piece for array in raw for piece in _cut(array)]
    chunks = [_bare_compress(piece) for piece in pieces]
    sink = io.BytesIO()  # reused, so that its memory is already allocated, as a file's would be
    _encode(snapshot, sink)
    frame = sink.getvalue()

    def encode() -> None:
        sink.seek(0)
        _encode(snapshot, sink)
        with sink.getbuffer() as written:
            digest_chunks(written, DEFAULT_CHUNK_BYTES)

    def bare_encode() -> None:
        for piece in pieces:
            _bare_compress(piece)

    def decode() -> None:
        digest_chunks(frame, DEFAULT_CHUNK_BYTES)
        decode_frame(frame, None, max_bytes=MAX_BYTES)

    def bare_decode() -> None:
        # Into new memory, all of which is kept until the end, as in `decode`.
        into = [np.empty_like(array) for array in raw]
        parts = (part for array in into for part in _cut(array))
        for chunk, part in zip(chunks, parts, strict=True):
            blosc2.decompress2(chunk, dst=part, nthreads=1)

    num_mb = sum(array.nbytes for array in raw) / 1e6
    on = f"demo's model tiled to {num_mb / 2:.0f} M fp32 parameters, fp16 keyframe in memory, one thread, {NUM_PAIRS} pairs"
    for name, ours, bare in (
        ("keyframe_encode_ratio", encode, bare_encode),
        ("keyframe_decode_ratio", decode, bare_decode),
    ):
        seconds = take_turns(bare, ours, lambda: digest_chunks(frame, DEFAULT_CHUNK_BYTES))
        value = statistics.median(bare_s / ours_s for bare_s, ours_s, _ in seconds)
        bare_s, ours_s, hash_s = (statistics.median(column) for column in zip(*seconds, strict=True))
        print_figure(
            name,
            round(value, 3),
            "seconds of the bare compressor / of the whole path",
            on=on,
            bare_mb_s=round(num_mb / bare_s),
            mb_s=round(num_mb / ours_s),
            chunk_hashes_share=round(hash_s / ours_s, 3),
            without_chunk_hashes=round(bare_s / (ours_s - hash_s), 3),
        )


def take_turns(*calls: Callable[[], object]) -> list[tuple[float, ...]]:
    """Seconds of each call, in turns, after one warm-up turn."""
    turns = [tuple(map(_seconds, calls)) for _ in range(NUM_PAIRS + 1)]
    return turns[1:]


def _seconds(call: Callable[[], object]) -> float:
    start_s = time.perf_counter()
    call()
    return time.perf_counter() - start_s


def _cut(array: np.ndarray) -> Iterator[np.ndarray]:
    return (array[start : start + MAX_RAW_BYTES] for start in range(0, array.nbytes, MAX_RAW_BYTES))


def _bare_compress(piece: np.ndarray) -> bytes:
    return blosc2.compress2(
        piece, typesize=2, codec=blosc2.Codec.ZSTD, clevel=1, filters=[blosc2.Filter.SHUFFLE],
        filters_meta=[0], blocksize=BLOCK_BYTES, nthreads=1,
    )  # fmt: skip


def _encode(snapshot: Snapshot, sink: io.BytesIO) -> None:
    FrameEncoder(FramesConfig(keyframe="fp16")).encode(snapshot, sink)


# --- delta frames -----------------------------------------------------------------------------------------------


class _Chain:
    """A sender and a receiver on these cores, and what their frames have taken."""

    def __init__(self, version: Literal[3, 4], cores: Sequence[int]) -> None:
        self._encoder, self._cores = (
            FrameEncoder(FramesConfig(delta="ternary", format_version=version)),
            cores,
        )
        self._reference: Reference | None = None
        self.seconds: dict[str, list[float]] = {"encode": [], "decode": []}
        self.sizes: list[int] = []
        self.coder_shares: list[float] = []

    def send(self, snapshot: Snapshot) -> bytes:
        """Encode and decode the next frame, and return it."""
        sink, coder_s = io.BytesIO(), list[float]()
        with (
            on_cores(self._cores),
            _timed(standalone, "simple_compress", coder_s),
            _timed(blosc2, "compress2", coder_s),
        ):
            self.seconds["encode"].append(_seconds(lambda: self._encoder.encode(snapshot, sink)))
            frame, start_s = sink.getvalue(), time.perf_counter()
            self._reference = decode_frame(frame, self._reference, max_bytes=MAX_BYTES)
            self.seconds["decode"].append(time.perf_counter() - start_s)
        self.sizes.append(len(frame))
        self.coder_shares.append(sum(coder_s) / self.seconds["encode"][-1])
        return frame


def _timed(module: object, name: str, seconds: list[float]) -> contextlib.AbstractContextManager[object]:
    """Note the seconds of each call of a library's function."""
    function = getattr(module, name)

    def call(*arguments: object, **options: object) -> object:
        start_s = time.perf_counter()
        result = function(*arguments, **options)
        seconds.append(time.perf_counter() - start_s)
        return result

    return mock.patch.object(module, name, call)


def print_delta_rates(checkpoints: list[Snapshot], cores: Sequence[int]) -> None:
    """Print the speed of ternary delta frames of consecutive checkpoints, on the first of `cores` and on all."""
    chains = {version: (_Chain(version, cores[:1]), _Chain(version, cores)) for version in _VERSIONS}
    plain_sender = straightforward.flatten(tile(checkpoints[0])).half()
    plain_receiver = plain_sender.clone()
    plain_s: dict[str, list[float]] = {"encode": [], "decode": []}
    for checkpoint in checkpoints:
        snapshot = tile(checkpoint)
        for one, both in chains.values():
            assert one.send(snapshot) == both.send(snapshot), "the bytes must not depend on the threads"
        flat, start_s = straightforward.flatten(snapshot), time.perf_counter()
        plain_frame = straightforward.encode(flat, plain_sender)
        plain_s["encode"].append(time.perf_counter() - start_s)
        plain_s["decode"].append(_seconds(partial(straightforward.decode, plain_frame, plain_receiver)))
    assert torch.equal(plain_sender, plain_receiver), "the straightforward codec must decode what it encodes"
    num_mb = 2 * sum(map(torch.numel, snapshot.tensors.values())) / 1e6
    on = (
        f"demo's model tiled to {num_mb / 2:.0f} M parameters, ternary, {len(checkpoints) - 2} checkpoints "
        f"{checkpoints[1].step - checkpoints[0].step} steps apart, median"
    )
    for (version, (one, both)), direction in itertools.product(chains.items(), plain_s):
        one_s, both_s = one.seconds[direction][2:], both.seconds[direction][2:]
        value = num_mb / statistics.median(one_s)
        plain_mb_s = plain_sender.nbytes / 1e6 / statistics.median(plain_s[direction][2:])
        more: dict[str, Any] = {} if version == 3 else {"case": f"version {version}"}
        if len(cores) > 1:
            more["two_cores"] = round(statistics.median(map(operator.truediv, one_s, both_s)), 2)
        if direction == "encode":
            more["entropy_coder_share"] = round(statistics.median(one.coder_shares[2:]), 2)
            more["size_ratio"] = round(sum(one.sizes[1:]) / sum(chains[3][0].sizes[1:]), 3)
        print_figure(
            f"delta_{direction}_mb_s",
            round(value),
            "MB of fp16 per second and core",
            on=on,
            best=round(num_mb / min(one_s)),
            straightforward_mb_s=round(plain_mb_s),
            times_as_fast=round(value / plain_mb_s, 2),
            frame_ratio=round(num_mb * 1e6 / statistics.mean(one.sizes[1:]), 1),
            **more,
        )


def print_training_share(checkpoints: list[Snapshot]) -> None:
    """Print how much of a core this thread gets for products of matrices, while another one encodes."""
    first, *later = map(tile, checkpoints)
    encoder = FrameEncoder(FramesConfig(delta="ternary"))
    encoder.encode(first, io.BytesIO())
    matrix = torch.ones(512, 512)
    with ThreadPoolExecutor(1) as sender:
        busy_s, start_s = time.thread_time(), time.perf_counter()
        frames = [sender.submit(encoder.encode, snapshot, io.BytesIO()) for snapshot in later]
        while not frames[-1].done():
            torch.mm(matrix, matrix)
        share = (time.thread_time() - busy_s) / (time.perf_counter() - start_s)
    on = f"two cores, during {len([frame.result() for frame in frames])} delta frames in a row"
    print_figure(
        "training_core_share", round(share, 2), "processor time of the training thread / time", on=on
    )


# --- memory -----------------------------------------------------------------------------------------------------


def print_memory() -> None:
    """Print the peak memory of the worst of four cases."""
    ratios = {}
    for case in ("keyframe encode", "keyframe decode", "delta encode", "delta decode"):
        command = [sys.executable, "-m", "benchmarks.large_models.codec_memory", case]
        output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
        ratios[case] = float(output)
    value = max(ratios.values())
    print_figure(
        "codec_extra_memory_ratio",
        round(value, 3),
        "peak memory beyond model, reference and mapped file / fp16 model",
        on="peak resident memory, each case in its own process; 100 M parameters",
        cases={case: round(ratio, 3) for case, ratio in ratios.items()},
    )


if __name__ == "__main__":
    main()
