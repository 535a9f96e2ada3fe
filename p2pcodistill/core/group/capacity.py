"""Estimates the size of a run's largest compressed checkpoint, and the disk space and memory that it needs. `join` and
`--check` test these in advance, so that the run does not fail hours in."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Collection, Mapping

import torch

from p2pcodistill.core.checkpoint.codec.threads import choose_num_threads
from p2pcodistill.core.checkpoint.fragments import MAX_FRAGMENTS, max_unfragmented_bytes, owners_of
from p2pcodistill.core.checkpoint.manifest import MAX_FRAME_BYTES
from p2pcodistill.core.checkpoint.slabs import SlabLayout, pinned_size, specs_of
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.checkpoint.store import quota
from p2pcodistill.core.config.site import CoreSpec
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.devices import gpu_of
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.group.host_memory import (
    require_memory,
    teacher_bytes,
    why_memory_may_run_out,
)
from p2pcodistill.core.models import device_memory
from p2pcodistill.core.models.half_precision import should_use_half_precision
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.series.teachers import TeacherLayout
from p2pcodistill.core.strategies.averaging.owners import TensorOwners
from p2pcodistill.errors import ConfigError

_OVERHEAD = 1.01
_GIB = 1 << 30
_HEAP_FACTOR = 1.1
"""For temporary tensors, and the holes that they leave in the heap."""
_RANK_BYTES, _THREAD_BYTES = 10e6, 55e6
"""What a rank grows by with any model, and the buffers of a thread that encodes and of one that decodes."""
_MOVE_BYTES = 4
_FRAME_BYTES = 2
"""For each weight of the largest frame, while that is on its way."""
_ARRIVAL_BYTES = 2
"""For each weight of a checkpoint that is held for averaging."""
_CODES_SHARE = 0.25
"""Codes of 4 bits, against their reference."""


class Capacity:
    """The resources that a site with this `spec` needs to exchange a model with this `state`. This class is for
    distillation and averaging; another training mode overrides what differs."""

    def __init__(self, state: Snapshot, spec: CoreSpec) -> None:
        self._state = state
        self._spec = spec
        self.num_given_models = 0
        """The teachers that are on the device from the start, even at a site that averages: all, if the script has
        strategies of its own, and otherwise those with another architecture."""
        self._others = {name for table in spec.teachers for name in table}
        self._sizes = {
            name: each.numel() for name, each in state.tensors.items() if name not in state.buffers
        }

    def largest_frame_bytes(self) -> int:
        """A bound on the model's keyframes. A site may have to send one at any exchange."""
        return math.ceil(self._keyframe_bytes() * _OVERHEAD)

    def require_frames_fit(self) -> None:
        """Raise ConfigError if sites with these settings could come to refuse each other's frames."""
        if not (self._spec.num_students or self._others):
            return
        if (num_fragments := self._num_fragments()) > MAX_FRAGMENTS:
            raise ConfigError(
                f"this model has {num_fragments} fragments, and at most {MAX_FRAGMENTS} can travel: "
                "train adapters or fewer layers"
            )
        num_bytes = self.largest_frame_bytes()
        if num_bytes <= min(self._spec.max_frame_bytes, MAX_FRAME_BYTES):
            return
        advice = (
            f"set max_frame_bytes = {math.ceil(num_bytes / _GIB) * _GIB} in the files of all sites and relays"
        )
        if num_bytes > MAX_FRAME_BYTES:
            advice = f"no frame may exceed {MAX_FRAME_BYTES // _GIB} GiB, so train adapters or fewer layers"
        raise ConfigError(
            f"frames of this model can grow to {num_bytes:,} bytes later in the run, and max_frame_bytes is "
            f"{self._spec.max_frame_bytes:,}: {advice}"
        )

    def require_memory(self, part: ModelPart, ranks: Ranks, *, validates: bool = True) -> None:
        """On all ranks: raise the same ConfigError if the exchange of `part` cannot fit on any host or device. Warn if its
        `peak_host_bytes` are not free on any host."""
        local_ranks, weights = _local_ranks(ranks), [each for each in part.module.parameters() if each.is_cpu]
        trained = [each for each in weights if each.requires_grad]
        least_bytes = self._host_bytes(part, ranks, local_ranks)
        least_bytes += len(local_ranks) * sum(to_local(each).nbytes for each in (*weights, *trained))
        refusal = ""
        try:
            require_memory(least_bytes, sum(self._sizes.values()))
            self._require_device_memory(part)
        except ConfigError as error:
            refusal = str(error)
        if refusal := _first_of(ranks, refusal):
            raise ConfigError(refusal)
        num_bytes = self.peak_host_bytes(part, ranks, validates=validates)
        num_bytes += len(local_ranks) * sum(to_local(each).nbytes for each in trained if each.grad is None)
        if (shortage := _first_of(ranks, why_memory_may_run_out(num_bytes))) and not ranks.rank:
            warn(shortage, topic="host memory")

    def peak_host_bytes(self, part: ModelPart, ranks: Ranks, *, validates: bool = True) -> float:
        """On all ranks: an estimate of the most that the site takes on this host, beyond the weights and their gradients.
        Unless the script `validates`, the gate tries each mean. The benchmark `rehearsal` checks it."""
        local_ranks = _local_ranks(ranks)
        num_bytes = self._host_bytes(part, ranks, local_ranks)
        num_bytes += self._passing_bytes(part, ranks, local_ranks, validates=validates)
        if gpu_of(part.module) is not None:
            num_bytes += self._pinned_bytes(part, ranks, local_ranks, validates=validates)
        return _HEAP_FACTOR * num_bytes + _RANK_BYTES * len(local_ranks)

    def require_store_room(self, unlike: Mapping[str, Snapshot]) -> None:
        """Raise ConfigError if the node's store cannot hold the other sites' chains. Some have `unlike` models."""
        teachers = self._others
        own = TeacherLayout(self._state.schema)
        layouts = [TeacherLayout(unlike[name].schema) if name in unlike else own for name in teachers]
        num_fp16_bytes = 2 * sum(sum(layout.sizes) for layout in layouts if layout.is_cut)
        room_bytes = quota.cap_bytes(self._spec.max_frame_bytes, len(teachers))
        if own.is_cut and self._spec.num_students:
            room_bytes = max(room_bytes, quota.beside_own_series_bytes(2 * sum(own.sizes), 1 + len(teachers)))
        if (why := quota.why_too_small(room_bytes, num_fp16_bytes, len(teachers))) is not None:
            raise ConfigError(f"this site's store is too small for its teachers: {why}")

    def _num_fragments(self) -> int:
        return len(TeacherLayout(self._state.schema).sizes)

    def _keyframe_bytes(self) -> float:
        state = self._state
        # Weights that are averaged travel in float32 wherever fp16 would round their changes away.
        most_bytes = (
            4 if self._spec.frames.keyframe == "fp32" or self._spec.codistillation.averaging_share else 2
        )
        sizes_bytes = {
            name: each.nbytes if name in state.buffers else each.numel() * min(each.itemsize, most_bytes)
            for name, each in state.tensors.items()
        }
        layout = TeacherLayout(state.schema)
        num_bytes = max(sum(sizes_bytes[name] for name in names) for names in layout.fragments)
        return (
            num_bytes
            if layout.is_cut
            else max(num_bytes, min(sum(sizes_bytes.values()), max_unfragmented_bytes()))
        )

    def _host_bytes(self, part: ModelPart, ranks: Ranks, local_ranks: range) -> float:
        """On all ranks: the least that the exchange takes on the machine of the `local_ranks`."""
        tensors = self._state.tensors
        layout = TeacherLayout(self._state.schema)
        num_weights = sum(self._sizes.values())
        num_spared = sum(tensors[name].numel() - to_local(tensors[name]).numel() for name in part.cuts())
        num_bytes = (
            _num_owned(layout, ranks, local_ranks) if layout.is_cut else num_weights
        ) * teacher_bytes(
            num_others=len(self._others),
            num_ranks=len(local_ranks),
            has_rank_zero=0 in local_ranks,
            encodes_on_host=self._spec.frames.device != "model",
            shard_share=1 - num_spared / max(1, num_weights),
            is_cut=layout.is_cut,
            itemsize=self._itemsize,
        )
        kept = self._kept_weights(part, ranks, local_ranks)
        return num_bytes + self._itemsize * sum(size for size, is_published in kept if not is_published)

    def _passing_bytes(self, part: ModelPart, ranks: Ranks, local_ranks: range, *, validates: bool) -> float:
        """On all ranks: what usually comes on top of that. Averaging has a second snapshot and a backup, and may hold
        the neighbours' checkpoints."""
        if not self._others:
            return 0.0
        config, layout = self._spec.codistillation, TeacherLayout(self._state.schema)
        move_bytes = 0 if validates and config.averaging_share == "auto" else _MOVE_BYTES
        num_kept = sum(size for size, _ in self._kept_weights(part, ranks, local_ranks))
        num_bytes: float = num_kept * (2 * self._itemsize + move_bytes)
        if self._holds_neighbours:
            num_local = sum(to_local(self._state.tensors[name]).numel() for name in self._sizes)
            num_held = num_kept if layout.is_cut else len(local_ranks) * num_local
            num_bytes += _ARRIVAL_BYTES * len(self._others) * num_held
        if all(weight.is_cpu for weight in part.module.parameters()):
            num_copies = len(self._others) * (not self._holds_neighbours) + (
                self._averages and move_bytes > 0
            )
            num_bytes += (
                len(local_ranks) * num_copies * device_memory.teacher_bytes(part, config.teacher_precision)
            )
        for rank in local_ranks:
            num_coded = _num_owned(layout, ranks, [rank]) if layout.is_cut else sum(layout.sizes)
            num_bytes += choose_num_threads(num_coded) * _THREAD_BYTES
        return num_bytes + _FRAME_BYTES * max(layout.sizes)

    def _pinned_bytes(self, part: ModelPart, ranks: Ranks, local_ranks: range, *, validates: bool) -> float:
        """On all ranks: what a GPU adds to both. Copies from there and for there are pinned, and PyTorch rounds
        their blocks up."""
        if not self._others:
            return 0.0
        config, layout = self._spec.codistillation, TeacherLayout(self._state.schema)
        slabs = SlabLayout(specs_of({name: to_local(self._state.tensors[name]) for name in self._sizes}))
        wasted_share = slabs.num_wasted_bytes / max(1, sum(slabs.sizes_bytes))
        move_bytes = 0 if validates and config.averaging_share == "auto" else _MOVE_BYTES
        kept = self._kept_weights(part, ranks, local_ranks)
        num_bytes = sum(size for size, _ in kept) * (3 * self._itemsize + move_bytes) * wasted_share
        for index, rank in enumerate(local_ranks):
            owned = zip(layout.fragments, owners_of(layout.sizes, ranks.world_size), strict=True)
            fragments = (
                [names for names, owner in owned if owner == rank]
                if layout.is_cut
                else [[name for names in layout.fragments for name in names]]
            )
            encodes = (layout.is_cut or not rank) and self._spec.frames.device != "model"
            num_bytes += self._slab_bytes(
                fragments, encodes=encodes, has_snapshot=encodes and not (kept and kept[index][1])
            )
        return num_bytes

    def _slab_bytes(self, fragments: list[list[str]], *, encodes: bool, has_snapshot: bool) -> float:
        """What it adds that a rank pins these `fragments`: the rounding of its references and of its own snapshot, the
        slabs that frames replace, and their codes."""
        specs = [specs_of({name: self._state.tensors[name] for name in names}) for names in fragments]
        in_fp16 = [
            SlabLayout({name: (shape, torch.float16) for name, (shape, _) in each.items()}) for each in specs
        ]
        snapshot = SlabLayout({name: spec for each in specs for name, spec in each.items()})
        replaced = Counter[int]()  # of each size, as many slabs as any fragment has
        for slabs in in_fp16:
            replaced |= Counter(map(pinned_size, slabs.sizes_bytes))
        num_bytes = (len(self._others) + encodes) * sum(each.num_wasted_bytes for each in in_fp16)
        num_bytes += sum(replaced.elements()) + has_snapshot * snapshot.num_wasted_bytes
        return num_bytes + (1 + encodes) * _CODES_SHARE * sum(replaced)

    @property
    def _averages(self) -> bool:
        return bool(self._spec.codistillation.averaging_share and self._others)

    @property
    def _holds_neighbours(self) -> bool:
        return self._spec.codistillation.keeps_neighbours_on_host and self.num_given_models < len(
            self._others
        )

    @property
    def _itemsize(self) -> float:
        """The mean of the weights."""
        num_bytes = sum(size * self._state.tensors[name].itemsize for name, size in self._sizes.items())
        return num_bytes / max(1, sum(self._sizes.values()))

    def _kept_weights(self, part: ModelPart, ranks: Ranks, local_ranks: range) -> list[tuple[int, bool]]:
        """On all ranks: of how many weights each of the `local_ranks` keeps snapshots for averaging, and whether it
        publishes from the newest."""
        if not self._averages:
            return []
        owners, is_cut = TensorOwners.of(part, ranks).rank_of, TeacherLayout(self._state.schema).is_cut
        sizes = {name: to_local(self._state.tensors[name]).numel() for name in self._sizes}
        may_share = not (
            part.is_sharded
            or self._spec.frames.device == "model"
            or self._spec.codistillation.published_average_decay
        )
        return [
            (
                sum(size for name, size in sizes.items() if owners.get(name, rank) == rank),
                may_share and (is_cut or not rank),
            )
            for rank in local_ranks
        ]

    def _require_device_memory(self, part: ModelPart) -> None:
        precision = self._spec.codistillation.teacher_precision
        num_teachers = self.num_given_models if self._holds_neighbours else len(self._others)
        halves = should_use_half_precision(self._spec.codistillation, averages=self._averages)
        device_memory.require_device_memory(
            part, precision, num_teachers, averages=self._averages, halves=halves
        )


def _local_ranks(ranks: Ranks) -> range:
    """Those on this machine."""
    first = ranks.rank - int(os.environ.get("LOCAL_RANK", "0"))
    return range(first, first + int(os.environ.get("LOCAL_WORLD_SIZE", "1")))


def _first_of(ranks: Ranks, words: str) -> str:
    """On all ranks: the `words` of the first that has any."""
    first, _ = ranks.min_max(ranks.rank if words else ranks.world_size)
    if first == ranks.world_size:
        return ""
    return (f"at rank {first}, " if first else "") + str(ranks.broadcast_object(words, first))


def _num_owned(layout: TeacherLayout, ranks: Ranks, chosen: Collection[int]) -> int:
    """The numbers in the fragments of some of the `ranks`."""
    rank_of = owners_of(layout.sizes, ranks.world_size)
    return sum(size for size, owner in zip(layout.sizes, rank_of, strict=True) if owner in chosen)
