"""A model's weights as a safetensors file, whose header says what they are, and what others have to know about them.

The library only reads and writes tensors that are whole in memory, so here it only checks files. We write the very bytes
that it would: members of all releases rebuild each other's files, and compare their hashes.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, BinaryIO

import torch
from blake3 import blake3
from pydantic import Field
from safetensors import SafetensorError, safe_open
from torch import Tensor

from p2pcodistill.core.checkpoint.base_tag import BaseTag
from p2pcodistill.core.checkpoint.snapshot import Schema, dtype_name
from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.core.distributed.full_tensors import (
    LazyFullTensor,
    bytes_of,
    file_backed,
    scatter_from_rank0,
)
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.files.atomic import replacing, sync
from p2pcodistill.core.files.private import FOLDER_MODE
from p2pcodistill.core.models.copying import in_training_mode
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import MalformedError
from p2pcodistill.results.events import DIGEST_CHARS

_KEY = "p2pcodistill"
"""The only key of the metadata: safetensors writes several in a random order, and the file would differ between sites."""
_CODES = {
    torch.uint64: "U64", torch.int64: "I64", torch.float64: "F64", torch.complex64: "C64", torch.float32: "F32",
    torch.uint32: "U32", torch.int32: "I32", torch.bfloat16: "BF16", torch.float16: "F16", torch.uint16: "U16",
    torch.int16: "I16", torch.float8_e5m2fnuz: "F8_E5M2FNUZ", torch.float8_e4m3fnuz: "F8_E4M3FNUZ",
    torch.float8_e8m0fnu: "F8_E8M0", torch.float8_e4m3fn: "F8_E4M3", torch.float8_e5m2: "F8_E5M2", torch.int8: "I8",
    torch.uint8: "U8", torch.float4_e2m1fn_x2: "F4", torch.bool: "BOOL",
}  # fmt: skip
"""In the order in which tensors lie in a file. F4 counts the two numbers of a byte in the last axis."""
_DTYPES = {code: dtype for dtype, code in _CODES.items()}
_PAIRS = {torch.complex128: torch.float64, torch.complex32: torch.float16}
_LENGTH_BYTES = 8


NUM_SUMS = 4
_Sums = Annotated[tuple[float, ...], Field(min_length=NUM_SUMS, max_length=NUM_SUMS)]


class Fingerprint(StrictModel):
    """What `fingerprints` tells of a tensor: a digest of its whole numbers and indices, and sums of its floats."""

    dtype: str
    shape: tuple[Annotated[int, Field(ge=0)], ...]
    integers: str
    norm: float
    bfloat16: _Sums
    float16: _Sums


class WeightsHeader(StrictModel, extra="ignore"):
    """What a file says of its tensors."""

    digest: Annotated[str, Field(pattern=f"^[0-9a-f]{{1,{DIGEST_CHARS}}}$")]
    kind: str = ""
    """`kept`, `alone` or `consensus`. Files of 0.8.0 lack this, the `run` and the `steps`."""
    run: str = ""
    steps: dict[str, int] = Field(default_factory=dict)
    """The updates of each site whose weights it holds."""
    attempt: int = 0
    """Of a kept model: the number of the attempt that has made it; 0 if that is not known."""
    program: str = ""
    planned_steps: int = 0
    """The digest of that launch's script and arguments, and the length that it has declared. Older files lack both."""
    global_digest: str = ""
    """That of the global model which it holds, if that is known."""
    buffers: tuple[str, ...] = ()
    """Those of its tensors that are non-persistent buffers."""
    unchanged: dict[str, tuple[float, ...]] = Field(default_factory=dict)
    """What 0.9.0 has in place of `left_out`: a few numbers of each."""
    left_out: dict[str, Fingerprint | None] = Field(default_factory=dict)
    """Of a kept model: its other tensors; None for a packed one. Like the next two, this is in no file that travels."""
    transient: dict[str, Fingerprint | None] = Field(default_factory=dict)
    """Its other non-persistent buffers."""
    local: tuple[str, ...] | None = None
    """The names of its local tensors."""
    pairs: tuple[str, ...] = ()
    """Complex tensors of a type that safetensors lacks. They are stored with a last axis for the two parts."""
    has_diverged: bool = False
    """Such a member sends no tensors."""
    is_global: bool = False
    members: tuple[str, ...] = ()
    """Of the consensus: whose weights it holds."""
    averaged: tuple[str, ...] = ()
    """The tensors that the site has trained; none if its weights are not for the consensus."""
    also_averaged: tuple[str, ...] = ()
    """Its complex weights and moving averages. They are apart, since 0.8.0 would drop imaginary parts."""
    start: tuple[float, ...] = ()
    """As `InitFingerprint.describe` gives it."""
    marks: tuple[str, ...] = ()
    """The names of the empty tensors that the schema has beside the model's own."""
    aliases: dict[str, str] = Field(default_factory=dict)
    base_tag: Annotated[str, Field(pattern="^([0-9a-f]{2})*$")] = ""


class WeightsFile:
    """The file at `path`. Raises MalformedError, as do the readers of its `tensors`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            with safe_open(path, "np"), path.open("rb") as file:
                self._inode = os.fstat(file.fileno()).st_ino
                listed = json.loads(file.read(int.from_bytes(file.read(_LENGTH_BYTES), "little")))
                offset = file.tell()
            self.header = header = WeightsHeader.model_validate_json(listed.pop("__metadata__")[_KEY])
            pairs = {*header.pairs}
            self.tensors = {name: self._whole(listed[name], offset, name in pairs) for name in sorted(listed)}
        except SafetensorError, OSError, LookupError, ValueError, TypeError, RuntimeError:
            raise MalformedError(f"{path} is damaged, or holds no kept weights") from None
        self.names = [*self.tensors]
        specs = [(name, dtype_name(each.dtype), each.shape) for name, each in self.tensors.items()]
        specs += [(name, "uint8", (0,)) for name in header.marks if name.startswith(f"{_KEY}.")]
        self.schema = Schema.of(specs, header.aliases, BaseTag.from_bytes(bytes.fromhex(header.base_tag)))

    def _whole(self, entry: dict[str, Any], offset: int, is_pair: bool) -> LazyFullTensor:
        dtype, shape = _DTYPES[entry["dtype"]], entry["shape"]
        if entry["dtype"] == "F4":
            shape[-1] //= 2
        like = torch.empty(shape, dtype=dtype, device="meta")  # refuses what no tensor can be
        like = torch.view_as_complex(like) if is_pair else like
        return file_backed(self._open, offset + entry["data_offsets"][0], like.dtype, tuple(like.shape))

    @contextlib.contextmanager
    def _open(self) -> Iterator[BinaryIO]:
        try:
            with self.path.open("rb") as file:
                if os.fstat(file.fileno()).st_ino != self._inode:
                    raise OSError("it has been replaced meanwhile")
                yield file
        except OSError as error:
            raise MalformedError(f"cannot read {self.path}: {error}") from None


def save(
    tensors: Mapping[str, Tensor | LazyFullTensor],
    header: WeightsHeader,
    path: Path,
    *,
    with_digest: bool = False,
) -> None:
    """Replace `path`, all or nothing. `with_digest`, the header gets the `digest_of` the tensors, sorted by name. Each is
    read once. Raises OSError, and what their readers raise."""
    wholes = {name: LazyFullTensor.of(tensors[name]) for name in sorted(tensors)}
    pairs = tuple(name for name in tensors if wholes[name].dtype in _PAIRS)
    header = header.model_copy(
        update={"pairs": pairs, "digest": "0" * DIGEST_CHARS if with_digest else header.digest}
    )
    listed = _layout(wholes)
    offset = len(_head(listed, header))
    staged = path.with_name(f".{path.stem}.part") / "unfinished"
    shutil.rmtree(staged.parent, ignore_errors=True)  # whatever a kill has left
    try:
        staged.parent.mkdir(FOLDER_MODE)
        with replacing(path, staged), staged.open("r+b") as file:
            hashed, last_end = blake3(), None
            for name, whole in wholes.items():
                start, end = listed[name]["data_offsets"]
                if start != last_end:  # seeking empties the buffer
                    file.seek(offset + start)
                last_end = end
                for data in _hashing(name, whole, hashed if with_digest else None):
                    file.write(data)
            if with_digest:
                header = header.model_copy(update={"digest": hashed.hexdigest()[:DIGEST_CHARS]})
            file.seek(0)
            file.write(_head(listed, header))
            file.flush()
            with safe_open(staged, "np"):  # an older library lacks some types
                sync(staged)
    except SafetensorError as error:
        raise OSError(f"cannot write {path}: {error}") from None
    finally:
        shutil.rmtree(staged.parent, ignore_errors=True)
    sync(path.parent)


def _layout(wholes: Mapping[str, LazyFullTensor]) -> dict[str, dict[str, Any]]:
    """What a file lists of tensors that are sorted by name."""
    by_dtype: dict[torch.dtype, list[str]] = {dtype: [] for dtype in _CODES}
    for name, whole in wholes.items():
        if (dtype := _PAIRS.get(whole.dtype, whole.dtype)) not in by_dtype:
            raise OSError(f"safetensors lacks {dtype}, the type of {name!r}")
        by_dtype[dtype].append(name)
    listed, end = {}, 0
    for dtype, names in by_dtype.items():
        for name in names:
            whole, start = wholes[name], end
            shape, end = [*whole.shape] + [2] * (whole.dtype in _PAIRS), start + whole.nbytes
            if _CODES[dtype] == "F4" and shape:
                shape[-1] *= 2
            listed[name] = {"dtype": _CODES[dtype], "shape": shape, "data_offsets": [start, end]}
    return listed


def _head(listed: Mapping[str, Any], header: WeightsHeader) -> bytes:
    metadata = {"__metadata__": {_KEY: header.model_dump_json(exclude_defaults=True)}}
    text = json.dumps({**metadata, **listed}, ensure_ascii=False, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _LENGTH_BYTES)
    return len(text).to_bytes(_LENGTH_BYTES, "little") + text


def digest_of(tensors: Iterable[tuple[str, Tensor | LazyFullTensor]]) -> str:
    """A short hash of the names and bits of these tensors."""
    hashed = blake3()
    for name, tensor in tensors:
        for _ in _hashing(name, LazyFullTensor.of(tensor), hashed):
            pass
    return hashed.hexdigest()[:DIGEST_CHARS]


def _hashing(name: str, whole: LazyFullTensor, hashed: blake3 | None) -> Iterator[memoryview]:
    """The bytes of each piece."""
    if hashed is not None:
        hashed.update(f"{name} {whole.dtype} {[*whole.shape]}\0".encode())
    for piece in whole.pieces():
        data = bytes_of(piece).numpy().data
        if hashed is not None:
            hashed.update(data)
        yield data


def load(part: ModelPart, file: WeightsFile | None, ranks: Ranks) -> None:
    """On every rank: give `part` the tensors of a `file` that fits it. Only rank 0 has the file, so the others need no
    common disk. Raises MalformedError on all ranks if it could only be read in part."""
    failure = ""
    with in_training_mode(part.module):
        own = part.tensors()
        for name in ranks.broadcast_object(file and file.names):
            if name not in own:
                continue
            try:
                scatter_from_rank0(own[name], None if file is None else file.tensors[name], ranks)
            except MalformedError as error:
                failure = str(error)
    if failure := ranks.broadcast_object(failure):
        raise MalformedError(failure)
