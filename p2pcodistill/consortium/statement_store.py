"""The newest statement of each signer on each topic, as files in the store of a run folder: `statements/TOPIC/SIGNER`.

A file holds the message as it travels. Others may read the folder while the node writes. Nothing is verified here.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from p2pcodistill.errors import RefusedError
from p2pcodistill.files.atomic import write_durably
from p2pcodistill.gossip.codec import MAX_HEADER_BYTES, decode_message, encode_message
from p2pcodistill.gossip.messages import MAX_STATEMENT_BYTES, Statement

_SUFFIX = ".signed"
_LENGTH_BYTES = 2
"""A file begins with the length of the message's first part."""


class StatementStore:
    """The statements in the folder of a site's store, which need not exist yet."""

    def __init__(self, store_folder: Path) -> None:
        self._folder = store_folder / "statements"

    def load(self) -> list[Statement]:
        """All statements. A corrupted file is left out: peers send its statement again. Raises OSError."""
        statements = []
        for path in sorted(self._folder.glob(f"*/*{_SUFFIX}")):
            with path.open("rb") as file:
                header = file.read(min(MAX_HEADER_BYTES, int.from_bytes(file.read(_LENGTH_BYTES))))
                body = file.read(MAX_STATEMENT_BYTES + 1)
            with contextlib.suppress(RefusedError):
                if isinstance(message := decode_message((header, body)), Statement):
                    statements.append(message)
        return statements

    def keep(self, statement: Statement) -> None:
        """Replace the signer's statement on this topic durably. Its signer has to be a member. Raises OSError."""
        folder = self._folder / statement.topic
        folder.mkdir(parents=True, exist_ok=True)
        header, body = encode_message(statement)
        content = len(header).to_bytes(_LENGTH_BYTES) + header + body
        write_durably(folder / f"{statement.signer}{_SUFFIX}", content)
