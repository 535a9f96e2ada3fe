"""Opens files of data, which may be gzipped, whatever they are called."""

from __future__ import annotations

import gzip
import io
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeAlias

from p2pcodistill.data.folders import unreadable
from p2pcodistill.errors import DataError

_GZIP_MAGIC = b"\x1f\x8b"

Content: TypeAlias = io.BufferedReader | gzip.GzipFile


@contextmanager
def opened(path: Path) -> Iterator[Content]:
    """Open the content of a file, unpacked if it is gzipped. Raises DataError for errors while it is read, too."""
    try:
        with path.open("rb") as file:
            if file.peek(len(_GZIP_MAGIC))[: len(_GZIP_MAGIC)] != _GZIP_MAGIC:
                yield file
                return
            with gzip.open(file) as unzipped:
                yield unzipped
    except (EOFError, zlib.error, gzip.BadGzipFile):
        raise DataError(f"{path} is a damaged gzip file: download it again") from None
    except OSError as error:
        raise unreadable(error, path) from None
