"""A member's kept weights on their way to this site's disk.

Pieces are appended in order, so the length of the file says where to resume, with any peer and after any restart.
Those that the ranks have rebuilt from a `change` are copied instead of fetched.
"""

from __future__ import annotations

import itertools
import math
import shutil
from pathlib import Path

from p2pcodistill.core.files.atomic import sync
from p2pcodistill.core.gossip.fetching.pieces import PIECE_BYTES, piece_bytes
from p2pcodistill.errors import ChecksumError, NoRoomError, OversizedError
from p2pcodistill.federated.cross_site.folder import Guess, KeptFile, read_note
from p2pcodistill.federated.global_model.checkpoints.download import MAX_PIECES_AHEAD
from p2pcodistill.federated.global_model.checkpoints.store import digest_of_file

_SPARE_MODELS = 4
"""Room that downloads leave on the disk: for the site's two own files, the consensus, and what its script saves."""


def read_piece(path: Path, index: int) -> bytes:
    """Raises OSError."""
    with path.open("rb") as file:
        file.seek(index * PIECE_BYTES)
        return file.read(PIECE_BYTES)


class FileDownload:
    """Fetches the `file` of `member` to `path`. Raises RefusedError if it has over `max_bytes`, or does not fit the disk."""

    def __init__(self, member: str, file: KeptFile, path: Path, max_bytes: int) -> None:
        self.member, self.file, self._path = member, file, path
        self._partial = path.with_suffix(".part")
        if file.num_bytes > max_bytes:
            raise OversizedError(
                f"they have {file.num_bytes:,} bytes: raise max_frame_bytes to a quarter of that"
            )
        num_held_bytes = self._partial.stat().st_size if self._partial.exists() else 0
        num_needed = (1 + _SPARE_MODELS) * file.num_bytes - num_held_bytes
        if num_needed > shutil.disk_usage(path.parent).free:
            raise NoRoomError(f"that takes {num_needed:,} free bytes in {path.parent}: make room there")
        self._num_pieces = math.ceil(file.num_bytes / PIECE_BYTES)
        self._num_written = min(num_held_bytes // PIECE_BYTES, self._num_pieces - 1)
        self._early: dict[int, bytes] = {}
        self._guess = path.with_suffix(".guess")
        guess = read_note(path.with_suffix(".json"), Guess) if self._guess.exists() else None
        self._rebuilt = {*range(self._num_written, self._num_pieces)}.intersection(
            guess.pieces if guess else ()
        )
        if not self.wanted():  # only a piece that arrives ends a download
            self._rebuilt.remove(self._num_written)

    def wanted(self) -> list[int]:
        """The pieces that may be asked for now."""
        lacking = (
            index for index in range(self._num_written, self._num_pieces) if index not in self._rebuilt
        )
        near = itertools.islice(lacking, MAX_PIECES_AHEAD)
        return [index for index in near if index not in self._early]

    def put(self, index: int, data: bytes) -> bool:
        """Take a wanted piece, and return whether the file is whole. Raises ChecksumError and OSError."""
        if len(data) != piece_bytes(self.file.num_bytes, index):
            raise ChecksumError("its copy is gone, or has another size")
        self._early[index] = data
        with self._partial.open("ab") as partial:
            partial.truncate(self._num_written * PIECE_BYTES)
            while self._num_written in self._early or self._num_written in self._rebuilt:
                partial.write(
                    self._early.pop(self._num_written, b"") or read_piece(self._guess, self._num_written)
                )
                self._num_written += 1
        if self._num_written < self._num_pieces:
            return False
        self._guess.unlink(missing_ok=True)
        if digest_of_file(self._partial) != self.file.hash:
            self._partial.unlink()
            raise ChecksumError(f"they do not match the hash that {self.member} has signed")
        sync(self._partial)
        self._partial.replace(self._path)
        return True
