"""Stores the members' signed statements, the newest of each signer on each topic, as files in a run folder's store:
`statements/TOPIC/SIGNER`.

A file holds the message in its wire format. Others may read the folder while the node writes. Nothing is verified here.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.gossip.codec import MAX_HEADER_BYTES, decode_message, encode_message
from p2pcodistill.core.gossip.messages import MAX_STATEMENT_BYTES, Statement
from p2pcodistill.errors import RefusedError

_SUFFIX = ".signed"
_LENGTH_BYTES = 2
"""A file begins with the length of the message's first part."""


class StatementStore:
    """The statements in the folder of a site's store, which need not exist yet."""

    def __init__(self, store_folder: Path) -> None:
        self._folder = store_folder / "statements"

    def load(self, topic: str = "*") -> list[Statement]:
        """Those on this `topic`, or all. A corrupted file is left out: peers send its statement again. Raises OSError."""
        found = map(read_statement, sorted(self._folder.glob(f"{topic}/*{_SUFFIX}")))
        return [statement for statement in found if statement is not None]

    def keep(self, statement: Statement) -> None:
        """Replace the signer's statement on this topic durably. Its signer has to be a valid name. Raises OSError."""
        folder = self._folder / statement.topic
        make_folder(folder)
        write_statement(folder / f"{statement.signer}{_SUFFIX}", statement)


def read_statement(path: Path) -> Statement | None:
    """The statement in the file at `path`; None if there is no such file, or it is corrupted. Raises OSError."""
    with contextlib.suppress(FileNotFoundError, RefusedError), path.open("rb") as file:
        header = file.read(min(MAX_HEADER_BYTES, int.from_bytes(file.read(_LENGTH_BYTES))))
        if isinstance(message := decode_message((header, file.read(MAX_STATEMENT_BYTES + 1))), Statement):
            return message
    return None


def write_statement(path: Path, statement: Statement) -> None:
    """Replace the file at `path` durably with one that holds `statement`. Raises OSError."""
    header, body = encode_message(statement)
    write_durably(path, len(header).to_bytes(_LENGTH_BYTES) + header + body)
