"""The optimizer of the reference loop, and its learning rate and weight decay at each step.

A schedule is a pure function of the configuration, the number of completed steps and the run's progress, so a resumed run
needs no saved state for it.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import torch
from torch import nn

from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.training.trainer.muon import MuonWithAdamW

_IS_DECAYED = "is_decayed"


def make_optimizer(config: TrainingConfig, model: nn.Module) -> torch.optim.Optimizer:
    """Create the configured optimizer for all parameters of `model`. `set_step` sets its learning rate and weight decay.

    Raises ConfigError if Muon would have nothing to update.
    """
    groups = _parameter_groups(config, list(model.parameters()))
    rate = config.learning_rate
    match config.optimizer:
        case "sgd":
            return torch.optim.SGD(groups, lr=rate, momentum=config.momentum, nesterov=config.nesterov)
        case "muon":
            return MuonWithAdamW(model, partial(_parameter_groups, config), rate)
        case "adagrad":
            return torch.optim.Adagrad(groups, lr=rate)
        case "adam":
            adam = (
                torch.optim.AdamW if config.weight_decay or config.weight_decay_changes else torch.optim.Adam
            )
            # The fused version makes a single pass over each parameter, which saves a tenth of a small model's step.
            return adam(groups, lr=rate, fused=True)


def _parameter_groups(config: TrainingConfig, parameters: list[nn.Parameter]) -> list[dict[str, Any]]:
    if config.decay_norms_and_biases or not parameters:
        return [{"params": parameters}]
    matrices = [parameter for parameter in parameters if parameter.ndim >= 2]
    others = [parameter for parameter in parameters if parameter.ndim < 2]
    groups = [{"params": matrices, _IS_DECAYED: True}, {"params": others, _IS_DECAYED: False}]
    return [group for group in groups if group["params"]]


def set_step(
    optimizer: torch.optim.Optimizer,
    config: TrainingConfig,
    num_steps: int,
    *,
    num_workers: int = 1,
    progress: float | None = None,
) -> float:
    """Set the learning rate and weight decay for the update after `num_steps`, and return the `learning_rate`."""
    rate = learning_rate(config, num_steps, num_workers=num_workers, progress=progress)
    decay = weight_decay(config, num_steps)
    for group in optimizer.param_groups:
        group["lr"] = rate
        group["weight_decay"] = decay if group.get(_IS_DECAYED, True) else 0.0
    return rate


def learning_rate(
    config: TrainingConfig, num_steps: int, *, num_workers: int = 1, progress: float | None = None
) -> float:
    """The learning rate of the update after `num_steps`, whose gradient is the mean over the batches of `num_workers`.

    The run's `progress` drives the decay; by default, it is the share of `config.num_steps` that is done. The warm-up counts
    the site's own steps, since its optimizer needs them also if the site joins late. Gradual warm-up and linear scaling
    follow Goyal et al. 2017, section 2.
    """
    warmup = min(1.0, (num_steps + 1) / max(1, config.warmup_steps))
    rate = config.learning_rate
    if config.reference_batch_size is not None:
        scale = config.step_batch_size * num_workers / config.reference_batch_size
        rate *= scale
        warmup += (1 - warmup) / max(1.0, scale)  # small batches begin with their own rate, and not above it
    if progress is None:
        progress = num_steps / max(1, config.num_steps)
    rate *= warmup * schedule_factor(config, progress)
    return rate * math.prod(factor for step, factor in config.learning_rate_drops if step <= num_steps)


def schedule_factor(config: TrainingConfig, progress: float) -> float:
    """The share of the peak rate that the schedule leaves at the run's `progress`, which goes from 0 to 1."""
    progress = min(1.0, progress)
    match config.learning_rate_schedule:
        case "constant":
            return 1.0
        case "linear":
            return 1 - progress
        case "cosine":
            return 0.5 * (1 + math.cos(math.pi * progress))
        case "wsd":
            return min(1.0, (1 - progress) / config.decay_share)


def weight_decay(config: TrainingConfig, num_steps: int) -> float:
    """The weight decay of the update after `num_steps`."""
    values = [value for step, value in config.weight_decay_changes if step <= num_steps]
    return values[-1] if values else config.weight_decay
