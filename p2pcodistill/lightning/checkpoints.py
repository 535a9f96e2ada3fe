"""Lightning's users go on with a checkpoint, and not with the module. So the final weights are offered to each
`ModelCheckpoint`, and the site keeps the one that `ckpt_path="best"` loads, if it can read that."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator
from pathlib import Path

import torch
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.codistill.validations import ValidationRecord
from p2pcodistill.core.models.copying import copy_into, on_host
from p2pcodistill.core.runfolder import KEPT_MODEL_FILE


class Checkpoints:
    """Those that `trainer` writes of the student of `codistiller`. All ranks make the same calls."""

    def __init__(self, trainer: Trainer, codistiller: Codistiller, own: Callback) -> None:
        self._trainer, self._codistiller = trainer, codistiller
        savers = [each for each in trainer.checkpoint_callbacks if isinstance(each, ModelCheckpoint)]
        self._savers = savers if codistiller.is_connected and not trainer.fast_dev_run else []
        # A moving average may take the place of the weights in a checkpoint, which their score then does not describe.
        self._may_be_edited = any(
            each is not own and type(each).on_save_checkpoint is not Callback.on_save_checkpoint
            for each in trainer.callbacks
        )
        self._best: tuple[str, float] | None = None
        self._of_best: ValidationRecord | None = None
        self._best_step: int | None = None

    def note_saving(self) -> None:
        """A checkpoint is being written: remember its validation if it is the best."""
        saver = self._savers[0] if self._savers else None
        if saver is None or (score := saver.best_model_score) is None or score is not saver.current_score:
            return  # after a restart, the best score is not the current one
        if self._best != (best := (saver.best_model_path, float(score))):
            self._best, self._of_best = best, self._codistiller.validations.newest
            self._best_step = self._trainer.global_step

    def offer_final_weights(self, *, are_new: bool) -> None:
        """Let each callback treat them as those of the last epoch. They `are_new` if no callback has seen them."""
        trainer, is_global = self._trainer, self._codistiller.has_global_model
        for saver in self._savers:
            is_behind = saver.monitor is None and saver._last_global_step_saved != trainer.global_step
            if not (are_new or is_behind):
                continue
            figures = saver._monitor_candidates(trainer) | {
                "epoch": torch.tensor(max(0, trainer.current_epoch - 1))
            }
            can_rank = saver.monitor is None or (saver.monitor in figures and not self._may_be_edited)
            if trainer.strategy.broadcast(can_rank and self._ties(saver, figures)):
                saver._save_checkpoint(trainer, saver.best_model_path)
                self._of_best = self._codistiller.validations.newest
            elif trainer.strategy.broadcast(can_rank and bool(saver.best_model_path)):
                saver._save_topk_checkpoint(trainer, figures)
            if not is_global:  # which is saved there in any case
                saver._save_last_checkpoint(trainer, figures)

    def _ties(self, saver: ModelCheckpoint, figures: dict[str, Tensor]) -> bool:
        """Whether the best checkpoint has the weights that the ending has just replaced, and their score is the same."""
        is_of_end = saver is self._savers[0] and self._best_step == self._trainer.global_step
        return is_of_end and self._best == (
            saver.best_model_path,
            float(figures.get(saver.monitor, math.nan)),
        )

    @contextlib.contextmanager
    def kept_in_module(self, validate: Callable[[], object]) -> Iterator[bool]:
        """Within this context, the module has the weights of the kept checkpoint. Yields whether these are other ones
        than the final weights. `validate` logs their loss, if that is not known."""
        codistiller, validations = self._codistiller, self._codistiller.validations
        path, other = self._kept_checkpoint()
        state = self._trainer.lightning_module.state_dict() if other else {}
        figures, logged = dict(self._trainer.callback_metrics), validations.last
        final = on_host({name: state[name] for name in other})
        copy_into(state, other)
        try:
            if other:
                validations.note_change()
                if not validations.is_current(codistiller.num_steps):
                    validate()
                if codistiller.ending.is_compared or codistiller.ending.has_changed:
                    self._warn(
                        f"{KEPT_MODEL_FILE} and all figures are of {Path(path).name}, the best checkpoint that "
                        "ModelCheckpoint keeps, and not of the last weights, which the module has"
                    )
            elif self._may_be_edited and codistiller.is_connected and not codistiller.has_global_model:
                validate()
                if logged and validations.last and abs(logged.val_loss - validations.last.val_loss) > 1e-4:
                    self._warn(
                        f"{KEPT_MODEL_FILE} and all figures are of the last weights, and not of those that a callback has "
                        "validated: to keep its moving average, list it before Codistillation"
                    )
            yield bool(other)
        finally:
            copy_into(state, final)
            self._trainer.callback_metrics.update(figures)

    def _kept_checkpoint(self) -> tuple[str, dict[str, Tensor]]:
        """Its path, and its tensors that differ from the module's. There are none unless every rank has found some."""
        context, has_global_model = self._codistiller.context, self._codistiller.has_global_model
        saver = self._savers[0] if self._savers else None
        if saver and saver.monitor and has_global_model and not self._is_last_the_best:
            self._warn(
                "the global model is in last.ckpt: the best checkpoint of ModelCheckpoint has earlier weights of this site"
            )
        if saver is None or has_global_model or not (saver.monitor or self._may_be_edited):
            return "", {}
        path = self._trainer.strategy.broadcast(saver.best_model_path or saver.last_model_path)
        is_final = self._best_step == self._trainer.global_step and self._is_last_the_best
        is_readable = (self._may_be_edited or not is_final) and not context.teachers.student.is_sharded
        other = _other_tensors(path, self._trainer.lightning_module, self._best_step) if is_readable else None
        lowest, _ = context.ranks.min_max(-1 if other is None else int(bool(other)))
        if lowest < 0 and saver.monitor and saver.best_model_path and not self._is_last_the_best:
            self._warn(
                f"{Path(path).name}, the best checkpoint of ModelCheckpoint, cannot be read back here, so all "
                f"figures are of the last weights, which {KEPT_MODEL_FILE} in the run folder gets"
            )
        return path, other if other and lowest == 1 else {}

    @property
    def _is_last_the_best(self) -> bool:
        best, last = self._of_best, self._codistiller.validations.newest
        return (best and best.event) == (last and last.event)

    def _warn(self, why: str) -> None:
        self._codistiller.context.warn(why, topic="checkpoint")


def _other_tensors(path: str, module: nn.Module, step: int | None) -> dict[str, Tensor] | None:
    """Those of the checkpoint that differ from the module's. None if it is elsewhere, holds objects that need pickle, or is
    not of this `step` yet, since another thread writes it."""
    try:
        checkpoint = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
        saved = checkpoint["state_dict"]
        if step not in (None, checkpoint["global_step"]):
            return None
    except Exception:  # a plugin may have written any format
        return None
    state = module.state_dict()
    return {
        name: each
        for name, each in saved.items()
        if isinstance(own := state.get(name), Tensor)
        and own.shape == each.shape
        and not each.equal(own.to(each))
    }
