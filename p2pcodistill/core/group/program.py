"""Hashes a user's script, to detect whether it differs from another site's, or from that of an earlier launch."""

from __future__ import annotations

import codecs
import hashlib
import sys
from collections.abc import Sequence
from pathlib import Path


def digest_script(script: Path | None, module: str | None) -> str | None:
    """The first digits of the SHA-256 of the file that the node launches, whatever line ends an editor has given it; None
    if there is no such file. What that file imports is not covered."""
    paths = [script] if script else []
    if module is not None:  # importing its package would import PyTorch
        stems = [Path(folder, *module.split(".")) for folder in ("", *sys.path)]
        paths = [path for stem in stems for path in (stem / "__main__.py", stem.with_suffix(".py"))]
    for path in paths:
        try:
            code = path.read_bytes()
        except OSError:
            continue
        return hashlib.sha256(code.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n")).hexdigest()[:12]
    return None


def digest_program(script: Path | None, module: str | None, arguments: Sequence[str]) -> str:
    """The same for that file together with its `arguments`."""
    return hashlib.sha256(ascii([digest_script(script, module), *arguments]).encode()).hexdigest()[:12]
