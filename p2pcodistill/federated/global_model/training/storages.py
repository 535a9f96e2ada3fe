"""Reuses the same tensor storages for the vectors of every training checkpoint.

For an asynchronous save, `torch.distributed.checkpoint` copies each storage into shared, pinned memory. It only reuses that
memory for the same storage object, and pinning is slow.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.owners import Vector, VectorShards
from p2pcodistill.federated.global_model.vectors import StoredVector


def cut(vector_N: Tensor, places: Iterable[slice]) -> list[Tensor]:
    """Each piece gets a storage of its own over the same memory: of a view, `torch.save` would write the whole vector."""
    return [torch.from_numpy(vector_N[place].numpy()) for place in places]


class ReusedStorages:
    """The storages of a rank that owns fragments. Tensors and disk-backed vectors are returned as they are. Any other
    vector is copied, into the previous call's copy if nothing references that any more. The copies of a large model are
    on disk."""

    def __init__(self, owners: VectorShards) -> None:
        self._owners = owners
        self._copies: dict[tuple[torch.dtype, int], Tensor | StoredVector] = {}
        self._pieces: dict[int | StoredVector, list[Tensor]] = {}

    def pieces_of(self, saved: Sequence[Vector]) -> list[list[Tensor]]:
        """For each vector, a tensor for each of this rank's fragments. Raises OSError."""
        self._pieces = {key: pieces for key, pieces in self._pieces.items() if all(map(_is_free, pieces))}
        self._copies = {key: copy for key, copy in self._copies.items() if _identity(copy) in self._pieces}
        num_copies: collections.Counter[torch.dtype] = collections.Counter()
        held = [
            each if isinstance(each, Tensor | StoredVector) else self._copy(each, num_copies)
            for each in saved
        ]
        self._pieces = {_identity(each): self._cut(each) for each in (*held, *self._copies.values())}
        return [[piece.detach() for piece in self._pieces[_identity(each)]] for each in held]

    def release(self) -> None:
        """Free the memory that saving has read from the disk. All pieces stay valid."""
        for each in self._pieces:
            if isinstance(each, StoredVector):
                each.release()

    def _copy(self, vector_N: Vector, num_copies: collections.Counter[torch.dtype]) -> Tensor | StoredVector:
        owners = self._owners
        parts = map(vector_N.__getitem__, vectors.pieces(owners.size))
        first_P = next(parts)
        values = itertools.chain([first_P], parts)
        num_copies[first_P.dtype] += 1
        key = first_P.dtype, num_copies[first_P.dtype]
        copy = self._copies.get(key)
        if isinstance(copy, StoredVector):
            copy.write(values)
        elif copy is not None:
            torch.cat([*values], out=copy)
        elif vectors.is_large(owners.num_weights):
            self._copies[key] = owners.joined(values)
        else:
            self._copies[key] = torch.cat([*values])
        return self._copies[key]

    def _cut(self, vector_N: Tensor | StoredVector) -> list[Tensor]:
        if (pieces := self._pieces.get(_identity(vector_N))) is not None:
            return pieces
        whole_N = vector_N.view(-1) if isinstance(vector_N, Tensor) else vector_N.shared()
        return cut(whole_N, self._owners.places.values())


def _is_free(piece: Tensor) -> bool:
    """Whether no other tensor has the storage of `piece`. One that was sent to another process has moved to shared memory,
    and no longer follows its vector."""
    storage = piece.untyped_storage()
    num_holders = torch._C._storage_Use_Count(storage._cdata)  # `piece` and `storage` are two of them
    return num_holders <= 2 and not storage.is_shared()


def _identity(vector_N: Tensor | StoredVector) -> int | StoredVector:
    """No other tensor can get the address of one whose pieces are kept."""
    return vector_N.data_ptr() if isinstance(vector_N, Tensor) else vector_N
