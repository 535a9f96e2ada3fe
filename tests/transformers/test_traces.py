"""Weights that are only tried leave nothing in a trainer, and those that have diverged cost no checkpoint."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from safetensors.torch import load_file
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.lightning import Codistillation
from p2pcodistill.transformers import codistil
from tests.lightning.test_callback import pytestmark as pytestmark
from tests.transformers.test_saved_model import ROWS, Module, Net, Sites, loss_of
from tests.transformers.test_trainer import arguments
from tests.transformers.test_trainer import quick_collection as quick_collection

OTHER_ROWS = [row | {"labels": (row["labels"] + 1) % 3} for row in ROWS]
"""The neighbour's weights do harm on these, so they are rejected."""
QUIET: dict[str, Any] = {"accelerator": "cpu", "enable_progress_bar": False, "enable_model_summary": False}


def test_the_trainers_history_and_callbacks_only_know_the_kept_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites, seen, tested = Sites("average", tmp_path, monkeypatch), [], []

    class Recorder(TrainerCallback):
        def on_evaluate(self, *_: Any, metrics: Any, **__: Any) -> None:
            seen.append(metrics["eval_loss"])

    args = arguments(tmp_path, max_steps=12, learning_rate=0.3, eval_strategy="steps", eval_steps=12)
    trainer = Trainer(Net(), args, train_dataset=OTHER_ROWS, eval_dataset=OTHER_ROWS, callbacks=[Recorder])
    codistil(trainer, test=lambda _: tested.append(trainer.evaluate(ROWS)) or (tested[-1], len(ROWS)))
    trainer.train()
    logged = [each["eval_loss"] for each in trainer.state.log_history if "eval_loss" in each]
    assert sites.told("final-mean-tried") and tested
    assert [*seen] == logged == [trainer.evaluate()["eval_loss"]]


def test_lightnings_figures_and_loggers_only_know_the_kept_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites, logger, lines = Sites("average", tmp_path, monkeypatch), CSVLogger(tmp_path), []
    monkeypatch.setattr(logger, "log_metrics", lambda metrics, step: lines.append(metrics))
    monkeypatch.setattr(Module, "on_validation_epoch_end", lambda self: self.logger.experiment.save())

    def test(model: Module) -> Any:
        return trainer.validate(model, DataLoader(ROWS, 128), verbose=False)[0], len(ROWS)

    trainer = lightning.Trainer(
        callbacks=[Codistillation(test=test)], max_epochs=12, logger=logger, log_every_n_steps=1, **QUIET
    )
    trainer.fit(module := Module(), DataLoader(OTHER_ROWS, 128), DataLoader(OTHER_ROWS, 128))
    logged = [line["val_loss"] for line in lines if "val_loss" in line]
    assert sites.told("final-mean-tried") and len(logged) == 12
    assert sites.told("model-tested")[0].figures["val_loss"] == pytest.approx(loss_of(module.state_dict()))
    assert trainer.callback_metrics["val_loss"] == trainer.logged_metrics["val_loss"] == logged[-1]
    assert sites.told("evaluated")[-1].val_loss == logged[-1]


@pytest.mark.parametrize("is_stopped", [False, True])
def test_lightning_keeps_its_sound_checkpoints_after_divergence(
    is_stopped: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites = Sites("codistil", tmp_path, monkeypatch)

    def diverge(trainer: lightning.Trainer, module: Module) -> None:
        if trainer.current_epoch == 3:
            module.layer.bias.data.fill_(torch.nan)
            monkeypatch.setattr(Codistiller, "stop_requested", is_stopped)

    saver = ModelCheckpoint(tmp_path / "out", every_n_epochs=3, save_last=True)
    callbacks = [Codistillation(), saver, LambdaCallback(on_train_epoch_start=diverge)]
    trainer = lightning.Trainer(callbacks=callbacks, max_epochs=5, logger=False, **QUIET)
    trainer.fit(Module(), DataLoader(ROWS, 128), DataLoader(ROWS, 128))
    assert [torch.load(file)["global_step"] for file in tmp_path.glob("out/*.ckpt")] == [3, 3]
    assert sites.is_warned_of("not finite")


def test_a_stop_after_divergence_leaves_the_trainer_its_sound_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Sites("codistil", tmp_path, monkeypatch)

    class Diverging(TrainerCallback):
        def on_save(self, *_: Any, model: Net, **__: Any) -> None:
            model.layer.bias.data.fill_(torch.nan)
            monkeypatch.setattr(Codistiller, "stop_requested", True)

    args = arguments(tmp_path, max_steps=9, save_strategy="steps", save_steps=3, save_total_limit=1)
    codistil(trainer := Trainer(Net(), args, train_dataset=ROWS, callbacks=[Diverging]))
    trainer.train()
    assert trainer.state.global_step == 4
    assert load_file(tmp_path / "checkpoint-3" / "model.safetensors")["layer.bias"].isfinite().all()
