"""Which of a model's tensors have changed since `join`. Checksums tell that without a copy of any."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.codec.scan import checksum_tensor
from p2pcodistill.core.checkpoint.snapshot import own_tensors
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.teachers.copying import in_training_mode
from p2pcodistill.core.teachers.sharding import has_shards, reshard
from p2pcodistill.federated.results.weights import digest_of, whole_on_host

_PRIME = 2**47 - 115
"""Checksums below it can be added over the ranks."""


def is_plain(tensor: Tensor) -> bool:
    """Whether its numbers lie in memory as they are. Those of a packed, sparse or offloaded tensor do not."""
    local = to_local(tensor)
    if nn.parameter.is_lazy(local) or type(local).__torch_dispatch__ is not Tensor.__torch_dispatch__:
        return False
    return local.layout == torch.strided and not (local.is_meta or local.is_quantized)


def checksum_of(tensor: Tensor) -> int:
    """Of this rank's part of a plain tensor; 0 for another one."""
    if not (is_plain(tensor) and to_local(tensor).numel()):
        return 0
    flat = to_local(tensor).data.as_subclass(Tensor).resolve_conj().contiguous().view(-1)
    if isinstance(tensor, nn.Parameter):
        return checksum_tensor(flat) % _PRIME
    # That sum stays on the device, but misses some moves of equal numbers, as in a mask.
    return int(digest_of([("", whole_on_host(flat))]), 16) % _PRIME


class Changes:
    """Watches the tensors of `model` that need no gradient now. The others always count as changed.

    If the model is sharded, all `ranks` make the same calls."""

    def __init__(self, model: nn.Module, ranks: Ranks) -> None:
        self._ranks = ranks if has_shards(model) else Ranks()
        self.start = self._checksums(model, lambda _, tensor: not tensor.requires_grad)
        """Training checkpoints keep this, since a resumed script may load its weights before it joins."""

    def unchanged(self, model: nn.Module) -> set[str]:
        """The names of the tensors that are as at the start, in the model or a copy of it."""
        now = self._checksums(model, lambda name, _: name in self.start)
        return {name for name in now if now[name] == self.start[name]}

    def _checksums(self, model: nn.Module, is_watched: Callable[[str, Tensor], bool]) -> dict[str, int]:
        reshard(model)
        with in_training_mode(model):
            tensors = {name: each for name, each in own_tensors(model) if is_watched(name, each)}
            sums = torch.tensor([0, *map(checksum_of, tensors.values())], device="cpu")
        self._ranks.all_reduce(sums)
        return dict(zip(tensors, sums[1:].tolist(), strict=True))
