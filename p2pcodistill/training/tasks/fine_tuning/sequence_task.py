"""What the reference loop needs of a task whose tokens have labels, apart from its data, its model and its metrics.

Axes of tensors: B sequences of a batch, W positions with a label, K classes.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.losses.criterion import IGNORED_CLASS, cross_entropy
from p2pcodistill.metrics.paired import RowLosses
from p2pcodistill.training.config.fine_tuning import SequenceTaskConfig
from p2pcodistill.training.config.length import budget_of, steps_in_words
from p2pcodistill.training.data.examples import spread_evenly
from p2pcodistill.training.tasks.base import MAX_PREDICTIONS, Predictions
from p2pcodistill.training.tasks.example_task import ExampleTask
from p2pcodistill.training.tasks.fine_tuning.sequences import Inputs, Sequences, judge
from p2pcodistill.training.tasks.model_folder import describe_model
from p2pcodistill.training.tasks.pretrained import describe_base, save_network

_MAX_PREDICTION_BYTES = 16 << 20
_MAX_PREDICTED_SEQUENCES = 256
_PREDICTED_AT_ONCE = 4


class SequenceTask[Config: SequenceTaskConfig](ExampleTask[Config]):
    """Implements `tasks.base.Task`, except for `make_model` and `evaluate`. Models have the library's one as `network`."""

    published = "trained"

    def _take(
        self, spec: GroupSpec, train: Sequences, held_out: Sequences, tokenizer: Any, lines: Sequence[str]
    ) -> None:
        """In place of `_train_on`; the `lines` describe the data. Raises DataError if these are too few for a batch."""
        self._train, self._held_out, self._tokenizer = train, held_out, tokenizer
        self._train_on(len(train))
        self.num_held_out, self.lengths_N = len(held_out), torch.from_numpy(train.lengths_N)
        passes = f"{steps_in_words(spec.training)} read each {self._num_passes:.1f} times"
        base = describe_base(self._config.pretrained, self._config.revision)
        self.description_lines = (*lines, *([] if budget_of(spec.global_model) else [passes]), base)

    def read_batch(self, indices_B: Tensor) -> tuple[Inputs, Tensor]:
        """(inputs, targets_BW) of these training sequences, on the task's device."""
        return self._train.read(indices_B.tolist(), self._device)

    def read_held_out(self, indices_B: Tensor) -> tuple[Inputs, Tensor]:
        """See `tasks.offers.Offers`."""
        return self._held_out.read(indices_B.tolist(), self._device)

    def loss(self, logits_BWK: Tensor, targets_BW: Tensor) -> Tensor:
        """Mean nats per label, a float32 scalar."""
        return cross_entropy(logits_BWK, targets_BW)

    @torch.no_grad()
    def predict(self, model: nn.Module) -> Predictions:
        """Class probabilities at the first labelled positions of some held-out sequences: at most `MAX_PREDICTIONS`, and
        fewer if there are many classes."""
        probabilities: list[Tensor] = []
        labels: list[Tensor] = []
        chosen_N = spread_evenly(_MAX_PREDICTED_SEQUENCES, len(self._held_out))
        for indices_B in torch.split(chosen_N, _PREDICTED_AT_ONCE):
            inputs, targets_BW = self._held_out.read(indices_B.tolist(), self._device)
            logits_BWK, has_label_BW = model(*inputs), targets_BW != IGNORED_CLASS
            max_rows = max(1, min(MAX_PREDICTIONS, _MAX_PREDICTION_BYTES // (4 * logits_BWK.shape[-1])))
            room = max_rows - sum(map(len, labels))
            probabilities.append(logits_BWK[has_label_BW][:room].float().softmax(-1).cpu())
            labels.append(targets_BW[has_label_BW][:room].cpu())
            if len(labels[-1]) == room:
                break
        return Predictions(torch.cat(probabilities), torch.cat(labels))

    def row_losses(self, model: nn.Module) -> RowLosses:
        """The log loss of each held-out sequence, summed over its labels."""
        totals_N3 = judge(model, self._held_out, self._device).totals_N3
        return RowLosses(totals_N3[:, 0], counts_N=totals_N3[:, 2])

    def save_folder(self, model: nn.Module, folder: Path) -> None:
        """See `tasks.offers.Offers`."""
        save_network(model.network, self._tokenizer, folder, self._config.name)
        describe_model(folder, self._config)
