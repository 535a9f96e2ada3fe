"""A member's kept weights on their way to this site's disk. Pieces that the ranks have rebuilt from a `change` are not
fetched."""

from __future__ import annotations

from pathlib import Path

from p2pcodistill.errors import OversizedError
from p2pcodistill.federated.cross_site.folder import Guess, KeptFile, read_note
from p2pcodistill.federated.global_model.checkpoints.download import (
    CopiedPieces,
    FileDownload,
    require_disk_space,
)
from p2pcodistill.federated.global_model.checkpoints.store import FileDigest

_SPARE_MODELS = 4
"""Room that downloads leave on the disk: for the site's two own files, the consensus, and what its script saves."""


class KeptDownload(FileDownload):
    """Fetches the `kept` file of `member` to `path`. Raises RefusedError if it has over `max_bytes`, or does not fit."""

    def __init__(self, member: str, kept: KeptFile, path: Path, max_bytes: int) -> None:
        if kept.num_bytes > max_bytes:
            raise OversizedError(
                f"they have {kept.num_bytes:,} bytes: raise max_frame_bytes to a quarter of that"
            )
        self.member, self.kept, self._hash_in_words = member, kept, f"the hash that {member} has signed"
        guessed = path.with_suffix(".guess")
        guess = read_note(path.with_suffix(".json"), Guess) if guessed.exists() else None
        rebuilt = CopiedPieces(guessed, guess.pieces if guess else ())
        super().__init__(
            "the file", FileDigest(kept.num_bytes, kept.hash), path, path.with_suffix(".part"), rebuilt
        )
        require_disk_space(path.parent, _SPARE_MODELS * kept.num_bytes + self.num_left_bytes)
