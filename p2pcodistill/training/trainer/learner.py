"""One rank's task and model, and how they compute: what training, validation and the ending have in common."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator

import torch
from torch import nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.checkpoint.snapshot import schema_of
from p2pcodistill.core.models.copying import in_eval_mode
from p2pcodistill.training.config.length import budget_of, of_length
from p2pcodistill.training.tasks.base import Evaluation, Predictions, load_task
from p2pcodistill.training.tasks.device import choose_precision
from p2pcodistill.training.tasks.offers import Offers
from p2pcodistill.training.trainer.logit_bias import LogitBias
from p2pcodistill.training.trainer.model_file import require_writable


class Learner:
    """The task of `spec` for the `reader`th of `num_readers`, and its model as it is before training.

    Raises UserError if the data cannot be read, or the model cannot be made or saved.
    """

    def __init__(
        self, spec: GroupSpec, device: torch.device, *, reader: int = 0, num_readers: int = 1
    ) -> None:
        config = spec.training
        self.spec, self.device, self.dtype = spec, device, choose_precision(config, device)
        self._load_task = functools.partial(load_task, rank=reader, num_ranks=num_readers, device=device)
        self.task = self._load_task(spec)
        self.offers = Offers.of(self.task)
        own_seed = config.seed if config.initialisation_seed is None else config.initialisation_seed
        torch.manual_seed(own_seed % 2**63)
        self.model = self.task.make_model()
        if not any(module.training for module in self.model.modules()):  # as pretrained models start
            self.model.train()
        require_writable(schema_of(self.model))
        self.bias = LogitBias(self.model, lambda: self.predict(self.model))

    @functools.cached_property
    def fit_offers(self) -> Offers:
        """Those with the validation data on which the teachers' weights are fitted."""
        if self.spec.task.held_out_half is None:
            return self.offers
        other = self.spec.task.with_other_half()
        with torch.random.fork_rng(devices=[]):
            return Offers.of(self._load_task(self.spec.model_copy(update={"task": other})))

    @property
    def has_budget(self) -> bool:
        """Whether the run's length is a budget of tokens, and not a number of steps."""
        return budget_of(self.spec.global_model) > 0

    def take_length(self, num_steps: int) -> None:
        """The run has turned out to have exactly `num_steps`."""
        self.spec = self.spec.model_copy(update={"training": of_length(self.spec.training, num_steps)})

    def autocast(self) -> torch.autocast:
        """A context that computes in the precision of this training."""
        return torch.autocast(self.device.type, torch.bfloat16, enabled=self.dtype == torch.bfloat16)

    def evaluate(self, model: nn.Module) -> Evaluation:
        """Evaluate `model` on held-out data."""
        with self.evaluating(model):
            evaluation = self.task.evaluate(model)
        # A user's task may return NumPy numbers.
        metrics = {name: float(value) for name, value in evaluation.metrics.items()}
        return Evaluation(float(evaluation.loss), metrics)

    def predict(self, model: nn.Module) -> Predictions:
        """The predictions of `model` on held-out examples."""
        with self.evaluating(model):
            return self.task.predict(model)

    @contextlib.contextmanager
    def evaluating(self, model: nn.Module) -> Iterator[None]:
        """Put `model` into eval mode, and compute in the precision of this training."""
        with in_eval_mode(model), self.autocast():
            yield
