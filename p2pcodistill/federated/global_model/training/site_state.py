"""A member's state dict for training checkpoints, and how it resumes from one. `saving` distributes it over the ranks."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.coordinator import Coordinator
from p2pcodistill.federated.global_model.owners import Vector, VectorShards
from p2pcodistill.federated.global_model.resuming import SavedContribution, UnpublishedUpdate
from p2pcodistill.federated.global_model.training.start import StartWeights, kept
from p2pcodistill.federated.global_model.training.weights import FlatWeights
from p2pcodistill.federated.global_model.training_stats import IntervalStats

_CHECKPOINT_BYTES = 14
"""For each weight, at most: the start, the contribution, the momentum, and the pseudo-gradient since the last exchange."""


class MemberStateDict:
    """One rank's part of the state dict. Ranks other than 0 only restore their shards of the vectors."""

    def __init__(self, context: Context, weights: FlatWeights, owners: VectorShards) -> None:
        self._ranks, self._observer = context.ranks, context.observer
        self._is_sharded = context.teachers.student.is_sharded
        self._weights = weights
        self._owners = owners
        self.start = StartWeights.read(context, weights, owners)
        self.own: Mapping[str, Any] | None = None
        """The site's contribution in the training checkpoint that was loaded, until training begins."""
        self.gone: list[str] = []
        """Members that had finished far ahead when that checkpoint was written."""
        self._loaded_N: Tensor | None = None
        folder = owners.folder
        needed_bytes = _CHECKPOINT_BYTES * owners.num_weights
        if len(owners.rank_of) > 1 and folder is not None and shutil.disk_usage(folder).free < needed_bytes:
            warning = (
                f"a training checkpoint that rank 0 saves alone passes up to {needed_bytes / 1e9:.3g} GB through {folder}, "
                "which has less room: make room there, or give a job another TMPDIR"
            )
            context.warn(warning)

    def describe(
        self,
        coordinator: Coordinator | None,
        unsynced: IntervalStats | None,
        *,
        sharded: bool,
        is_rolled_back: bool,
    ) -> dict[str, Any]:
        """On rank 0: the state as plain data and spread vectors. `unsynced` has the updates since the last exchange, and
        is None if the site has contributed all that it has learnt. A model that `is_rolled_back` does not show them."""
        if coordinator is not None:
            coordinator.collect()
        state: dict[str, Any] = {
            "start": self.start.weights_N,
            "samples": self.start.samples.state_dict(),
            "own": self.own,
            "gone": self.gone,
            "is_start_pooled": self.start.fitted_to is not None,
            "head_members": self.start.fitted_to or [],
        }
        if coordinator is not None and (member := coordinator.member).has_greeted:
            if unsynced is not None:
                member.note_training()
            state["gone"] = coordinator.gone
            saved = SavedContribution(
                member.own, before=member.partitions.before, outer=member.steps.outer_state()
            )
            state["own"] = saved.state_dict() | {
                "unpublished": self._describe_unpublished(
                    coordinator, unsynced, sharded=sharded, is_rolled_back=is_rolled_back
                )
            }
        return state

    def _describe_unpublished(
        self, coordinator: Coordinator, unsynced: IntervalStats | None, *, sharded: bool, is_rolled_back: bool
    ) -> dict[str, Any] | None:
        """The pseudo-gradient since the last exchange, which only the training checkpoint saves from a crash."""
        owners = self._owners
        if (unpublished := coordinator.member.unpublished) is not None:
            rest = {"progress": unpublished.pseudo_gradient_N, "num_updates": unpublished.num_updates}
            return unpublished.interval._asdict() | rest
        if unsynced is None:
            return None
        interval = unsynced._asdict() | {"num_updates": self._observer.num_updates(unsynced.num_steps)}
        if coordinator.correction.replaces or is_rolled_back:  # the former if training has diverged
            return interval | {"progress": owners.zeros(torch.float32)}
        aligned = coordinator.correction.synced_weights()
        if self._is_sharded or (sharded and owners.is_spread):
            return interval | {"aligned": aligned}  # the loaded weights will be measured against it
        if len(owners.rank_of) > 1 and not owners.is_spread:  # to the disk, part by part
            vector_N = vectors.as_tensor(owners.joined(self._weights.whole_less(aligned)))
        else:  # only this rank's weights are sure to be those of the checkpoint
            self._weights.scatter_own_values(vector_N := owners.new_vector())
            owners.each(_subtract, owners, vector_N, aligned)
        # `ReusedStorages` would take a tensor for one that lasts.
        return interval | {"progress": vectors.ConcatenatedVector(vector_N) if sharded else vector_N}

    def resume(self, saved: Mapping[str, Any]) -> None:
        """On rank 0: the inverse of `describe`."""
        self.start = replace(
            self.start,
            weights_N=self._owners.make(kept, self._owners, saved["start"]),
            fitted_to=saved["head_members"] if saved["is_start_pooled"] else None,
            is_resumed=True,
        )
        self.start.samples.load_state_dict(saved["samples"])
        self.own = saved["own"]
        self.gone = saved["gone"]

    def note_loaded_weights(self) -> None:
        """On every rank, while the model has the weights of the training checkpoint: keep them for `read_first_update`."""
        self._loaded_N = self._weights.paired(vectors.empty(self._owners.size))
        self._weights.read(self._loaded_N)
        self._weights.wait()

    def read_first_update(self, num_tokens: int) -> UnpublishedUpdate:
        """On every rank, at a first `step` that no `wait` has preceded: what the script has added to the initial weights,
        or to those of its training checkpoint."""
        weights, vector_N, self._loaded_N = self._weights, self._loaded_N, None
        if vector_N is None:
            vector_N = weights.paired(vectors.empty(self._owners.size))
            for piece in vectors.pieces(self._owners.size):
                vector_N[piece] = self.start.weights_N[piece]
        weights.read_minus(vector_N)
        buffers = weights.read(None)
        weights.wait()
        weights.barrier()
        return UnpublishedUpdate(
            vector_N, IntervalStats(1, num_tokens), buffers, self._observer.num_updates(1)
        )

    def read_resumed(
        self, first: UnpublishedUpdate | None
    ) -> tuple[Mapping[str, Tensor], UnpublishedUpdate | None]:
        """The buffers of the training checkpoint, and the pseudo-gradient that it holds. On every rank, while the model has
        the checkpoint's weights, plus the `first` update if there is one."""
        saved = None if self.own is None else self.own["unpublished"]
        weights = self._weights
        pseudo_gradient_N = None
        has_checkpoint = self.own is not None or self._is_sharded
        buffers = weights.read(None) if has_checkpoint else self.start.buffers
        if self._ranks.broadcast_object(saved is not None and "aligned" in saved):
            pseudo_gradient_N = weights.paired(vectors.empty(self._owners.size))
            if saved is not None:
                self._owners.each(_copy_into, pseudo_gradient_N, saved["aligned"])
            weights.barrier()
            weights.read_minus(pseudo_gradient_N)
            weights.barrier()
            if saved is not None and first is not None:
                self._owners.each(_subtract, self._owners, pseudo_gradient_N, first.pseudo_gradient_N)
        weights.wait()
        if saved is None:
            return buffers, None
        pseudo_gradient_N = (
            saved["progress"] if pseudo_gradient_N is None else self._owners.set_aside(pseudo_gradient_N)
        )
        interval = IntervalStats(saved["num_steps"], saved["num_tokens"])
        return buffers, UnpublishedUpdate(
            pseudo_gradient_N, interval, buffers, saved.get("num_updates", interval.num_steps)
        )


@remote
def _subtract(owners: VectorShards, vector_N: Tensor, other_N: Vector) -> None:
    for piece in vectors.pieces(owners.size):
        vector_N[piece].sub_(other_N[piece])


@remote
def _copy_into(vector_N: Tensor, values_N: Tensor) -> None:
    vector_N.copy_(values_N)
