"""Which of a model's tensors have changed since `join`. Checksums tell that without a copy of any."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.codec.measure import checksum_tensor
from p2pcodistill.core.checkpoint.snapshot import own_names, own_tensors
from p2pcodistill.core.distributed.full_tensors import LazyFullTensor, bytes_of, gather_to_rank0
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import is_sharded, to_local
from p2pcodistill.core.models.copying import in_training_mode
from p2pcodistill.core.models.sharding import has_shards, reshard
from p2pcodistill.results.weights import digest_of

_PRIME = 2**47 - 115
"""Training checkpoints hold checksums below it."""


def is_plain(tensor: Tensor) -> bool:
    """Whether its numbers lie in memory as they are. Those of a packed, sparse or offloaded tensor do not."""
    local = to_local(tensor)
    if nn.parameter.is_lazy(local) or type(local).__torch_dispatch__ is not Tensor.__torch_dispatch__:
        return False
    return local.layout == torch.strided and not (local.is_meta or local.is_quantized or local.is_nested)


def is_writable(tensor: Tensor) -> bool:
    """Whether it is plain, and each of its numbers has a place of its own. Those of an expanded view do not."""
    if not is_plain(tensor):
        return False
    local = to_local(tensor)
    return all(stride or size <= 1 for size, stride in zip(local.shape, local.stride(), strict=True))


def transient_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Those that are not persistent, and not sharded."""
    own_name = own_names(model)
    return {
        own_name(f"{path}.{name}".lstrip(".")): buffer
        for path, part in model.named_modules()
        for name, buffer in part._buffers.items()
        if buffer is not None and name in part._non_persistent_buffers_set and not is_sharded(buffer)
    }


def checksum_of(tensor: Tensor) -> int:
    """Of this rank's part of a plain tensor; 0 for another one."""
    return _checksum(tensor, LazyFullTensor.of(to_local(tensor))) if is_plain(tensor) else 0


def _checksum(tensor: Tensor, whole: LazyFullTensor) -> int:
    if not whole.numel():
        return 0
    if isinstance(tensor, nn.Parameter):
        size = whole.dtype.itemsize
        sums = (checksum_tensor(bytes_of(whole.read(*span)), span[0] * size) for span in whole.spans())
        return sum(sums) % 2**64 % _PRIME
    # That sum stays on the device, but misses some moves of equal numbers, as in a mask.
    return int(digest_of([("", replace(whole, shape=(whole.numel(),)))]), 16) % _PRIME


class Changes:
    """Watches the tensors of `model` that need no gradient now. The others always count as changed.

    If the model is sharded, all `ranks` make the same calls. Checksums are those of whole tensors, however they are cut."""

    def __init__(self, model: nn.Module, ranks: Ranks) -> None:
        self._ranks = ranks if has_shards(model) else Ranks()
        self.start = self._checksums(model, lambda _, tensor: not tensor.requires_grad)
        """Training checkpoints keep this, since a resumed script may load its weights before it joins."""

    def unchanged(self, model: nn.Module) -> set[str]:
        """The names of the tensors that are as at the start, in the model or a copy of it."""
        now = self._checksums(model, lambda name, _: name in self.start)
        same = {name for name in now if now[name] == self.start[name]}
        if self._ranks.group is None:
            return same
        with in_training_mode(model):  # checkpoints of 0.9.0 have the sums over the ranks' parts
            others = {name: each for name, each in own_tensors(model) if name in now and name not in same}
            sums = torch.tensor([0, *map(checksum_of, others.values())], device="cpu")
        self._ranks.all_reduce(sums)
        return same | {
            name for name, old in zip(others, sums[1:].tolist(), strict=True) if old == self.start[name]
        }

    def _checksums(self, model: nn.Module, is_watched: Callable[[str, Tensor], bool]) -> dict[str, int]:
        reshard(model)
        with in_training_mode(model):
            tensors = {name: each for name, each in own_tensors(model) if is_watched(name, each)}
            sums = dict.fromkeys(tensors, 0)
            with gather_to_rank0(
                self._ranks, {name: each for name, each in tensors.items() if is_plain(each)}
            ) as wholes:
                sums |= {name: _checksum(tensors[name], whole) for name, whole in (wholes or {}).items()}
        return dict(self._ranks.broadcast_object(sums))
