"""What a `Trainer` does after its last update: it takes the global model, and saves the site's own beside it."""

from __future__ import annotations

import math
import shutil
from pathlib import Path
from typing import Any

from p2pcodistill.codistill.own_model import Measured, OwnModel, choose_model

OWN_MODEL_FOLDER = "own-model"


class Ending:
    """Of a `trainer` that `codistil` has prepared. All ranks call its methods."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._own_model: OwnModel | None = None
        self._has_contributed_all = False

    def note_checkpoint(self) -> None:
        """Call this once the trainer has resumed, before the global model replaces its weights."""
        trainer = self._trainer
        is_last = trainer.state.global_step >= trainer.state.max_steps
        if trainer.codistiller.has_global_model and is_last and trainer.eval_dataset is not None:
            self._own_model = OwnModel(trainer.codistiller.exchanging)

    def note_start(self) -> None:
        """Call this once the site has met the other members."""
        exchanging, num_steps = self._trainer.codistiller.exchanging, self._trainer.state.max_steps
        self._has_contributed_all = exchanging is not None and exchanging.published_steps >= num_steps

    def run(self) -> None:
        """End with the global model or, if sites average, with the mean of their last weights if that is better."""
        trainer = self._trainer
        codistiller, can_evaluate = trainer.codistiller, trainer.eval_dataset is not None
        if trainer.args.load_best_model_at_end and not codistiller.has_global_model:
            codistiller.publish(has_changed=True)
        has_choice = can_evaluate and codistiller.has_global_model
        if has_choice and not self._has_contributed_all and not codistiller.stop_requested:
            self._own_model = OwnModel(codistiller.exchanging)
        # Outside of training, some evaluations leave the model in half precision.
        trainer.is_in_train = trainer.is_trying_weights = True
        try:
            trainer.codistilled_updates.finish(
                (lambda: self._measure(is_own=False).loss) if can_evaluate else None
            )
            trainer.is_trying_weights = False
            if has_choice and not codistiller.stop_requested:
                if self._own_model is None:
                    trainer.evaluate()
                else:
                    self._choose_model(self._own_model)
        finally:
            trainer.is_in_train = trainer.is_trying_weights = False
            self._own_model = None

    def _choose_model(self, own: OwnModel) -> None:
        trainer = self._trainer
        shift_K = trainer.codistiller.logit_shift if trainer.corrects_labels else None
        # The trainer uploads all that is in its folder, unless the name begins like this.
        folder = Path(trainer.args.output_dir, "_" * trainer.args.push_to_hub + OWN_MODEL_FOLDER)
        choose_model(
            trainer.codistiller,
            lambda: own.in_place(own.shifted, shift_K),
            self._measure,
            save=lambda: trainer.save_weights(str(folder)),
            remove=lambda: shutil.rmtree(folder, ignore_errors=True) if trainer.args.should_save else None,
        )

    def _measure(self, is_own: bool) -> Measured:
        trainer, prefix = self._trainer, self._trainer.evaluation_prefix
        if not is_own:
            return Measured(float(trainer.evaluate().get(f"{prefix}loss", math.inf)))
        # Callbacks, such as that for early stopping, expect the usual metrics of the model that is trained.
        callbacks, trainer.callback_handler.callbacks = trainer.callback_handler.callbacks, []
        try:
            metrics = trainer.evaluate(metric_key_prefix="eval_own")
        finally:
            trainer.callback_handler.callbacks = callbacks
        return Measured(float(metrics.get(f"eval_own{prefix.removeprefix('eval')}loss", math.inf)))
