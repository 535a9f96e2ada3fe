"""A model's weights as a safetensors file, whose header says what they are, and what others have to know about them."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any

import torch
from blake3 import blake3
from pydantic import Field
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from p2pcodistill.core.checkpoint.base_tag import BaseTag
from p2pcodistill.core.checkpoint.snapshot import Schema, dtype_name
from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import cut_like, full_tensor, to_local
from p2pcodistill.core.files.atomic import sync
from p2pcodistill.core.teachers.copying import in_training_mode
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.errors import ConfigError, MalformedError
from p2pcodistill.federated.results.events import DIGEST_CHARS

_KEY = "p2pcodistill"
"""The only key of the metadata: safetensors writes several in a random order, and the file would differ between sites."""


class Header(StrictModel, extra="ignore"):
    """What a file says of its tensors."""

    digest: Annotated[str, Field(pattern=f"^[0-9a-f]{{1,{DIGEST_CHARS}}}$")]
    kind: str = ""
    """`kept`, `alone` or `consensus`. Files of 0.8.0 lack this, the `run` and the `steps`."""
    run: str = ""
    steps: dict[str, int] = Field(default_factory=dict)
    """The updates of each site whose weights it holds."""
    unchanged: dict[str, tuple[float, ...]] = Field(default_factory=dict)
    """Of a kept model: the tensors that it leaves out, each with a few of its numbers if these can be read."""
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
    """As `Start.describe` gives it."""
    marks: tuple[str, ...] = ()
    """The names of the empty tensors that the schema has beside the model's own."""
    aliases: dict[str, str] = Field(default_factory=dict)
    base_tag: Annotated[str, Field(pattern="^([0-9a-f]{2})*$")] = ""


class WeightsFile:
    """The file at `path`, which is read one tensor at a time. Raises MalformedError, as does `tensor`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            with self._open() as file:
                self.header = header = Header.model_validate_json((file.metadata() or {})[_KEY])
                self.names: list[str] = file.keys()
                mapped = ((name, self._read(file, name)) for name in self.names)
                specs = [(name, dtype_name(each.dtype), tuple(each.shape)) for name, each in mapped]
        except (SafetensorError, OSError, KeyError, ValueError, RuntimeError):
            raise MalformedError(f"{path} is damaged, or holds no kept weights") from None
        specs += [(name, "uint8", (0,)) for name in header.marks if name.startswith(f"{_KEY}.")]
        self.schema = Schema.of(specs, header.aliases, BaseTag.from_bytes(bytes.fromhex(header.base_tag)))

    def _open(self) -> Any:
        return safe_open(self.path, "pt")

    def _read(self, file: Any, name: str) -> Tensor:
        tensor: Tensor = file.get_tensor(name)
        return torch.view_as_complex(tensor) if name in self.header.pairs else tensor

    def tensor(self, name: str) -> Tensor:
        """The file is opened anew, since what has been read of an open one stays in memory."""
        try:
            with self._open() as file:
                return self._read(file, name)
        except (SafetensorError, OSError) as error:
            raise MalformedError(f"cannot read {self.path}: {error}") from None


def save(tensors: Mapping[str, Tensor], header: Header, path: Path) -> None:
    """Replace `path`, all or nothing. Raises OSError."""
    pairs = {
        name: torch.view_as_real(each)
        for name, each in tensors.items()
        if each.is_complex() and each.dtype != torch.complex64
    }
    header = header.model_copy(update={"pairs": tuple(pairs)})
    # In a folder, so that the next call removes whatever a kill has left of the library's temporary files.
    staged = path.with_name(f".{path.stem}.part") / "unfinished"
    shutil.rmtree(staged.parent, ignore_errors=True)
    try:
        staged.parent.mkdir()
        save_file({**tensors, **pairs}, staged, {_KEY: header.model_dump_json(exclude_defaults=True)})
        sync(staged)
        staged.replace(path)
    except (SafetensorError, KeyError) as error:  # the latter for a type that it lacks
        raise OSError(f"cannot write {path}: {error}") from None
    finally:
        shutil.rmtree(staged.parent, ignore_errors=True)
    sync(path.parent)


def whole_tensors(part: ModelPart) -> Iterator[tuple[str, Tensor]]:
    """On every rank: a copy on the host of each tensor in turn, sorted by name. Tied ones come once."""
    with in_training_mode(part.module):
        tensors = {name: each for name, each in part.tensors().items() if isinstance(each, Tensor)}
        with contextlib.suppress(ConfigError):  # a model that cannot travel can still be tested
            tensors = {name: each for name, each in part.read().tensors.items() if name in tensors}
        for name in sorted(tensors):
            yield name, whole_on_host(tensors[name])


def whole_on_host(tensor: Tensor) -> Tensor:
    """A plain copy. If the tensor is sharded, all ranks have to call this."""
    whole = full_tensor(tensor.detach()).to_dense()
    return whole.to("cpu", copy=True, memory_format=torch.contiguous_format).as_subclass(Tensor)


def is_finite(tensor: Tensor) -> bool:
    """Whether all numbers are. Floats of one byte have no such test of their own."""
    return bool((tensor.float() if tensor.itemsize == 1 else tensor).isfinite().all())


def digest_of(tensors: Iterable[tuple[str, Tensor]]) -> str:
    """A short hash of the names and bits of these tensors, which are on the host."""
    hashed = blake3()
    for name, tensor in tensors:
        hashed.update(f"{name} {tensor.dtype} {[*tensor.shape]}\0".encode())
        if tensor.numel():
            hashed.update(_bytes_of(tensor).numpy().data)
    return hashed.hexdigest()[:DIGEST_CHARS]


def _bytes_of(tensor: Tensor) -> Tensor:
    return tensor.reshape(-1).view(torch.uint8)


@torch.no_grad()
def load(part: ModelPart, file: WeightsFile | None, ranks: Ranks) -> None:
    """On every rank: give `part` the tensors of a `file` that fits it. Only rank 0 has the file, so the others need no
    common disk. Raises MalformedError on all ranks if it could only be read in part."""
    failure = ""
    with in_training_mode(part.module):
        own = part.tensors()
        for name in ranks.broadcast_object(file and file.names):
            if name not in own or not own[name].numel():
                continue
            whole = torch.empty(own[name].shape, dtype=own[name].dtype, device="cpu")
            try:
                if file is not None:
                    whole.copy_(file.tensor(name))
            except MalformedError as error:
                failure = str(error)
            ranks.broadcast(_bytes_of(whole))
            to_local(own[name]).copy_(cut_like(whole, own[name]))
    if failure := ranks.broadcast_object(failure):
        raise MalformedError(failure)
