"""Warns if a script changes its weights after `finish`, so that what it saves is not the global model that the sites have
confirmed. It also switches schedule-free optimizers to eval mode beforehand, since that switch moves the weights."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from p2pcodistill.core.checks.replicas import sample_of
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.optimizers import Optimizers, watch_optimizers


class FinalWeights:
    """Monitors `part` at one rank. `optimizers` are None if the script has not passed them to `join`."""

    def __init__(self, part: ModelPart, optimizers: Optimizers | None) -> None:
        self._part = part
        self._optimizers = watch_optimizers(optimizers)
        self._final: dict[str, tuple[Tensor, Tensor]] = {}  # each trained weight, and a sample of it

    def settle_optimizers(self) -> None:
        """After the last update: call `eval` of schedule-free optimizers. That moves the weights by the site's own state,
        but only once, so the script's own call then leaves the final weights alone."""
        for optimizer in self._schedule_free():
            optimizer.eval()

    def unsettle_optimizers(self) -> None:
        """Undo a call of `eval` by the script."""
        for optimizer in self._schedule_free():
            if hasattr(optimizer, "train"):
                optimizer.train()

    def is_schedule_free(self) -> bool:
        """Whether an optimizer moves the weights when its mode changes."""
        return bool(self._schedule_free())

    def is_settled(self) -> bool:
        """Whether such an optimizer is in eval mode."""
        return any(not each.param_groups[0].get("train_mode", True) for each in self._schedule_free())

    def _schedule_free(self) -> list[Any]:
        own = {id(weight) for weight in self._part.parameters().values()}
        return [
            each
            for each in self._optimizers().each
            if hasattr(each, "eval")
            and any(id(weight) in own for group in each.param_groups for weight in group["params"])
        ]

    def remember(self) -> None:
        """The model is now the one that all sites end with."""
        self._final = {
            name: (weight, sample_of(to_local(weight)))
            for name, weight in self._part.parameters().items()
            if weight.requires_grad and name not in self._part.local and _has_numbers(weight)
        }

    def changed_weight(self) -> str | None:
        """One of the final weights that has been changed at this rank. Casting them is no change."""
        for name, (weight, sample) in self._final.items():
            if (
                _has_numbers(weight)
                and (sample_of(to_local(weight)) - sample.to(weight.dtype)).abs().max() > 0
            ):
                return name
        return None

    def late_change(self) -> str | None:
        """A warning, once, if there is a `changed_weight`."""
        name, self._final = self.changed_weight(), {}
        return name and (
            f"the script has changed {name!r} after `finish`, so what it has saved since is not the global model: "
            "save right after `finish`, and load no moving average or best checkpoint in between"
        )


def _has_numbers(weight: Tensor) -> bool:
    """Whether this rank holds plain numbers of it."""
    local = to_local(weight).detach()
    return type(local) is Tensor and local.is_floating_point() and local.numel() > 0 and not local.is_meta
