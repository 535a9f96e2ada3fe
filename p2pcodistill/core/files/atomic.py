"""Replacing files so that a crash leaves either the old or the new one: write next to it, sync, rename. Unless a `mode` says
otherwise, only the owner can read the new one."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path

from p2pcodistill.core.files.limits import open_patiently
from p2pcodistill.core.files.private import FILE_MODE


def sync(path: Path) -> None:
    """Flush a file's content, or a folder's entries, to disk."""
    descriptor = open_patiently(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_whole(path: Path, data: bytes) -> None:
    """Replace `path` with `data`, all or nothing unless the machine crashes. To survive that too, `sync` the file and its
    folder."""
    _replace(path, data, is_durable=False)


def write_durably(path: Path, data: bytes, *, mode: int = FILE_MODE) -> None:
    """Replace `path` with `data`, all or nothing, even if the machine crashes."""
    _replace(path, data, is_durable=True, mode=mode)
    sync(path.parent)


def move(source: Path, target: Path) -> None:
    """Rename a file, or copy it if the target is on another file system."""
    try:
        source.replace(target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        target.touch(FILE_MODE)
        shutil.copyfile(source, target)
        source.unlink()


def _replace(path: Path, data: bytes, *, is_durable: bool, mode: int = FILE_MODE) -> None:
    """Each writer stages a file of its own, so of several at once, the last one wins."""
    staged = path.with_name(f"{path.name}.{os.urandom(4).hex()}.tmp")
    try:
        with os.fdopen(open_patiently(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(data)
            if is_durable:
                file.flush()
                os.fsync(file.fileno())
        staged.replace(path)
    except BaseException:
        staged.unlink(missing_ok=True)
        raise
