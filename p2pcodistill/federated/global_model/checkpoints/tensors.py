"""Reads and writes the tensors of a checkpoint of the global model, as safetensors files."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import load_file, save
from torch import Tensor

from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.files.atomic import sync, write_whole
from p2pcodistill.core.files.private import private
from p2pcodistill.core.group.host_memory import spare_bytes
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.checkpoints.store import (
    BUFFERS_FILE,
    CheckpointStore,
    FileDigest,
    digest_of_file,
)
from p2pcodistill.federated.global_model.contribution import FlatLayout
from p2pcodistill.federated.global_model.contribution_sum import ModelSum
from p2pcodistill.federated.global_model.owners import VectorShards

_SPARE_COPIES = 2

remote(spare_bytes)


def can_stage(owners: VectorShards) -> bool:
    """On rank 0: whether the owners have the memory for a copy of the model."""
    return min(owners.each(spare_bytes)) >= _SPARE_COPIES * 4 * owners.num_weights


def staged(owners: VectorShards, model: ModelSum) -> ModelSum | None:
    """On rank 0: a copy of `model` in the owners' memory, which another thread may read. None if memory is short."""
    if not can_stage(owners):
        return None
    vector_N = owners.new_vector()
    owners.each(model.fill, owners, vector_N)
    return ModelSum(vector_N, {})


def write_tensors(
    owners: VectorShards, held: FlatLayout, model: ModelSum, buffers: Mapping[str, Tensor], folder: Path
) -> dict[str, FileDigest]:
    """On rank 0: have each rank write the fragments of `model` that it owns into `folder`. Raises OSError."""
    try:
        write_whole(folder / BUFFERS_FILE, save({name: each.clone() for name, each in buffers.items()}))
    except KeyError as error:
        raise OSError(f"safetensors does not write buffers of {error}") from None
    files = {BUFFERS_FILE: _flushed(folder / BUFFERS_FILE)}
    for of_rank in owners.each(_write_fragments, owners, held, model, str(folder)):
        files |= of_rank
    return {name: FileDigest(*file) for name, file in files.items()}


@remote
def _write_fragments(
    owners: VectorShards, held: FlatLayout, model: ModelSum, folder: str
) -> dict[str, tuple[int, str]]:
    """The sum goes to the disk piece by piece. The library's writer would need a whole fragment in memory."""
    files = {}
    for index, place in owners.places.items():
        entries = {}
        for name in held.fragments[index]:
            offsets = [4 * (end - place.start) for end in (held.places[name].start, held.places[name].stop)]
            entries[name] = {"dtype": "F32", "shape": held.shapes[name], "data_offsets": offsets}
        header = json.dumps(entries).encode()
        header += b" " * (-len(header) % 8)
        path = Path(folder, f"weights-{index:04}.safetensors")
        with open(path, "wb", opener=private) as file:
            file.write(len(header).to_bytes(8, "little") + header)
            for weights_P in model.streamed(owners.copy_stream, place):
                file.write(weights_P.numpy().data)
        files[path.name] = _flushed(path)
    return files


def _flushed(path: Path) -> tuple[int, str]:
    sync(path)
    return path.stat().st_size, digest_of_file(path)


def read_tensors(store: CheckpointStore, digest: str) -> dict[str, Tensor]:
    """The tensors of a checkpoint, mapped from its files. Raises ConfigError or OSError."""
    tensors: dict[str, Tensor] = {}
    try:
        for name in store.manifest(digest).files:
            tensors |= load_file(store.path(digest) / name)
    except SafetensorError:
        raise ConfigError(f"the checkpoint {digest} holds no weights: roll back to another one") from None
    return tensors


def require_fit(tensors: Mapping[str, Tensor], state: Snapshot, digest: str) -> None:
    """Raise ConfigError unless the `tensors` of a checkpoint are those of the model with this `state`."""
    # The names of empty tensors hold digests, which may differ with the precision of a base.
    saved, own = (
        {name: tuple(tensor.shape) for name, tensor in each.items() if tensor.numel()}
        for each in (tensors, state.tensors)
    )
    if saved != own:
        name = min(name for name, _ in saved.items() ^ own.items())
        raise ConfigError(
            f"the checkpoint {digest} is of another model: {name[:200]!r} is {saved.get(name, 'missing')} there, and "
            f"{own.get(name, 'missing')} here. Build the same model at all sites"
        )
