"""Refuses two set-ups that would train on without an error, and yield a wrong model.

An optimizer with master weights overwrites whatever other sites have changed in the model. And ranks that hold different
parts of a model as plain tensors, as in Megatron, would all be taken for copies of rank 0.
"""

from __future__ import annotations

import hashlib

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.rate import sample_places
from p2pcodistill.core.checkpoint.shards import is_sharded
from p2pcodistill.core.codistill.master_weights import MasterWeights
from p2pcodistill.core.strategies.base import Ranks
from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.errors import ConfigError

MAX_WATCHED_UPDATES = 8
"""The weights may not move in the first updates: the learning rate begins at 0, or a `GradScaler` skips them."""
MAX_UNMOVED_UPDATES = 100
"""The ranks are compared until their weights move, which in bf16 can take a part of the warm-up."""
_NUM_SAMPLES = 64
_MAX_DRIFT = 0.1
"""Copies may differ between ranks by this share of their movement: not all kernels repeat to the bit."""
_FIRST_DRIFT, _ROUNDING = 1e-2, 1e-6
"""They may also differ by this share of their size: after the first update, whose movement is not known, and later."""
_USE_DTENSORS = (
    "each rank has to hold the whole model and share its gradients (DistributedDataParallel), or shards as DTensors "
    "(fully_shard, parallelize_module); pipelines and Megatron's layers are not supported"
)


class SetupChecks:
    """Checks the student `part` when it joins, and in its first updates. `optimizers` are None if they are not known. They
    only matter if the student `takes_weights` from other sites. All ranks create it and call it; each raises the same
    ConfigError."""

    def __init__(
        self, part: ModelPart, ranks: Ranks, optimizers: Optimizers | None, *, takes_weights: bool
    ) -> None:
        self._part, self._ranks = part, ranks
        self._masters = MasterWeights(optimizers, ranks.place[1]) if takes_weights else None
        self._num_updates = 0
        self._compares_ranks = ranks.place[1] > 1
        self._before: Tensor | None = None
        if self._compares_ranks:
            self._require_same_tensors()
            self._joined_with = self._sample()
            self._refuse_marked_shards()
        self._refuse_masters()

    def after_update(self) -> None:
        """Call it before anything else changes the weights."""
        self._num_updates += 1
        if self._num_updates <= MAX_WATCHED_UPDATES:
            self._refuse_masters()
        if self._compares_ranks and (self._have_moved_alike() or self._num_updates == MAX_UNMOVED_UPDATES):
            self._compares_ranks = False

    def before_update(self) -> None:
        """Call it when nothing else changes the weights before the next update."""
        if self._compares_ranks:
            self._before = self._sample()

    # --- ranks -------------------------------------------------------------------------------------------------------

    def _plain_weights(self) -> dict[str, Tensor]:
        return {
            name: weight
            for name, weight in self._part.parameters().items()
            if weight.requires_grad and weight.is_floating_point() and not is_sharded(weight)
        }

    def _require_same_tensors(self) -> None:
        shapes = [(name, tuple(weight.shape)) for name, weight in self._part.parameters().items()]
        lowest, highest = self._ranks.range_of(
            int.from_bytes(hashlib.sha256(repr(shapes).encode()).digest()[:7])
        )
        if lowest != highest:
            raise ConfigError(f"the ranks' models have different parameters: {_USE_DTENSORS}")

    def _refuse_marked_shards(self) -> None:
        """Ranks may join before DDP has given them the same weights. So different values alone prove nothing yet."""
        weights = self._plain_weights()
        is_marked = torch.tensor(
            [*map(_is_marked_as_shard, weights.values())], dtype=torch.bool, device="cpu"
        )
        if not self._ranks.range_of(bool(is_marked.any()))[1]:
            return
        of_rank_zero = self._joined_with.clone()
        self._ranks.repeat(of_rank_zero)
        differs = (is_marked & (self._joined_with != of_rank_zero).any(dim=1)).long()
        self._ranks.add_up(differs)
        if differs.any():
            name = [*weights][int(differs.nonzero()[0])]
            raise ConfigError(f"the ranks hold different parts of {name!r} as plain tensors: {_USE_DTENSORS}")

    def _sample(self) -> Tensor:
        """A row of numbers from each plain weight."""
        weights = self._plain_weights().values()
        rows = torch.zeros(len(weights), _NUM_SAMPLES, dtype=torch.float64, device="cpu")
        for row, weight in zip(rows, weights, strict=True):
            places = sample_places(weight.numel(), _NUM_SAMPLES).to(weight.device)
            row[: len(places)] = weight.detach().reshape(-1)[places].cpu()
        return rows

    def _have_moved_alike(self) -> bool:
        """Whether the ranks are known by now to move alike. Raises ConfigError if a weight that has moved differs."""
        own = self._sample()
        if not len(own):
            return True
        of_rank_zero = torch.stack([own, own if self._before is None else self._before])
        self._ranks.repeat(of_rank_zero)
        now, before = of_rank_zero
        moved = (now - before).norm(dim=1)
        rounding = _FIRST_DRIFT if self._before is None else _ROUNDING
        is_apart = (own - now).norm(dim=1) > _MAX_DRIFT * moved + rounding * now.norm(dim=1)
        differs = (is_apart & self._has_left_start(own)).long()
        self._ranks.add_up(differs)
        if differs.any():
            name = [*self._plain_weights()][int(differs.nonzero()[0])]
            raise ConfigError(
                f"after an update, the ranks hold different values of {name!r}: {_USE_DTENSORS}"
            )
        return bool(moved.any())

    def _has_left_start(self, sample: Tensor) -> Tensor:
        """For each weight, whether it has changed since `join`. A script may freeze or thaw weights meanwhile."""
        if sample.shape != self._joined_with.shape:
            return torch.ones(len(sample), dtype=torch.bool, device="cpu")
        return (sample != self._joined_with).any(dim=1)

    # --- optimizers --------------------------------------------------------------------------------------------------

    def _refuse_masters(self) -> None:
        if self._masters is None:
            return
        if self._ranks.range_of(self._masters.are_in_use(self._part.parameters().values()))[1]:
            raise ConfigError(
                "the optimizer updates master copies of the weights, and each step would erase what the other sites have "
                "added to the model: keep the weights in float32 (with autocast, or a MixedPrecisionPolicy of FSDP2), and "
                "build the optimizer on the model's own parameters, after moving or sharding the model"
            )


def _is_marked_as_shard(weight: Tensor) -> bool:
    """Whether it has the attributes that Megatron and DeepSpeed give to split layers and to experts. They also do so if
    one rank holds the whole layer."""
    is_split = any(
        getattr(weight, name, False) is True for name in ("tensor_model_parallel", "model_parallel")
    )
    return is_split or getattr(weight, "allreduce", True) is False
