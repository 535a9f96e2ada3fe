"""Write tensors as the pieces of a frame, one function for each encoding. Those that send differences also update the
reference."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from p2pcodistill.checkpoint.codec.entropy import MAX_RAW_BYTES, compress_raw, compress_symbols, split_zeros
from p2pcodistill.checkpoint.codec.frames import FrameWriter
from p2pcodistill.checkpoint.codec.quantize import (
    SEGMENT_ELEMENTS,
    Alphabet,
    Quantizer,
    decode_int8,
    encode_int8,
    encode_lossless,
)
from p2pcodistill.checkpoint.codec.reference import raw_bytes


def write_exact(writer: FrameWriter, wire: Tensor) -> None:
    """Write the bytes of a tensor as they are."""
    raw = raw_bytes(wire)
    for start in range(0, len(raw), MAX_RAW_BYTES):
        piece = raw[start : start + MAX_RAW_BYTES].cpu().numpy()
        writer.add_piece(compress_raw(piece, wire.dtype.itemsize))


def write_int8(writer: FrameWriter, tensor: Tensor, wire: Tensor) -> None:
    """Write `tensor` as codes, and fill `wire` (fp16, same shape) with what receivers decode from them."""
    weights, decoded = tensor.view(-1), wire.view(-1)
    for start in range(0, len(weights), SEGMENT_ELEMENTS):
        segment = slice(start, start + SEGMENT_ELEMENTS)
        codes, scales = encode_int8(weights[segment])
        decode_int8(codes, scales, decoded[segment])
        writer.add_piece(compress_symbols(_unsigned(scales)))
        writer.add_piece(compress_raw(codes.cpu().numpy().view(np.uint8), 1))


def write_lossless(writer: FrameWriter, tensor: Tensor, reference: Tensor) -> None:
    """Write how far each element has moved. `reference` becomes `tensor`, rounded to its own dtype."""
    weights, held = tensor.view(-1), reference.view(-1)
    for start in range(0, len(weights), SEGMENT_ELEMENTS):
        segment = slice(start, start + SEGMENT_ELEMENTS)
        target = weights[segment].to(held.dtype)
        writer.add_piece(compress_symbols(_unsigned(encode_lossless(target, held[segment]))))
        held[segment] = target


class CodeWriter:
    """Writes differences as few-bit codes, computed on the device of each tensor. Keeps one quantizer per device."""

    def __init__(self) -> None:
        self._quantizers: dict[torch.device, Quantizer] = {}

    def write(
        self, writer: FrameWriter, tensors: Sequence[tuple[Tensor, Tensor, float, float]], alphabet: Alphabet
    ) -> None:
        """Write flat tensors, each given as (weights, reference, step, largest magnitude of the weights).

        A single tensor is split into segments; joined ones make up one segment.
        """
        segments = [tensors]
        if len(tensors) == 1:
            ((weights, held, step, largest),) = tensors
            slices = [
                slice(start, start + SEGMENT_ELEMENTS) for start in range(0, len(weights), SEGMENT_ELEMENTS)
            ]
            segments = [[(weights[part], held[part], step, largest)] for part in slices]
        for parts in segments:
            if len(parts) > 1 and all(weights.device.type == "cpu" for weights, _, _, _ in parts):
                coded = [self._quantizer(parts[0][0].device).encode_joined(parts, alphabet)]
            else:
                coded = [
                    self._quantizer(weights.device).encode(weights, held, alphabet, step, largest=largest)
                    for weights, held, step, largest in parts
                ]
            scales, symbols = (join_flat(arrays) for arrays in zip(*coded, strict=True))
            mask, others = split_zeros(symbols.cpu().numpy(), alphabet.zero_symbol)
            for array in (_unsigned(scales), mask, others):
                writer.add_piece(compress_symbols(array))

    def _quantizer(self, device: torch.device) -> Quantizer:
        if device not in self._quantizers:
            self._quantizers[device] = Quantizer(device)
        return self._quantizers[device]


def join_flat(tensors: Sequence[Tensor]) -> Tensor:
    """Join tensors into one flat tensor on the first one's device. A single tensor is not copied."""
    flat = [tensor.view(-1).to(tensors[0].device) for tensor in tensors]
    return flat[0] if len(flat) == 1 else torch.cat(flat)


def _unsigned(tensor: Tensor) -> np.ndarray[tuple[int, ...], np.dtype[np.unsignedinteger[np._NBit]]]:
    """The bits of a tensor with 2- or 4-byte elements, as unsigned integers."""
    if tensor.dtype == torch.bfloat16:
        tensor = tensor.view(torch.int16)
    return tensor.cpu().numpy().view(np.uint16 if tensor.element_size() == 2 else np.uint32)
