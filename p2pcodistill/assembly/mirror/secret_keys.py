"""A secret key stays in one place: mirrors link to it, and no run folder gets a copy."""

from __future__ import annotations

from pathlib import Path

from p2pcodistill.core.files.encoding import declared_encoding
from p2pcodistill.core.identity import tidy_key
from p2pcodistill.errors import SECRET_PREFIX

_HEAD_BYTES = 256


def is_secret_key(file: Path) -> bool:
    """Whether this regular file is an identity file of any name, or is named like another program's key."""
    if file.suffix == ".key":
        return True
    try:
        with file.open("rb") as stream:
            head = stream.read(_HEAD_BYTES)
    except OSError:  # so it cannot be copied either
        return False
    text = head.decode(declared_encoding(head)[1], errors="replace")
    return tidy_key(text).lower().startswith(SECRET_PREFIX)
