"""Holds and validates the arguments of `join` that describe a site's local training to the global model: its optimizers,
data size, class counts, and number of steps or tokens."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from p2pcodistill.core.strategies.counts import steps_of, tokens_of
from p2pcodistill.core.strategies.optimizers import GivenOptimizers, Optimizers
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import MAX_WEIGHT, GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import MAX_CLASSES


@dataclass(frozen=True, slots=True)
class LocalTraining:
    """These arguments as the training loop passes them; `join` documents each."""

    optimizer: GivenOptimizers | None = None
    weight: float | None = None
    class_counts: Sequence[float] | Tensor | None = None
    num_steps: int | None = None
    num_tokens: int | None = None
    is_unweighed: bool = False
    """Whether the `weight` only stands in for one that neither the script nor the site's file gives."""


class LocalTrainingPlan:
    """The validated values of the `local` training. Raises ConfigError for an impossible weight or class counts."""

    def __init__(self, config: GlobalModelConfig, local: LocalTraining) -> None:
        self._config, self._local = config, local
        self.is_unweighed = local.is_unweighed
        self.has_local_head = False
        self.first_step = 0
        """Of the training checkpoint from outside the run with which the loop has begun. The member counts from there."""
        self.describe()

    @property
    def wants_class_counts(self) -> bool:
        """Whether it is worth counting the classes of the site's data. A local head is for its own classes."""
        return self._config.may_correct_label_shift and not self.has_local_head

    def describe(self, **known: Any) -> None:
        """Before training begins: replace the `optimizer`, `weight`, `class_counts`, `num_steps` or `num_tokens` of `join`,
        which a library's loop may only know by then. Raises ConfigError like `join`."""
        self._local = local = replace(self._local, **known)
        self.optimizers = Optimizers.of(local.optimizer)
        self.weight = weight_of(self._config, local.weight)
        self.budget_tokens = budget_of(self._config, local.num_tokens)
        self.num_steps = 0 if self.budget_tokens else steps_of(local.num_steps)
        self.class_counts = counts_of(local.class_counts) if self.wants_class_counts else None


def weight_of(config: GlobalModelConfig, counted: float | None) -> float:
    """The weight that the site's file gives, or else its size to two digits: the others need not know it more exactly."""
    if config.weight is not None:
        return float(config.weight)
    if counted is None and config.has_outer_optimizer:  # shares go by tokens
        return 1.0
    if counted is None:
        raise ConfigError(
            "the global model needs to know how much this site counts: pass its number of training examples as "
            "weight= to p2pcodistill.join, codistil or the Lightning callback, or set global_model.weight in the site's file"
        )
    if not 0 < counted <= MAX_WEIGHT:
        raise ConfigError(f"weight= is this site's number of training examples, and cannot be {counted}")
    return float(f"{float(counted):.2g}")


def budget_of(config: GlobalModelConfig, num_tokens: object) -> int:
    """The run's budget of tokens: that of the site's file, or else that of its script; 0 if it has none."""
    budget_tokens = config.num_tokens or tokens_of(num_tokens)
    if budget_tokens and not config.has_outer_optimizer:
        raise ConfigError(
            "num_tokens= needs an outer optimizer: give all sites --outer-optimizer orthogonal "
            "(global_model.outer_optimizer), or pass num_steps= instead"
        )
    return budget_tokens


def counts_of(class_counts: Sequence[float] | Tensor | None) -> list[float] | None:
    """The site's `class_counts` as a list."""
    if class_counts is None:
        return None
    try:
        counts = [float(count) for count in class_counts] if not isinstance(class_counts, Mapping) else []
    except TypeError, ValueError:
        counts = []
    if not 2 <= len(counts) <= MAX_CLASSES or not all(0 <= count < math.inf for count in counts):
        raise ConfigError(
            f"class_counts= takes a list with the number of training examples of each of 2 to {MAX_CLASSES} classes, in "
            "the order of the logits, such as labels.bincount(minlength=num_classes)"
        )
    return counts
