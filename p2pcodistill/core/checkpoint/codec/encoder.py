"""Compresses snapshots of a model into *frames*: first a complete keyframe, then delta frames against the weights that
the receivers already have.

Buffers, integers, booleans, complex numbers, and tensors of at most one dimension with fewer elements than a block
(biases, norms) are always sent losslessly. The other parameters are sent in the keyframe's precision; one that exceeds
the range of fp16 (65504) is sent in fp32, and one that exceeds that of fp32 in its own dtype. Delta frames then update
them with few-bit codes. A lossless tensor is sent as a difference if it is small, and otherwise in full. Small tensors
are concatenated.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import BinaryIO, Protocol

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.blocks import BLOCK_ELEMENTS
from p2pcodistill.core.checkpoint.chain import MAX_CHAIN_FRAMES
from p2pcodistill.core.checkpoint.codec.codes import Codes, Segment, segments_of
from p2pcodistill.core.checkpoint.codec.entries import (
    CODABLE_DTYPES,
    EXACT,
    INT8,
    LOSSLESS,
    SAME,
    SMALL_SIZE,
    Bundle,
    TensorEntry,
    join_entries,
)
from p2pcodistill.core.checkpoint.codec.frames import FORMAT_VERSION, RAW_CODES_VERSION, FrameWriter
from p2pcodistill.core.checkpoint.codec.measure import largest_of_each, require_finite
from p2pcodistill.core.checkpoint.codec.pieces import (
    PieceJob,
    code_job,
    copying_jobs,
    exact_jobs,
    int8_jobs,
    join_flat,
    lossless_jobs,
    write_entries,
)
from p2pcodistill.core.checkpoint.codec.quantize import SEGMENT_ELEMENTS, hides_rounding
from p2pcodistill.core.checkpoint.codec.rate import (
    MIN_SAMPLES,
    NUM_SAMPLES,
    DeltaSample,
    QuantizationPlan,
    RateControl,
    sample_differences,
    sample_places,
    sample_rows,
)
from p2pcodistill.core.checkpoint.codec.reference import Reference, checksum_tensors, raw_bytes
from p2pcodistill.core.checkpoint.snapshot import DRAFT_ROUNDING, Snapshot
from p2pcodistill.core.checkpoint.stacks import copy_each, stack_flattened, stackable_groups
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.allocation import empty_tensor
from p2pcodistill.core.distributed.profiling import phase

_KEYFRAME_DTYPES = {
    "fp16": torch.float16,
    "bf16": torch.bfloat16,
    "fp32": torch.float32,
    "int8": torch.float16,
}
_DRAFT_STEPS = 100
_LARGEST_CODED = 1e15  # squares of larger numbers exceed the range of fp32
_LARGEST = {dtype: float(torch.finfo(dtype).max) for dtype in CODABLE_DTYPES}


@dataclass(frozen=True, slots=True)
class EncodedFrame:
    """Describes a frame that has been written. `base_step` is None for a keyframe; `codec` is the name for its manifest."""

    num_bytes: int
    step: int
    base_step: int | None
    codec: str
    schema_hash: bytes
    num_fp16_bytes: int


class InitialWeights(Protocol):
    """A model's initial weights, with which a chain of frames may begin."""

    def before(self, name: str, tensor: Tensor) -> tuple[Tensor, Sequence[memoryview]]:
        """What this `tensor` of a snapshot was at step 0. If that is a new tensor, its exact pieces may come with it."""


class FrameEncoder:
    """Encodes one chain of frames. It keeps the receivers' copy of the weights (the *reference*) on the snapshots'
    device.

    Snapshots that come from a GPU are measured and quantised there; all must be on the same device as the first. If an
    error occurs after something has been written for a frame, the chain starts again with a keyframe.
    """

    def __init__(self, config: FramesConfig, copy_stream: CopyStream | None = None) -> None:
        """Encoders that take turns may share a `copy_stream`."""
        self._config, self._copy_stream, self._own_copy_stream = (
            config,
            copy_stream or CopyStream(),
            copy_stream is None,
        )
        self._reference: Reference | None = None
        self._rate = RateControl(config) if config.delta not in ("lossless", "off") else None
        self._num_keyframe_bytes = 0
        self._num_delta_bytes = 0
        self._described: EncodedFrame | None = None  # an earlier frame of this chain
        self.num_deltas = 0
        """Delta frames since the last keyframe."""

    @property
    def reference(self) -> Reference | None:
        """What the receivers of the newest frame hold. The next frame updates it in place."""
        return self._reference

    @property
    def wants_final_keyframe(self) -> bool:
        """Whether the delta frames since the last keyframe are too many, or larger than it: then a new keyframe serves
        newcomers better."""
        return self.num_deltas >= MAX_CHAIN_FRAMES or self._num_delta_bytes > self._num_keyframe_bytes

    @property
    def chain_size_ratio(self) -> float:
        """The size of the delta frames since the last keyframe, divided by that of the model in fp16."""
        return (
            0.0 if self._reference is None else self._num_delta_bytes / max(1, self._reference.num_fp16_bytes)
        )

    def limit(self, num_bytes: int | None) -> None:
        """Keep later delta frames to about this size where possible, even if their quality suffers. None lifts the limit.

        The limit is applied to an estimate, in which exact tensors count uncompressed, and the footer not at all.
        """
        if self._rate is not None:
            self._rate.limit_bytes = num_bytes

    def restart(self) -> None:
        """Start a new chain: the next frame will be a keyframe."""
        self._reference = None
        self.num_deltas = 0

    def resume(
        self,
        reference: Reference,
        *,
        num_deltas: int = 0,
        num_delta_bytes: int = 0,
        gpu: torch.device | None = None,
    ) -> None:
        """Go on with another encoder's chain, whose delta frames have decoded to `reference`. That is copied, and stays on
        its device. Snapshots will come from the `gpu`, if any."""
        self._choose_copy_stream(reference.tensors, gpu)
        copies = self._copies(reference.tensors)
        self._reference, self._described = replace(reference, tensors=copies), None
        self.num_deltas, self._num_delta_bytes = num_deltas, num_delta_bytes

    def keyframe_bytes(self, snapshot: Snapshot) -> int:
        """The size of the reference that `snapshot` would begin, without compression; 0 if it would make a delta frame. No
        frame of that chain is larger, unless weights leave the range of their dtype."""
        with self._reading(snapshot):
            if self._base_for(snapshot) is not None:
                return 0
            dtypes = self._wire_dtypes(snapshot, dict.fromkeys(snapshot.tensors, 0.0))
        return sum(tensor.numel() * dtypes[name].itemsize for name, tensor in snapshot.tensors.items())

    @contextlib.contextmanager
    def _reading(self, snapshot: Snapshot) -> Iterator[None]:
        snapshot.wait()
        self._choose_copy_stream(snapshot.tensors, snapshot.gpu)
        with _encoding(self._copy_stream):
            yield

    def _choose_copy_stream(self, tensors: Mapping[str, Tensor], gpu: torch.device | None) -> None:
        """Create a copy stream, unless the caller has given one. A stream on the same GPU is reused, because PyTorch
        keeps memory for each stream that has been used."""
        if self._own_copy_stream and (gpu is None or gpu != self._copy_stream.gpu):
            self._copy_stream = CopyStream(gpu, sum(map(torch.numel, tensors.values())))

    def _copies(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        copies = self._copy_stream.empty_like(tensors)
        copy_each([*copies.values()], [*tensors.values()])
        return copies

    def _base_for(self, snapshot: Snapshot) -> Reference | None:
        """The reference, if a delta frame can lead from it to `snapshot`."""
        reference = self._reference
        if reference is None or self._config.delta == "off" or not _is_same_model(snapshot, reference):
            return None
        return reference

    def encode(
        self, snapshot: Snapshot, sink: BinaryIO, largest: Mapping[str, float] | None = None
    ) -> EncodedFrame:
        """Write the next frame of the chain, and update the reference. A caller that has the result of `require_finite` for
        these tensors saves a pass over them by giving it as `largest`.

        Raises NonFiniteError, naming the tensor, if a value is NaN or infinite; MalformedError or OversizedError if a frame
        cannot hold the snapshot (its dtypes, or the number or names of its tensors); OSError of the sink.
        """
        with self._reading(snapshot):
            # Values that are not finite are found here, before anything has changed.
            largest = largest or require_finite(snapshot.tensors, self._copy_stream)
            reference, self._reference = (
                self._base_for(snapshot),
                None,
            )  # frees its memory before there is a new one
            if reference is None:
                frame, reference = self._encode_keyframe(snapshot, largest, sink)
                self._begin_chain(frame)
            else:
                frame = self._encode_delta(snapshot, largest, reference, sink)
                self._num_delta_bytes += frame.num_bytes
                self.num_deltas += 1
        self._reference = reference
        return frame

    def encode_start(self, first: Snapshot, step: int, start: InitialWeights, sink: BinaryIO) -> EncodedFrame:
        """Begin a chain with what each tensor of its `first` snapshot was before training, in the precision that this
        snapshot needs. Raises like `encode`."""
        with self._reading(first):
            self._reference = None
            require_finite(first.tensors, self._copy_stream)
            tensors, written = self._wire_start(first, start)
            if self._copy_stream.gpu is not None:
                tensors = self._copies(tensors)
            dtypes = {name: tensor.dtype for name, tensor in first.tensors.items()}
            checksum = checksum_tensors(tensors.values(), self._copy_stream)
            reference = Reference(step, tensors, dtypes, first.aliases, checksum)
            frame = encode_reference_keyframe(
                reference, sink, start_pieces=written, copy_stream=self._copy_stream
            )
        self._reference = reference
        self._begin_chain(frame)
        return frame

    def _wire_start(
        self, first: Snapshot, start: InitialWeights
    ) -> tuple[dict[str, Tensor], dict[str, Sequence[memoryview]]]:
        """The tensors of the `start` as they travel, and the pieces of those that are compressed already."""
        tensors, written = {}, {}
        usual = self._wire_dtypes(first, dict.fromkeys(first.tensors, 0.0))
        for names in stackable_groups(first.tensors):
            befores = {name: start.before(name, first.tensors[name]) for name in names}
            for name, largest in require_finite({name: each for name, (each, _) in befores.items()}).items():
                (before, pieces), tensor, dtype = befores[name], first.tensors[name], usual[name]
                if largest > _LARGEST.get(dtype, math.inf):
                    dtype = self._wire_dtypes(first, {name: largest})[name]
                may_draft = self._may_draft(first, name, dtype, largest)
                is_draft = may_draft and _gains_by_draft(before, tensor)
                if pieces and dtype == before.dtype and not is_draft:
                    tensors[name], written[name] = before.to(tensor.device), pieces
                else:
                    rounded = before.half() if is_draft else before.to(dtype)
                    tensors[name] = empty_tensor(tensor.shape, dtype, tensor.device).copy_(rounded)
        return {name: tensors[name] for name in first.tensors}, written

    def encode_keyframe_of_reference(self, sink: BinaryIO, step: int | None = None) -> EncodedFrame | None:
        """Write what the receivers hold as a keyframe, for students without the frames before it. None before the first
        frame. With a `step`, the keyframe has that number, and the next frame builds on it."""
        if self._reference is None:
            return None
        if step is not None:
            self._reference.step = step
        frame = encode_reference_keyframe(self._reference, sink, copy_stream=self._copy_stream)
        self._begin_chain(frame)
        return frame

    def _begin_chain(self, keyframe: EncodedFrame) -> None:
        self._num_keyframe_bytes, self._num_delta_bytes, self.num_deltas = keyframe.num_bytes, 0, 0
        self._described = keyframe

    def _encode_keyframe(
        self, snapshot: Snapshot, largest: Mapping[str, float], sink: BinaryIO
    ) -> tuple[EncodedFrame, Reference]:
        sources = snapshot.tensors
        wire_dtypes = self._wire_dtypes(snapshot, {name: largest[name] for name in sources})
        wires, entries = self._copy_stream.empty_like(sources, wire_dtypes), []
        jobs: list[Iterable[PieceJob]] = []
        for name, source in sources.items():
            wire = wires[name]
            is_int8 = self._config.keyframe == "int8" and wire.dtype == torch.float16
            is_int8 = is_int8 and is_codable(snapshot, name) and wire.numel() > 0
            entries.append(_entry(name, source.dtype, wire, INT8 if is_int8 else EXACT))
            if self._may_draft(snapshot, name, wire.dtype, largest[name]):
                jobs.append(exact_jobs(wire.copy_(source.half())))
            else:
                jobs.append((int8_jobs if is_int8 else exact_jobs)(source, wire))
        writer = FrameWriter(sink)
        write_entries(writer, entries, jobs, self._copy_stream.threads)
        dtypes = {name: source.dtype for name, source in sources.items()}
        checksum = checksum_tensors(wires.values(), self._copy_stream)
        reference = Reference(snapshot.step, wires, dtypes, snapshot.aliases, checksum)
        writer.finish(reference.step, None, reference.checksum, reference.aliases)
        return _describe(writer, reference, None, f"{self._config.keyframe}+blosc2"), reference

    def _encode_delta(
        self, snapshot: Snapshot, largest: Mapping[str, float], reference: Reference, sink: BinaryIO
    ) -> EncodedFrame:
        base = reference.step, reference.checksum
        coded = _find_coded(snapshot, reference, largest, self._copy_stream)
        kinds = self._choose_whole(
            snapshot, reference, {name: largest[name] for name in snapshot.tensors.keys() - coded}
        )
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
        made = (
            {} if plan is None else self._code_jobs(bundles.values(), snapshot, reference, plan, rms, largest)
        )
        jobs = [
            made.get(name) or self._jobs(bundles[name], snapshot, reference) if name in bundles else ()
            for name in snapshot.tensors
        ]
        writer = FrameWriter(sink, RAW_CODES_VERSION if plan else FORMAT_VERSION)
        sizes_bytes = zip(
            entries, write_entries(writer, entries, jobs, self._copy_stream.threads), strict=True
        )
        if plan is not None and self._rate is not None:
            self._rate.learn(plan, sum(size for entry, size in sizes_bytes if entry.encoding == encoding))
        reference.step = snapshot.step
        reference.checksum = checksum_tensors(reference.tensors.values(), self._copy_stream)
        writer.finish(reference.step, base, reference.checksum, reference.aliases)
        codec = f"{plan.alphabet.name}+pco" if plan else "lossless+pco"
        self._described = self._described or _describe(writer, reference, base[0], codec)
        return replace(
            self._described, num_bytes=writer.num_bytes, step=reference.step, base_step=base[0], codec=codec
        )

    def _plan(
        self, snapshot: Snapshot, reference: Reference, coded: list[str], num_whole_bytes: int
    ) -> tuple[QuantizationPlan | None, dict[str, float]]:
        """Plan how coarse the codes are. Also returns the rms of each coded tensor's difference. Without codes, there is no
        plan."""
        if self._rate is None or not coded:
            return None, {}
        weights, held = {name: snapshot.tensors[name] for name in coded}, reference.tensors
        num_elements = sum(map(torch.numel, weights.values()))
        found: dict[str, DeltaSample] = {}
        for names in stackable_groups(weights, lambda name: held[name].dtype):
            num_samples = math.ceil(NUM_SAMPLES * weights[names[0]].numel() / num_elements)
            tolerances = [*map(snapshot.tolerances.get, names)]
            of_rows = sample_differences(
                stack_flattened(weights, names), stack_flattened(held, names), num_samples, tolerances
            )
            found.update(zip(names, of_rows, strict=True))
        samples = {name: found[name] for name in coded}
        plan = self._rate.plan(list(samples.values()), num_whole_bytes)
        return plan, {name: sample.rms for name, sample in samples.items()}

    def _choose_whole(
        self, snapshot: Snapshot, reference: Reference, largest: Mapping[str, float]
    ) -> dict[str, tuple[str, torch.dtype]]:
        """The encoding and wire dtype, in a delta frame, of the tensors without codes, which have these `largest` values."""
        wire_dtypes, held = self._wire_dtypes(snapshot, largest), reference.tensors
        kept = {name: held[name] for name, dtype in wire_dtypes.items() if held[name].dtype == dtype}
        unchanged = _find_unchanged(kept, snapshot.tensors)
        kinds = {}
        for name, dtype in wire_dtypes.items():
            is_moved = name in kept and dtype in CODABLE_DTYPES and 0 < kept[name].numel() < SMALL_SIZE
            kinds[name] = SAME if name in unchanged else LOSSLESS if is_moved else EXACT, dtype
        return kinds

    def _code_jobs(
        self,
        bundles: Iterable[Bundle],
        snapshot: Snapshot,
        reference: Reference,
        plan: QuantizationPlan,
        rms: Mapping[str, float],
        largest: Mapping[str, float],
    ) -> dict[str, list[PieceJob]]:
        """Move the reference by codes. Returns the jobs that make their pieces, by the last tensor of each bundle."""
        weights: list[Segment] = []
        held: list[Segment] = []
        steps: list[float] = []
        lasts: list[str] = []
        for bundle in (each for each in bundles if each.encoding == plan.alphabet.name):
            names = [entry.name for entry in bundle.members]
            segments = segments_of([snapshot.tensors[name] for name in names])
            weights += segments
            held += segments_of([reference.tensors[name] for name in names])
            steps += [plan.step * rms[name] for name in names] * len(segments)
            lasts += names[-1:] * len(segments)
        codes, jobs = Codes(held, plan.alphabet, self._copy_stream), dict[str, list[PieceJob]]()
        rounds_first = any(
            (dtype := reference.tensors[name].dtype) != snapshot.tensors[name].dtype
            and not hides_rounding(plan.alphabet, plan.step * each, dtype, largest[name])
            for name, each in rms.items()
        )
        codes.make(weights, steps, rounds_first=rounds_first)
        for last, of_segment in zip(lasts, codes.of_segments, strict=True):
            jobs.setdefault(last, []).append(code_job(of_segment, plan.alphabet))
        return jobs

    def _jobs(self, bundle: Bundle, snapshot: Snapshot, reference: Reference) -> Iterable[PieceJob]:
        """The jobs that make the pieces of one tensor without codes, or of joined ones, and update the reference."""
        names = [entry.name for entry in bundle.members]
        if bundle.encoding == SAME:
            return ()
        tensors = [snapshot.tensors[name] for name in names]
        for name, tensor in zip(names, tensors, strict=True):
            if reference.tensors[name].dtype != bundle.whole.wire_dtype:  # only an exact tensor can change it
                reference.tensors |= self._copy_stream.empty_like(
                    {name: tensor}, {name: bundle.whole.wire_dtype}
                )
        held = [reference.tensors[name] for name in names]
        if bundle.encoding == LOSSLESS:
            return lossless_jobs(tensors, held)
        if len(names) == 1:
            return exact_jobs(tensors[0], held[0])
        return exact_jobs(join_flat([*map(Tensor.copy_, held, tensors, strict=True)]))

    def _may_draft(self, snapshot: Snapshot, name: str, wire_dtype: torch.dtype, largest: float) -> bool:
        """Whether this tensor of a draft (a snapshot of a hardly trained model) may be rounded to fp16. It may if it
        fits that range, and is only sent in fp32 for the sake of later frames. The unused bits then compress to nothing."""
        is_widened = wire_dtype == torch.float32 and self._config.keyframe != "fp32"
        return (
            snapshot.is_draft
            and is_widened
            and is_codable(snapshot, name)
            and largest <= _LARGEST[torch.float16]
        )

    def _wire_dtypes(self, snapshot: Snapshot, largest: Mapping[str, float]) -> dict[str, torch.dtype]:
        """In which the tensors travel that have these `largest` values."""
        dtypes = {name: snapshot.tensors[name].dtype for name in largest}
        wide = [name for name, dtype in dtypes.items() if dtype.itemsize > 2 and is_codable(snapshot, name)]
        narrow = _KEYFRAME_DTYPES[self._config.keyframe]
        too_coarse = _find_too_coarse(snapshot, wide, narrow)
        for name in wide:
            if largest[name] <= _LARGEST[narrow] and name not in too_coarse:
                dtypes[name] = narrow
            elif largest[name] <= _LARGEST[torch.float32]:
                dtypes[name] = torch.float32
        return dtypes


@contextlib.contextmanager
def _encoding(copy_stream: CopyStream) -> Iterator[None]:
    with phase("p2pcodistill.encode"), copy_stream.entered():
        yield


def _entry(name: str, dtype: torch.dtype, wire: Tensor, encoding: str) -> TensorEntry:
    return TensorEntry(name, dtype, wire.dtype, tuple(wire.shape), encoding, ())


def _find_coded(
    snapshot: Snapshot, reference: Reference, largest: Mapping[str, float], copy_stream: CopyStream
) -> list[str]:
    """The tensors that a delta frame moves by codes, or by lossless differences if it has no codes."""
    held = {
        name: tensor
        for name, tensor in reference.tensors.items()
        if is_codable(snapshot, name)
        and tensor.dtype in CODABLE_DTYPES
        and tensor.numel()
        and largest[name] <= min(_LARGEST[tensor.dtype], _LARGEST_CODED)
    }
    # Nor can the difference be measured if the reference holds numbers that are too large to be squared.
    wide = {name: tensor for name, tensor in held.items() if _LARGEST[tensor.dtype] > _LARGEST_CODED}
    largest_held = dict(zip(wide, largest_of_each(wide.values(), copy_stream), strict=True))
    return [name for name in held if largest_held.get(name, 0.0) <= _LARGEST_CODED]


def _find_too_coarse(snapshot: Snapshot, names: Iterable[str], dtype: torch.dtype) -> set[str]:
    """The `names` of the tensors whose rms error from rounding to `dtype` already exceeds their tolerance."""
    if dtype == torch.float32:
        return set()
    limited = {name: snapshot.tensors[name] for name in names if snapshot.tolerances.get(name)}
    found = set()
    for group in stackable_groups(limited):
        weights_TS = sample_rows(stack_flattened(limited, group), MIN_SAMPLES).float()
        rounding = (weights_TS - weights_TS.to(dtype).float()).square().mean(1).sqrt().tolist()
        found |= {name for name, rms in zip(group, rounding, strict=True) if rms > snapshot.tolerances[name]}
    return found


def _gains_by_draft(start: Tensor, tensor: Tensor) -> bool:
    """Whether it pays to round the initial weights `start` to fp16: most of them change, but by less than `_DRAFT_STEPS`
    updates like the first would change them.

    Students can only recognise rounded initial weights by their size, which hardly changes for a small tensor, or one
    that comes from bfloat16. And for the rare words of an embedding, later frames would carry more rounding error than
    learning.
    """
    places = sample_places(start.numel(), MIN_SAMPLES)
    old, new = (each.view(-1)[places.to(each.device)].cpu() for each in (start, tensor))
    gains = (old.half() != old) & (_DRAFT_STEPS * (new - old).abs() > DRAFT_ROUNDING * old.abs())
    return int(gains.sum()) > MIN_SAMPLES / 2


def encode_reference_keyframe(
    reference: Reference,
    sink: BinaryIO,
    *,
    start_pieces: Mapping[str, Sequence[memoryview]] | None = None,
    copy_stream: CopyStream | None = None,
) -> EncodedFrame:
    """Write a reference as a keyframe, bit for bit. If it is a start, `start_pieces` has what is compressed already."""
    writer, written = FrameWriter(sink), start_pieces or {}
    entries = [_entry(name, reference.dtypes[name], wire, EXACT) for name, wire in reference.tensors.items()]
    jobs = [
        copying_jobs(written[name]) if name in written else exact_jobs(wire)
        for name, wire in reference.tensors.items()
    ]
    copy_stream = copy_stream or CopyStream(None, sum(entry.num_elements for entry in entries))
    with _encoding(copy_stream):
        write_entries(writer, entries, jobs, copy_stream.threads)
    num_body_bytes = writer.num_bytes
    writer.finish(reference.step, None, reference.checksum, reference.aliases)
    word = f" start={writer.num_bytes - num_body_bytes}" if start_pieces is not None else ""
    return _describe(writer, reference, None, f"reference+blosc2{word}")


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


def _find_unchanged(held: Mapping[str, Tensor], tensors: Mapping[str, Tensor]) -> set[str]:
    """Those of `held` for which `_is_unchanged` holds."""
    found = set()
    for names in stackable_groups(held, lambda name: tensors[name].dtype):
        if len(names) == 1:
            are_same = [_is_unchanged(held[names[0]], tensors[names[0]])]
        else:
            old_TN = stack_flattened(held, names)
            old, new = raw_bytes(old_TN), raw_bytes(stack_flattened(tensors, names).to(old_TN.dtype))
            are_same = (old == new).view(len(names), -1).all(1).tolist()
        found |= {*itertools.compress(names, are_same)}
    return found


def _is_unchanged(held: Tensor, tensor: Tensor) -> bool:
    """Whether `tensor` has the bits of `held` when it is cast to that one's dtype."""
    parts = (torch.split(one.view(-1), SEGMENT_ELEMENTS) for one in (held, tensor))
    for old, new in zip(*parts, strict=True):
        pair = [raw_bytes(old), raw_bytes(new.to(old.dtype))]
        if not any(len(raw) % 8 or raw.storage_offset() % 8 for raw in pair):  # eight times as fast
            pair = [raw.view(torch.int64) for raw in pair]
        if not torch.equal(*pair):
            return False
    return True


def _is_same_model(snapshot: Snapshot, reference: Reference) -> bool:
    """Whether a delta frame can lead from `reference` to `snapshot`. Frames and checksums depend on the order of tensors."""
    return snapshot.aliases == reference.aliases and [
        (name, tensor.dtype, tensor.shape) for name, tensor in snapshot.tensors.items()
    ] == [(name, reference.dtypes[name], tensor.shape) for name, tensor in reference.tensors.items()]


def _describe(writer: FrameWriter, reference: Reference, base_step: int | None, codec: str) -> EncodedFrame:
    return EncodedFrame(
        writer.num_bytes, reference.step, base_step, codec, reference.schema.hash, reference.num_fp16_bytes
    )
