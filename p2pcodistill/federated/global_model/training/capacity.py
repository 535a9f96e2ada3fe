"""Estimates the largest published checkpoint and the memory of a member of a global model."""

from __future__ import annotations

from collections.abc import Mapping

import torch

from p2pcodistill.core.checkpoint.fragments import (
    fragment_sizes,
    owned_weights,
    owners_of,
    split_into_fragments,
)
from p2pcodistill.core.checkpoint.slabs import SlabLayout, pinned_size
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.config.site import CoreSpec
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.group.capacity import Capacity
from p2pcodistill.core.group.host_memory import member_bytes
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.sparse.coding import MAX_BODY_BYTES

_IMPORTANCE_BYTES = 0.5
"""For each weight of a contribution. Its exponent travels as a byte, of which the codec leaves about two bits."""
_SUM_BYTES = 4
_USUAL_SUM_BYTES = 3
"""For each weight of a stored sum of sparse steps: at most, and while weights have moved about as far as they are large."""


class MemberCapacity(Capacity):
    """The resources that a site needs whose table `[global_model]` is `config`."""

    def __init__(self, state: Snapshot, spec: CoreSpec, config: GlobalModelConfig) -> None:
        super().__init__(state, spec)
        self._config = config

    def require_frames_fit(self) -> None:
        """Even a lone site stores its sum of sparse steps, of which no tensor can be cut."""
        max_weights = MAX_BODY_BYTES // _USUAL_SUM_BYTES
        for name, size in self._sizes.items():
            if self._config.density is not None and size > max_weights:
                raise ConfigError(
                    f"{name!r} has {size:,} weights, and sparse steps allow {max_weights:,} in one tensor: "
                    "freeze or split it, or remove global_model.density"
                )
        super().require_frames_fit()

    def require_store_room(self, unlike: Mapping[str, Snapshot]) -> None:
        """The store grows with the site's own series, and those of all members are as large."""

    def _num_fragments(self) -> int:
        return len(fragment_sizes(self._sizes))

    def _keyframe_bytes(self) -> float:
        weight_bytes = (
            _SUM_BYTES if self._config.density else 2 + self._config.tells_importance * _IMPORTANCE_BYTES
        )
        buffer_bytes = sum(self._state.tensors[name].nbytes for name in self._state.buffers)
        return buffer_bytes + max(fragment_sizes(self._sizes)) * weight_bytes

    def _host_bytes(self, part: ModelPart, ranks: Ranks, local_ranks: range) -> float:
        num_owned = sum(owned_weights(self._sizes, ranks.world_size)[local_ranks.start : local_ranks.stop])
        return num_owned * member_bytes(
            len(self._others),
            has_momentum=self._config.has_outer_optimizer,
            is_sparse=self._config.density is not None,
        )

    def _passing_bytes(self, part: ModelPart, ranks: Ranks, local_ranks: range, *, validates: bool) -> float:
        """The least has been measured as a peak."""
        return 0.0

    def _pinned_bytes(self, part: ModelPart, ranks: Ranks, local_ranks: range, *, validates: bool) -> float:
        """Each rank's correction is one block of float32, which is rounded up. So are the slabs of each fragment: of all
        members' contributions and importance, of two versions that replace one, of the encoder's reference, and of the
        momentum."""
        sizes = owned_weights(self._sizes, ranks.world_size)[local_ranks.start : local_ranks.stop]
        num_bytes = 4 * sum(pinned_size(size) - size for size in sizes)
        rank_of = owners_of(fragment_sizes(self._sizes), ranks.world_size)
        for names, owner in zip(split_into_fragments(self._sizes), rank_of, strict=True):
            if owner in local_ranks and self._config.density is None:
                amounts = SlabLayout({name: ([self._sizes[name]], torch.float16) for name in names})
                importance = SlabLayout({"": ([sum(self._sizes[name] for name in names)], torch.int8)})
                num_bytes += (
                    len(self._others) + 4 + 2 * self._config.has_outer_optimizer
                ) * amounts.num_wasted_bytes
                num_bytes += (
                    (len(self._others) + 1) * importance.num_wasted_bytes * self._config.tells_importance
                )
        return num_bytes

    def _require_device_memory(self, part: ModelPart) -> None:
        """The other members' contributions stay on the host."""
