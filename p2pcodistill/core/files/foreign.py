"""Refuses to write to a path at which a file or folder from another program or user already exists."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from p2pcodistill.errors import RunFolderError


def require_room(folder: Path, patterns: Iterable[str]) -> None:
    """Raise RunFolderError if `folder` has anything but empty folders under these names, all of which would be replaced."""
    for path in sorted(path for pattern in patterns for path in folder.glob(pattern)):
        if not path.is_dir() or any(path.iterdir()):
            raise RunFolderError(
                f"{path} would be replaced, and is not from p2pcodistill: move it away, or choose another folder"
            )
