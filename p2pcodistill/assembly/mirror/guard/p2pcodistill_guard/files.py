"""What a file's first bytes, place and times tell of it."""

from __future__ import annotations

import ctypes
import os
import re
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

MODEL_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".pth.tar", ".h5", ".onnx")
MAX_COPIED_BYTES = 64 << 20
"""A file that the script changes in place is copied up to this size. Each run would need its own copy of a larger one."""
CACHES = {".cache", "__pycache__"}
_WEIGHTS = re.compile(rb'PK\x03\x04.*/data\.pkl|\x80\x02\x8a\x0a|.{4}\0{4}\{"|\x89HDF|GGUF', re.DOTALL)
"""The two formats of `torch.save`, safetensors, HDF5 and GGUF."""
_OBJECTS = re.compile(rb"\x80[\x02-\x05]|PK\x03\x04|\x93NUMPY")
_LOG_NAME = re.compile(r"(?<![a-z])logs?([^a-z]|rank)*(\.[a-z]+)?$|\.(out|err)$", re.IGNORECASE)
_BYTECODE = re.compile(r".+\.\w+-\d+.*\.pyc(\.\d+)?")
"""Such as `train.cpython-311.pyc`, also with the ending that it has while Python writes it."""
_CACHE_VARIABLE = re.compile(r"\w+_(CACHE(_DIR|_HOME)?|CONFIG_(DIR|HOME))|(HF|TORCH)_HOME|MPLCONFIGDIR")
_AT_FDCWD, _STATX_BTIME = -100, 0x800
_STATX = struct.Struct("=I76xqI164x")
"""`stx_mask` and `stx_btime`, from linux/stat.h."""


def path_of(name: object) -> Path | None:
    """None for a descriptor or a buffer."""
    return Path(os.fsdecode(name)).absolute() if isinstance(name, str | bytes | os.PathLike) else None


def content_of(path: Path) -> Literal["weights", "objects", "text", "other"]:
    """`objects` are pickles, archives and arrays, which may be a model, too. Raises OSError."""
    with path.open("rb") as file:
        head = file.read(512)
    if path.name.endswith(MODEL_SUFFIXES) or _WEIGHTS.match(head):
        return "weights"
    if _OBJECTS.match(head):
        return "objects"
    return "other" if re.search(rb"[\0-\x06]", head) else "text"


def is_log(path: Path) -> bool:
    """Whether this is a text with a name like `train.log` or `log.txt`. Raises OSError."""
    return bool(_LOG_NAME.search(path.name)) and content_of(path) == "text"


def is_bytecode(path: Path) -> bool:
    """Whether Python has compiled this from a source. With PYTHONPYCACHEPREFIX, it may lie anywhere."""
    return "__pycache__" in path.parts or bool(_BYTECODE.fullmatch(path.name))


def is_in_cache(path: Path, project: Path) -> bool:
    """Whether libraries keep their caches and settings there. No folder that holds the `project` counts."""
    named = {os.path.realpath(os.environ[name]) for name in os.environ if _CACHE_VARIABLE.fullmatch(name)}
    home = Path(os.environ.get("HOME", "/")).resolve()
    return any(
        each.name in CACHES
        or each.name.startswith("torchinductor_")
        or (each.name.startswith(".") and each.parent == home)
        or str(each) in named
        for each in (path, *path.parents)
        if not project.is_relative_to(each)
    )


def has_changed(path: Path, launches: Sequence[Sequence[float]]) -> bool:
    """Whether `path` has changed during these `launches` of a script, or after the last. What changes between two
    launches is the user's correction, and so is code that changes afterwards. Caches never count."""
    if not launches or CACHES.intersection(path.parts) or is_bytecode(path):
        return False
    try:
        status = path.stat()
    except OSError:
        return False
    if status.st_mtime > launches[-1][1] < status.st_ctime and path.suffix != ".py":
        return True
    # A file that is moved or unpacked keeps an old mtime.
    return any(begin <= at_s <= end for begin, end in launches for at_s in (status.st_mtime, status.st_ctime))


def is_unchanged_copy(copy: Path, original: Path) -> bool:
    """Whether both have the same size and modification time, as after `shutil.copy2` or through a link."""
    try:
        one, other = copy.stat(), original.stat()
    except OSError:
        return False
    return (one.st_size, one.st_mtime_ns) == (other.st_size, other.st_mtime_ns)


def birth_s(path: Path) -> float:
    """When the file was made, or, if the file system does not tell, when its status last changed."""
    statx, answer = getattr(ctypes.CDLL(None), "statx", None), ctypes.create_string_buffer(_STATX.size)
    if statx is not None and statx(_AT_FDCWD, bytes(path), 0, _STATX_BTIME, answer) == 0:
        mask, seconds, nanoseconds = _STATX.unpack(answer.raw)
        if mask & _STATX_BTIME and seconds:
            return float(seconds + nanoseconds / 1e9)
    status = path.stat()
    return getattr(status, "st_birthtime", status.st_ctime)
