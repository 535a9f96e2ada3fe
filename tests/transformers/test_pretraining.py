"""Pre-training with the `Trainer` and with Lightning: a budget of tokens, and weights that are not the site's own."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from lightning.pytorch.callbacks import EMAWeightAveraging, ModelCheckpoint
from safetensors.torch import load_file
from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer, TrainerCallback

from p2pcodistill.errors import ConfigError
from p2pcodistill.lightning import Codistillation
from p2pcodistill.transformers import trainer as integration
from tests.lightning.test_callback import pytestmark as pytestmark
from tests.transformers.test_global_model import INPUTS, Adaptive, Members, are_equal
from tests.transformers.test_global_model import members as members
from tests.transformers.test_trainer import LENGTH, arguments, llama, texts, varied
from tests.transformers.test_trainer import quick_collection as quick_collection

ROWS = [row | {"attention_mask": [1] * (LENGTH - 2) + [0, 0]} for row in texts(list, 12)]
STEP_TOKENS = 2 * 2 * (LENGTH - 2)
OPTIONS = {
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "learning_rate": 0.01,
    "lr_scheduler_type": "linear",
    "logging_steps": 1,
}


def budget(num_steps: int) -> dict[str, Any]:
    return {"outer_optimizer": "orthogonal", "num_tokens": num_steps * STEP_TOKENS}


class Crash(TrainerCallback):
    def __init__(self, step: int) -> None:
        self._step = step

    def on_step_begin(self, _: Any, state: Any, *__: Any, **___: Any) -> None:
        if state.global_step == self._step:
            raise KeyboardInterrupt


def pretrained(
    folder: Path, *callbacks: Any, rows: Any = ROWS, resumes: bool = False, **options: Any
) -> Trainer:
    trainer = Trainer(varied(llama, 1), arguments(folder, **OPTIONS | options), train_dataset=rows)
    integration.codistil(trainer)
    for callback in callbacks:
        trainer.add_callback(callback)
    trainer.train(resume_from_checkpoint=resumes)
    return trainer


def rates_of(trainer: Trainer) -> list[float]:
    return [
        100 * record["learning_rate"] for record in trainer.state.log_history if "learning_rate" in record
    ]


@pytest.mark.parametrize(
    ("max_steps", "expected"), [(4, [1, 1, 0.75, 0.75, 0.5, 0.5, 0.25, 0.25]), (80, None)]
)
def test_the_budget_ends_training_and_stretches_the_schedule(
    max_steps: int, expected: list[float] | None, members: Members, tmp_path: Path
) -> None:
    members.start("berlin", **budget(8))
    trainer = pretrained(tmp_path, max_steps=max_steps, save_strategy="steps", save_steps=100)
    assert rates_of(trainer) == pytest.approx(expected or [left / 8 for left in range(8, 0, -1)])
    assert members.metadata_in("berlin").work.num_tokens == 8 * STEP_TOKENS, "without padding"
    assert [path.name for path in tmp_path.glob("checkpoint-*")] == ["checkpoint-8"]


def test_a_trainer_that_comes_back_joins_at_the_present(members: Members, tmp_path: Path) -> None:
    options = {"max_steps": 20, "save_strategy": "steps", "save_steps": 3}
    for site, step in (("berlin", 4), ("tokyo", 10)):
        members.start(site, **budget(20))
        with pytest.raises(KeyboardInterrupt):
            pretrained(tmp_path / site, Crash(step), **options)
    members.start("berlin", **budget(20))
    back = pretrained(tmp_path / "berlin", resumes=True, **options)
    rates = rates_of(back)[3:]
    assert rates[0] == pytest.approx(6 / 20) and rates == sorted(rates, reverse=True) and 2 < len(rates) <= 6
    members.start("tokyo", **budget(20))
    late = pretrained(tmp_path / "tokyo", Crash(9), resumes=True, **options)  # it makes no further step
    assert are_equal(late.model.state_dict(), back.model.state_dict())


def test_a_stream_is_read_to_its_end_before_it_is_repeated(members: Members, tmp_path: Path) -> None:
    read = []

    class Stream(IterableDataset[Any]):
        def __iter__(self) -> Iterator[Any]:
            for index, row in enumerate(ROWS):
                read.append(index)
                yield row

    members.start("berlin", **budget(5))
    assert pretrained(tmp_path, rows=Stream(), max_steps=1).state.global_step == 5
    assert read[:14] == [*range(12), 0, 1]


def test_a_scheduler_that_goes_by_the_loss_is_refused(members: Members, tmp_path: Path) -> None:
    members.start("berlin", **budget(8))
    trainer = Trainer(varied(llama, 1), arguments(tmp_path), train_dataset=ROWS)
    trainer.lr_scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(trainer.create_optimizer())
    integration.codistil(trainer)
    with pytest.raises(ConfigError, match="ReduceLROnPlateau"):
        trainer.train()


def test_a_trainer_saves_the_global_model_during_the_run(members: Members, tmp_path: Path) -> None:
    class SaveGlobalModel(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            with trainer.codistiller.global_weights():
                trainer.save_model(f"{args.output_dir}/global-{state.global_step}")

    members.start("berlin", **budget(4))
    trainer = Trainer(varied(llama, 1), arguments(tmp_path, **OPTIONS), train_dataset=ROWS)
    integration.codistil(trainer)
    trainer.add_callback(SaveGlobalModel())
    trainer.train()
    first, second, third = (
        load_file(tmp_path / f"global-{step}" / "model.safetensors") for step in (1, 2, 3)
    )
    assert are_equal(first, varied(llama, 1).state_dict()), "nothing has been contributed yet"
    assert are_equal(second, third) and not are_equal(first, second)


def fit(folder: Path, *callbacks: lightning.Callback, module: type[Adaptive] = Adaptive) -> Any:
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "logger": False}
    given = [*callbacks, ModelCheckpoint(folder, save_last=True)]
    trainer = lightning.Trainer(max_epochs=1, callbacks=given, accelerator="cpu", **quiet)
    torch.manual_seed(0)
    trainer.fit(model := module(), DataLoader(INPUTS, batch_size=8), DataLoader(INPUTS, batch_size=24))
    assert trainer.callbacks == given
    return model.state_dict(), torch.load(folder / "last.ckpt", weights_only=True)["state_dict"]


class Halving(lightning.Callback):
    """Stands for a moving average of a script's own."""

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        for weight in pl_module.parameters():
            weight.data /= 2

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        checkpoint["state_dict"] = {name: tensor / 2 for name, tensor in checkpoint["state_dict"].items()}


class SelfHalving(Adaptive):
    def on_train_end(self) -> None:
        Halving().on_train_end(self.trainer, self)


def test_no_moving_average_takes_the_place_of_the_global_model_in_lightning(
    members: Members, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    members.start("berlin", own_model_share=0.0)
    expected, _ = fit(tmp_path, Codistillation())
    assert "moving average" not in caplog.text
    cases = [
        ((EMAWeightAveraging(decay=0.9), Codistillation()), Adaptive),
        ((Codistillation(), EMAWeightAveraging(decay=0.9)), Adaptive),
        ((Halving(), Codistillation()), Adaptive),
        ((Codistillation(),), SelfHalving),
    ]
    for index, (callbacks, module) in enumerate(cases):
        members.board.newest.clear()
        assert all(
            are_equal(expected, found) for found in fit(tmp_path / str(index), *callbacks, module=module)
        )
        assert caplog.text.count("moving average") == index + 1
