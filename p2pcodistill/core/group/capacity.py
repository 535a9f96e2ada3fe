"""What `join` and `--check` work out beforehand, so that a run does not end hours in: the largest frame, the store's room,
and memory."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping

import torch.distributed as dist
from torch import nn

from p2pcodistill.core.checkpoint.fragments import (
    MAX_FRAGMENTS,
    fragment_sizes,
    max_whole_bytes,
    owned_weights,
)
from p2pcodistill.core.checkpoint.manifest import MAX_FRAME_BYTES
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.checkpoint.store import room
from p2pcodistill.core.config.site import CoreSpec
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.group.host_memory import exchange_bytes, require_memory
from p2pcodistill.core.series.teachers import TeacherLayout
from p2pcodistill.core.teachers.device_memory import require_device_memory
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.errors import ConfigError

_OVERHEAD = 1.01
_GIB = 1 << 30


def largest_frame_bytes(state: Snapshot, spec: CoreSpec) -> int:
    """A bound on the keyframes of a model with this `state`. A site may have to send one at any exchange."""
    if spec.shares_model:
        num_bytes: float = sum(state.tensors[name].nbytes for name in state.buffers)
        num_bytes += max(fragment_sizes(_sizes_of(state))) * (2 + spec.extra_bytes_per_weight)
    else:
        # Weights that are averaged travel in float32 wherever fp16 would round their changes away.
        most_bytes = 4 if spec.frames.keyframe == "fp32" or spec.codistillation.averaging_share > 0 else 2
        sizes_bytes = {
            name: each.nbytes if name in state.buffers else each.numel() * min(each.itemsize, most_bytes)
            for name, each in state.tensors.items()
        }
        layout = TeacherLayout(state.schema)
        num_bytes = max(sum(sizes_bytes[name] for name in names) for names in layout.fragments)
        if not layout.is_cut:
            num_bytes = max(num_bytes, min(sum(sizes_bytes.values()), max_whole_bytes()))
    return math.ceil(num_bytes * _OVERHEAD)


def require_frames_fit(state: Snapshot, spec: CoreSpec) -> None:
    """Raise ConfigError if sites with the settings of `spec` could come to refuse each other's frames of this model."""
    if not (spec.num_students or any(spec.teachers)):
        return
    sizes = fragment_sizes(_sizes_of(state)) if spec.shares_model else TeacherLayout(state.schema).sizes
    if len(sizes) > MAX_FRAGMENTS:
        raise ConfigError(
            f"this model has {len(sizes)} fragments, and at most {MAX_FRAGMENTS} can travel: train adapters or fewer layers"
        )
    num_bytes = largest_frame_bytes(state, spec)
    if num_bytes <= min(spec.max_frame_bytes, MAX_FRAME_BYTES):
        return
    advice = (
        f"set max_frame_bytes = {math.ceil(num_bytes / _GIB) * _GIB} in the files of all sites and relays"
    )
    if num_bytes > MAX_FRAME_BYTES:
        advice = f"no frame may exceed {MAX_FRAME_BYTES // _GIB} GiB, so train adapters or fewer layers"
    raise ConfigError(
        f"frames of this model can grow to {num_bytes:,} bytes later in the run, and max_frame_bytes is "
        f"{spec.max_frame_bytes:,}: {advice}"
    )


def require_store_room(state: Snapshot, others: Mapping[str, Snapshot], spec: CoreSpec) -> None:
    """Raise ConfigError if the node's store cannot hold the chains of the site's teachers. These have models like `state`,
    except for the `others`."""
    if spec.shares_model:  # every member publishes as much as it receives
        return
    teachers = {name for table in spec.teachers for name in table}
    own = TeacherLayout(state.schema)
    layouts = [TeacherLayout(others[name].schema) if name in others else own for name in teachers]
    num_fp16_bytes = 2 * sum(sum(layout.sizes) for layout in layouts if layout.is_cut)
    room_bytes = room.cap_bytes(spec.max_frame_bytes, len(teachers))
    if own.is_cut and spec.num_students:
        room_bytes = max(room_bytes, room.beside_own_series_bytes(2 * sum(own.sizes), 1 + len(teachers)))
    if (why := room.why_too_small(room_bytes, num_fp16_bytes, len(teachers))) is not None:
        raise ConfigError(f"this site's store is too small for its teachers: {why}")


def require_capacity(part: ModelPart, spec: CoreSpec, group: dist.ProcessGroup | None) -> None:
    """On all ranks of the gloo `group`: raise the same ConfigError if frames of `part`, or the memory that their exchange
    takes on any host or device, cannot fit."""
    state, ranks, refusal = part.read(), Ranks(group), ""
    require_frames_fit(state, spec)
    num_others = len({name for table in spec.teachers for name in table})
    num_weights = num_held = sum(_sizes_of(state).values())
    num_local_ranks = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    first_rank = ranks.rank - int(os.environ.get("LOCAL_RANK", "0"))
    layout = TeacherLayout(state.schema, ranks.world_size)
    if spec.shares_model:
        num_held = sum(
            owned_weights(_sizes_of(state), ranks.world_size)[first_rank : first_rank + num_local_ranks]
        )
    elif layout.is_cut:
        num_held = layout.num_owned(range(first_rank, first_rank + num_local_ranks))
    num_spared = sum(
        state.tensors[name].numel() - to_local(state.tensors[name]).numel() for name in part.cuts()
    )
    per_weight = exchange_bytes(
        num_others=num_others,
        num_ranks=num_local_ranks,
        has_rank_zero=ranks.rank == 0,
        shares_model=spec.shares_model,
        has_momentum=spec.has_momentum,
        encodes_on_host=spec.frames.device != "model",
        shard_share=1 - num_spared / max(1, num_weights),
        is_cut=layout.is_cut,
    )
    try:
        require_memory(per_weight * num_held + num_local_ranks * _bytes_on_host(part.module), num_weights)
        if not spec.shares_model:
            require_device_memory(part, spec.codistillation.teacher_precision, num_others)
    except ConfigError as error:
        refusal = str(error)
    first, _ = ranks.min_max(ranks.rank if refusal else ranks.world_size)
    if first < ranks.world_size:
        raise ConfigError((f"at rank {first}, " if first else "") + ranks.broadcast_object(refusal, first))


def _sizes_of(state: Snapshot) -> dict[str, int]:
    return {name: tensor.numel() for name, tensor in state.tensors.items() if name not in state.buffers}


def _bytes_on_host(model: nn.Module) -> int:
    """This rank's weights and their gradients, as far as they are on no other device."""
    return sum(
        to_local(weight).nbytes * (2 if weight.requires_grad else 1)
        for weight in model.parameters()
        if weight.is_cpu
    )
