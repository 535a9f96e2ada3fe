"""Copies a model's trained weights between its devices and the flat host vectors of their owning ranks.

This is all that the training thread does with the weights of a large model. It never synchronises with a GPU here: copies
go through pinned memory and its `StagingBuffers` on the device, and the next user of that memory has to call `wait`.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.snapshot import Snapshot, own_names
from p2pcodistill.core.checkpoint.staging import CopyStream, StagingBuffers
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.distributed.devices import record_event
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import full_tensor, is_sharded, local_shard_like, to_local
from p2pcodistill.core.distributed.transfers import RankTransfers, split_like
from p2pcodistill.core.models.copying import copy_into, on_host
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.aggregation_weights import root_exponents
from p2pcodistill.federated.global_model.contribution import FlatLayout
from p2pcodistill.federated.global_model.owners import Vector, VectorShards

_SECOND_MOMENT = "exp_avg_sq"
"""Where Adam, AdamW and their relatives keep the moving average of squared gradients."""
_RUNNING = ("running_mean", "running_var", "num_batches_tracked")
_BATCH = 1 << 22
"""About so many numbers go to the other ranks at a time, or through one kernel of a GPU."""


@remote
class FlatWeights:
    """The trained weights of `part`. A vector has those that this rank owns, and sync slots (`turns`) select among them;
    None: all.

    Only a rank's own training thread touches its weights. If the model is sharded, all `ranks` have to call the methods
    that read, in the same order, and a device then holds one whole tensor at a time. Without `owners`, this rank owns
    everything.
    """

    def __init__(
        self,
        part: ModelPart,
        layout: FlatLayout,
        owners: VectorShards | None = None,
        ranks: Ranks | None = None,
    ) -> None:
        self._part = part
        self._layout = layout
        self._ranks = ranks or Ranks()
        self._owners = owners = owners or VectorShards(layout.fragment_sizes)
        self.held = layout.held_by(owners)
        """The layout of this rank's vectors."""
        self._transfers = RankTransfers(part, layout.shapes, self._ranks) if owners.is_spread else None
        self._own: dict[str, Tensor] = {}
        self._checked: Snapshot | None = None
        self._checked_identities: list[int] = []
        self._copy_stream = CopyStream(owners.copy_stream.gpu)
        self._copied: dict[torch.cuda.Stream, torch.cuda.Event] = {}

    def new_vector(self, size: int, dtype: torch.dtype = torch.float32) -> Tensor:
        """Unfilled memory on the host, which is pinned if the weights are on a GPU."""
        if self._gpus():
            return torch.empty(size, dtype=dtype, device="cpu", pin_memory=True)
        return vectors.empty(size, dtype)

    def wait(self) -> None:
        """Return when all copies are done. From any thread."""
        for event in [*self._copied.values()]:
            event.synchronize()

    def paired[T](self, value: T) -> T:
        """On all ranks: register each rank's `value` as the counterpart of the others', for later calls of rank 0 (see
        `RankRpc.pair`)."""
        self._owners.pair(value)
        self.barrier()
        return value

    def barrier(self) -> None:
        """On all ranks, whenever a vector passes from their training threads to the calls of rank 0, or back."""
        if self._owners.is_spread:
            self._ranks.barrier()

    def _fragments(self, turns: Collection[int] | None) -> list[int]:
        return [index for index, turn in enumerate(self._owners.turn_of) if turns is None or turn in turns]

    def _names(self, turns: Collection[int] | None) -> list[str]:
        return [name for index in self._fragments(turns) for name in self._layout.fragments[index]]

    # --- out ---------------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def read(self, vector_N: Tensor | None, turns: Collection[int] | None = None) -> dict[str, Tensor]:
        """Copy the weights into `vector_N`, if there is one. Returns copies of the buffers that travel."""
        state = self._state()
        with self._copying():
            buffers = {
                name: (buffer := full_tensor(state.tensors[name])).to(
                    "cpu", copy=True, non_blocking=buffer.is_cuda, memory_format=torch.contiguous_format
                )
                for name in sorted(state.buffers)
            }
            if vector_N is None:
                return buffers
            own = self._own_fragments(vector_N, turns)
            if stand_ins := self._stand_ins(own):
                own = dict(zip(own, stand_ins.to_write(), strict=True))
            into = {name: each for index, part in own.items() for name, each in self._split_up(index, part)}
            for name, values in self._at_owners(state.tensors, turns, into):
                target = into[name]
                if (values.device, values.data_ptr()) != (target.device, target.data_ptr()):
                    target.copy_(
                        values, non_blocking=values.is_cuda and (target.is_cuda or target.is_pinned())
                    )
            if stand_ins:
                self._copied[self._copy_stream.stream] = stand_ins.download()
        return buffers

    def _own_fragments(self, vector_N: Tensor, turns: Collection[int] | None) -> dict[int, Tensor]:
        places = self._owners.places
        return {index: vector_N[places[index]] for index in self._fragments(turns) if index in places}

    def _stand_ins(self, fragments: Mapping[int, Tensor]) -> StagingBuffers | None:
        """Staging buffers for these `fragments`; None unless all their weights are on one GPU, and the fragments are
        pinned."""
        names = (name for index in fragments for name in self._layout.fragments[index])
        if {self._layout.devices[name] for name in names} != {self._copy_stream.gpu}:
            return None
        is_pinned = all(each.is_pinned() for each in fragments.values())
        return StagingBuffers(self._copy_stream, [*fragments.values()]) if is_pinned else None

    def _split_up(self, index: int, fragment_F: Tensor) -> Iterator[tuple[str, Tensor]]:
        return split_like(
            fragment_F, {name: self._layout.shapes[name] for name in self._layout.fragments[index]}
        )

    @torch.no_grad()
    def read_minus(self, vector_N: Tensor, turns: Collection[int] | None = None) -> None:
        """Set `vector_N` to `weights - vector_N`. This waits for the weights' devices."""
        self.wait()
        into = self.held.split(vector_N)
        for name, values in self._at_owners(self._state().tensors, turns):
            torch.sub(values.to("cpu", torch.float32), into[name], out=into[name])

    def scatter_own_values(
        self, vector_N: Tensor, turns: Collection[int] | None = None, *, minus: bool = False
    ) -> None:
        """On rank 0 alone: like `read`, or `read_minus`, but scatters rank 0's copy of the unsharded weights into
        `vector_N` at the owning ranks. This needs no other rank's device, on which the script may have queued a
        collective."""
        tensors = self._part.read().tensors
        for name in self._names(turns):
            if not is_sharded(tensors[name]):
                start = self._layout.places[name].start
                self._owners.scatter_into(vector_N, tensors[name].detach().reshape(-1), start, minus=minus)

    def whole_less(self, vector_N: Vector) -> Iterator[Tensor]:
        """On rank 0 alone, if the model is not sharded: yield `weights - vector_N`, tensor by tensor. The vector is read
        from the owning ranks."""
        tensors = self._part.read().tensors
        for name, place in self._layout.places.items():
            if place.stop > place.start:
                weights_T = tensors[name].detach().to("cpu", torch.float32).reshape(-1)
                yield weights_T - self._owners.read(vector_N, place)

    def _at_owners(
        self,
        tensors: Mapping[str, Tensor],
        turns: Collection[int] | None,
        goals: Mapping[str, Tensor] = MappingProxyType({}),
    ) -> Iterator[tuple[str, Tensor]]:
        """Those of the `tensors` of some `turns` that this rank owns, each as a whole. They may be in their `goals`."""
        for index in self._fragments(turns):
            for name in (name for name in self._layout.fragments[index] if name in tensors):
                tensor, owner = tensors[name], self._owners.rank_of[index]
                if self._part.is_sharded or index in self._owners.places:
                    tensor = _dequantized(tensor)
                values = (
                    full_tensor(tensor)
                    if self._transfers is None
                    else self._transfers.gather(name, tensor, owner, goals.get(name))
                )
                if values is not None and index in self._owners.places:
                    yield name, values

    @torch.no_grad()
    def read_exponents(
        self,
        optimizer: torch.optim.Optimizer | Optimizers,
        exponents_N: Tensor,
        turns: Collection[int] | None = None,
    ) -> None:
        """Fill `exponents_N` with the `root_exponents` of the optimizer's mean squared gradients, or 0 where it keeps none.
        They are taken on the device, so one byte of each crosses the bus."""
        moments, into = self._second_moments(optimizer), self.held.split(exponents_N)
        for name in (into.keys() - moments.keys()).intersection(self._names(turns)):
            into[name].zero_()
        with self._copying():
            for name, moment in self._at_owners({name: each[0] for name, each in moments.items()}, turns):
                values, correction = moment.reshape(-1), moments[name][1]
                size = vectors.PIECE if values.is_cpu else _BATCH
                pieces = torch.split(values, size), torch.split(into[name].view(-1), size)
                for values_P, into_P in zip(*pieces, strict=True):
                    into_P.copy_(root_exponents(values_P, correction), non_blocking=values.is_cuda)

    def _second_moments(
        self, optimizer: torch.optim.Optimizer | Optimizers
    ) -> dict[str, tuple[Tensor, float | Tensor]]:
        """In the order of the layout, each with what it has to be divided by."""
        own_name = own_names(self._part.module)
        names = {parameter: own_name(name) for name, parameter in self._part.module.named_parameters()}
        moments, states = {}, optimizer.state
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                state = states.get(parameter, {})
                found = state.get(_SECOND_MOMENT)
                if parameter in names and isinstance(found, Tensor) and found.shape == parameter.shape:
                    # The average begins at 0, and sites may have made different numbers of steps.
                    decay, step = group.get("betas", (0, 0))[1], state.get("step", group.get("step", 1))
                    # Fused Adam counts on the device, and asking for the number would wait for that.
                    is_on_device = isinstance(step, Tensor) and not step.is_cpu
                    step = step.clamp(min=1) if is_on_device else max(1.0, float(step))
                    moments[names[parameter]] = found, 1 - float(decay) ** step
        return {name: moments[name] for name in self._layout.shapes if name in moments}

    # --- in ----------------------------------------------------------------------------------------------------------

    def from_owners(self, vector_N: Tensor) -> Iterator[tuple[str, Tensor]]:
        """On every rank: the tensors in the vectors of all owners. No other rank holds more than a few at a time."""
        return self._spread(self._own_fragments(vector_N, None), None, as_shards=False)

    def _spread(
        self, own: Mapping[int, Tensor], turns: Collection[int] | None, *, as_shards: bool
    ) -> Iterator[tuple[str, Tensor]]:
        """The same for the `own` fragments of some `turns`. With `as_shards`, a rank may only get its part of each."""
        if self._ranks.world_size == 1:
            yield from itertools.chain.from_iterable(itertools.starmap(self._split_up, own.items()))
            return
        for index, shapes, place in self._batches(turns):
            owner, size = self._owners.rank_of[index], place.stop - place.start
            batch = own[index][place] if index in own else None
            if self._transfers is not None and as_shards and self._part.is_sharded:
                yield from self._transfers.scatter(batch, shapes, owner)
                continue
            if self._transfers is not None:
                batch = self._transfers.broadcast(batch, size, owner)
            else:
                self._ranks.broadcast(batch := self.new_vector(size) if batch is None else batch)
            yield from split_like(batch, shapes)

    def _batches(
        self, turns: Collection[int] | None
    ) -> Iterator[tuple[int, dict[str, tuple[int, ...]], slice]]:
        """What goes to the other ranks at a time: its fragment, the shapes of its tensors, and its place in the fragment."""
        places = self._layout.places
        for index in self._fragments(turns):
            fragment = self._layout.fragments[index]
            for _, group in itertools.groupby(fragment, lambda name: places[name].start // _BATCH):
                names, first = [*group], places[fragment[0]].start
                place = slice(places[names[0]].start - first, places[names[-1]].stop - first)
                if place.stop > place.start:
                    yield index, {name: self._layout.shapes[name] for name in names}, place

    @torch.no_grad()
    def write(self, tensors: Iterable[tuple[str, Tensor]]) -> None:
        """Replace those weights and buffers that are among the whole `tensors`."""
        self._own = {}
        for target, values in self._paired(tensors):
            target.copy_(values, non_blocking=target.is_cuda and values.is_pinned())

    def write_with_buffers(
        self, tensors: Iterable[tuple[str, Tensor]], buffers: Mapping[str, Tensor]
    ) -> None:
        """On every rank: also write the `buffers` of rank 0, which replace those that the other ranks pass."""
        for tensor in buffers.values():
            if tensor.numel():
                self._ranks.broadcast(tensor.reshape(-1).view(torch.uint8))
        self.write(itertools.chain(tensors, buffers.items()))

    @contextlib.contextmanager
    def kept(self) -> Iterator[None]:
        """After this context, the rank has the weights and buffers that it had before. This waits for their devices."""
        own = on_host(self._part.state())
        try:
            yield
        finally:
            copy_into(self._part.state(), own)

    @torch.no_grad()
    def subtract(self, vector_N: Tensor, turns: Collection[int] | None = None) -> None:
        """On every rank: take these `turns` of the owners' vectors from the weights."""
        own = self._own_fragments(vector_N, turns)
        stays_on_gpu = self._ranks.world_size == 1 or (
            self._transfers is not None and self._transfers.device == self._copy_stream.gpu
        )
        if stand_ins := stays_on_gpu and self._stand_ins(own):
            own = dict(zip(own, stand_ins.upload(), strict=True))
        try:
            for target, values in self._paired(self._spread(own, turns, as_shards=True)):
                staged = values.pin_memory() if target.is_cuda and values.is_cpu else values
                target.sub_(staged.to(target.device, non_blocking=target.is_cuda))
        finally:
            if stand_ins:
                stand_ins.release()

    @torch.no_grad()
    def write_running_statistics(self, buffers: Mapping[str, Tensor]) -> None:
        """On this rank alone: replace those of batch normalisation and its relatives by their values in `buffers`."""
        for name, own in self._part.state().items():
            if name in buffers and name.rpartition(".")[2] in _RUNNING and type(own) is Tensor:
                own.copy_(buffers[name])

    def _paired(self, tensors: Iterable[tuple[str, Tensor]]) -> Iterator[tuple[Tensor, Tensor]]:
        """This rank's part of each of the model's tensors, and the same part of its namesake among `tensors`."""
        is_sharded = self._part.is_sharded
        own = self._part.tensors() if is_sharded else self._tensors()
        with self._copying():
            for name, values in tensors:
                if name not in own:  # marks are no tensors of the model
                    continue
                if not is_sharded:
                    yield own[name], values
                else:
                    is_whole = values.shape == own[name].shape
                    yield to_local(own[name]), local_shard_like(values, own[name]) if is_whole else values

    # --- devices -----------------------------------------------------------------------------------------------------

    def _tensors(self) -> dict[str, Tensor]:
        """The model's own. They are kept, because searching the modules takes longer than adding to adapters."""
        if not self._own:
            self._own = self._part.state(keep_vars=True)
        return self._own

    def _state(self) -> Snapshot:
        """Like `ModelPart.read`. Its checks of a sharded model take longer than reading a turn, so they are only repeated
        if the model has other tensors."""
        if not self._part.is_sharded:
            return self._part.read()
        own = self._part.tensors()
        if (identities := [*map(id, own.values())]) != self._checked_identities or self._checked is None:
            self._checked, self._checked_identities = self._part.read(), identities
        tensors = {name: own.get(name, mark) for name, mark in self._checked.tensors.items()}
        self._checked = replace(self._checked, tensors=tensors)
        return self._checked

    def _gpus(self) -> set[torch.device]:
        return {tensor.device for tensor in self._tensors().values() if tensor.is_cuda}

    @contextlib.contextmanager
    def _copying(self) -> Iterator[None]:
        """Copies on training's streams, for which `wait` then waits."""
        gpus = self._gpus()
        if self._part.is_sharded and not gpus and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            gpus.add(torch.device("cuda", torch.cuda.current_device()))  # offloaded parts are gathered there
        yield
        for stream in map(torch.cuda.current_stream, gpus):
            self._copied[stream] = record_event(stream)


def _dequantized(moment: Any) -> Any:
    """An optimizer's state as plain numbers, sharded as it is. The optimizers of torchao keep theirs in 4 or 8 bits."""
    own = to_local(moment)
    if type(own) in (Tensor, torch.nn.Parameter):
        return moment
    if not is_sharded(moment):
        return own.dequantize()
    layout = {"shape": moment.shape, "stride": moment.stride()}
    return type(moment).from_local(own.dequantize(), moment.device_mesh, moment.placements, **layout)
