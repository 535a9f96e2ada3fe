"""Creates files and folders that only their owner can read, whatever the umask and the parent folder allow."""

from __future__ import annotations

import os
import stat
import struct
import tempfile
from pathlib import Path

from p2pcodistill.errors import RunFolderError

FILE_MODE, FOLDER_MODE = 0o600, 0o700
_OF_OTHERS = 0o077
_ACL_ENTRY, _ACL_OF_OTHERS = struct.Struct("<HHI"), (0x04, 0x20)
"""Linux keeps a tag, the rights and an id for each entry. These are the tags of the owning group and of everybody else."""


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
        if mode & _OF_OTHERS and not stat.S_ISLNK(mode):
            try:
                each.chmod(mode & FOLDER_MODE)
            except PermissionError:  # a share or a FAT disk, whose mount decides on all modes
                return


def close_folder(path: Path) -> None:
    """Take the others' rights to a folder in which scripts save with whatever mode they like. Raises what `is_to_close`
    raises."""
    if is_to_close(path):
        path.chmod(stat.S_IMODE(path.stat().st_mode) & ~_OF_OTHERS)


def is_to_close(path: Path) -> bool:
    """Whether others can enter the folder by accident. Raises RunFolderError if it is not for a run to lock them out, and
    OSError."""
    status = path.stat()
    if not status.st_mode & _OF_OTHERS or _is_granted_by_name(path) or not _keeps_modes(path):
        return False
    resolved = path.resolve()
    if status.st_uid != os.geteuid():
        why = "belongs to another user"
    elif status.st_mode & stat.S_ISVTX or any(_owner_of(each) != status.st_uid for each in path.iterdir()):
        why = "is shared with other users"
    elif any(
        each.resolve().is_relative_to(resolved) for each in (Path.cwd(), Path(os.environ.get("HOME", ".")))
    ):
        why = "holds the working or the home folder"
    else:
        return True
    raise RunFolderError(
        f"others could read what is saved in {path}, and its mode is left as it is, because it {why}: choose a new folder, "
        f"such as {path / 'run'}, or run chmod 700 on it"
    )


def _owner_of(path: Path) -> int:
    try:
        return path.lstat().st_uid
    except FileNotFoundError:  # another rank has just renamed it
        return os.geteuid()


def _keeps_modes(folder: Path) -> bool:
    """On a share or a FAT disk, the mount decides on all modes."""
    with tempfile.TemporaryFile(dir=folder) as probe:
        return not os.fstat(probe.fileno()).st_mode & _OF_OTHERS


def _is_granted_by_name(folder: Path) -> bool:
    """Whether the folder is closed, except to accounts that its owner has let in with `setfacl`. Their rights show as the
    group's. A folder that has inherited them has a default list, too."""
    try:
        names = os.listxattr(folder)
        entries = _ACL_ENTRY.iter_unpack(os.getxattr(folder, "system.posix_acl_access")[4:])
    except OSError, AttributeError:  # it has no such list, or this is macOS
        return False
    is_closed = not any(rights for tag, rights, _ in entries if tag in _ACL_OF_OTHERS)
    return is_closed and "system.posix_acl_default" not in names
