"""The private rows of a built-in task, for a site with `[privacy]`."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.config.privacy import PrivacySpec
from p2pcodistill.config.tasks import TaskConfig
from p2pcodistill.data.formats.guesses import refuse_guesses
from p2pcodistill.privacy.training import PrivateTraining


def make_private(task: Any, config: TaskConfig, model: nn.Module, spec: PrivacySpec) -> PrivateTraining:
    """The private training of a `task` that has `read_batch(indices)` and `groups`, the unit of each training row.

    LoRA's first matrices stay as they are: noise in both factors would multiply (Sun et al. 2024, arXiv 2403.12313).
    Raises DataError.
    """
    refuse_guesses(config, config.data)
    # Rows are numbered by their length, if they have one, so that the parts of a batch need little padding.
    order_N = getattr(task, "lengths_N", torch.zeros(task.num_examples, device="cpu")).argsort(stable=True)

    def losses(rows_B: Tensor) -> Tensor:
        inputs, targets = task.read_batch(order_N[rows_B])
        logits_BK = task.forward(model, inputs, None)[0].float()
        if task.outputs == "classes":
            return functional.cross_entropy(logits_BK, targets, reduction="none")
        criterion = (
            functional.mse_loss if task.outputs == "numbers" else functional.binary_cross_entropy_with_logits
        )
        return criterion(logits_BK, targets, reduction="none").mean(dim=1)

    untrained = [parameter for name, parameter in model.named_parameters() if ".lora_A." in name]
    if spec.plan.unit_column is None:
        return PrivateTraining(losses, num_rows=task.num_examples, untrained=untrained)
    units = [task.groups[row] for row in order_N.tolist()]
    return PrivateTraining(losses, units=units, untrained=untrained)
