"""A model's weights as a safetensors file, whose header says what the others have to know about them."""

from __future__ import annotations

import contextlib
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
from p2pcodistill.federated.cross_site.events import DIGEST_CHARS

_KEY = "p2pcodistill"
"""The only key of the metadata: safetensors writes several in a random order, and the file would differ between sites."""


class Header(StrictModel, extra="ignore"):
    """What a file says of its tensors."""

    digest: Annotated[str, Field(pattern=f"^[0-9a-f]{{1,{DIGEST_CHARS}}}$")]
    is_global: bool = False
    members: tuple[str, ...] = ()
    """Of the consensus: whose weights it holds."""
    averaged: tuple[str, ...] = ()
    """The tensors that the site has trained; none if its weights are not for the consensus."""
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
                mapped = ((name, file.get_tensor(name)) for name in self.names)
                specs = [(name, dtype_name(each.dtype), tuple(each.shape)) for name, each in mapped]
        except (SafetensorError, OSError, KeyError, ValueError, RuntimeError):
            raise MalformedError(f"{path} is damaged, or holds no kept weights") from None
        specs += [(name, "uint8", (0,)) for name in header.marks if name.startswith(f"{_KEY}.")]
        self.schema = Schema.of(specs, header.aliases, BaseTag.from_bytes(bytes.fromhex(header.base_tag)))

    def _open(self) -> Any:
        return safe_open(self.path, "pt")

    def tensor(self, name: str) -> Tensor:
        """The file is opened anew, since what has been read of an open one stays in memory."""
        try:
            with self._open() as file:
                tensor: Tensor = file.get_tensor(name)
        except (SafetensorError, OSError) as error:
            raise MalformedError(f"cannot read {self.path}: {error}") from None
        return tensor


def save(tensors: Mapping[str, Tensor], header: Header, path: Path) -> None:
    """Replace `path`, all or nothing. Raises OSError."""
    staged = path.with_suffix(".tmp")
    try:
        save_file(dict(tensors), staged, {_KEY: header.model_dump_json(exclude_defaults=True)})
        sync(staged)
        staged.replace(path)
    except SafetensorError as error:
        raise OSError(f"cannot write {path}: {error}") from None
    finally:
        staged.unlink(missing_ok=True)
    sync(path.parent)


def whole_tensors(part: ModelPart) -> Iterator[tuple[str, Tensor]]:
    """On every rank: a copy on the host of each tensor in turn, sorted by name. Tied ones come once."""
    with in_training_mode(part.module):
        tensors = {name: each for name, each in part.tensors().items() if isinstance(each, Tensor)}
        with contextlib.suppress(ConfigError):  # a model that cannot travel can still be tested
            tensors = {name: each for name, each in part.read().tensors.items() if name in tensors}
        for name in sorted(tensors):
            yield (
                name,
                full_tensor(tensors[name].detach())
                .to_dense()
                .to("cpu", copy=True, memory_format=torch.contiguous_format),
            )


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
