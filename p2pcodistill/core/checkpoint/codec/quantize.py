"""Block-wise quantisation of weights to few-bit codes and back, with arithmetic that is bit-identical at sender and
receivers.

The *reference* is the receivers' copy of the weights. For each tensor, a delta frame holds codes q and block scales s
such that reference <- round(reference + q * s). Only the encoder chooses scales, and these are bf16, while codes have at
most 8 bits. So q * s is exact in fp32, the sum is rounded once, and the result is the same on CPU and GPU, fused or not.
Nothing here is ever compiled.

*Dead zone*: a difference below the threshold is sent as zero and left to later frames; it is not lost, because each frame is
encoded against what receivers hold. The threshold is the same for a whole tensor, so that bits go where the change is.
Ternary codes have one scale per block.

The tensor functions modify no argument, return only tensors, and run on their arguments' device. In shape suffixes, B
counts blocks, E the elements of a block, and S its symbols.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.blocks import BLOCK_ELEMENTS

SEGMENT_ELEMENTS = 1 << 22
"""The number of elements that are encoded into one piece of scales and one of codes."""
DEAD_ZONE = 0.6
"""For codes with several levels, in steps. Below half a step, it costs more in bits than it gains in precision."""
INT8_LEVELS = 127
_MAX_REACHES = 4
_TINY = torch.finfo(torch.float32).tiny
_WORDS = {1: torch.int8, 2: torch.int16, 4: torch.int32}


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


def hides_rounding(alphabet: Alphabet, step: float, dtype: torch.dtype, largest: float) -> bool:
    """Whether the dead zone is wider than the error from rounding weights of at most this magnitude to `dtype`."""
    limits, threshold = torch.finfo(dtype), step if alphabet.num_levels == 1 else step / 2
    return threshold >= max(largest, limits.smallest_normal) * limits.eps / 2


def encode_codes(
    alphabet: Alphabet,
    weights_BE: Tensor,
    reference_BE: Tensor,
    steps_B: Tensor,
    *,
    rounds_first: bool = True,
) -> tuple[Tensor, Tensor, Tensor]:
    """Encode `weights` - `reference`. Returns the reference as the codes move it, the bf16 scales and the uint8 symbols.

    A block's step is the threshold of the dead zone for ternary codes, and otherwise the distance between two levels. A
    weight that differs from the reference only because that is rounded to its dtype has not moved. So unless the
    dead zone `hides_rounding`, the caller `rounds_first`.
    """
    base_BE = reference_BE.float()
    delta_BE = (weights_BE.to(reference_BE.dtype) if rounds_first else weights_BE).float() - base_BE
    quantize = _quantize_ternary if alphabet.num_levels == 1 else _quantize_uniform
    codes_BE, scales_B = quantize(alphabet, delta_BE, steps_B)
    del delta_BE
    return _move(base_BE, codes_BE, scales_B, reference_BE.dtype), scales_B, _pack(alphabet, codes_BE)


def apply_codes(
    alphabet: Alphabet, reference_BE: Tensor, scales_B: Tensor, symbols_BS: Tensor
) -> tuple[Tensor]:
    """The reference as `encode_codes` has moved it. All symbols have to be in the `alphabet`."""
    return (_move(reference_BE.float(), _unpack(alphabet, symbols_BS), scales_B, reference_BE.dtype),)


def _quantize_ternary(alphabet: Alphabet, delta_BE: Tensor, thresholds_B: Tensor) -> tuple[Tensor, Tensor]:
    """Use the signs of differences above the threshold as codes. A block's scale is the mean magnitude of these
    differences. Overwrites `delta`."""
    is_sent_BE = delta_BE.abs().gt_(thresholds_B[:, None])
    counts_B = is_sent_BE.sum(1).clamp_(min=1)
    codes_BE = delta_BE.mul_(is_sent_BE).sign().to(torch.int8)
    return codes_BE, delta_BE.abs_().sum(1).div_(counts_B).bfloat16()


def _quantize_uniform(alphabet: Alphabet, delta_BE: Tensor, steps_B: Tensor) -> tuple[Tensor, Tensor]:
    """Use codes with several levels. What lies beyond the last level is left to later frames, like what is too small.

    So that this does not take long, levels are further apart in a block whose largest difference is far beyond the last one.
    """
    sizes_BE = delta_BE.abs()
    largest_B = sizes_BE.amax(1)
    scales_B = (largest_B / (_MAX_REACHES * alphabet.num_levels)).clamp_(min=steps_B).bfloat16()
    distances_B = scales_B.float().clamp_(min=_TINY)
    sizes_BE.div_(distances_B[:, None]).add_(1 - DEAD_ZONE).clamp_(max=alphabet.num_levels)
    has_codes_B = largest_B.div_(distances_B).add_(1 - DEAD_ZONE) >= 1
    return sizes_BE.copysign_(delta_BE).to(torch.int8), scales_B.mul_(has_codes_B)  # rounded towards zero


def _move(base_BE: Tensor, codes_BE: Tensor, scales_B: Tensor, dtype: torch.dtype) -> Tensor:
    """round(base + codes * scales), clamped to the range of `dtype`. The codes are integers, which have no -0.0."""
    moved_BE, largest = codes_BE.float(), torch.finfo(dtype).max
    torch.addcmul(base_BE, moved_BE, scales_B.float()[:, None], out=moved_BE)
    return moved_BE.clamp_(-largest, largest).to(dtype)


# --- symbols -----------------------------------------------------------------------------------------------


def _pack(alphabet: Alphabet, codes_BE: Tensor) -> Tensor:
    """A symbol's digits are its codes plus `num_levels`, lowest first.

    The digits of a symbol are the bytes of one word. A single product puts their value into its highest byte. Nothing
    carries into that byte, as the sums below it stay under 256.
    """
    last = alphabet.num_digits - 1
    words_BS = (codes_BE + alphabet.num_levels).view(_WORDS[alphabet.num_digits])
    if not last:
        return words_BS.view(torch.uint8)
    factor = sum(alphabet.base**digit << 8 * (last - digit) for digit in range(last + 1))
    return words_BS.mul_(factor).bitwise_right_shift_(8 * last).to(torch.uint8)


def _unpack(alphabet: Alphabet, symbols_BS: Tensor) -> Tensor:
    """The inverse of `_pack`: each round moves the digits from one on up by a byte."""
    words_BS = higher_BS = symbols_BS.to(_WORDS[alphabet.num_digits])
    for digit in range(alphabet.num_digits - 1):
        # For the numbers that symbols have, this divides by the base.
        higher_BS = (higher_BS * math.ceil(2**11 / alphabet.base)).bitwise_right_shift_(11)
        words_BS.add_(higher_BS, alpha=(256 - alphabet.base) << 8 * digit)
    return words_BS.view(torch.int8).sub_(alphabet.num_levels)


# --- keyframes of 8 bits -------------------------------------------------------------------------------------


def encode_int8(weights: Tensor) -> tuple[Tensor, Tensor]:
    """Return (codes, bf16 scales) of a flat segment of a keyframe: 255 levels, up to each block's largest magnitude."""
    padded = torch.nn.functional.pad(weights.float(), (0, -len(weights) % BLOCK_ELEMENTS))
    blocks = padded.view(-1, BLOCK_ELEMENTS)
    scales = (blocks.abs().amax(1) / INT8_LEVELS).bfloat16()
    steps = scales.float().clamp_(min=_TINY)[:, None]
    codes = blocks.div_(steps).round_().clamp_(-INT8_LEVELS, INT8_LEVELS).to(torch.int8)
    return codes.view(-1)[: len(weights)], scales


def decode_int8(codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    """The inverse of `encode_int8`, in float32 and within the range of `dtype`."""
    padded = torch.nn.functional.pad(codes.float(), (0, -len(codes) % BLOCK_ELEMENTS))
    padded.view(-1, BLOCK_ELEMENTS).mul_(scales.float()[:, None])
    largest = torch.finfo(dtype).max
    return padded.clamp_(-largest, largest)[: len(codes)]


# --- lossless --------------------------------------------------------------------------------------------------


def encode_lossless(target: Tensor, reference: Tensor) -> Tensor:
    """How many representable numbers lie between `reference` and `target` (flat, same float dtype), as zigzag-encoded
    integers."""
    words = _WORDS[reference.itemsize]
    steps = _in_order(target.view(words)) - _in_order(reference.view(words))
    return (steps << 1) ^ (steps >> (8 * steps.itemsize - 1))


def decode_lossless(zigzag: Tensor, reference: Tensor) -> Tensor:
    """The `target` of `encode_lossless`."""
    steps = (zigzag >> 1).bitwise_and_(torch.iinfo(zigzag.dtype).max).bitwise_xor_((zigzag & 1).neg_())
    return _in_order(steps.add_(_in_order(reference.view(zigzag.dtype)))).view(reference.dtype)


def _in_order(bits: Tensor) -> Tensor:
    """Integers in the same order as the numbers with these `bits`, with neighbours one apart. This is its own inverse."""
    return (bits >> (8 * bits.itemsize - 1)).bitwise_and_(torch.iinfo(bits.dtype).max).bitwise_xor_(bits)
