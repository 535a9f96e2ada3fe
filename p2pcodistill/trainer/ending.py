"""What the reference loop does with its final model: it names members that harm it, and saves it and the site's own."""

from __future__ import annotations

import math

from torch import nn

from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.codistill.own_model import Measured, OwnModel, choose_model
from p2pcodistill.metrics.scores import FEW_ROWS
from p2pcodistill.runfolder import OWN_MODEL_FILE, PREDICTIONS_FILE
from p2pcodistill.strategies.global_model import harm
from p2pcodistill.strategies.global_model.description import describe_global_model
from p2pcodistill.trainer.learner import Learner
from p2pcodistill.trainer.model_file import folder_of, remove_model, save_model
from p2pcodistill.trainer.predictions import is_clearly_better, save_predictions


class Ending:
    """Only the rank that `is_lead` evaluates and writes."""

    def __init__(self, learner: Learner, codistiller: Codistiller, *, is_lead: bool) -> None:
        self._learner, self._codistiller, self._is_lead = learner, codistiller, is_lead
        self._path = learner.spec.model_path
        self._own_model: OwnModel | None = None

    def keep_last_weights(self) -> None:
        """Call this before the global model replaces them."""
        if self._is_lead:
            self._own_model = OwnModel(self._codistiller.exchanging)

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
        """Write the final `model` and its predictions; of a global model, also its description and the site's own."""
        if not self._is_lead:
            return
        learner = self._learner
        save_model(model, self._path, learner.offers.fine_tuning)
        save_predictions(learner.predict(model), self._path.with_name(PREDICTIONS_FILE))
        if (finished := self._codistiller.global_model) is not None:
            describe_global_model(folder_of(self._path), finished)
            if learner.spec.privacy is None:  # whether it is saved would follow from private data
                self._choose_model(model)

    def _choose_model(self, global_model: nn.Module) -> None:
        learner, path = self._learner, self._path.with_name(OWN_MODEL_FILE)

        def measure(is_own: bool) -> Measured:
            model = learner.model if is_own else global_model
            evaluation = learner.evaluate(model)
            is_paired = is_own and "accuracy" in evaluation.metrics and learner.offers.predicts_classes
            is_clear = is_paired and is_clearly_better(learner.predict(model), predicted)
            return Measured(evaluation.loss, evaluation.metrics, is_clear, learner.offers.num_held_out)

        predicted = learner.predict(global_model)
        # Without a training checkpoint of the last step, only the class frequencies are left of it.
        own = self._own_model or OwnModel(self._codistiller.exchanging)
        choose_model(
            self._codistiller,
            lambda: own.in_place(learner.bias.shifted, self._codistiller.logit_shift),
            measure,
            save=lambda: save_model(learner.model, path, learner.offers.fine_tuning),
            remove=lambda: remove_model(path),
        )
