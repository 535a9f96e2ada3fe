"""Resets the state of a script's optimizers once the weights that it belongs to have been discarded."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.strategies.optimizers import Optimizers

_OF_ADAM = ("exp_avg", "exp_avg_sq", "max_exp_avg_sq", "step")
_MOMENTA = ("exp_avg", "momentum_buffer")
_ITERATES = ("x", "y", "z")
"""The copies of a weight that schedule-free optimizers keep."""


def unwrapped(optimizer: Any) -> Any:
    """Without the wrappers of accelerate and Lightning."""
    return unwrapped(optimizer.optimizer) if hasattr(optimizer, "optimizer") else optimizer


@torch.no_grad()
def reset_moments(optimizers: Optimizers) -> None:
    """After training has diverged, and the weights have been replaced: moving averages would carry on in that direction,
    and make the site's importance huge. The tensors stay, since not every optimizer makes them again.

    Only Adam takes steps of the usual length after a reset. So other optimizers keep their scales while these are finite.
    """
    for optimizer in _with_state(optimizers):
        for weight, state in optimizer.state.items():
            tensors = {key: to_local(value) for key, value in state.items() if isinstance(value, Tensor)}
            is_adam = "exp_avg" in state and "exp_avg_sq" in state
            is_broken = not all(each.isfinite().all() for each in tensors.values() if type(each) is Tensor)
            for key, own in tensors.items():
                if key in _ITERATES and _is_schedule_free(optimizer):
                    own.copy_(to_local(weight))
                elif key in (_OF_ADAM if is_adam else _MOMENTA) or (is_broken and key == "step"):
                    if type(own) is Tensor:
                        own.zero_()
                    else:  # quantised moments can only be copied into
                        own.copy_(torch.zeros(own.shape, device=own.device))
                elif is_broken and type(own) is Tensor:
                    own.nan_to_num_(0.0, 0.0, 0.0)
            if is_broken:
                _restart_bias_correction(optimizer)


def clear_states(optimizers: Optimizers) -> None:
    """Before a launch's first step. Unlike `reset_moments`, this also drops unknown copies of abandoned weights."""
    for optimizer in _with_state(optimizers):
        _restart_bias_correction(optimizer)
        if not isinstance(optimizer, torch.optim.Adagrad):  # which does not make its state at the first step
            optimizer.state.clear()
        for state in optimizer.state.values():
            state["step"].zero_()
            state["sum"].fill_(optimizer.defaults["initial_accumulator_value"])


def _is_schedule_free(optimizer: Any) -> bool:
    return any("weight_lr_power" in group for group in optimizer.param_groups)


def _restart_bias_correction(optimizer: Any) -> None:
    """Schedule-free optimizers count their steps in their groups."""
    for group in optimizer.param_groups if _is_schedule_free(optimizer) else ():
        group["k"] = 0


def _with_state(optimizers: Optimizers) -> list[Any]:
    """A `ZeroRedundancyOptimizer` keeps this rank's state in an optimizer of its own."""
    return [getattr(each, "optim", each) for each in map(unwrapped, optimizers.each)]
