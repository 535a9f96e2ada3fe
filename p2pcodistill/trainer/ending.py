"""What the reference loop does with its final model: it names members that harm it, and saves it."""

from __future__ import annotations

import math

from torch import nn

from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.metrics.scores import FEW_ROWS
from p2pcodistill.runfolder import PREDICTIONS_FILE
from p2pcodistill.strategies.global_model import harm
from p2pcodistill.strategies.global_model.description import describe_global_model
from p2pcodistill.trainer.home.own_loop import keep_logit_shift
from p2pcodistill.trainer.home.verdict import forget_own_model
from p2pcodistill.trainer.learner import Learner
from p2pcodistill.trainer.model_file import folder_of, save_model
from p2pcodistill.trainer.predictions import save_predictions


class Ending:
    """Only the rank that `is_lead` evaluates and writes."""

    def __init__(self, learner: Learner, codistiller: Codistiller, *, is_lead: bool) -> None:
        self._learner, self._codistiller, self._is_lead = learner, codistiller, is_lead
        self._path = learner.spec.model_path

    def measure_held_out_loss(self) -> float:
        """The loss by which means of weights are tried, and members are named as harmful."""
        learner, codistiller = self._learner, self._codistiller
        if not self._is_lead:
            return 0.0
        if codistiller.has_global_model and (learner.offers.num_held_out or FEW_ROWS) < FEW_ROWS:
            return math.nan  # no member is named as harmful from a handful of rows
        # Otherwise, every member with other labels would seem to do harm.
        shift_K, counts = codistiller.logit_shift, learner.offers.class_counts
        if shift_K is None and codistiller.has_global_model and counts and not all(counts):
            shift_K = harm.without_absent_classes(counts)
        with learner.bias.shifted(shift_K):
            return learner.evaluate(learner.model).loss

    def save_results(self, model: nn.Module) -> None:
        """Write the final `model` and its predictions; of a global model, also its description."""
        if not self._is_lead:
            return
        learner, finished = self._learner, self._codistiller.global_model
        forget_own_model(self._path.parent, unless_for=finished.digest if finished else None)
        save_model(model, self._path, learner.offers.fine_tuning)
        save_predictions(learner.predict(model), self._path.with_name(PREDICTIONS_FILE))
        if finished is not None:
            keep_logit_shift(learner.spec, finished.digest, self._codistiller.logit_shift)
            describe_global_model(folder_of(self._path), finished)
