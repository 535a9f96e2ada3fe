"""Opens files of data, which may be packed with gzip or zstd under any name, or be the only table in a ZIP archive."""

from __future__ import annotations

import gzip
import io
import re
import zipfile
import zlib
from collections.abc import Iterator
from compression import zstd
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from typing import Any, TypeAlias

from p2pcodistill.errors import DataError
from p2pcodistill.training.data.folders import unreadable

MAX_PACKING_RATIO = 250
"""Text shrinks to a third, and tables to a tenth. What shrinks more than this was made to fill the memory."""
ANY_RATIO_BYTES = 32 << 20
"""Up to this size, the ratio does not matter."""
PACKED_SUFFIXES = (".gz", ".zst", ".zstd")
_GZIP_MAGIC = b"\x1f\x8b"
_ZSTD_MAGIC = re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18")  # pzstd begins with a skippable frame
_PIECE_BYTES = 1 << 16
_DOCUMENTATION = ("readme", "license", "licence")

Content: TypeAlias = "io.BufferedReader[Any]"


@contextmanager
def opened(path: Path) -> Iterator[Content]:
    """Open the content of a file, unpacked if it is gzip or zstd. Raises DataError for errors while it is read, too."""
    is_gzip = True
    try:
        with path.open("rb") as file:
            start = file.peek(4)
            is_gzip = _ZSTD_MAGIC.match(start) is None
            if is_gzip and not start.startswith(_GZIP_MAGIC):
                yield file
                return
            _Unpacked(file, path, is_gzip=is_gzip).try_start()
            file.seek(0)
            with io.BufferedReader(_Unpacked(file, path, is_gzip=is_gzip), _PIECE_BYTES) as unpacked:
                yield unpacked
    except EOFError, zlib.error, gzip.BadGzipFile:
        raise DataError(
            f"{path} is a damaged {'gzip' if is_gzip else 'zstd'} file: download it again"
        ) from None
    except zstd.ZstdError as error:
        raise DataError(
            f"{path} cannot be unpacked ({error}): download it again, or unpack it if it was made with zstd --long"
        ) from None
    except OSError as error:
        raise unreadable(error, path) from None


def unpacked_name(name: str) -> str:
    """The name of a file without the ending that gzip or zstd has added."""
    return next((name.removesuffix(suffix) for suffix in PACKED_SUFFIXES if name.endswith(suffix)), name)


def require_usual_ratio(num_bytes: int, num_packed_bytes: int, path: Path) -> None:
    """Raise DataError if so many bytes from so few are a decompression bomb."""
    if num_bytes > max(ANY_RATIO_BYTES, MAX_PACKING_RATIO * num_packed_bytes):
        raise DataError(
            f"{path} unpacks to more than {MAX_PACKING_RATIO} times its size, which is the limit: if it really is your "
            "data, unpack it or save it without compression"
        )


class _Unpacked(io.RawIOBase):
    """The content of a gzip or zstd file, for as long as it has a usual ratio to what was read of the file."""

    def __init__(self, file: io.BufferedReader, path: Path, *, is_gzip: bool) -> None:
        self._file, self._path = file, path
        self._content = gzip.GzipFile(fileobj=file) if is_gzip else zstd.ZstdFile(file)
        self._num_bytes = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        piece = self._content.read1(min(len(buffer), _PIECE_BYTES))
        self._num_bytes += len(piece)
        require_usual_ratio(self._num_bytes, self._file.tell(), self._path)
        buffer[: len(piece)] = piece
        return len(piece)

    def try_start(self) -> None:
        """Unpack the start and drop it, so that a bomb is refused before anybody parses millions of its rows."""
        while self._file.tell() <= ANY_RATIO_BYTES // MAX_PACKING_RATIO and self.read(_PIECE_BYTES):
            pass


def content_name(path: Path) -> str:
    """The name of what `opened_table` reads, in lower case. Raises DataError like it."""
    if path.suffix.lower() != ".zip":
        return unpacked_name(path.name.lower())
    with _archive(path) as archive:
        return _only_member(archive, path).filename.lower()


@contextmanager
def opened_table(path: Path) -> Iterator[Content]:
    """Like `opened`, but of a `.zip` file, the one file in it."""
    if path.suffix.lower() != ".zip":
        with opened(path) as file:
            yield file
        return
    with _archive(path) as archive:
        member = _only_member(archive, path)
        if member.flag_bits & 1:
            raise DataError(f"{path} needs a password: unpack it, and name the table")
        if member.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            raise DataError(f"{path} is packed by an unusual method: unpack it, and name the table")
        # zipfile reads no more than the size that is declared.
        require_usual_ratio(member.file_size, path.stat().st_size, path)
        with archive.open(member) as content:
            yield io.BufferedReader(content, _PIECE_BYTES)


@contextmanager
def opened_to_seek(path: Path) -> Iterator[io.BufferedReader | io.BytesIO]:
    """Like `opened_table`, for formats that are read from their end. A packed file is unpacked into the memory."""
    with opened_table(path) as file:
        yield file if isinstance(file.raw, io.FileIO) else io.BytesIO(file.read())


@contextmanager
def _archive(path: Path) -> Iterator[zipfile.ZipFile]:
    try:
        with zipfile.ZipFile(path) as archive:
            yield archive
    except zipfile.BadZipFile, EOFError, zlib.error, NotImplementedError:
        raise DataError(f"{path} is a corrupted ZIP archive: download it again") from None
    except OSError as error:
        raise unreadable(error, path) from None


def _only_member(archive: zipfile.ZipFile, path: Path) -> zipfile.ZipInfo:
    members = [
        member
        for member in archive.infolist()
        if not member.is_dir()
        and not PurePosixPath(member.filename).name.lower().startswith((".", *_DOCUMENTATION))
    ]
    if len(members) != 1:
        raise DataError(f"{path} holds {len(members)} files, not one table: unpack it, and name the tables")
    return members[0]
