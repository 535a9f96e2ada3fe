"""Refuses two set-ups that would train on without an error, and yield a wrong model.

An optimizer with master weights overwrites whatever other sites have changed in the model. And ranks that hold different
parts of a model as plain tensors, as in Megatron, would all be taken for copies of rank 0.
"""

from __future__ import annotations

import hashlib

import torch
from torch import Tensor

from p2pcodistill.core.checkpoint.codec.rate import sample_places
from p2pcodistill.core.checkpoint.shards import is_sharded, own_part
from p2pcodistill.core.strategies.base import Ranks
from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.errors import ConfigError

MAX_WATCHED_UPDATES = 8
"""The weights may not move in the first updates: the learning rate begins at 0, or a `GradScaler` skips them."""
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
    """Checks the student `part` when it joins, and in its first updates. `optimizers` are None if they are not known, or if
    nothing but they ever changes the weights. All ranks create it and call it; each raises the same ConfigError."""

    def __init__(self, part: ModelPart, ranks: Ranks, optimizers: Optimizers | None) -> None:
        self._part, self._ranks, self._optimizers = part, ranks, optimizers
        self._num_left = MAX_WATCHED_UPDATES
        self._compares_ranks = ranks.place[1] > 1
        self._before: Tensor | None = None
        if self._compares_ranks:
            self._require_same_tensors()
            self._joined_with = self._sample()
        self._refuse_masters()

    def after_update(self) -> None:
        """Call it before anything else changes the weights."""
        if not self._num_left:
            return
        self._num_left -= 1
        self._refuse_masters()
        if self._compares_ranks and self._have_moved_alike():
            self._compares_ranks = False

    def before_update(self) -> None:
        """Call it when nothing else changes the weights before the next update."""
        if self._num_left and self._compares_ranks:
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
        if self._optimizers is not None and self._ranks.range_of(self._has_masters(self._optimizers))[1]:
            raise ConfigError(
                "the optimizer updates master copies of the weights, and each step would erase what the other sites have "
                "added to the model: keep the weights in float32 (with autocast, or a MixedPrecisionPolicy of FSDP2), and "
                "build the optimizer on the model's own parameters, after moving or sharding the model"
            )

    def _has_masters(self, optimizers: Optimizers) -> bool:
        own = {id(each): each for each in self._part.parameters().values()}
        trained = {key: each for key, each in own.items() if each.requires_grad}
        updated = {id(each): each for group in optimizers.param_groups for each in group["params"]}
        num_left_out = sum(each.numel() for key, each in trained.items() if key not in updated)
        num_foreign = sum(each.numel() for key, each in updated.items() if key not in own)
        # ZeRO gives each rank a share of the copies. A loss with a few parameters of its own has far fewer.
        if num_left_out and num_left_out <= 2 * num_foreign * self._ranks.place[1]:
            return True
        states = optimizers.state
        return any(
            _is_wider_copy(value, weight)
            for weight in trained.values()
            for value in states.get(weight, {}).values()
        )


def _is_wider_copy(value: object, weight: Tensor) -> bool:
    """Whether this entry of an optimizer's state is the weight, with more bits than that has."""
    if not (isinstance(value, Tensor) and value.shape == weight.shape and value.itemsize > weight.itemsize):
        return False
    wide, own = own_part(value), own_part(weight).detach()
    if type(wide) is not Tensor or wide.device != own.device:
        return False
    rounded = wide.to(own.dtype)
    return torch.equal(rounded, own) and not torch.equal(rounded.to(wide.dtype), wide)
