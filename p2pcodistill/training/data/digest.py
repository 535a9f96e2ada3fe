"""A digest of a site's data, by which it notices that they have changed. It never leaves the site."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from blake3 import blake3

_PIECE_BYTES = 1 << 20
_MAX_READ_BYTES = 1 << 28


def digest_of_data(entries: Iterable[Path]) -> str:
    """Of the files among `entries`, their size and first 256 MiB count, whatever they are called. Of folders, the names and
    sizes of their files count. What is neither, such as a data set of the hub, is passed over. Raises OSError."""
    digest = blake3()
    for entry in entries:
        if entry.is_dir():
            files = sorted(
                path for path in entry.rglob("*") if path.is_file() and not path.name.startswith(".")
            )
            digest.update(
                ascii([(str(path.relative_to(entry)), path.stat().st_size) for path in files]).encode()
            )
        elif entry.is_file():
            digest.update(b"%d:" % entry.stat().st_size)
            with entry.open("rb") as file:
                while file.tell() < _MAX_READ_BYTES and (piece := file.read(_PIECE_BYTES)):
                    digest.update(piece)
    return digest.hexdigest(16)
