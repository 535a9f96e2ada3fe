"""What a Lightning trainer does after its last update: it saves the global model, and the site's own beside it."""

from __future__ import annotations

import math
from pathlib import Path

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn

from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.codistill.own_model import Measured, OwnModel, choose_model
from p2pcodistill.config.site import CodistillationConfig
from p2pcodistill.strategies.global_model.description import describe_global_model

OWN_MODEL_NAME = "own-model"


def keep_last_weights(trainer: Trainer, codistiller: Codistiller, has_choice: bool) -> OwnModel | None:
    """The site's own model, before the global one replaces it; None if it will not be saved."""
    return OwnModel(codistiller.exchanging) if has_choice and _is_saving(trainer, codistiller) else None


def save_results(trainer: Trainer, pl_module: LightningModule, own: OwnModel | None) -> None:
    """On every rank: save a global model as the last checkpoint, and the `own` one beside it if that is better."""
    codistiller, path = pl_module.codistiller, last_checkpoint(trainer)
    if not _is_saving(trainer, codistiller):
        return
    if trainer.is_global_zero and path.is_symlink():  # to a checkpoint of the site's own weights
        path.unlink()
    trainer.save_checkpoint(path)
    if codistiller.global_model is not None:
        describe_global_model(path.parent, codistiller.global_model)
    if own is None:
        return
    own_path = path.with_stem(OWN_MODEL_NAME)
    pl_module.codistiller = idle_codistiller()  # both are judged as they would be used
    try:
        choose_model(
            codistiller,
            lambda: own.in_place(own.shifted, codistiller.logit_shift),
            lambda _: Measured(trainer.strategy.broadcast(validate(trainer))),
            save=lambda: trainer.save_checkpoint(own_path, weights_only=True),
            remove=lambda: trainer.strategy.remove_checkpoint(own_path),
        )
    finally:
        pl_module.codistiller = codistiller


def _is_saving(trainer: Trainer, codistiller: Codistiller) -> bool:
    has_ended = codistiller.has_global_model and not codistiller.stop_requested
    return has_ended and trainer.checkpoint_callback is not None


def idle_codistiller() -> Codistiller:
    """One that adds nothing to a loss, and corrects no logits."""
    return Codistiller(nn.Identity(), CodistillationConfig(), exchange=None, teachers=[])


def validate(trainer: Trainer) -> float:
    """The module's `val_loss` with the weights that it has now. Callbacks and loggers do not see them: they are on trial."""
    callbacks, loggers = trainer.callbacks, trainer.loggers
    trainer.callbacks, trainer.loggers, trainer.validating = [], [], True
    try:
        trainer.fit_loop.epoch_loop.val_loop.run()
    finally:
        trainer.callbacks, trainer.loggers, trainer.training = callbacks, loggers, True
    return float(trainer.callback_metrics.get("val_loss", math.nan))  # only that of rank 0 counts


def last_checkpoint(trainer: Trainer) -> Path:
    """Where `fit(ckpt_path="last")` looks for the last checkpoint."""
    callback = trainer.checkpoint_callback or ModelCheckpoint()
    folder = callback.dirpath or trainer.default_root_dir
    return Path(folder, callback.CHECKPOINT_NAME_LAST + callback.FILE_EXTENSION)
