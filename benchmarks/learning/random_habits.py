"""The script of a site in the family `habits` of `random_draw.py`, whose loop has its own way with the loss and the logits.

It passes `codistiller.loss` what it passes to its own loss, and tells `join` of none of its habits.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.learning.random_draw import Hand, Job
from benchmarks.learning.random_site import Site, network
from examples.speakers import Rows

_NUM_ACCUMULATED, _SPREAD = 4, 50.0
_MEAN_DIGIT, _DIGITS_SPREAD = 4.5, 2.87
_SCALE, _MARGIN, _CAP, _NUM_GROUPS = 16.0, 0.2, 5.0, 3
_OF_COSINES = ("scaled", "learnt scale", "margin")


class _Cosines(nn.Linear):
    def forward(self, hidden: Tensor) -> Tensor:
        return functional.normalize(hidden) @ functional.normalize(self.weight).T


class SiteWithHabits(Site):
    """The site with this `index`, in a job with a `loss_habit` and a `logit_habit`."""

    def __init__(self, job: Job, hand: Hand, seed: int, index: int, join: Any = None) -> None:
        self._log_scale = nn.Parameter(torch.zeros(()))
        self._num_updates = 0
        if is_regression := job.loss_habit == "absolute error":
            hand = Hand(*(Rows(x, _SPREAD * (y[:, None] - _MEAN_DIGIT) / _DIGITS_SPREAD) for x, y in hand))
        super().__init__(job, hand, seed, index, join)
        if is_regression:
            self._criterion, self._clips = functional.l1_loss, False
        if job.logit_habit == "learnt scale":
            self._optimizer.add_param_group({"params": [self._log_scale], "lr": 0.02, "weight_decay": 0.0})
        self._own_classes = torch.cat([hand.train.targets, hand.held_out.targets]).unique()

    def _build(self, shape: Sequence[int]) -> nn.Module:
        model: Any = network(self.job, self.job.architecture, shape)
        if self.job.logit_habit in _OF_COSINES:
            model[-1] = _Cosines(model[-1].in_features, model[-1].out_features, bias=False)
        elif not self._classifies:
            model[-1] = nn.Linear(model[-1].in_features, 1)
        return self.work.watch(model)

    def _logits(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Any:
        """A margin is only for training. The group of a row's class is known, also in a test."""
        outputs = model(inputs)
        classes = torch.arange(outputs.shape[1])
        match self.job.logit_habit:
            case "margin" if model.training:
                return _SCALE * (outputs - _MARGIN * functional.one_hot(targets, len(classes)))
            case "scaled" | "margin":
                return _SCALE * outputs
            case "learnt scale":
                return self._log_scale.exp() * outputs
            case "rising temperature":
                return outputs / (1 + 3 * self._num_updates / self.job.num_steps)
            case "soft cap":
                return _CAP * torch.tanh(outputs / _CAP)
            case "masked at the site":
                return outputs.masked_fill(~torch.isin(classes, self._own_classes), -torch.inf)
            case "masked by row":
                return outputs - 1e9 * (classes % _NUM_GROUPS != targets[:, None] % _NUM_GROUPS)
        return outputs

    def _validate(self, model: nn.Module) -> Any:
        return self._criterion(self._logits(model, *self.hand.held_out), self.hand.held_out.targets)

    def _loss(self, inputs: Tensor, targets: Tensor) -> Any:
        self._num_updates += 1
        num_parts = _NUM_ACCUMULATED if "accumulated" in self.job.loss_habit else 1
        *earlier, last = zip(inputs.tensor_split(num_parts), targets.tensor_split(num_parts), strict=True)
        for part in earlier:
            self._loss_of_part(*part).backward()
        return self._loss_of_part(*last)

    def _loss_of_part(self, inputs: Tensor, targets: Tensor) -> Any:
        job = self.job
        if job.logit_habit == "padded":  # as many rows again, without content or labels
            inputs = torch.cat([inputs, torch.zeros_like(inputs)])
            targets = torch.cat([targets, torch.full_like(targets, -100)])
        logits = self._logits(self.model, inputs, targets)
        term = self._codistiller.loss(logits, inputs, targets) if self._codistiller else 0.0
        loss = self._criterion(logits, targets)
        if job.loss_habit == "own accumulated":
            return loss / _NUM_ACCUMULATED + term
        if job.loss_habit == "both accumulated":
            return (loss + term) / _NUM_ACCUMULATED
        return job.loss_factor * loss + term

    @torch.no_grad()
    def errors(self) -> list[float]:
        """As for a `Site`. Numbers count in the unit of their spread."""
        targets = self.hand.test.targets
        logits = self._logits(self.model.eval(), *self.hand.test)
        errors = logits.argmax(1) != targets if self._classifies else ((logits - targets) / _SPREAD) ** 2
        return [*errors.float().flatten().tolist()]
