"""Refuses optimizers that update master copies of a model's weights, whether or not the script has passed them to `join`.
Each of their steps would overwrite the changes that other sites have made to the model."""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import Tensor

from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.optimizers import Optimizers, watch_optimizers
from p2pcodistill.errors import ConfigError

MAX_WATCHED_UPDATES = 8
"""The weights may not move in the first updates: the learning rate begins at 0, or a `GradScaler` skips them."""
_NUM_SOUGHT = 16
"""So many numbers in a row distinguish a copy of a weight from any other tensor."""
_SEARCHED_AT_ONCE = 1 << 22


class MasterWeightsCheck(Check):
    """Checks the `named` optimizers of `part`; without any, it checks all optimizers that step from now on."""

    def __init__(self, part: ModelPart, ranks: Ranks, named: Optimizers | None) -> None:
        self._part, self._ranks, self._named = part, ranks, named
        self._optimizers = watch_optimizers(named)
        self._num_updates = 0
        self._refuse()

    def after_update(self, step: int) -> None:
        self._num_updates += 1
        if self._num_updates <= MAX_WATCHED_UPDATES:
            self._refuse()

    def _refuse(self) -> None:
        if self._ranks.min_max(self._are_in_use(self._part.parameters().values()))[1]:
            raise ConfigError(
                "the optimizer updates master copies of the weights, and each step would erase what the other sites have "
                "added to the model: keep the weights in float32 (with autocast, or a MixedPrecisionPolicy of FSDP2), and "
                "build the optimizer on the model's own parameters, after moving or sharding the model"
            )

    def _are_in_use(self, parameters: Collection[Tensor]) -> bool:
        """Whether an optimizer at this rank has master copies of these `parameters`."""
        optimizers = self._optimizers()
        own = {id(each) for each in parameters}
        trained = [each for each in parameters if each.requires_grad]
        updated = {id(each): each for group in optimizers.param_groups for each in group["params"]}
        left_out = [each for each in trained if id(each) not in updated]
        foreign = [each for key, each in updated.items() if key not in own]
        if left_out and foreign and self._stand_for(foreign, left_out):
            return True
        states = optimizers.state
        return any(
            _is_wider_copy(value, weight) for weight in trained for value in states.get(weight, {}).values()
        )

    def _stand_for(self, foreign: Collection[Tensor], left_out: Collection[Tensor]) -> bool:
        """Whether the `foreign` tensors of the optimizers take the place of the weights that these have `left_out`."""
        if self._named is None:  # they may train another model, such as a discriminator
            weight = max(left_out, key=torch.numel)
            sought = to_local(weight).detach().reshape(-1)[:_NUM_SOUGHT]
            return bool((sought != sought[:1]).any()) and any(
                _contains(each, sought) for each in foreign if not _is_of_second_model(each, weight)
            )
        # ZeRO gives each rank a share of the copies. A loss with a few parameters of its own has far fewer.
        return sum(map(torch.numel, left_out)) <= 2 * sum(map(torch.numel, foreign)) * self._ranks.world_size


def _is_of_second_model(tensor: Tensor, weight: Tensor) -> bool:
    """Whether `tensor` may be this `weight` in a copy of the model. A master copy is wider, flat or on another device."""
    is_alike = (tensor.shape, tensor.dtype, tensor.device) == (weight.shape, weight.dtype, weight.device)
    return is_alike and isinstance(tensor, torch.nn.Parameter)


def _contains(tensor: Tensor, sought: Tensor) -> bool:
    """Whether `tensor`, rounded like `sought`, has these numbers in a row. It may join many weights."""
    own = to_local(tensor).detach()
    if type(own) is not Tensor or not own.is_floating_point() or own.is_meta:
        return False
    flat, sought = own.reshape(-1), sought.to(own.device)
    for start in range(0, len(flat) - len(sought) + 1, _SEARCHED_AT_ONCE):
        part = flat[start : start + _SEARCHED_AT_ONCE + len(sought) - 1].to(sought.dtype)
        places = (part[: len(part) - len(sought) + 1] == sought[0]).nonzero().view(-1)
        for offset in range(1, len(sought)) if len(places) else ():
            places = places[part[places + offset] == sought[offset]]
        if len(places):
            return True
    return False


def _is_wider_copy(value: object, weight: Tensor) -> bool:
    """Whether this entry of an optimizer's state is the weight, with more bits than that has."""
    if not (isinstance(value, Tensor) and value.shape == weight.shape and value.itemsize > weight.itemsize):
        return False
    wide, own = to_local(value), to_local(weight).detach()
    if type(wide) is not Tensor or wide.device != own.device:
        return False
    rounded = wide.to(own.dtype)
    # Small moments also round to a weight that is still zero.
    return torch.equal(rounded, own) and bool(own.any()) and not torch.equal(rounded.to(wide.dtype), wide)
