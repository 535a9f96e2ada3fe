"""The tensor arithmetic of an averaging step:

    weights += share * (teacher - origin)

`share` is the mixing coefficient, `teacher` a neighbour's checkpoint, and `origin` the site's own weights of about the
same time.

Each formula is a pure function of blocks, in at least float32: a 16-bit difference would lose small changes. The teacher
and the origin stream through the student's device piece by piece, so no copy of the model is needed there. Under DDP,
only each tensor's owning rank computes (`owners`). In shape suffixes, B counts blocks and E their elements.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import torch
from torch import Tensor
from torch.nn.modules.batchnorm import _NormBase

from p2pcodistill.core.checkpoint.blocks import flat, num_blocks
from p2pcodistill.core.checkpoint.slabs import host_copies
from p2pcodistill.core.checkpoint.snapshot import Snapshot, copy_state
from p2pcodistill.core.checkpoint.staging import MAX_STAND_IN_BYTES, Arithmetic, CopyStream, run_in_line
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.copying import buffers_of
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.averaging.owners import TensorOwners, buckets

type Tensors = Mapping[str, Tensor]

_BUCKET_NUMBERS = 1 << 22
"""So many are held at a time where whole tensors are needed."""


def _wide(tensor: Tensor) -> torch.dtype:
    return torch.promote_types(tensor.dtype, torch.float32)


def _origin(position: float, own_BE: Tensor, *ends_BE: Tensor) -> tuple[Tensor]:
    """The weights at this `position` between two ends, or those of the only one."""
    first_BE, *others_BE = (each.to(_wide(own_BE)) for each in ends_BE)
    return (first_BE.lerp(others_BE[0], position) if others_BE else first_BE,)


def _difference(position: float, own_BE: Tensor, theirs_BE: Tensor, *ends_BE: Tensor) -> tuple[Tensor]:
    """Without the ends of an origin, `theirs` is the difference already."""
    theirs_BE = theirs_BE.to(_wide(own_BE))
    return (theirs_BE - _origin(position, own_BE, *ends_BE)[0] if ends_BE else theirs_BE,)


def _moved(share: float, position: float, own_BE: Tensor, *others_BE: Tensor) -> tuple[Tensor]:
    return (own_BE.add(*_difference(position, own_BE, *others_BE), alpha=share),)


def _mean(own_BE: Tensor, first_BE: Tensor, *others_BE: Tensor) -> tuple[Tensor]:
    if not others_BE:
        return (first_BE,)
    return (sum(others_BE, first_BE.to(_wide(own_BE))).div_(1 + len(others_BE)),)


def _norms(own_BE: Tensor, theirs_BE: Tensor) -> tuple[Tensor, ...]:
    """Of each block: that of the difference, and the own."""
    both = theirs_BE.to(own_BE.dtype) - own_BE, own_BE
    return tuple(torch.linalg.vector_norm(each, dim=1, dtype=_wide(each)).float() for each in both)


def _groups(
    inputs: Sequence[Tensors], names: Iterable[str]
) -> Iterator[tuple[list[str], list[list[Tensor]]]]:
    """Names whose tensors can share pieces, and these tensors of all `inputs`, flat. Those whose numbers are in another
    order in memory, as with `channels_last`, are copied for that, and so come a few at a time."""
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
    """Write what becomes of these tensors of the `inputs` `into` the first of them, or into contiguous ones."""
    for group, flats in _groups(inputs, names):
        results = flats[0] if into is inputs[0] else [flat(into[name]) for name in group]
        run_in_line(compute, flats, [results])
        for name, result in zip(group, results, strict=True):
            if not into[name].is_contiguous():
                into[name].copy_(result.view(into[name].shape))


@dataclass(frozen=True, slots=True)
class ReferenceWeights:
    """The student's weights, interpolated at a `position` from 0 to 1 between two snapshots. None stands for its present
    weights."""

    earlier: Tensors | None = None
    later: Tensors | None = None
    position: float = 0.0

    def ends(self, state: Tensors) -> list[Tensors]:
        """The one or two that count. What they lack is as in the present `state`."""
        snapshots = (self.earlier, self.later) if self.position else (self.earlier,)
        return [{**state, **(each or {})} for each in snapshots]


@dataclass(frozen=True, slots=True)
class AveragingUpdate:
    """One averaging step: each tensor in `theirs` moves by `share` of its difference from the `origin`. Without an
    origin, `theirs` holds these differences. The `buffers`, such as codebooks, could leave their valid range in that way,
    so they are interpolated from their present values.

    A rank only needs the origins and differences of the tensors that the `owners` give it. All ranks make the same calls.
    """

    theirs: Tensors
    origin: ReferenceWeights | None
    share: float
    buffers: Container[str] = ()
    owners: TensorOwners = field(default_factory=TensorOwners)

    def _parts(self, state: Tensors) -> Iterator[tuple[list[str], float, list[Tensors]]]:
        """This rank's buffers, and its weights: their names, and the position and ends of their origin."""
        own, origin = self.owners.own(self.theirs), self.origin
        yield [name for name in own if name in self.buffers], 0.0, [state]
        weights = [name for name in own if name not in self.buffers]
        yield (weights, 0.0, []) if origin is None else (weights, origin.position, origin.ends(state))

    def add_to(self, state: Tensors) -> None:
        """Move the tensors of `state`."""
        with torch.profiler.record_function("p2pcodistill.move"):
            for names, position, ends in self._parts(state):
                _compute(partial(_moved, self.share, position), [state, self.theirs, *ends], names, state)
            self.owners.broadcast(state, self.theirs)

    def assign_origin(self, state: Tensors) -> None:
        """Give the tensors of `state` the values of the origin."""
        with torch.profiler.record_function("p2pcodistill.move"):
            for names, position, ends in self._parts(state):
                _compute(partial(_origin, position), [state, *ends], names if ends else (), state)
            self.owners.broadcast(state, self.theirs)

    def amounts(self, state: Tensors) -> Iterator[Tensors]:
        """What `add_to` would add to each tensor, a few tensors at a time. Read them all before `state` moves."""
        parts = [({*names}, position, ends) for names, position, ends in self._parts(state)]
        for bucket in buckets({name: state[name] for name in self.theirs}, _BUCKET_NUMBERS):
            amounts = {
                name: state[name].new_empty(state[name].shape, dtype=_wide(state[name])) for name in bucket
            }
            for names, position, ends in parts:
                own = [name for name in bucket if name in names]
                _compute(partial(_difference, position), [state, self.theirs, *ends], own, amounts)
            self.owners.broadcast(amounts, bucket)
            torch._foreach_mul_([*amounts.values()], self.share)
            yield amounts

    def on_host(self, state: Tensors, copy_stream: CopyStream) -> AveragingUpdate:
        """The same move, which outlasts the teacher's checkpoint and the student's snapshots. Tensors that other ranks own
        are on the meta device."""
        (buffers, _, _), (weights, position, ends) = self._parts(state)
        kept = copy_stream.empty(
            {name: (state[name].shape, _wide(state[name])) for name in (*buffers, *weights)}
        )
        _compute(_mean, [state, self.theirs], buffers, kept)
        _compute(partial(_difference, position), [state, self.theirs, *ends], weights, kept)
        others = {name: torch.empty_like(each, device="meta") for name, each in self.theirs.items()}
        return replace(self, theirs=others | kept, origin=None)


def copy_of(
    state: Tensors, names: Iterable[str], copy_stream: CopyStream, made: Sequence[Snapshot] = ()
) -> Snapshot:
    """Copies of these tensors on the host, unless they have been `made`. They never change. From a GPU, they come beside
    training."""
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
        """What the ranks have kept together."""

    def take(self, state: Tensors, names: Iterable[str], made: Sequence[Snapshot] = ()) -> None:
        """Keep these tensors of `state` in place of the last ones, whose memory is freed first. See `copy_of`."""
        with torch.profiler.record_function("p2pcodistill.backup"):
            self.names, self._copy = [*names], Snapshot(0, {}, {})
            self._copy = copy_of(state, self._owners.own(self.names), self._copy_stream, made)

    def tensors(self) -> Tensors:
        """Those that this rank has kept, once they have arrived."""
        self._copy.wait()
        return self._copy.tensors

    def restore(self, state: Tensors) -> None:
        """On every rank: write them back."""
        assign_average(state, [self._copy.for_training()], self.names, self._owners)


def assign_average(
    state: Tensors, sources: Sequence[Tensors], names: Collection[str], owners: TensorOwners
) -> None:
    """On every rank: give these tensors of `state` their mean in the `sources`, which only their `owners` read."""
    with torch.profiler.record_function("p2pcodistill.mean"):
        _compute(_mean, [state, *sources], owners.own(names), state)
        owners.broadcast(state, names)


def distance_and_size(
    own: Tensors, theirs: Tensors, names: Collection[str], ranks: Ranks
) -> tuple[float, float]:
    """On every rank: the root mean squares of the difference between these tensors, and of the `own` ones. Ranks may
    name different tensors."""
    with torch.profiler.record_function("p2pcodistill.distance"):
        sizes, start = [own[name].numel() for name in names], 0
        device = next((own[name].device for name in names if not own[name].is_cpu), "cpu")
        norms_2B = torch.empty(2, sum(map(num_blocks, sizes)), dtype=torch.float32, device=device)
        for _, flats in _groups([own, theirs], names):
            run_in_line(_norms, flats, norms_2B[:, start:].unbind())
            start += sum(num_blocks(each.numel()) for each in flats[0])
        count = torch.tensor([sum(sizes)], dtype=torch.float64, device="cpu")
        sums = torch.cat([norms_2B.cpu().double().square().sum(1), count])
        ranks.all_reduce(sums)
        distance, size = (sums[:2] / sums[2].clamp_min(1)).sqrt().tolist()
    return distance, size


def floats_of(part: ModelPart) -> dict[str, Tensor]:
    """The tensors of `part` that can be averaged: its own, as they are now. Of sharded ones, this rank's parts."""
    return {
        name: to_local(tensor) for name, tensor in part.read().tensors.items() if tensor.is_floating_point()
    }


def running_statistics(part: ModelPart) -> frozenset[str]:
    """The names of what batch norm, and others like it, have measured."""
    return buffers_of(part.module, _NormBase)
