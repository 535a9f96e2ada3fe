"""Resets the state of a script's optimizers, once the weights that it belongs to have been abandoned."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.strategies.optimizers import Optimizers

_MOMENTS = frozenset(
    {"exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "momentum_buffer", "step"}
    | {"square_avg", "grad_avg", "acc_delta"}  # RMSprop and Adadelta
    | {"row_var", "col_var", "variance", "exp_avg_sq_row", "exp_avg_sq_col"}  # Adafactor
)


def unwrapped(optimizer: Any) -> Any:
    """Without the wrappers of accelerate and Lightning."""
    return unwrapped(optimizer.optimizer) if hasattr(optimizer, "optimizer") else optimizer


@torch.no_grad()
def forget_moments(optimizers: Optimizers) -> None:
    """After training has diverged, and the weights have been replaced: moving averages would carry on in that direction,
    and make the site's importance huge. The tensors stay, since not every optimizer makes them again."""
    for optimizer in _with_state(optimizers):
        is_schedule_free = "weight_lr_power" in optimizer.param_groups[0]
        for group in optimizer.param_groups if is_schedule_free else ():
            group["k"] = 0  # the step of its bias correction
        for weight, state in optimizer.state.items():
            for key, value in state.items() if isinstance(state, dict) else ():
                own = to_local(value) if isinstance(value, Tensor) else None
                if own is None:
                    if key == "step" and not _MOMENTS.isdisjoint(state.keys() - {key}):
                        state[key] = 0
                elif key == "z" and is_schedule_free:
                    own.copy_(to_local(weight))
                elif key == "sum" and isinstance(optimizer, torch.optim.Adagrad):
                    own.fill_(optimizer.defaults["initial_accumulator_value"])
                elif key in _MOMENTS and type(own) is Tensor:
                    own.zero_()
                elif key in _MOMENTS:  # quantised moments can only be copied into
                    own.copy_(torch.zeros(own.shape, device=own.device))
                elif type(own) is Tensor and own.is_floating_point():
                    own.nan_to_num_(0.0, 0.0, 0.0)


def clear_states(optimizers: Optimizers) -> None:
    """Before a launch's first step. Unlike `forget_moments`, this also drops unknown copies of abandoned weights."""
    for optimizer in _with_state(optimizers):
        if not isinstance(optimizer, torch.optim.Adagrad):  # which does not make its state at the first step
            optimizer.state.clear()
    forget_moments(optimizers)


def _with_state(optimizers: Optimizers) -> list[Any]:
    """A `ZeroRedundancyOptimizer` keeps this rank's state in an optimizer of its own."""
    return [getattr(each, "optim", each) for each in map(unwrapped, optimizers.each)]
