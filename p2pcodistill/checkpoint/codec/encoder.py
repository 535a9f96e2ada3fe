"""Snapshots to frames: a keyframe first, then delta frames against what the receivers hold.

Buffers, integers, booleans, complex numbers, and tensors of at most one dimension with fewer elements than a block (biases,
norms) always travel exactly. The other parameters travel in the keyframe's precision; one that exceeds the range of fp16
(65504) travels in fp32, and one that exceeds that of fp32, as it is. Delta frames then update them with few-bit codes. A
tensor that travels exactly is sent as a lossless difference if it is small, and otherwise as a whole. Small tensors are
joined.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import BinaryIO

import torch
from torch import Tensor

from p2pcodistill.checkpoint.chain import MAX_CHAIN_FRAMES
from p2pcodistill.checkpoint.codec.entries import (
    CODABLE_DTYPES,
    EXACT,
    INT8,
    LOSSLESS,
    SAME,
    Bundle,
    TensorEntry,
    is_small,
    join_entries,
)
from p2pcodistill.checkpoint.codec.frames import FrameWriter
from p2pcodistill.checkpoint.codec.pieces import (
    CodeWriter,
    join_flat,
    write_exact,
    write_int8,
    write_lossless,
)
from p2pcodistill.checkpoint.codec.quantize import BLOCK_ELEMENTS
from p2pcodistill.checkpoint.codec.rate import (
    MIN_SAMPLES,
    NUM_SAMPLES,
    Plan,
    RateControl,
    Sample,
    sample_difference,
    sample_places,
)
from p2pcodistill.checkpoint.codec.reference import Reference, checksum_tensors, combine_checksums, raw_bytes
from p2pcodistill.checkpoint.codec.scan import (
    checksum_tensor,
    empty_tensor,
    find_largest,
    largest_magnitude,
    scan_tensor,
)
from p2pcodistill.checkpoint.snapshot import Snapshot
from p2pcodistill.config.site import FramesConfig

_KEYFRAME_DTYPES = {
    "fp16": torch.float16,
    "bf16": torch.bfloat16,
    "fp32": torch.float32,
    "int8": torch.float16,
}
_LARGEST_CODED = 1e15  # squares of larger numbers exceed the range of fp32
_LARGEST = {dtype: float(torch.finfo(dtype).max) for dtype in CODABLE_DTYPES}


@dataclass(frozen=True, slots=True)
class EncodedFrame:
    """What was written. `base_step` is None for a keyframe; `codec` is the name that the manifest gives."""

    num_bytes: int
    step: int
    base_step: int | None
    codec: str
    schema_hash: bytes
    num_fp16_bytes: int


class FrameEncoder:
    """One chain of frames, with the reference that its receivers hold, on the snapshots' device.

    Snapshots on an accelerator are quantised there, and only codes cross the bus; all snapshots must be on the same device
    as the first. If an error occurs after something has been written for a frame, the chain starts again with a keyframe.
    """

    def __init__(self, config: FramesConfig) -> None:
        self._config = config
        self._reference: Reference | None = None
        self._rate = RateControl(config) if config.delta not in ("lossless", "off") else None
        self._codes = CodeWriter()
        self._num_keyframe_bytes = 0
        self._num_delta_bytes = 0
        self.num_deltas = 0
        """Delta frames since the last keyframe."""

    @property
    def reference(self) -> Reference | None:
        """What the receivers of the newest frame hold. The next frame moves it in place."""
        return self._reference

    @property
    def wants_final_keyframe(self) -> bool:
        """Whether the delta frames since the last keyframe are too many, or larger than it: then a new keyframe serves
        newcomers better."""
        return self.num_deltas >= MAX_CHAIN_FRAMES or self._num_delta_bytes > self._num_keyframe_bytes

    def limit(self, num_bytes: int) -> None:
        """Keep later delta frames to about this size where possible, even if their quality suffers.

        The limit is applied to an estimate, in which exact tensors count uncompressed, and the footer not at all.
        """
        if self._rate is not None:
            self._rate.limit_bytes = num_bytes

    def restart(self) -> None:
        """Start a new chain: the next frame will be a keyframe."""
        self._reference = None
        self.num_deltas = 0

    def encode(self, snapshot: Snapshot, sink: BinaryIO) -> EncodedFrame:
        """Write the next frame of the chain, and update the reference.

        Raises NonFiniteError, naming the tensor, if a value is NaN or infinite; MalformedError or OversizedError if a frame
        cannot hold the snapshot (its dtypes, or the number or names of its tensors); OSError of the sink.
        """
        snapshot.wait()
        reference = self._reference
        if reference is None or self._config.delta == "off" or not _is_same_model(snapshot, reference):
            reference = self._reference = None  # frees its memory before there is a new one
            frame, self._reference = self._encode_keyframe(snapshot, sink)
            self._begin_chain(frame)
        else:
            # Values that are not finite are found here, before anything has changed.
            largest = {name: largest_magnitude(name, tensor) for name, tensor in snapshot.tensors.items()}
            self._reference = None
            frame = self._encode_delta(snapshot, largest, reference, sink)
            self._reference = reference
            self._num_delta_bytes += frame.num_bytes
            self.num_deltas += 1
        return frame

    def encode_keyframe_of_reference(self, sink: BinaryIO) -> EncodedFrame | None:
        """Write what the receivers hold as a keyframe, for students without the frames before it. None before the first
        frame."""
        if self._reference is None:
            return None
        frame = encode_reference_keyframe(self._reference, sink)
        self._begin_chain(frame)
        return frame

    def _begin_chain(self, keyframe: EncodedFrame) -> None:
        self._num_keyframe_bytes, self._num_delta_bytes, self.num_deltas = keyframe.num_bytes, 0, 0

    def _encode_keyframe(self, snapshot: Snapshot, sink: BinaryIO) -> tuple[EncodedFrame, Reference]:
        tensors: dict[str, Tensor] = {}
        checksums: dict[str, int] = {}
        for (
            name,
            tensor,
        ) in snapshot.tensors.items():  # cast all before writing anything, as one may not be finite
            if self._fits_int8(snapshot, name):
                tensors[name] = empty_tensor(tensor.shape, torch.float16, tensor.device)
            else:
                tensors[name], checksums[name] = self._cast_for_keyframe(snapshot, name)
        writer = FrameWriter(sink)
        for name, tensor in snapshot.tensors.items():
            wire = tensors[name]
            encoding = EXACT if name in checksums else INT8
            if encoding == INT8:
                write_int8(writer, tensor, wire)
                checksums[name] = checksum_tensor(wire)
            else:
                write_exact(writer, wire)
            writer.end_tensor(name, tensor.dtype, wire.dtype, tensor.shape, encoding)
        dtypes = {name: tensor.dtype for name, tensor in snapshot.tensors.items()}
        checksum = combine_checksums(checksums[name] for name in tensors)
        reference = Reference(snapshot.step, tensors, dtypes, snapshot.aliases, checksum)
        writer.finish(reference.step, None, reference.checksum, reference.aliases)
        return _describe(writer, reference, None, f"{self._config.keyframe}+blosc2"), reference

    def _encode_delta(
        self, snapshot: Snapshot, largest: dict[str, float], reference: Reference, sink: BinaryIO
    ) -> EncodedFrame:
        writer = FrameWriter(sink)
        base = reference.step, reference.checksum
        coded = [
            name for name in snapshot.tensors if self._is_coded(snapshot, reference, name, largest[name])
        ]
        kinds = {
            name: self._choose_whole(snapshot, name, reference, largest[name])
            for name in snapshot.tensors.keys() - coded
        }
        num_whole_bytes = sum(
            reference.tensors[name].nbytes for name, (encoding, _) in kinds.items() if encoding != SAME
        )
        plan, rms = self._plan(snapshot, reference, coded, num_whole_bytes)
        encoding = plan.alphabet.name if plan else LOSSLESS
        kinds |= {name: (encoding, reference.tensors[name].dtype) for name in coded}
        entries = [
            TensorEntry(name, tensor.dtype, kinds[name][1], tuple(tensor.shape), kinds[name][0], ())
            for name, tensor in snapshot.tensors.items()
        ]
        bundles = {bundle.members[-1].name: bundle for bundle in join_entries(entries, is_joining=True)}
        num_coded_bytes = 0
        for entry in entries:
            before = writer.num_bytes
            if entry.name in bundles:
                self._write_bundle(writer, bundles[entry.name], snapshot, largest, reference, plan, rms)
            if entry.encoding == encoding:
                num_coded_bytes += writer.num_bytes - before
            writer.end_tensor(entry.name, entry.dtype, entry.wire_dtype, entry.shape, entry.encoding)
        if plan is not None and self._rate is not None:
            self._rate.learn(plan, num_coded_bytes)
        reference.step = snapshot.step
        reference.checksum = checksum_tensors(reference.tensors.values())
        writer.finish(reference.step, base, reference.checksum, reference.aliases)
        codec = f"{plan.alphabet.name}+pco" if plan else "lossless+pco"
        return _describe(writer, reference, base[0], codec)

    def _plan(
        self, snapshot: Snapshot, reference: Reference, coded: list[str], num_whole_bytes: int
    ) -> tuple[Plan | None, dict[str, float]]:
        """Plan how coarse the codes are. Also returns the rms of each coded tensor's difference. Without codes, there is no
        plan."""
        if self._rate is None or not coded:
            return None, {}
        sizes = {name: snapshot.tensors[name].numel() for name in coded}
        num_elements = sum(sizes.values())
        samples: dict[str, Sample] = {}
        for name in coded:
            num_samples = math.ceil(NUM_SAMPLES * sizes[name] / num_elements)
            weights, held = snapshot.tensors[name].view(-1), reference.tensors[name].view(-1)
            samples[name] = sample_difference(weights, held, num_samples, snapshot.tolerances.get(name))
        plan = self._rate.plan(list(samples.values()), num_whole_bytes)
        return plan, {name: sample.rms for name, sample in samples.items()}

    def _is_coded(self, snapshot: Snapshot, reference: Reference, name: str, largest: float) -> bool:
        held = reference.tensors[name]
        if not is_codable(snapshot, name) or held.dtype not in CODABLE_DTYPES or not held.numel():
            return False
        largest_coded = min(_LARGEST[held.dtype], _LARGEST_CODED)
        # Nor can the difference be measured if the reference holds numbers that are too large to be squared.
        is_held_far = _LARGEST[held.dtype] > _LARGEST_CODED and find_largest(held) > _LARGEST_CODED
        return largest <= largest_coded and not is_held_far

    def _choose_whole(
        self, snapshot: Snapshot, name: str, reference: Reference, largest: float
    ) -> tuple[str, torch.dtype]:
        """The encoding and wire dtype, in a delta frame, of a tensor without codes."""
        tensor, held = snapshot.tensors[name], reference.tensors[name]
        wire_dtype = self._choose_wire_dtype(snapshot, name, largest)
        if _is_unchanged(held, tensor.to(wire_dtype)):
            return SAME, wire_dtype
        entry = TensorEntry(name, tensor.dtype, wire_dtype, tuple(tensor.shape), LOSSLESS, ())
        is_moved = held.dtype == wire_dtype and wire_dtype in CODABLE_DTYPES and is_small(entry)
        return LOSSLESS if is_moved else EXACT, wire_dtype

    def _write_bundle(
        self,
        writer: FrameWriter,
        bundle: Bundle,
        snapshot: Snapshot,
        largest: dict[str, float],
        reference: Reference,
        plan: Plan | None,
        rms: dict[str, float],
    ) -> None:
        """Write the pieces of one tensor, or of joined ones, and update the reference."""
        names = [entry.name for entry in bundle.members]
        wire_dtype = bundle.whole.wire_dtype
        if bundle.encoding == SAME:
            return
        if bundle.encoding == EXACT:
            wires = [snapshot.tensors[name].to(wire_dtype) for name in names]
            for name, wire in zip(names, wires, strict=True):
                if reference.tensors[name].dtype == wire_dtype:
                    reference.tensors[name].copy_(wire)
                else:
                    reference.tensors[name] = wire.clone() if wire is snapshot.tensors[name] else wire
            write_exact(writer, join_flat(wires))
        elif bundle.encoding == LOSSLESS:
            held = [reference.tensors[name].view(-1) for name in names]
            if len(names) == 1:
                write_lossless(writer, snapshot.tensors[names[0]], held[0])
                return
            joined = join_flat(held)
            write_lossless(
                writer, join_flat([snapshot.tensors[name].to(wire_dtype) for name in names]), joined
            )
            for tensor, part in zip(held, joined.split_with_sizes([*map(len, held)]), strict=True):
                tensor.copy_(part)
        elif plan is not None:
            runs = []
            for name in names:
                weights, moved = snapshot.tensors[name].view(-1), reference.tensors[name].view(-1)
                runs.append((weights, moved, plan.step * rms[name], largest[name]))
            self._codes.write(writer, runs, plan.alphabet)

    def _fits_int8(self, snapshot: Snapshot, name: str) -> bool:
        """Whether a tensor travels as 8-bit codes in a keyframe. Raises NonFiniteError if such a tensor is not finite."""
        tensor = snapshot.tensors[name]
        return (
            self._config.keyframe == "int8"
            and is_codable(snapshot, name)
            and tensor.numel() > 0
            and self._choose_wire_dtype(snapshot, name, 0.0) == torch.float16
            and self._choose_wire_dtype(snapshot, name, largest_magnitude(name, tensor)) == torch.float16
        )

    def _cast_for_keyframe(self, snapshot: Snapshot, name: str) -> tuple[Tensor, int]:
        """A copy of a tensor as it travels, and its checksum. Raises NonFiniteError.

        Values are compared with the dtype's range only if the result reaches its edge, as only then can any have exceeded
        it.
        """
        tensor = snapshot.tensors[name]
        dtype = self._choose_wire_dtype(snapshot, name, 0.0)
        wire = empty_tensor(tensor.shape, dtype, tensor.device)
        scan = scan_tensor(wire, tensor)
        if not scan.largest < _LARGEST.get(dtype, math.inf):
            wider = self._choose_wire_dtype(snapshot, name, largest_magnitude(name, tensor))
            if wider != dtype:
                wire = empty_tensor(tensor.shape, wider, tensor.device)
                scan = scan_tensor(wire, tensor)
        return wire, scan.checksum

    def _choose_wire_dtype(self, snapshot: Snapshot, name: str, largest: float) -> torch.dtype:
        dtype = snapshot.tensors[name].dtype
        if not is_codable(snapshot, name) or dtype.itemsize <= 2:
            return dtype
        for candidate in (_KEYFRAME_DTYPES[self._config.keyframe], torch.float32):
            if largest <= _LARGEST[candidate] and not _is_too_coarse(snapshot, name, candidate):
                return candidate
        return dtype


def _is_too_coarse(snapshot: Snapshot, name: str, dtype: torch.dtype) -> bool:
    """Whether rounding to `dtype` alone takes up the error that receivers may have."""
    tolerance = snapshot.tolerances.get(name)
    if not tolerance or dtype == torch.float32:
        return False
    flat = snapshot.tensors[name].view(-1)
    weights = flat[sample_places(len(flat), MIN_SAMPLES).to(flat.device)].float()
    rounding_rms = float((weights - weights.to(dtype).float()).square().mean().sqrt())
    return rounding_rms > tolerance


def encode_reference_keyframe(reference: Reference, sink: BinaryIO) -> EncodedFrame:
    """Write a reference as a keyframe, bit for bit."""
    writer = FrameWriter(sink)
    for name, tensor in reference.tensors.items():
        write_exact(writer, tensor)
        writer.end_tensor(name, reference.dtypes[name], tensor.dtype, tensor.shape, EXACT)
    writer.finish(reference.step, None, reference.checksum, reference.aliases)
    return _describe(writer, reference, None, "reference+blosc2")


def is_codable(snapshot: Snapshot, name: str) -> bool:
    """Whether a tensor may travel with less than its own precision."""
    tensor = snapshot.tensors[name]
    is_small = tensor.ndim <= 1 and tensor.numel() < BLOCK_ELEMENTS
    return (
        tensor.is_floating_point()
        and tensor.dtype.itemsize >= 2
        and not is_small
        and name not in snapshot.buffers
    )


def _is_unchanged(held: Tensor, wire: Tensor) -> bool:
    return held.dtype == wire.dtype and torch.equal(raw_bytes(held), raw_bytes(wire))


def _is_same_model(snapshot: Snapshot, reference: Reference) -> bool:
    """Whether a delta frame can lead from `reference` to `snapshot`. Frames and checksums depend on the order of tensors."""
    return snapshot.aliases == reference.aliases and [
        (name, tensor.dtype, tensor.shape) for name, tensor in snapshot.tensors.items()
    ] == [(name, reference.dtypes[name], tensor.shape) for name, tensor in reference.tensors.items()]


def _describe(writer: FrameWriter, reference: Reference, base_step: int | None, codec: str) -> EncodedFrame:
    return EncodedFrame(
        writer.num_bytes, reference.step, base_step, codec, reference.schema.hash, reference.num_fp16_bytes
    )
