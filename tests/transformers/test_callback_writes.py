"""Callbacks of the `Trainer` and of Lightning that write to the weights take no training out of a global model."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from helpers.marked_sites import overwrite
from torch.utils.data import DataLoader
from transformers import TrainerCallback

from benchmarks.board import MemoryBoard
from p2pcodistill.lightning import Codistillation
from tests.lightning.test_budget import Decaying
from tests.lightning.test_callback import pytestmark as pytestmark
from tests.transformers.test_global_model import BERLIN, INPUTS, Members, are_equal, make_trainer
from tests.transformers.test_global_model import members as members
from tests.transformers.test_trainer import quick_collection as quick_collection

NUM_STEPS = 8


class Rewinding:
    """Puts the weights from before the second update back in place, before the update `at` or else after the last."""

    def __init__(self, at: int | None) -> None:
        self.at, self.states = at, []

    def before_update(self, model: Any) -> None:
        self.states.append(copy.deepcopy(model.state_dict()))
        if len(self.states) == self.at:
            overwrite(model, self.states[1])

    def after_training(self, model: Any) -> None:
        if self.at == NUM_STEPS + 1:
            overwrite(model, self.states[1])


def with_trainer(folder: Path, habit: Rewinding) -> Any:
    class Callback(TrainerCallback):
        def on_step_begin(self, *_: Any, model: Any, **__: Any) -> None:
            habit.before_update(model)

        def on_epoch_end(self, _arguments: Any, state: Any, *_: Any, model: Any, **__: Any) -> None:
            if state.global_step == NUM_STEPS:
                habit.after_training(model)

    trainer = make_trainer(folder, BERLIN, max_steps=NUM_STEPS)
    trainer.add_callback(Callback())
    trainer.train()
    return trainer.model


def with_lightning(_folder: Path, habit: Rewinding) -> Any:
    class Module(Decaying):
        def training_step(self, *batch: Any) -> Any:  # within the closure of the optimizer's step
            habit.before_update(self)
            return super().training_step(batch[0])

    class Callback(lightning.Callback):
        def on_train_batch_end(self, trainer: Any, module: Any, *_: Any) -> None:
            if trainer.global_step == NUM_STEPS:
                habit.after_training(module)

    quiet = dict.fromkeys(
        ("enable_progress_bar", "enable_model_summary", "enable_checkpointing", "logger"), False
    )
    trainer = lightning.Trainer(
        callbacks=[Codistillation(), Callback()], accelerator="cpu", max_steps=NUM_STEPS, **quiet
    )
    trainer.fit(module := Module(), DataLoader(INPUTS, 4), DataLoader(INPUTS, 24))
    return module


@pytest.mark.parametrize("train", [with_trainer, with_lightning])
def test_a_rollback_is_reverted_and_the_last_trained_weights_count(
    train: Any, members: Members, tmp_path: Path
) -> None:
    ends, habits = [], [Rewinding(at) for at in (None, NUM_STEPS + 1, 5)]
    for habit in habits:
        members.board = MemoryBoard()
        members.start("berlin", own_model_share=0)
        ends.append(train(tmp_path / str(habit.at), habit).state_dict())
    assert are_equal(ends[0], ends[1])
    torch.testing.assert_close(habits[2].states[5], habits[2].states[4])  # the global model is back
