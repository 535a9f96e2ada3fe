"""The private rows of a built-in task, for a site with `[privacy]`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import cast

from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.core.losses.criterion import IGNORED_CLASS
from p2pcodistill.federated.privacy.config import PrivacySpec
from p2pcodistill.federated.privacy.training import PrivateTraining
from p2pcodistill.training.tasks.base import Task
from p2pcodistill.training.tasks.guesses import refuse_guesses
from p2pcodistill.training.tasks.offers import IndexedTask, Offers


def make_private(task: Task, config: TaskConfig, model: nn.Module, spec: PrivacySpec) -> PrivateTraining:
    """The private training of `task`, whose `groups` are the units if there is a `unit_column`. Raises DataError."""
    refuse_guesses(config, config.data)
    offers, indexed = Offers.of(task), cast(IndexedTask, task)
    order_N = offers.by_length(indexed.num_examples)

    def losses(rows_B: Tensor) -> Tensor:
        inputs, targets = indexed.read_batch(order_N[rows_B])
        logits = task.forward(model, inputs, None)[0].float()
        return _losses_of(logits, targets, offers.outputs or "classes")

    are_rows = spec.plan.unit_column is None
    if are_rows and offers.origins is None:
        return PrivateTraining(losses, num_rows=indexed.num_examples, untrained=_untrained(model))
    owners = offers.origins if are_rows else indexed.groups
    assert owners is not None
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
