"""The private rows of a built-in task, for a site with `[privacy]`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.config.privacy import PrivacySpec
from p2pcodistill.config.tasks import TaskConfig
from p2pcodistill.privacy.training import PrivateTraining
from p2pcodistill.tasks.guesses import refuse_guesses
from p2pcodistill.teachers.criterion import IGNORED_CLASS


def make_private(task: Any, config: TaskConfig, model: nn.Module, spec: PrivacySpec) -> PrivateTraining:
    """The private training of a `task` that has `read_batch(indices)` and `groups`, the unit of each training example. If
    it cuts a row into several examples, `origins` has the row of each. Raises DataError."""
    refuse_guesses(config, config.data)
    # Rows are numbered by their length, if they have one, so that the parts of a batch need little padding.
    order_N = getattr(task, "lengths_N", torch.zeros(task.num_examples, device="cpu")).argsort(stable=True)

    def losses(rows_B: Tensor) -> Tensor:
        inputs, targets = task.read_batch(order_N[rows_B])
        logits = task.forward(model, inputs, None)[0].float()
        return _losses_of(logits, targets, getattr(task, "outputs", "classes"))

    are_rows = spec.plan.unit_column is None
    if are_rows and not hasattr(task, "origins"):
        return PrivateTraining(losses, num_rows=task.num_examples, untrained=_untrained(model))
    owners = task.origins if are_rows else task.groups
    units = [owners[row] for row in order_N.tolist()]
    return PrivateTraining(losses, units=units, units_are_rows=are_rows, untrained=_untrained(model))


def _losses_of(logits: Tensor, targets: Tensor, outputs: str) -> Tensor:
    """losses_B. A sequence's loss is the mean over its own labels: how many the batch has depends on other rows."""
    if outputs != "classes":
        criterion = (
            functional.mse_loss if outputs == "numbers" else functional.binary_cross_entropy_with_logits
        )
        return criterion(logits, targets, reduction="none").mean(dim=1)
    targets_BW = targets.reshape(len(targets), -1)
    nats_P = functional.cross_entropy(
        logits.flatten(0, -2), targets_BW.flatten(), ignore_index=IGNORED_CLASS, reduction="none"
    )
    return nats_P.view_as(targets_BW).sum(dim=1) / (targets_BW != IGNORED_CLASS).sum(dim=1)


def _untrained(model: nn.Module) -> Iterator[nn.Parameter]:
    """LoRA's first matrices, since noise in both factors would multiply (Sun et al. 2024, arXiv 2403.12313), and batch
    norms, as in the heads of some image models."""
    for name, layer in model.named_modules():
        if ".lora_A." in name or isinstance(layer, nn.modules.batchnorm._BatchNorm):
            yield from layer.parameters(recurse=False)
