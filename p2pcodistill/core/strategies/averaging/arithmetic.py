"""The tensor arithmetic of an averaging step:

    weights += share * (teacher - origin)

`share` is the mixing coefficient, `teacher` a neighbour's checkpoint, and `origin` the site's own weights of about the
same time.

Each formula is a pure function of blocks, in at least float32: a 16-bit difference would lose small changes. The teacher
and the origin stream through the student's device piece by piece, so no copy of the model is needed there. Under DDP,
only each tensor's owning rank computes (`owners`). In shape suffixes, B counts blocks and E their elements.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import numpy as np
import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase

from p2pcodistill.core.checkpoint.blocks import flat, num_blocks
from p2pcodistill.core.checkpoint.slabs import host_copies
from p2pcodistill.core.checkpoint.snapshot import Snapshot, copy_state
from p2pcodistill.core.checkpoint.staging import MAX_STAND_IN_BYTES, Arithmetic, CopyStream, run_in_line
from p2pcodistill.core.distributed.profiling import phase
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.copying import buffers_of
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.averaging.owners import TensorOwners, buckets

type Tensors = Mapping[str, Tensor]

_BUCKET_NUMBERS = 1 << 22
"""The maximum number of elements in a bucket, for operations that need whole tensors. It limits their temporary
memory."""


def _compute_dtype(tensor: Tensor) -> torch.dtype:
    return torch.promote_types(tensor.dtype, torch.float32)


def _origin(position: float, own_BE: Tensor, *ends_BE: Tensor) -> tuple[Tensor]:
    """Interpolate linearly between two snapshots (`ends`) at `position`. If only one is given, return its weights."""
    first_BE, *others_BE = (each.to(_compute_dtype(own_BE)) for each in ends_BE)
    return (first_BE.lerp(others_BE[0], position) if others_BE else first_BE,)


def _difference(position: float, own_BE: Tensor, theirs_BE: Tensor, *ends_BE: Tensor) -> tuple[Tensor]:
    """Return the teacher's weights minus the origin. If no `ends` are given, `theirs` already holds that difference."""
    theirs_BE = theirs_BE.to(_compute_dtype(own_BE))
    return (theirs_BE - _origin(position, own_BE, *ends_BE)[0] if ends_BE else theirs_BE,)


def _averaged(share: float, position: float, own_BE: Tensor, *others_BE: Tensor) -> tuple[Tensor]:
    return (own_BE.add(*_difference(position, own_BE, *others_BE), alpha=share),)


def _mean(own_BE: Tensor, first_BE: Tensor, *others_BE: Tensor) -> tuple[Tensor]:
    if not others_BE:
        return (first_BE,)
    return (sum(others_BE, first_BE.to(_compute_dtype(own_BE))).div_(1 + len(others_BE)),)


def _norms(own_BE: Tensor, theirs_BE: Tensor) -> tuple[Tensor, ...]:
    """Return two L2 norms for each block: that of `theirs - own`, and that of `own`."""
    both = theirs_BE.to(own_BE.dtype) - own_BE, own_BE
    return tuple(torch.linalg.vector_norm(each, dim=1, dtype=_compute_dtype(each)).float() for each in both)


def _groups(
    inputs: Sequence[Tensors], names: Iterable[str]
) -> Iterator[tuple[list[str], list[list[Tensor]]]]:
    """Group the `names` by dtype, device and contiguity, so that each group can be processed together. Yields a group's
    names and its flattened tensors from each of the `inputs`. Flattening copies non-contiguous tensors, such as
    `channels_last` ones, so those are yielded in small buckets."""
    names = [name for name in names if inputs[0][name].numel()]
    columns = [[each[name] for name in names] for each in inputs]
    kinds = [[(each.dtype, each.device, each.is_contiguous()) for each in column] for column in columns]
    groups: dict[tuple[tuple[object, object, bool], ...], dict[str, Tensor]] = defaultdict(dict)
    for name, kind in zip(names, zip(*kinds, strict=True), strict=True):
        groups[kind][name] = inputs[0][name]
    for kind, group in groups.items():
        is_flat = all(is_contiguous for _, _, is_contiguous in kind)
        flatten = flat if is_flat else lambda tensor: flat(tensor.contiguous())
        for bucket in [[*group]] if is_flat else buckets(group, _BUCKET_NUMBERS):
            yield bucket, [[flatten(each[name]) for name in bucket] for each in inputs]


def _compute(compute: Arithmetic, inputs: Sequence[Tensors], names: Iterable[str], into: Tensors) -> None:
    """Apply `compute` to the named tensors of the `inputs`, and write the results to `into`. That must either be
    `inputs[0]` or hold contiguous tensors."""
    for group, flats in _groups(inputs, names):
        results = flats[0] if into is inputs[0] else [flat(into[name]) for name in group]
        run_in_line(compute, flats, [results])
        for name, result in zip(group, results, strict=True):
            if not into[name].is_contiguous():
                into[name].copy_(result.view(into[name].shape))


@dataclass(frozen=True, slots=True)
class ReferenceWeights:
    """The origin of an averaging step: the student's weights, interpolated at a `position` from 0 to 1 between two
    snapshots. A snapshot of None stands for the current weights."""

    earlier: Tensors | None = None
    later: Tensors | None = None
    position: float = 0.0

    def ends(self, state: Tensors) -> list[Tensors]:
        """Return the snapshots to interpolate between, or only the earlier one at position 0. Tensors that a snapshot
        lacks are taken from the current `state`."""
        snapshots = (self.earlier, self.later) if self.position else (self.earlier,)
        return [{**state, **(each or {})} for each in snapshots]


@dataclass(frozen=True, slots=True)
class AveragingUpdate:
    """One averaging step: each tensor in `theirs` moves by `share` of its difference from the `origin`. Without an
    origin, `theirs` holds these differences. The `buffers`, such as codebooks, could leave their valid range in that way,
    so they are interpolated from their present values.

    A rank only needs the origins and differences of the tensors that it owns (`owners`). All ranks make the same calls.
    """

    theirs: Tensors
    origin: ReferenceWeights | None
    share: float
    buffers: Container[str] = ()
    owners: TensorOwners = field(default_factory=TensorOwners)

    def _parts(self, state: Tensors) -> Iterator[tuple[list[str], float, list[Tensors]]]:
        """Yield this rank's buffers, and then its parameters. Each item has their names, and the interpolation position
        and the snapshots of their origin."""
        own, origin = self.owners.own(self.theirs), self.origin
        yield [name for name in own if name in self.buffers], 0.0, [state]
        weights = [name for name in own if name not in self.buffers]
        yield (weights, 0.0, []) if origin is None else (weights, origin.position, origin.ends(state))

    def add_to(self, state: Tensors) -> None:
        """Apply the averaging step to the tensors of `state`, in place."""
        with phase("p2pcodistill.move"):
            for names, position, ends in self._parts(state):
                _compute(partial(_averaged, self.share, position), [state, self.theirs, *ends], names, state)
            self.owners.broadcast(state, self.theirs)

    def assign_origin(self, state: Tensors) -> None:
        """Overwrite the tensors of `state` with the values of the origin."""
        with phase("p2pcodistill.move"):
            for names, position, ends in self._parts(state):
                _compute(partial(_origin, position), [state, *ends], names if ends else (), state)
            self.owners.broadcast(state, self.theirs)

    def amounts(self, state: Tensors) -> Iterator[Tensors]:
        """Yield the deltas that `add_to` would add, one bucket of tensors at a time. Exhaust the iterator before changing
        `state`."""
        parts = [({*names}, position, ends) for names, position, ends in self._parts(state)]
        for bucket in buckets({name: state[name] for name in self.theirs}, _BUCKET_NUMBERS):
            amounts = {
                name: state[name].new_empty(state[name].shape, dtype=_compute_dtype(state[name]))
                for name in bucket
            }
            for names, position, ends in parts:
                own = [name for name in bucket if name in names]
                _compute(partial(_difference, position), [state, self.theirs, *ends], own, amounts)
            self.owners.broadcast(amounts, bucket)
            torch._foreach_mul_([*amounts.values()], self.share)
            yield amounts

    def on_host(self, state: Tensors, copy_stream: CopyStream) -> AveragingUpdate:
        """Return an equivalent update with its own tensors in host memory, which stays valid after the teacher's
        checkpoint and the student's snapshots have been replaced. Tensors that other ranks own are on the meta device."""
        (buffers, _, _), (weights, position, ends) = self._parts(state)
        kept = copy_stream.empty(
            {name: (state[name].shape, _compute_dtype(state[name])) for name in (*buffers, *weights)}
        )
        _compute(_mean, [state, self.theirs], buffers, kept)
        _compute(partial(_difference, position), [state, self.theirs, *ends], weights, kept)
        others = {name: torch.empty_like(each, device="meta") for name, each in self.theirs.items()}
        return replace(self, theirs=others | kept, origin=None)


def copy_of(
    state: Tensors, names: Iterable[str], copy_stream: CopyStream, made: Sequence[Snapshot] = ()
) -> Snapshot:
    """Copy the named tensors to the host, reusing the copies in the snapshots that are already `made`. The copies are
    never modified. Transfers from a GPU are asynchronous, and overlap with training."""
    own, known = {name: state[name] for name in names}, {name for each in made for name in each.tensors}
    on_host = host_copies({name: each for name, each in own.items() if each.is_cpu and name not in known})
    made = [*made, Snapshot(0, on_host, {})]
    copy = copy_state(
        Snapshot(0, own, {}), made=made, copy_stream=copy_stream, max_stand_in_bytes=MAX_STAND_IN_BYTES
    )
    return replace(copy, gpu=copy_stream.gpu)


class WeightBackup:
    """The only backup of the student's tensors, for undoing a change. It is in the host memory of their `owners`."""

    def __init__(self, owners: TensorOwners, copy_stream: CopyStream) -> None:
        self._owners, self._copy_stream = owners, copy_stream
        self._copy = Snapshot(0, {}, {})
        self.names: Collection[str] = ()
        """The names of the tensors in the backup, over all ranks."""

    def take(self, state: Tensors, names: Iterable[str], made: Sequence[Snapshot] = ()) -> None:
        """Back up the named tensors of `state`. The previous backup is freed first. See `copy_of` for `made`."""
        with phase("p2pcodistill.backup"):
            self.names, self._copy = [*names], Snapshot(0, {}, {})
            self._copy = copy_of(state, self._owners.own(self.names), self._copy_stream, made)

    def tensors(self) -> Tensors:
        """Wait until the copy to the host is complete, and return this rank's part of the backup."""
        self._copy.wait()
        return self._copy.tensors

    def restore(self, state: Tensors) -> None:
        """Copy the backup into `state`. All ranks have to call this."""
        assign_average(state, [self._copy.for_training()], self.names, self._owners)


def assign_average(
    state: Tensors, sources: Sequence[Tensors], names: Collection[str], owners: TensorOwners
) -> None:
    """Overwrite the named tensors of `state` with their mean over the `sources`. Each tensor is computed by its owner and
    then broadcast, so all ranks have to call this."""
    with phase("p2pcodistill.mean"):
        _compute(_mean, [state, *sources], owners.own(names), state)
        owners.broadcast(state, names)


def distance_and_size(
    own: Tensors, theirs: Tensors, names: Collection[str], ranks: Ranks
) -> tuple[float, float]:
    """Return the root mean square (RMS) of `theirs - own` and the RMS of `own`, over the named tensors. All ranks have to
    call this, and they may name different tensors."""
    with phase("p2pcodistill.distance"):
        sizes, start = [own[name].numel() for name in names], 0
        device = next((own[name].device for name in names if not own[name].is_cpu), "cpu")
        norms_2B = torch.empty(2, sum(map(num_blocks, sizes)), dtype=torch.float32, device=device)
        for _, flats in _groups([own, theirs], names):
            run_in_line(_norms, flats, norms_2B[:, start:].unbind())
            start += sum(num_blocks(each.numel()) for each in flats[0])
        squares = np.square(norms_2B.numpy(force=True), dtype=float).sum(1)
        ranks.all_reduce(sums := torch.from_numpy(np.append(squares, sum(sizes))))
    of_distance, of_size, count = sums.tolist()
    return math.sqrt(of_distance / max(1, count)), math.sqrt(of_size / max(1, count))


def floats_of(part: ModelPart) -> dict[str, Tensor]:
    """Return the floating-point tensors of `part`, which can be averaged, without copying them. For a sharded tensor,
    this returns the local shard."""
    return {
        name: to_local(tensor) for name, tensor in part.read().tensors.items() if tensor.is_floating_point()
    }


def running_statistics(part: ModelPart) -> frozenset[str]:
    """Return the names of the buffers of batch norm and instance norm layers."""
    return buffers_of(part.module, _NormBase)
