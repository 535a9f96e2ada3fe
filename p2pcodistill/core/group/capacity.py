"""What `join` and `--check` work out beforehand, so that a run does not end hours in: the largest frame, the store's room,
and memory."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping

from torch import nn

from p2pcodistill.core.checkpoint.fragments import MAX_FRAGMENTS, max_whole_bytes
from p2pcodistill.core.checkpoint.manifest import MAX_FRAME_BYTES
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.checkpoint.store import room
from p2pcodistill.core.config.site import CoreSpec
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.group.host_memory import require_memory, teacher_bytes
from p2pcodistill.core.series.teachers import TeacherLayout
from p2pcodistill.core.teachers.device_memory import require_device_memory
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.errors import ConfigError

_OVERHEAD = 1.01
_GIB = 1 << 30


class Capacity:
    """What a site with this `spec` needs to exchange a model with this `state`. This class is for teachers; another
    collaboration overrides what differs."""

    def __init__(self, state: Snapshot, spec: CoreSpec) -> None:
        self._state = state
        self._spec = spec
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

    def require_memory(self, part: ModelPart, ranks: Ranks) -> None:
        """On all ranks: raise the same ConfigError if the exchange of `part` cannot fit on any host or device."""
        first_rank = ranks.rank - int(os.environ.get("LOCAL_RANK", "0"))
        local_ranks = range(first_rank, first_rank + int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
        num_bytes = self._host_bytes(part, ranks, local_ranks) + len(local_ranks) * _bytes_on_host(
            part.module
        )
        refusal = ""
        try:
            require_memory(num_bytes, sum(self._sizes.values()))
            self._require_device_memory(part)
        except ConfigError as error:
            refusal = str(error)
        first, _ = ranks.min_max(ranks.rank if refusal else ranks.world_size)
        if first < ranks.world_size:
            raise ConfigError(
                (f"at rank {first}, " if first else "") + ranks.broadcast_object(refusal, first)
            )

    def require_store_room(self, unlike: Mapping[str, Snapshot]) -> None:
        """Raise ConfigError if the node's store cannot hold the other sites' chains. Some have `unlike` models."""
        teachers = self._others
        own = TeacherLayout(self._state.schema)
        layouts = [TeacherLayout(unlike[name].schema) if name in unlike else own for name in teachers]
        num_fp16_bytes = 2 * sum(sum(layout.sizes) for layout in layouts if layout.is_cut)
        room_bytes = room.cap_bytes(self._spec.max_frame_bytes, len(teachers))
        if own.is_cut and self._spec.num_students:
            room_bytes = max(room_bytes, room.beside_own_series_bytes(2 * sum(own.sizes), 1 + len(teachers)))
        if (why := room.why_too_small(room_bytes, num_fp16_bytes, len(teachers))) is not None:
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
            num_bytes if layout.is_cut else max(num_bytes, min(sum(sizes_bytes.values()), max_whole_bytes()))
        )

    def _host_bytes(self, part: ModelPart, ranks: Ranks, local_ranks: range) -> float:
        """What the exchange takes on the machine of the `local_ranks`."""
        tensors = self._state.tensors
        layout = TeacherLayout(self._state.schema, ranks.world_size)
        num_weights = sum(self._sizes.values())
        num_spared = sum(tensors[name].numel() - to_local(tensors[name]).numel() for name in part.cuts())
        return self._averaging_bytes() * len(local_ranks) + (
            layout.num_owned(local_ranks) if layout.is_cut else num_weights
        ) * teacher_bytes(
            num_others=len(self._others),
            num_ranks=len(local_ranks),
            has_rank_zero=ranks.rank == 0,
            encodes_on_host=self._spec.frames.device != "model",
            shard_share=1 - num_spared / max(1, num_weights),
            is_cut=layout.is_cut,
        )

    @property
    def _averages(self) -> bool:
        return bool(self._spec.codistillation.averaging_share and self._others)

    def _averaging_bytes(self) -> int:
        """Each rank keeps two snapshots of its weights on the host, and a move while the gate tries it."""
        own = (to_local(self._state.tensors[name]) for name in self._sizes)
        return sum(each.numel() * (2 * each.itemsize + 4) for each in own) if self._averages else 0

    def _require_device_memory(self, part: ModelPart) -> None:
        precision = self._spec.codistillation.teacher_precision
        require_device_memory(part, precision, len(self._others), averages=self._averages)


def _bytes_on_host(model: nn.Module) -> int:
    """This rank's weights and their gradients, as far as they are on no other device."""
    return sum(
        to_local(weight).nbytes * (2 if weight.requires_grad else 1)
        for weight in model.parameters()
        if weight.is_cpu
    )
