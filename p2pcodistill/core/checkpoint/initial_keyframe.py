"""Stores all of a site's initial weights as a lossless checkpoint (*keyframe*), in a file that never leaves the site.

A site may publish a keyframe of these weights first, so that its first trained checkpoint is only a difference. A
receiver with the same weights writes the bytes of that keyframe itself, and only downloads the chunks whose hashes
differ: see `node.local_init`.
"""

from __future__ import annotations

import functools
import io
import mmap
from collections.abc import Iterable, Iterator, Sequence
from typing import BinaryIO

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.blocks import host_bytes
from p2pcodistill.core.checkpoint.codec.decoder import decode_tensor
from p2pcodistill.core.checkpoint.codec.entries import EXACT, TensorEntry
from p2pcodistill.core.checkpoint.codec.entropy import MAX_RAW_BYTES, compress_raw
from p2pcodistill.core.checkpoint.codec.frames import FrameWriter, read_footer, read_header, read_pieces
from p2pcodistill.core.checkpoint.codec.measure import checksum_each, checksum_tensor
from p2pcodistill.core.checkpoint.codec.pieces import exact_jobs
from p2pcodistill.core.checkpoint.codec.reference import combine_checksums
from p2pcodistill.core.checkpoint.initial_weights import with_final_mark
from p2pcodistill.core.checkpoint.manifest import MAX_COUNTER
from p2pcodistill.core.checkpoint.position import RunPosition
from p2pcodistill.core.checkpoint.snapshot import METADATA, START
from p2pcodistill.core.checkpoint.stacks import SMALL_NUMBERS
from p2pcodistill.core.distributed.full_tensors import LazyFullTensor, bytes_of
from p2pcodistill.errors import MalformedError, OversizedError

_NUM_SUMMED = 128


def write_initial_keyframe(tensors: Iterable[tuple[str, Tensor | LazyFullTensor]], sink: BinaryIO) -> None:
    """Write what `InitialKeyframe` reads, with one piece on the host at a time. Raises RefusedError and OSError."""
    writer, checksums = FrameWriter(sink), list[int]()
    small: list[Tensor] = []  # the last ones, which are summed together
    for name, tensor in tensors:
        whole = LazyFullTensor.of(tensor)
        is_small = 0 < whole.numel() <= SMALL_NUMBERS
        if not is_small or len(small) == _NUM_SUMMED:
            checksums += checksum_each(small)
            small = []
        if is_small:
            small.append(_in_order(whole.read(0, whole.numel()).cpu()))
            writer.add_piece(compress_raw(host_bytes(small[-1]), whole.dtype.itemsize))
        else:
            checksums.append(0)
            for part, added in _parts_of(whole):
                checksums[-1] += added
                writer.add_piece(*_pieces_of(part))
        writer.end_tensor(name, whole.dtype, whole.dtype, whole.shape, EXACT)
    writer.finish(0, None, combine_checksums(checksums + checksum_each(small)), {})


def _in_order(part: Tensor) -> Tensor:
    """A single number may have any stride."""
    return part if part.stride() == (1,) else bytes_of(part).view(part.dtype)


def _parts_of(whole: LazyFullTensor) -> Iterator[tuple[Tensor, int]]:
    """The numbers of each piece of a frame, and what they add to the tensor's checksum."""
    for index, part in enumerate(whole.pieces(MAX_RAW_BYTES // whole.dtype.itemsize)):
        yield _in_order(part), checksum_tensor(bytes_of(part), index * MAX_RAW_BYTES)


def _pieces_of(tensor: Tensor) -> list[bytes]:
    return [piece for _, job in exact_jobs(tensor) for piece in job()]


class InitialKeyframe:
    """Reads the `frame` of `write_initial_keyframe` on demand, and on any thread. `max_bytes` caps the size of its
    tensors. All methods raise RefusedError."""

    def __init__(self, frame: bytes | mmap.mmap, *, max_bytes: int = MAX_COUNTER) -> None:
        self._frame = frame
        self._header = read_header(memoryview(frame), max_bytes=max_bytes)
        bundles = read_pieces(memoryview(frame), self._header)
        self._entries = {bundle.whole.name: (bundle.whole, pieces) for bundle, pieces in bundles}
        self.names = [*self._entries]
        self._held: tuple[str, int, Tensor] | None = None  # a piece that has only been read in part

    @property
    def num_weights(self) -> int:
        """The numbers in all tensors."""
        return sum(entry.num_elements for entry in self._header.entries)

    def is_intact(self) -> bool:
        """Whether the tensors have their checksum."""
        checksums = (sum(added for _, added in _parts_of(self.whole(name))) for name in self.names)
        return combine_checksums(checksums) == self._header.checksum

    def has(self, name: str, like: Tensor | LazyFullTensor | TensorEntry) -> bool:
        """Whether there is a tensor with this name, dtype and shape."""
        entry, _ = self._entries.get(name, (None, None))
        return entry is not None and (entry.dtype, entry.shape) == (like.dtype, tuple(like.shape))

    def tensor(self, name: str) -> Tensor:
        """A new tensor on the host."""
        tensor = decode_tensor(*self._entries[name])
        self._release()
        return tensor

    def whole(self, name: str) -> LazyFullTensor:
        """The same, which is decoded piece by piece."""
        entry, _ = self._entries[name]
        if entry.encoding != EXACT:
            raise MalformedError(f"a frame's tensor {name!r} is not exact")
        return LazyFullTensor(entry.wire_dtype, entry.shape, functools.partial(self._read, name))

    def _read(self, name: str, start: int, stop: int) -> Tensor:
        (entry, pieces), parts = self._entries[name], []
        size = MAX_RAW_BYTES // entry.wire_dtype.itemsize
        for index in range(start // size, -(-stop // size)):
            first, length, held = index * size, min(size, entry.num_elements - index * size), self._held
            if held is None or held[:2] != (name, index):
                held = name, index, decode_tensor(entry._replace(shape=(length,)), [pieces[index]])
                self._release()
            self._held = held if stop < first + length else None
            parts.append(held[2][max(0, start - first) : stop - first])
        return parts[0] if len(parts) == 1 else torch.cat(parts)

    def part(self, names: Iterable[str]) -> bytes:
        """A frame of some tensors, for the rank that owns them. Its pieces are only copied, so it has no checksum."""
        writer = FrameWriter(frame := io.BytesIO())
        for entry, pieces in map(self._entries.__getitem__, names):
            for piece in pieces:
                writer.add_piece(bytes(piece))
            writer.end_tensor(entry.name, entry.dtype, entry.wire_dtype, entry.shape, entry.encoding)
        writer.finish(0, None, 0, {})
        self._release()
        return frame.getvalue()

    def _release(self) -> None:
        """Otherwise, all that has been read would count as this process's memory."""
        if isinstance(self._frame, mmap.mmap):
            self._frame.madvise(mmap.MADV_DONTNEED)

    def before(self, name: str, tensor: Tensor) -> tuple[Tensor, Sequence[memoryview]]:
        """See `InitialWeights`."""
        if name == START:
            return with_final_mark(tensor.cpu(), is_last=False), ()
        if name == METADATA and (position := RunPosition.read_from(tensor)):
            return RunPosition(0.0, position.interval, is_last=False).to_tensor(), ()
        return (self.tensor(name), self._entries[name][1]) if self.has(name, tensor) else (tensor, ())

    def imitate(self, footer: bytes, sink: BinaryIO, *, max_bytes: int) -> None:
        """Write a guess at the keyframe that ends with this `footer`: own pieces where they have the sizes that it
        lists, and zeros elsewhere. Only the origin's hashes show where the guess is right."""
        entries = read_footer(memoryview(footer), max_bytes=max_bytes).entries
        if sum(entry.num_wire_bytes for entry in entries) > max_bytes:
            raise OversizedError(f"a frame's pieces are over the cap of {max_bytes} bytes")
        writer = FrameWriter(sink)
        for entry in entries:
            for piece in self._guess(entry):
                writer.add_piece(piece)
            self._release()

    def _guess(self, entry: TensorEntry) -> Iterable[bytes]:
        if self.has(entry.name, entry):
            own, kept_pieces = self._entries[entry.name]
            if own == entry:  # the same wire dtype and sizes
                return map(bytes, kept_pieces)
            tensor = self.tensor(entry.name)
            may_be_draft = entry.wire_dtype == torch.float32
            for dtype in (entry.wire_dtype, torch.float16) if may_be_draft else (entry.wire_dtype,):
                pieces = _pieces_of(tensor.to(dtype).to(entry.wire_dtype))
                if tuple(map(len, pieces)) == entry.pieces:
                    return pieces
        return map(bytes, entry.pieces)
