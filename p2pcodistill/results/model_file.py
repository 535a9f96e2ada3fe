"""What goes into a file of the site's model: all that has changed since `join`, and the persistent buffers.

Of the rest, such as the base of adapters, the header has `fingerprints`, by which `loading` notices a model that was built
otherwise.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import own_tensors
from p2pcodistill.core.distributed.full_tensors import LazyFullTensor, gather_to_rank0
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.copying import in_training_mode
from p2pcodistill.core.models.garbage import without_collections
from p2pcodistill.core.models.local import SMALL_BUFFER_BYTES
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.errors import NonFiniteError
from p2pcodistill.results import weights
from p2pcodistill.results.changes import Changes, checksum_of, is_plain, is_writable, transient_buffers
from p2pcodistill.results.fingerprints import are_same, fingerprint_of

SAVING_ERRORS = (OSError, RuntimeError, MemoryError, NonFiniteError)
_BASE_BYTES = 1 << 25
"""Unchanged buffers count as a base if together they have more than this, and more than the rest of the file."""


class UnwritableError(OSError):
    """See `ModelNotSaved.is_unwritable`."""


class Contents(NamedTuple):
    """Those of one file. The `header` has no digest yet."""

    tensors: Mapping[str, LazyFullTensor]
    header: weights.WeightsHeader

    @property
    def num_bytes(self) -> int:
        """Of the tensors."""
        return sum(each.nbytes for each in self.tensors.values())

    def digest(self) -> str:
        """That which the file will have."""
        return weights.digest_of(self.tensors.items())

    def save(self, path: Path) -> None:
        """Replace `path`, all or nothing. Raises OSError and NonFiniteError."""
        weights.save(self.tensors, self.header, path, with_digest=True)


class ModelReader:
    """Reads `model`, or a copy of it, for a file. Unless it `watches_buffers`, non-persistent ones count as unchanged."""

    def __init__(self, model: nn.Module, ranks: Ranks, changes: Changes, *, watches_buffers: bool) -> None:
        self._ranks, self._changes, self._watches_buffers = ranks, changes, watches_buffers
        buffers = transient_buffers(model) if watches_buffers and not ranks.rank else {}
        self._transient = {
            name: (each.dtype, checksum_of(each), fingerprint_of(each)) for name, each in buffers.items()
        }

    @contextlib.contextmanager
    def read(
        self, model: nn.Module, header: weights.WeightsHeader, folder: Path
    ) -> Iterator[Contents | None]:
        """On rank 0, for a file in `folder`. The other ranks have to call this if the model is sharded, and get None.
        Raises UnwritableError."""
        with in_training_mode(model), without_collections():
            tensors = dict(own_tensors(model))
            left_out, first_names = _to_leave_out(tensors, self._changes.unchanged(model)), dict[int, str]()
            firsts = {name: first_names.setdefault(id(each), name) for name, each in tensors.items()}
            held = {firsts[name] for name in tensors.keys() - left_out}
            left_out = {name for name in left_out if firsts[name] not in held}  # it may have been tied since
            if odd := [name for name in held if not is_plain(tensors[name])]:
                raise UnwritableError(f"{min(odd)!r} is no plain tensor")
            plain = {name: tensors[name] for name in first_names.values() if is_plain(tensors[name])}
            with gather_to_rank0(self._ranks if has_shards(model) else Ranks(), plain) as wholes:
                if wholes is None:
                    yield None
                    return
                if not os.access(folder, os.W_OK | os.X_OK):  # a job may run under another account
                    raise UnwritableError("rank 0 does not see the node's run folder, or may not write to it")
                described = {firsts[name] for name in left_out}
                prints = {name: fingerprint_of(tensors[name], wholes.get(name)) for name in sorted(described)}
                transient = transient_buffers(model)
                buffers = [
                    name
                    for name, each in transient.items()
                    if is_plain(each) and self._has_changed(name, each)
                ]
                found = {
                    "buffers": tuple(buffers),
                    "aliases": {
                        name: to for name, to in firsts.items() if name != to and name not in left_out
                    },
                    "left_out": {name: prints[firsts[name]] for name in sorted(left_out)},
                    "transient": {
                        name: fingerprint_of(each) for name, each in transient.items() if name not in buffers
                    },
                }
                stored = {name: _checked(name, tensors[name], wholes[name]) for name in sorted(held)}
                stored |= {name: LazyFullTensor.of(transient[name]) for name in buffers}
                yield Contents(dict(sorted(stored.items())), header.model_copy(update=found))

    def _has_changed(self, name: str, buffer: Tensor) -> bool:
        """Whether this non-persistent `buffer` has changed since `join`, other than by a cast."""
        if name not in self._transient:
            return self._watches_buffers
        dtype, checksum, told = self._transient[name]
        if buffer.dtype == dtype:
            return checksum_of(buffer) != checksum
        return told is not None and (now := fingerprint_of(buffer)) is not None and not are_same(told, now)


def _to_leave_out(tensors: Mapping[str, Tensor], unchanged: Collection[str]) -> set[str]:
    """The `unchanged` weights, what could not be loaded, and large buffers that amount to a base."""
    left_out = {
        name
        for name in unchanged
        if isinstance(tensors[name], nn.Parameter) or not is_writable(tensors[name])
    }
    sizes = {
        name: each.numel() * each.itemsize
        for name, each in tensors.items()
        if name not in left_out and is_plain(each)
    }
    large = {name for name in sizes if name in unchanged and sizes[name] >= SMALL_BUFFER_BYTES}
    num_bytes = sum(sizes[name] for name in large)
    return left_out | large if num_bytes > max(_BASE_BYTES, sum(sizes.values()) - num_bytes) else left_out


def _checked(name: str, tensor: Tensor, whole: LazyFullTensor) -> LazyFullTensor:
    """A buffer may be infinite by design, as a mask is."""
    is_learnt = isinstance(tensor, nn.Parameter) or name.endswith(("running_mean", "running_var"))
    return whole.finite(name) if is_learnt else whole
