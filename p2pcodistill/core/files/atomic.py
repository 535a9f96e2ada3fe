"""Replaces files atomically, so that a crash leaves either the old or the new one: write a temporary file, sync, rename.
Unless a `mode` is given, only the owner can read the new file."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from collections.abc import Iterator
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


@contextlib.contextmanager
def replacing(
    path: Path, staged: Path | None = None, *, is_synced: bool = False, mode: int = FILE_MODE
) -> Iterator[Path]:
    """Yield an empty file, which replaces `path` once the block has written it, and is removed if the block fails.

    By default, each writer has a file of its own, so of several at once, the last one wins. The only writer of a large file
    names the `staged` one, so that what a kill has left is written over. `is_synced` puts the content on the disk first.
    """
    staged = staged or path.with_name(f"{path.name}.{os.urandom(4).hex()}.tmp")
    try:
        staged.unlink(missing_ok=True)
        os.close(open_patiently(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode))
        yield staged
        if is_synced:
            sync(staged)
        staged.replace(path)
    except BaseException as error:
        with contextlib.suppress(OSError):
            staged.unlink()
        if isinstance(error, OSError) and error.filename in (staged, str(staged)) and not error.filename2:
            error.filename = str(path)  # which the user knows
        raise


def write_whole(path: Path, data: bytes) -> None:
    """Replace `path` with `data`, all or nothing unless the machine crashes. To survive that too, `sync` the file and its
    folder."""
    with replacing(path) as staged, open(staged, "wb", opener=open_patiently) as file:
        file.write(data)


def write_durably(path: Path, data: bytes, *, mode: int = FILE_MODE) -> None:
    """Replace `path` with `data`, all or nothing, even if the machine crashes."""
    with (
        replacing(path, is_synced=True, mode=mode) as staged,
        open(staged, "wb", opener=open_patiently) as file,
    ):
        file.write(data)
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
