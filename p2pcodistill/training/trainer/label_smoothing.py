"""Label smoothing: a share of the target moves from the label to a prior over the classes (Szegedy et al. 2016).

Codistillation is compared with it to see whether soft targets help even without a teacher. Anil et al. 2018, figure 2a,
smooth with the uniform and the unigram distribution.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.core.losses.criterion import are_classes
from p2pcodistill.errors import ConfigError


class LabelSmoothing:
    """Adds the prior's share to a loss on labels. The state dict holds how often each class has been the label so far.

    The unigram prior starts out uniform, as if each class had been seen once, and each rank counts its own batches. Logits
    have the classes C last. If targets are a tensor, the labelled examples come first along the first axis, as many as there
    are targets, and then unlabelled ones.
    """

    def __init__(self, config: TrainingConfig) -> None:
        self._share, self._prior = config.label_smoothing, config.label_smoothing_prior
        self._counts_C: Tensor | None = None

    def smooth(self, loss: Tensor, logits: Tensor, targets: Any) -> Tensor:
        """Turn `loss`, the cross-entropy with the labels, into that with smoothed labels; a float32 scalar.

        Raises ConfigError if the unigram prior is configured and `targets` are not class numbers.
        """
        if self._share == 0:
            return loss
        labelled = logits[: len(targets)] if isinstance(targets, Tensor) else logits
        log_probabilities_C = labelled.float().log_softmax(-1)
        has_label = _have_labels(logits, targets)
        if self._prior == "uniform":
            with_prior = -log_probabilities_C.mean(-1)
        elif has_label is None:
            raise ConfigError(
                'label_smoothing_prior = "unigram" needs class numbers as targets: '
                'use "uniform", or set label_smoothing to 0'
            )
        else:
            prior_C = self._count(logits, targets, has_label)
            with_prior = -(log_probabilities_C * prior_C).sum(-1)
        if has_label is not None:
            with_prior = with_prior * has_label * (has_label.numel() / has_label.sum())
        return (1 - self._share) * loss + self._share * with_prior.mean()

    def _count(self, logits: Tensor, targets: Tensor, has_label: Tensor) -> Tensor:
        """The prior after counting these targets."""
        num_classes = logits.shape[-1]
        if self._counts_C is None:
            self._counts_C = torch.ones(num_classes, dtype=torch.float64, device=logits.device)
        classes = targets.long().where(has_label, 0).flatten()  # on a GPU, `bincount` would wait for them
        self._counts_C.index_add_(0, classes, has_label.flatten().double())
        return (self._counts_C / self._counts_C.sum()).float()

    def state_dict(self) -> dict[str, Any]:
        """The counts as a tensor; None before the first batch and without the unigram prior."""
        return {"counts": self._counts_C}

    def load_state_dict(self, state: Mapping[str, Any], device: torch.device) -> None:
        """Continue from `state`."""
        counts_C = state["counts"]
        self._counts_C = None if counts_C is None else counts_C.to(device)


def _have_labels(logits: Tensor, targets: Any) -> Tensor | None:
    """Which positions have a class as their label; None if targets are not class numbers."""
    if (
        not isinstance(targets, Tensor)
        or targets.shape[1:] != logits.shape[1:-1]
        or targets.is_floating_point()
    ):
        return None
    return are_classes(targets, logits)
