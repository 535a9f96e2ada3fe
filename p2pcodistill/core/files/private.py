"""Files and folders that only their owner can read, whatever the umask and the folder around them allow."""

from __future__ import annotations

import os
import stat
from pathlib import Path

FILE_MODE, FOLDER_MODE = 0o600, 0o700


def private(path: str, flags: int) -> int:
    """The `opener` for `open`. A file that exists keeps its mode."""
    return os.open(path, flags, FILE_MODE)


def make_folder(path: Path) -> None:
    """Create the folder and those above it, as far as they are missing. Raises OSError."""
    if not path.parent.exists():
        make_folder(path.parent)
    path.mkdir(FOLDER_MODE, exist_ok=True)


def make_private(path: Path) -> None:
    """Take the others' rights to a file or folder that a library has just written, and to all in it."""
    for each in (path, *path.rglob("*")):
        mode = each.lstat().st_mode
        if mode & 0o077 and not stat.S_ISLNK(mode):
            try:
                each.chmod(mode & FOLDER_MODE)
            except PermissionError:  # a share or a FAT disk, whose mount decides on all modes
                return
