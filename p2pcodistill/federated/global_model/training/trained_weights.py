"""Preserves the weights after a member's last update, so that these are contributed to the global model even if the
script replaces them before `finish`, as with a moving average or its best epoch.

A small model is copied after every step. A larger one is copied to the host after the last step that the script has
announced, and before `load_state_dict` overwrites it. Optimizer steps after the last `step` renew the copy of a small
model at once, and that of a larger one before such a load.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.stacks import copy_each
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.group.host_memory import spare_bytes
from p2pcodistill.core.models.copying import on_host
from p2pcodistill.core.models.part import ModelPart

MAX_SMALL_BYTES = 16 << 20
"""Copying so much takes about a millisecond on a CPU."""
_HOST_SHARE = 0.25
"""Of the host's spare memory, for the copies of all ranks."""


class TrainedWeights:
    """A copy of this rank's exchanged weights and buffers (`part`). The `num_ranks` ranks share the host's memory. A rank
    only keeps a copy if exchanges read its weights (`is_read`)."""

    def __init__(self, part: ModelPart, num_ranks: int, *, is_read: bool) -> None:
        self._part, self._num_ranks, self._is_read = part, num_ranks, is_read
        self._own: dict[str, Tensor] = {}
        self._copies: dict[str, Tensor] = {}
        self._is_small = self._is_trained = self._is_last = self._is_outdated = False
        self.is_kept = False
        """Whether there is a copy of the trained weights."""

    def _find(self) -> None:
        """Look up the model's tensors again, because the script may have replaced them."""
        self._own = {name: each for name, each in self._part.tensors().items() if _is_plain(each)}
        self._is_small = sum(each.numel() * each.itemsize for each in self._own.values()) <= MAX_SMALL_BYTES

    def after_step(self, *, is_last: bool) -> None:
        """On every rank, after an update: copy the weights if the model is small, or if the step `is_last`."""
        if is_last or not self._is_trained:
            self._find()
        self._is_trained, self._is_last = True, is_last
        self.renew()

    def note_update(self) -> None:
        """The copy may lack an update, so it has to be renewed before a load."""
        self._is_outdated = self._is_trained

    def after_optimizer(self, is_repeated: bool) -> None:
        """On every rank, after an optimizer's step, which `is_repeated` if it is not the first update since `step`. In an
        ordinary loop, `after_step` follows, so no copy is made here."""
        self.note_update()
        if self._is_small and (is_repeated or self._is_last):
            self.renew()

    def renew(self) -> None:
        """Refresh or discard the copy, because an update or an outer step has changed the weights."""
        self.is_kept, self._is_outdated = self._is_trained and self._is_small, False
        if not (self.is_kept and self._is_read):
            self._copies = {}
            if self._is_last:
                self.keep()
            return
        own = self._shards()
        if own.keys() == self._copies.keys() and all(
            map(_are_alike, own.values(), self._copies.values(), strict=True)
        ):
            copy_each([*self._copies.values()], [*own.values()])
        else:
            self._copies = {name: each.clone() for name, each in own.items()}

    def keep(self) -> None:
        """Copy the trained weights to the host if they fit, because the script may be about to overwrite them. This needs
        no other rank, and waits for a GPU."""
        if self._is_outdated:
            self.renew()
        if self._is_trained and not self.is_kept:
            own = self._shards() if self._is_read else {}
            if self._num_ranks * sum(each.nbytes for each in own.values()) <= _HOST_SHARE * spare_bytes():
                self._copies, self.is_kept = on_host(own), True

    @contextlib.contextmanager
    def in_model(self) -> Iterator[None]:
        """Within this context, the model has the kept weights. If it is sharded, all ranks have to enter it."""
        self._find()
        self._swap()
        try:
            yield
        finally:
            self._swap()

    def release(self) -> None:
        """The weights are no longer those of an update, or have been contributed."""
        self._own, self._copies, self._is_trained, self.is_kept = {}, {}, False, False

    def _shards(self) -> dict[str, Tensor]:
        return {name: to_local(each).detach() for name, each in self._own.items()}

    def _swap(self) -> None:
        own = self._shards()
        for name, copy in self._copies.items():
            if name in own and own[name].shape == copy.shape:
                self._copies[name] = own[name].to(copy.device, copy=True)
                own[name].copy_(copy)


def _is_plain(tensor: object) -> bool:
    own = to_local(tensor).detach() if isinstance(tensor, Tensor) else None
    return type(own) is Tensor and own.layout == torch.strided and not (own.is_meta or own.is_inference())


def _are_alike(first: Tensor, second: Tensor) -> bool:
    return (first.shape, first.dtype, first.device) == (second.shape, second.dtype, second.device)
