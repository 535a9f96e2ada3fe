"""Quantisation: numbers to few-bit codes and back, block by block, with arithmetic that gives sender and receivers the same
bits.

For each tensor, a delta frame holds codes q and block scales s such that reference <- round(reference + q * s). Only the
encoder chooses scales, and these are bf16, while codes have at most 8 bits. So q * s is exact in fp32, the sum is rounded
once, and the result is the same on CPU and GPU, fused or not. Nothing here is ever compiled.

*Dead zone*: a difference below the threshold is sent as zero and left to later frames; it is not lost, because each frame is
encoded against what receivers hold. The threshold is the same for a whole tensor, so that bits go where the change is.
Ternary codes have one scale per block.

Speed is limited by memory, so the work is done in chunks that stay in the processor's cache.
"""

from __future__ import annotations

import contextlib
import functools
import math
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from p2pcodistill.errors import MalformedError

BLOCK_ELEMENTS = 1024
"""The number of elements that share a scale."""
SEGMENT_ELEMENTS = 1 << 22
"""The number of elements that are encoded into one piece of scales and one of codes, which limits the memory used."""
CHUNK_ELEMENTS = 1 << 18
"""The number of elements processed at a time on the host. The buffers fit into the last-level cache, and the overhead of
each call is small in comparison."""
DEVICE_CHUNK_ELEMENTS = 1 << 21
"""The same on an accelerator, where the number of calls matters. The buffers of a thread then take up to 32 MB there."""
DEAD_ZONE = 0.6
"""For codes with several levels, in steps. Below half a step, it costs more in bits than it gains in precision."""
INT8_LEVELS = 127
_MAX_REACHES = 4
_HARMLESS_MOVE = 8.0
"""The largest number of any wire dtype plus this is still rounded to that number."""


@dataclass(frozen=True, slots=True)
class Alphabet:
    """Codes from -num_levels to num_levels. Each symbol, one byte, packs `num_digits` of them."""

    name: str
    num_levels: int
    num_digits: int

    @property
    def base(self) -> int:
        """The number of different codes."""
        return 2 * self.num_levels + 1

    @property
    def num_symbols(self) -> int:
        """The number of different symbols."""
        return int(self.base**self.num_digits)

    @property
    def zero_symbol(self) -> int:
        """The symbol whose digits are all zero."""
        return self.num_symbols // 2

    @property
    def block_symbols(self) -> int:
        """The number of symbols in a block."""
        return BLOCK_ELEMENTS // self.num_digits


ALPHABETS = {
    alphabet.name: alphabet
    for alphabet in (
        Alphabet("ternary", 1, 4),
        Alphabet("3-bit", 3, 2),
        Alphabet("4-bit", 7, 2),
        Alphabet("8-bit", INT8_LEVELS, 1),
    )
}
_LIMITS = {dtype: torch.finfo(dtype) for dtype in (torch.float16, torch.bfloat16, torch.float32)}


def num_blocks(num_elements: int) -> int:
    """The number of blocks for this many elements, counting a short last one."""
    return -(-num_elements // BLOCK_ELEMENTS)


def join_in_blocks(tensors: Sequence[Tensor]) -> Tensor:
    """Flat tensors of one dtype and device as one, each padded with zeros to whole blocks."""
    return torch.cat(_with_padding(tensors))


@contextlib.contextmanager
def joined_in_blocks(tensors: Sequence[Tensor]) -> Iterator[Tensor]:
    """`join_in_blocks`, whose changes are copied back. For a small tensor, calling an operation costs more than its work."""
    parts = _with_padding(tensors)
    joined = torch.cat(parts)
    yield joined
    torch.split_with_sizes_copy(joined, [part.numel() for part in parts], out=parts)


def _with_padding(tensors: Sequence[Tensor]) -> list[Tensor]:
    parts, zeros = [], functools.cache(tensors[0].new_zeros)
    for tensor in tensors:
        num_padded = -tensor.numel() % BLOCK_ELEMENTS
        parts += [tensor, zeros(num_padded)] if num_padded else [tensor]
    return parts


class _Buffers:
    """Buffers for one chunk, with all the views that are needed: creating a view costs as much as processing thousands of
    numbers.

    There are few buffers, so that all stay in the cache. Each result overwrites what it was computed from.
    """

    @torch.inference_mode(False)  # they are kept, and later calls may be made outside of that mode
    def __init__(self, num_elements: int, device: torch.device) -> None:
        num_padded = num_blocks(num_elements) * BLOCK_ELEMENTS
        # The padding of the last block is zero, and stays zero.
        self.base, self.delta, self.codes = (
            torch.zeros(num_padded, dtype=torch.float32, device=device) for _ in range(3)
        )
        self.base_blocks, self.delta_blocks, self.code_blocks = (
            buffer.view(-1, BLOCK_ELEMENTS) for buffer in (self.base, self.delta, self.codes)
        )
        self.int8, self.spare = (torch.zeros(num_padded, dtype=torch.int8, device=device) for _ in range(2))
        self.spare_words = self.spare.view(torch.int64).view(-1, BLOCK_ELEMENTS // 8)
        self.scales = torch.zeros(len(self.base_blocks), dtype=torch.float32, device=device)
        self.scale_column = self.scales[:, None]
        self.held, self.moved = self.base[:num_elements], self.delta[:num_elements]
        self.narrow: dict[torch.dtype, Tensor] = {}

    def round(self, weights: Tensor, dtype: torch.dtype) -> Tensor:
        """The chunk's weights in `dtype`."""
        if dtype not in self.narrow:
            self.narrow[dtype] = torch.empty(len(weights), dtype=dtype, device=weights.device)
        return self.narrow[dtype].copy_(weights)


class Quantizer:
    """Encodes and decodes segments of tensors. Keeps the buffers for a chunk, so that nothing is allocated along the way."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._chunk_elements = CHUNK_ELEMENTS if device.type == "cpu" else DEVICE_CHUNK_ELEMENTS
        self._chunk_blocks = self._chunk_elements // BLOCK_ELEMENTS
        self._whole: _Buffers | None = None
        self._short: _Buffers | None = None

    def encode(
        self,
        weights: Tensor,
        reference: Tensor,
        alphabet: Alphabet,
        step: float | Tensor,
        *,
        largest: float = math.inf,
    ) -> tuple[Tensor, Tensor]:
        """Encode `weights` - `reference` (flat, one segment), and move `reference` in place by what the codes stand for.

        `step` is the threshold of the dead zone for ternary codes, and otherwise the distance between two levels. A weight
        that differs from the reference only because that is rounded to its dtype has not moved. If the dead zone does not
        take care of this, given that no weight exceeds `largest`, the weights are rounded first. Returns the bf16 scales,
        one per block, and the uint8 symbols; the last block is padded with zeros.

        A tensor has a `step` for each block, and the weights are then taken as they are.
        """
        num_scales = num_blocks(weights.numel())
        scales = torch.empty(num_scales, dtype=torch.bfloat16, device=weights.device)
        symbols = torch.empty((num_scales, alphabet.block_symbols), dtype=torch.uint8, device=weights.device)
        is_rounding = not isinstance(step, Tensor) and _must_round(
            weights, reference, alphabet, step, largest
        )
        num_chunks = max(1, -(-num_scales // self._chunk_blocks))
        steps: Sequence[float | Tensor] = (
            torch.split(step, self._chunk_blocks) if isinstance(step, Tensor) else [step] * num_chunks
        )
        quantize = _quantize_ternary if alphabet.num_levels == 1 else _quantize_uniform
        for chunk_step, target, held, chunk_scales, chunk_symbols in zip(
            steps,
            torch.split(weights, self._chunk_elements),
            torch.split(reference, self._chunk_elements),
            torch.split(scales, self._chunk_blocks),
            torch.split(symbols, self._chunk_blocks),
            strict=True,
        ):
            buffers = self._buffers(len(held))
            if is_rounding:
                target = buffers.round(target, held.dtype)
            buffers.held.copy_(held)
            if target.dtype == torch.float32:
                torch.sub(target, buffers.held, out=buffers.moved)
            else:
                buffers.moved.copy_(target).sub_(buffers.held)
            quantize(buffers, alphabet, chunk_step, chunk_scales)
            _move(buffers, alphabet, chunk_scales, held)
            _pack(buffers.int8, alphabet, chunk_symbols.view(-1))
        return scales, symbols.view(-1)

    def encode_joined(
        self, tensors: Sequence[tuple[Tensor, Tensor, float, float]], alphabet: Alphabet
    ) -> tuple[Tensor, Tensor]:
        """What `encode` returns for each (weights, reference, step, largest), one after the other, in a single pass."""
        targets = [
            (weights.to(held.dtype) if _must_round(weights, held, alphabet, step, largest) else weights)
            for weights, held, step, largest in tensors
        ]
        if any(target.dtype != targets[0].dtype for target in targets):
            targets = [target.float() for target in targets]
        steps = [step for _, held, step, _ in tensors for _ in range(num_blocks(held.numel()))]
        with joined_in_blocks([held for _, held, _, _ in tensors]) as reference:
            by_block = torch.tensor(steps, dtype=torch.float32, device=self._device)
            return self.encode(join_in_blocks(targets), reference, alphabet, by_block)

    def decode(self, symbols: Tensor, scales: Tensor, reference: Tensor, alphabet: Alphabet) -> None:
        """The inverse of `encode`: moves `reference` (flat, one segment) in place. Raises MalformedError."""
        if len(symbols) and int(symbols.max()) >= alphabet.num_symbols:
            raise MalformedError("a frame holds a code that its alphabet does not have")
        for held, chunk_scales, chunk_symbols in zip(
            torch.split(reference, self._chunk_elements),
            torch.split(scales, self._chunk_blocks),
            torch.split(symbols, self._chunk_blocks * alphabet.block_symbols),
            strict=True,
        ):
            buffers = self._buffers(len(held))
            buffers.held.copy_(held)
            _unpack(chunk_symbols, alphabet, buffers)
            _move(buffers, alphabet, chunk_scales, held)

    def _buffers(self, num_elements: int) -> _Buffers:
        """Buffers are reused for chunks of full size. On the host, where memory is cheap, so are those of the last shorter
        chunk of whole blocks."""
        is_kept = num_elements == self._chunk_elements or self._device.type == "cpu"
        if num_elements % BLOCK_ELEMENTS or not num_elements or not is_kept:
            return _Buffers(num_elements, self._device)
        if num_elements < self._chunk_elements:
            if self._short is None or self._short.held.numel() != num_elements:
                self._short = _Buffers(num_elements, self._device)
            return self._short
        if self._whole is None:
            self._whole = _Buffers(num_elements, self._device)
        return self._whole


class Quantizers(threading.local):
    """A quantizer for each thread and device. Making its buffers takes as long as decoding a frame of adapters."""

    def __init__(self) -> None:
        self._of_device: dict[torch.device, Quantizer] = {}

    def on(self, device: torch.device) -> Quantizer:
        """This thread's quantizer for `device`."""
        if device not in self._of_device:
            self._of_device[device] = Quantizer(device)
        return self._of_device[device]


def _must_round(weights: Tensor, reference: Tensor, alphabet: Alphabet, step: float, largest: float) -> bool:
    """Whether the dead zone is too narrow to hide that the reference is rounded."""
    threshold = step if alphabet.num_levels == 1 else step / 2
    return weights.dtype != reference.dtype and threshold < _rounding_error(reference.dtype, largest)


def _rounding_error(dtype: torch.dtype, largest: float) -> float:
    """The largest error from rounding a number of at most this magnitude to `dtype`."""
    limits = _LIMITS[dtype]
    return max(largest, limits.smallest_normal) * limits.eps / 2


def _quantize_ternary(
    buffers: _Buffers, alphabet: Alphabet, threshold: float | Tensor, scales: Tensor
) -> None:
    """Use the signs of differences above the threshold as codes. A block's scale is the mean magnitude of these
    differences."""
    if isinstance(threshold, Tensor):
        blocks = buffers.delta_blocks
        buffers.code_blocks.copy_(blocks).masked_fill_(blocks.abs() <= threshold[:, None], 0.0)
    else:
        torch.ops.aten.hardshrink.out(buffers.delta, threshold, out=buffers.codes)
    buffers.int8.copy_(buffers.codes.sign_())
    buffers.delta.mul_(buffers.codes)
    sums = buffers.delta_blocks.sum(1)
    torch.abs(buffers.int8, out=buffers.spare)
    # Eight bytes are added at once: with 128 words in a block, none of them overflows.
    counts = buffers.spare_words.sum(1, keepdim=True).view(torch.uint8).sum(1)
    scales.copy_(sums.div_(counts.clamp_(min=1)))


def _quantize_uniform(buffers: _Buffers, alphabet: Alphabet, step: float | Tensor, scales: Tensor) -> None:
    """Use codes with several levels. What lies beyond the last level is left to later frames, like what is too small.

    So that this does not take long, levels are further apart in a block whose largest difference is far beyond the last one.
    """
    delta, codes, blocks = buffers.delta, buffers.codes, buffers.delta_blocks
    torch.sign(delta, out=codes)
    largest = blocks.abs_().amax(1)
    scales.copy_((largest / (_MAX_REACHES * alphabet.num_levels)).clamp_(min=step))
    steps = scales.float().clamp_(min=torch.finfo(torch.float32).tiny)
    blocks.div_(steps[:, None]).add_(1 - DEAD_ZONE)
    reaches = largest.div_(steps).add_(1 - DEAD_ZONE)
    if not (delta.is_cpu and reaches.numpy().max(initial=0) <= alphabet.num_levels):
        delta.clamp_(max=alphabet.num_levels)
    # Integers are rounded towards zero, and have no -0.0, which receivers do not add either.
    codes.copy_(buffers.int8.copy_(codes.mul_(delta)))
    scales.mul_(reaches >= 1)  # none for a block without codes


def _move(buffers: _Buffers, alphabet: Alphabet, scales: Tensor, reference: Tensor) -> None:
    """reference <- round(reference + codes * scales), clamped to the range of the dtype."""
    buffers.scales.copy_(scales)
    buffers.base_blocks.addcmul_(buffers.code_blocks, buffers.scale_column)
    # On an accelerator, asking would take longer than clamping.
    reach = float(np.abs(buffers.scales.numpy()).max(initial=0)) if scales.device.type == "cpu" else math.inf
    if not reach * alphabet.num_levels <= _HARMLESS_MOVE:
        largest = _LIMITS[reference.dtype].max
        buffers.base.clamp_(-largest, largest)
    reference.copy_(buffers.held)


# --- symbols -----------------------------------------------------------------------------------------------

# Multiplying a word whose four bytes are ternary digits by this puts their value in base 3 into its highest byte. Nothing
# carries into that byte, as the sums below it stay under 256. Pairs of digits are packed in the same way.
_TERNARY_WORD = 1 << 24 | 3 << 16 | 9 << 8 | 27
_TERNARY_CODES = (np.arange(81)[:, None] // 3 ** np.arange(4) % 3 - 1).astype(np.float32)  # of every symbol


def _add_bytes(numbers: Tensor, summand: int, out: Tensor) -> Tensor:
    """Add to int8 `numbers`, modulo 256. On the host, NumPy does so several times as fast."""
    if not numbers.is_cpu:
        return torch.add(numbers, summand, out=out)
    np.add(numbers.numpy(), summand, out=out.numpy())
    return out


def _pack(codes: Tensor, alphabet: Alphabet, symbols: Tensor) -> None:
    """Pack int8 codes into symbols, and maybe overwrite the codes. A symbol's digits are its codes plus `num_levels`,
    lowest first."""
    _add_bytes(codes, alphabet.num_levels, symbols.view(torch.int8) if alphabet.num_digits == 1 else codes)
    if alphabet.num_digits == 2:
        symbols.copy_(codes.view(torch.int16).mul_(1 << 8 | alphabet.base).bitwise_right_shift_(8))
    elif alphabet.num_digits == 4:
        words = codes.view(torch.int32)
        symbols.copy_(words.mul_(_TERNARY_WORD).bitwise_right_shift_(24))


def _unpack(symbols: Tensor, alphabet: Alphabet, buffers: _Buffers) -> None:
    """The inverse of `_pack`, into the buffer of fp32 codes."""
    if alphabet.num_digits == 1:
        buffers.codes.copy_(_add_bytes(symbols.view(torch.int8), -alphabet.num_levels, buffers.int8))
    elif alphabet.num_digits == 2:
        pairs, high = buffers.int8.view(torch.int16).copy_(symbols), buffers.spare.view(torch.int16)
        # For numbers below the base's square, this divides by it.
        torch.mul(pairs, math.ceil(2**11 / alphabet.base), out=high).bitwise_right_shift_(11)
        pairs.add_(high, alpha=256 - alphabet.base)
        buffers.codes.copy_(_add_bytes(buffers.int8, -alphabet.num_levels, buffers.int8))
    elif symbols.device.type == "cpu":
        # To NumPy, a row of the table is one number, which it looks up at memory speed.
        rows = buffers.codes.numpy().view(np.complex128)
        np.take(_TERNARY_CODES.view(np.complex128).reshape(-1), symbols.numpy(), out=rows, mode="clip")
    else:
        buffers.codes.copy_(torch.from_numpy(_TERNARY_CODES).to(symbols.device)[symbols.long()].view(-1))


# --- keyframes of 8 bits -------------------------------------------------------------------------------------


def encode_int8(weights: Tensor) -> tuple[Tensor, Tensor]:
    """Return (codes, bf16 scales) of a flat segment of a keyframe: 255 levels, up to each block's largest magnitude."""
    padded = torch.nn.functional.pad(weights.float(), (0, -len(weights) % BLOCK_ELEMENTS))
    blocks = padded.view(-1, BLOCK_ELEMENTS)
    scales = (blocks.abs().amax(1) / INT8_LEVELS).bfloat16()
    steps = scales.float().clamp_(min=torch.finfo(torch.float32).tiny)[:, None]
    codes = blocks.div_(steps).round_().clamp_(-INT8_LEVELS, INT8_LEVELS).to(torch.int8)
    return codes.view(-1)[: len(weights)], scales


def decode_int8(codes: Tensor, scales: Tensor, into: Tensor) -> None:
    """The inverse of `encode_int8`, rounded to the dtype of `into` (flat, one segment)."""
    padded = torch.nn.functional.pad(codes.float(), (0, -len(codes) % BLOCK_ELEMENTS))
    padded.view(-1, BLOCK_ELEMENTS).mul_(scales.float()[:, None])
    largest = _LIMITS[into.dtype].max
    into.copy_(padded.clamp_(-largest, largest)[: len(into)])


# --- lossless --------------------------------------------------------------------------------------------------


def encode_lossless(target: Tensor, reference: Tensor) -> Tensor:
    """How many representable numbers lie between `reference` and `target` (flat, same float dtype), as zigzag-encoded
    integers."""
    steps = _ordinal(target) - _ordinal(reference)
    return (steps << 1) ^ (steps >> (8 * steps.element_size() - 1))


def decode_lossless(zigzag: Tensor, reference: Tensor) -> None:
    """The inverse of `encode_lossless`: moves `reference`, which is on the CPU, in place."""
    symbols, bits = zigzag.numpy(), reference.view(zigzag.dtype).numpy()
    sign = 8 * symbols.itemsize - 1
    mask = 2**sign - 1
    ordinals = (bits ^ (bits >> sign & mask)) + ((symbols >> 1 & mask) ^ -(symbols & 1))
    # The ordinals of negative numbers count down from -1, so the mapping is its own inverse, except for the sign bit.
    np.bitwise_xor(ordinals, ordinals >> sign & mask, out=bits)


def _ordinal(numbers: Tensor) -> Tensor:
    """Integers in the same order as the numbers, with neighbours one apart; modulo the width."""
    bits = numbers.view(torch.int16 if numbers.element_size() == 2 else torch.int32)
    return torch.where(bits < 0, bits ^ (2 ** (8 * bits.element_size() - 1) - 1), bits)
