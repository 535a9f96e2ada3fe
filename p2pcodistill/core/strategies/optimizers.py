"""Presents the optimizers of a training loop as one. For example, Muon may have the matrices, and AdamW the other
weights."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

from torch import Tensor
from torch.optim import Optimizer

from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.observer.optimizer_hooks import step_listeners
from p2pcodistill.errors import ConfigError

GivenOptimizers: TypeAlias = Optimizer | Sequence[Optimizer] | Mapping[str, Optimizer]
"""What `join` takes."""


class Optimizers:
    """A live view of the parameter groups and states of all optimizers."""

    def __init__(self, given: GivenOptimizers) -> None:
        """Raises ConfigError for anything but optimizers. Wrappers of libraries count as such."""
        several = given.values() if isinstance(given, Mapping) else given
        self.each: list[Any] = [*several] if isinstance(given, Sequence | Mapping) else [given]  # type: ignore[misc]
        # The container of torchtitan has no state of its own.
        self.each = [inner for each in self.each for inner in _contained(each)]
        for optimizer in self.each:
            if not hasattr(optimizer, "param_groups"):
                raise ConfigError(
                    f"optimizer= takes an optimizer or a list of optimizers, and got a {type(optimizer).__name__}"
                )

    @classmethod
    def of(cls, given: GivenOptimizers | None) -> Optimizers | None:
        """None if no optimizer is `given`."""
        optimizers = None if given is None else cls(given)
        return optimizers if optimizers is not None and optimizers.each else None

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """As for one optimizer."""
        return [group for optimizer in self.each for group in optimizer.param_groups]

    @property
    def state(self) -> dict[Tensor, dict[str, Any]]:
        """As for one optimizer."""
        return {weight: state for optimizer in self.each for weight, state in optimizer.state.items()}

    def copies_of(self, part: ModelPart) -> dict[str, Tensor]:
        """By name, this rank's part of the second weights `z`, towards which a schedule-free optimizer pulls."""
        states = [optimizer.state for optimizer in self.each if hasattr(optimizer, "eval")]
        return {
            name: to_local(state[weight]["z"])
            for state in states
            for name, weight in part.parameters().items()
            if "z" in state.get(weight, ())
        }


def _contained(optimizer: Any) -> list[Any]:
    inner = getattr(optimizer, "optimizers", None)
    return inner if isinstance(inner, list) else [optimizer]


def watch_optimizers(named: Optimizers | None) -> Callable[[], Optimizers]:
    """A function that returns the `named` optimizers; without any, those that have made steps since this call."""
    if named is not None:
        return lambda: named
    stepped = step_listeners().record()
    return lambda: Optimizers(stepped())
