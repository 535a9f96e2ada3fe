"""Reads single shards of token ids: `.bin` of nanoGPT, llm.c and Megatron, `.ds` of datatrove, `.npy`, Parquet, Arrow.

No shard is loaded whole. A window is read from its place in the file, which is not kept open, so neither memory nor the
number of open files grows with the corpus.

Axes of arrays: N token ids.
"""

from __future__ import annotations

import fcntl
import hashlib
import math
import re
import shutil
import struct
import tokenize
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, TypeAlias

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.core.files.atomic import replacing
from p2pcodistill.core.files.encoding import packed_as
from p2pcodistill.core.files.private import FOLDER_MODE, private
from p2pcodistill.errors import DataError, MachineError
from p2pcodistill.training.data.columns import shorten
from p2pcodistill.training.data.folders import reading
from p2pcodistill.training.data.formats.parquet import arrow_batches, open_arrow
from p2pcodistill.training.data.unpacking import require_usual_ratio
from p2pcodistill.training.tasks.language_model.token_files import ARROW_SUFFIXES, PARQUET_SUFFIXES, id_column

Ids: TypeAlias = NDArray[np.integer[Any]]

_PIECE_TOKENS = 1 << 20
_SAMPLE_BYTES = 1 << 16
_NUM_SAMPLES = 4
_MAX_ID = 1 << 20
"""No tokenizer has this many tokens."""
_NPY_MAGIC = b"\x93NUMPY"
_LLM_C_HEADER_BYTES = 1024
_LLM_C_DTYPES = {(20240520, 1): "<u2", (20240801, 7): "<u4"}
"""By the first two numbers of the header. The third is the number of ids."""
_MEGATRON_HEADER = struct.Struct("<9sQBQQ")
"""A mark, the version, the code of the type, and the numbers of sequences and of documents."""
_MEGATRON_DTYPES = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}
_DATATROVE_METADATA = re.compile(r"([^|\n]*)(?:\|([24]))*\r?\n(\d{1,18})\b")
"""The tokenizer, the bytes of an id, which early versions leave out, and the number of ids."""
_MASK_COLUMN = "attention_mask"


@dataclass(frozen=True, slots=True)
class FlatShard:
    """`num_tokens` ids of one type that follow each other in a file, from `start_bytes` on."""

    path: Path
    dtype: np.dtype[Any]
    start_bytes: int
    num_tokens: int
    vocabulary_size: int
    advice: str = ""
    """What else may help if an id is beyond the vocabulary."""

    @property
    def kind(self) -> str:
        """How the ids are stored, in a word."""
        return self.dtype.name

    def read(self, start: int, count: int) -> Ids:
        """ids_N from the position `start`. Raises DataError if they are gone, or beyond the vocabulary."""
        with reading(self.path), self.path.open("rb") as file:
            file.seek(self.start_bytes + start * self.dtype.itemsize)
            content = file.read(count * self.dtype.itemsize)
        if len(content) < count * self.dtype.itemsize:
            raise DataError(f"{self.path} has become shorter while it was read: restore it, and start again")
        ids_N = np.frombuffer(content, self.dtype)
        _require_known(ids_N, self.vocabulary_size, self.path, start, self.advice)
        return ids_N

    def first_ids(self, count: int) -> list[int]:
        """At most `count` ids from the start. Raises like `read`."""
        return [*map(int, self.read(0, min(count, self.num_tokens)))]

    def check(self, max_tokens: int) -> None:
        """Read all ids, or about `max_tokens` from all over the file. Raises like `read`."""
        size = max(1, min(_PIECE_TOKENS, max_tokens // _NUM_SAMPLES))
        stride = size if self.num_tokens <= max_tokens else max(size, self.num_tokens * size // max_tokens)
        for start in range(0, self.num_tokens, stride):
            self.read(start, min(size, self.num_tokens - start))


def _require_known(ids_N: Ids, vocabulary_size: int, path: Path, start: int, advice: str = "") -> None:
    if not len(ids_N) or (ids_N.min() >= 0 and int(ids_N.max()) < vocabulary_size):
        return
    index = next(index for index, value in enumerate(ids_N.tolist()) if not 0 <= value < vocabulary_size)
    raise DataError(
        f"{path} has the token id {ids_N[index]} at position {start + index}, but the vocabulary has the ids 0 to "
        f"{vocabulary_size - 1}: set task.tokenizer to the tokenizer that wrote the file{advice}"
    )


def open_shard(
    path: Path, vocabulary_size: int, *, dtype: str | None, column: str
) -> FlatShard | ColumnShard:
    """Open a file of token ids. `dtype` is their type if the file does not state it, and `column` is `task.text_column`.

    Raises DataError if the file is damaged, holds something else, or leaves its type in doubt.
    """
    if path.suffix.lower() in (*PARQUET_SUFFIXES, *ARROW_SUFFIXES):
        return ColumnShard(path, column, vocabulary_size)
    advice, start_bytes, num_stated = "", 0, None
    with reading(path), path.open("rb") as file:
        num_bytes, head = path.stat().st_size, file.read(12).ljust(12, b"\0")
        magic, version, count = struct.unpack("<IiI", head)
        if head.startswith(_NPY_MAGIC):
            found, start_bytes, num_stated = _read_npy_header(file, path)
        elif (magic, version) in _LLM_C_DTYPES:
            found = np.dtype(_LLM_C_DTYPES[magic, version])
            start_bytes, num_stated = _LLM_C_HEADER_BYTES, count
        elif head.startswith(b"LITPKDS"):
            raise DataError(
                f"{path} is a packed data set of Lit-GPT, which cannot be read: save its ids as .npy"
            )
        elif path.suffix == ".ds" and (metadata := path.with_suffix(".ds.metadata")).exists():
            found, num_stated, tokenizer = _read_datatrove_metadata(metadata)
            advice = f" (datatrove wrote it with {shorten(tokenizer)})"
        elif path.with_suffix(".idx").exists():
            found, num_stated = _read_megatron_index(path.with_suffix(".idx"))
        else:  # nanoGPT's .bin, and what OLMo calls .npy
            found = np.dtype(dtype) if dtype else _evident_dtype(file, num_bytes, vocabulary_size, path)
            advice = f", or task.token_dtype if its ids are not {found.name}"
    num_tokens, rest = divmod(num_bytes - start_bytes, found.itemsize)
    if rest or num_stated not in (None, num_tokens):
        expected = "a whole number of" if num_stated is None else num_stated
        raise DataError(
            f"{path} should hold {expected} ids of the type {found.name}, but has {num_bytes} bytes: copy it again{advice}"
        )
    return FlatShard(path, found, start_bytes, num_tokens, vocabulary_size, advice)


def _read_npy_header(file: BinaryIO, path: Path) -> tuple[np.dtype[Any], int, int]:
    """The type of the ids, where they begin, and their number. The rows of a matrix follow each other."""
    file.seek(0)
    try:
        is_first = np.lib.format.read_magic(file) == (1, 0)
        read = np.lib.format.read_array_header_1_0 if is_first else np.lib.format.read_array_header_2_0
        shape, is_by_columns, dtype = read(file)
    except ValueError, TypeError, SyntaxError, tokenize.TokenError:
        raise DataError(f"{path} has a damaged header: copy it again") from None
    if dtype.kind not in "iu":
        raise DataError(
            f"{path} holds {dtype.name}, not token ids: save one array of integers, or remove it from the data"
        )
    if is_by_columns and sum(size > 1 for size in shape) > 1:
        raise DataError(f"{path} is stored column by column: save numpy.ascontiguousarray of its array")
    return dtype, file.tell(), math.prod(shape)


def _read_datatrove_metadata(path: Path) -> tuple[np.dtype[Any], int, str]:
    """The type and the number of a shard's ids, and the name of their tokenizer."""
    with reading(path), path.open("rb") as file:
        found = _DATATROVE_METADATA.match(file.read(_SAMPLE_BYTES).decode(errors="replace"))
    if found is None:
        raise DataError(f"{path} is damaged, or not datatrove's metadata: copy it again, or move it away")
    return np.dtype(f"<u{found[2] or 2}"), int(found[3]), found[1]


def _read_megatron_index(path: Path) -> tuple[np.dtype[Any], int]:
    """The type and the number of the ids that an index describes. Each sequence has a length, and then a place in bytes."""
    try:
        with reading(path), path.open("rb") as file:
            mark, version, code, num_sequences, _ = _MEGATRON_HEADER.unpack(file.read(_MEGATRON_HEADER.size))
            if (mark, version) != (b"MMIDIDX\0\0", 1) or 12 * num_sequences > path.stat().st_size:
                raise ValueError
            dtype = np.dtype(_MEGATRON_DTYPES[code])
            if not num_sequences:
                return dtype, 0
            file.seek(_MEGATRON_HEADER.size + 4 * (num_sequences - 1))
            (last_length,) = struct.unpack("<i", file.read(4))
            file.seek(_MEGATRON_HEADER.size + 12 * num_sequences - 8)
            (last_start_bytes,) = struct.unpack("<q", file.read(8))
    except struct.error, KeyError, ValueError:
        raise DataError(
            f"{path} is damaged, or no index of token ids as Megatron writes it: copy it again, or move it away"
        ) from None
    return dtype, last_start_bytes // dtype.itemsize + last_length


def _evident_dtype(file: BinaryIO, num_bytes: int, vocabulary_size: int, path: Path) -> np.dtype[Any]:
    """The type of ids without a header. Raises DataError if their bytes do not show it.

    Two narrow ids that are read as a wide one give a huge number, unless every second id is about 0, as in no text. So the
    type is the widest in which samples from all over the file are small numbers.
    """
    samples = []
    for index in range(_NUM_SAMPLES):
        file.seek(num_bytes * index // _NUM_SAMPLES // 8 * 8)
        sample = file.read(_SAMPLE_BYTES)
        samples.append(sample[: len(sample) // 8 * 8])
    content = b"".join(samples)
    for stored, unsigned in (("<i8", "<u8"), ("<u4", "<u4")):
        if np.frombuffer(content, unsigned).max(initial=0) < _MAX_ID:
            return np.dtype(stored)
    # Any bytes can be read as uint16. Real ids include small ones, such as those of punctuation.
    has_small_ids = np.frombuffer(content, "<u2").min() < 1 << 8
    if has_small_ids and vocabulary_size <= 1 << 16 and packed_as(content) is None:
        return np.dtype("<u2")
    raise DataError(
        f"{path} has no header, and its bytes do not show the type of its token ids: set task.token_dtype, such as "
        '"uint16" for a file of nanoGPT, or remove the file from the data'
    )


class ColumnShard:
    """The ids in a column of Parquet or Arrow, row after row, without those that an `attention_mask` marks as padding.

    Such a file can only be read from the start of a row group, which may be all of it. So training reads an unpacked copy.
    """

    def __init__(self, path: Path, text_column: str, vocabulary_size: int) -> None:
        self.path = path
        self._vocabulary_size = vocabulary_size
        self._is_arrow = path.suffix.lower() in ARROW_SUFFIXES
        self.kind = "Arrow" if self._is_arrow else "Parquet"
        self.num_tokens = 0
        """Before `check` has read all rows, this includes padding, and in Parquet one for each empty row."""
        with self._opened() as file:
            schema = file.schema if self._is_arrow else file.schema_arrow
            self._column = str(id_column(schema, text_column))
            self._has_mask = _MASK_COLUMN in schema.names
            if self._is_arrow:  # the file is mapped, so counting does not read the ids
                self.num_tokens = sum(
                    len(self._values(batch, self._column)) for batch in arrow_batches(file, path)
                )
                return
            groups = [file.metadata.row_group(index) for index in range(file.metadata.num_row_groups)]
            chunks = [group.column(index) for group in groups for index in range(group.num_columns)]
            own = [chunk for chunk in chunks if f"{chunk.path_in_schema}.".startswith(f"{self._column}.")]
            require_usual_ratio(
                sum(chunk.total_uncompressed_size for chunk in own), path.stat().st_size, path
            )
            self.num_tokens = sum(chunk.num_values for chunk in own)
            self._batch_rows = max(1, _PIECE_TOKENS * file.metadata.num_rows // max(1, self.num_tokens))

    @contextmanager
    def _opened(self) -> Iterator[Any]:
        import pyarrow as pa
        import pyarrow.parquet as pq

        try:
            if self._is_arrow:
                with pa.memory_map(str(self.path)) as content:
                    yield open_arrow(content)
            else:
                with pq.ParquetFile(self.path, buffer_size=_PIECE_TOKENS, pre_buffer=False) as file:
                    yield file
        except (pa.ArrowException, OSError) as error:
            raise DataError(
                f"cannot read {self.path} as {self.kind} ({shorten(str(error))}): copy it again"
            ) from None

    def _pieces(self) -> Iterator[Ids]:
        columns, start = [self._column, _MASK_COLUMN] if self._has_mask else [self._column], 0
        with self._opened() as file:
            batches = (
                arrow_batches(file, self.path)
                if self._is_arrow
                else file.iter_batches(self._batch_rows, columns=columns, use_threads=False)
            )
            for batch in batches:
                ids_N = self._values(batch, self._column)
                if self._has_mask:
                    mask_N = self._values(batch, _MASK_COLUMN)
                    if len(mask_N) != len(ids_N):
                        raise DataError(
                            f"{self.path}: {_MASK_COLUMN} does not fit {self._column!r}: write the file again"
                        )
                    ids_N = ids_N[mask_N != 0]
                _require_known(ids_N, self._vocabulary_size, self.path, start)
                start += len(ids_N)
                yield ids_N

    def _values(self, batch: Any, name: str) -> Ids:
        column = batch.column(name)
        values = column.flatten() if hasattr(column.type, "value_type") else column
        if values.null_count:
            raise DataError(
                f"{self.path}: the column {name!r} has gaps among its numbers: write the file again"
            )
        values_N: Ids = values.to_numpy(zero_copy_only=False)
        return values_N

    def first_ids(self, count: int) -> list[int]:
        """At most `count` ids from the start. Raises like `check`."""
        return next((ids_N[:count].tolist() for ids_N in self._pieces()), [])

    def check(self, max_tokens: int) -> None:
        """Read all ids, or about the first `max_tokens`. Raises DataError if they are damaged, or beyond the vocabulary."""
        num_read = 0
        for ids_N in self._pieces():
            num_read += len(ids_N)
            if num_read > max_tokens:
                return
        self.num_tokens = num_read

    def unpack(self, folder: Path) -> FlatShard:
        """The ids as a file in `folder`, which is written unless it is there. Ranks may call this at the same time.

        Raises like `check`, and MachineError if the copy cannot be written.
        """
        dtype, stat = np.dtype("<u2" if self._vocabulary_size <= 1 << 16 else "<u4"), self.path.stat()
        source = ascii([str(self.path.resolve()), stat.st_size, stat.st_mtime_ns, self._column, dtype.name])
        copy = folder / f"{hashlib.sha256(source.encode()).hexdigest()[:32]}.bin"
        try:
            folder.mkdir(FOLDER_MODE, exist_ok=True)
            with open(folder / "lock", "w", opener=private) as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                if not copy.exists():
                    self._write(copy, dtype)
            num_tokens = copy.stat().st_size // dtype.itemsize
        except OSError as error:
            raise MachineError(
                f"cannot unpack {self.path} into {folder} ({error.strerror}): make room there"
            ) from None
        return FlatShard(copy, dtype, 0, num_tokens, self._vocabulary_size)

    def _write(self, copy: Path, dtype: np.dtype[Any]) -> None:
        num_bytes = self.num_tokens * dtype.itemsize
        if num_bytes > shutil.disk_usage(copy.parent).free:
            raise DataError(
                f"the ids of {self.path} need {num_bytes / 1e9:.2g} GB in {copy.parent}: make room, or choose another "
                "run_folder"
            )
        staged = copy.with_name("unpacking.part")
        with replacing(copy, staged, is_synced=True), staged.open("wb") as file:
            for ids_N in self._pieces():
                file.write(ids_N.astype(dtype).tobytes())
