"""The `Trainer`, Lightning and a plain loop lose no trained weights to an exception, or to a global model that is final."""

from __future__ import annotations

import contextlib
import copy
from pathlib import Path
from typing import Any
from unittest import mock

import lightning
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader
from transformers import TrainerCallback

from p2pcodistill import load_weights
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.run_state import RunState
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.membership.first_contribution import FirstContribution
from p2pcodistill.lightning.callback import Codistillation
from p2pcodistill.results.events import ResultSpec
from tests.lightning.test_callback import pytestmark as pytestmark
from tests.transformers import test_global_model
from tests.transformers.test_global_model import (
    BERLIN,
    INPUTS,
    Adaptive,
    Members,
    are_equal,
    classifier,
    make_trainer,
)
from tests.transformers.test_trainer import quick_collection as quick_collection


class Loops:
    """Each makes four steps as berlin, resumes from its checkpoint of the second, and raises `error` after the third."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder, self.error, self.states = folder, None, list[RunState]()
        self.trained: dict[str, Any] = {}
        self._saved: Any = None
        result = ResultSpec(run_folder=folder, run="trial", site="berlin")

        def make(*given: Any, **options: Any) -> Any:
            made = make_codistiller(*given, result=result, **options)
            made.ending.subscribe_to_states(self.states.append)
            return made

        monkeypatch.setattr(test_global_model, "make_codistiller", make)
        self.join = Members(monkeypatch).start("berlin", own_model_share=0)

    def note(self, model: nn.Module, step: int) -> None:
        self.trained = copy.deepcopy(model.state_dict())
        if step == 3 and self.error is not None:
            raise self.error

    def trainer(self, label: int) -> nn.Module:
        note, checkpoint = self.note, self.folder / "out/checkpoint-2"

        class Noting(TrainerCallback):
            def on_step_end(self, args: Any, state: Any, control: Any, model: Any, **_: Any) -> None:
                note(model, state.global_step)

        saving = {"save_strategy": "steps", "save_steps": 2}
        trainer = make_trainer(checkpoint.parent, [label, *BERLIN[1:]], **saving)
        trainer.add_callback(Noting())
        trainer.train(resume_from_checkpoint=checkpoint.exists() and checkpoint)
        return classifier()

    def lightning(self, label: int) -> nn.Module:
        note, checkpoint = self.note, self.folder / "second.ckpt"

        class Noting(lightning.Callback):
            def on_train_batch_end(self, trainer: Any, module: nn.Module, *_: Any) -> None:
                if trainer.global_step == 2:
                    trainer.save_checkpoint(checkpoint)
                note(module, trainer.global_step)

        quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False)
        callbacks = [Codistillation(), Noting()]
        trainer = lightning.Trainer(max_steps=4, callbacks=callbacks, accelerator="cpu", **quiet)
        torch.manual_seed(0)
        rows = DataLoader(INPUTS[:8] * (1 + label), batch_size=4)
        trainer.fit(Adaptive(), rows, rows, ckpt_path=checkpoint if checkpoint.exists() else None)
        return Adaptive()

    def plain(self, label: int) -> nn.Module:
        torch.manual_seed(0)
        self.site = site = self.join(model := nn.Linear(3, 3), num_steps=4, weight=1)
        if self._saved is not None:
            model.load_state_dict(self._saved[0])
            site.load_state_dict(self._saved[1])
        try:
            while site.num_steps < 4:
                model.bias.data += 0.01 * (1 + label)
                self.note(model, site.num_steps + 1)
                site.step()
                if site.num_steps == 2:
                    self._saved = copy.deepcopy((model.state_dict(), site.state_dict()))
        finally:
            site.finish()
            site.close()
        return nn.Linear(3, 3)


@pytest.fixture
def loops(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Loops:
    return Loops(tmp_path, monkeypatch)


@pytest.mark.parametrize("error", [MemoryError(), SystemExit(0)])
@pytest.mark.parametrize(
    ("loop", "build"), [("trainer", classifier), ("lightning", Adaptive), ("plain", lambda: nn.Linear(3, 3))]
)
def test_an_exception_or_exit_finishes_nothing_and_leaves_the_weights(loops, loop, build, error) -> None:
    loops.error = error
    with pytest.raises(type(error)):
        getattr(loops, loop)(0)
    (file,) = loops.folder.glob("*.safetensors")
    assert file.name == "interrupted-model.safetensors" and loops.states[-1] is RunState.BEGUN
    assert are_equal(load_weights(build(), file).state_dict(), loops.trained)


@pytest.mark.parametrize("loop", ["trainer", "lightning", "plain"])
def test_steps_that_a_final_global_model_does_not_take_are_saved(loops, loop) -> None:
    first = load_weights(getattr(loops, loop)(0), loops.folder).state_dict()
    assert len([*loops.folder.glob("*.safetensors")]) == 1
    model = getattr(loops, loop)(2)
    assert are_equal(load_weights(model, loops.folder).state_dict(), first)
    replaced = load_weights(model, loops.folder / "replaced-model.safetensors").state_dict()
    assert are_equal(replaced, loops.trained) and not are_equal(replaced, first)


def test_no_step_follows_the_finish_of_a_global_model(loops) -> None:
    loops.plain(0)
    with pytest.raises(ConfigError, match=r"second stage.*p2pcodistill continue"):
        loops.site.step()


def test_a_launch_that_is_refused_at_its_start_leaves_the_interrupted_weights(loops, monkeypatch) -> None:
    loops.error = MemoryError()
    with pytest.raises(MemoryError):
        loops.plain(0)
    saved = (file := loops.folder / "interrupted-model.safetensors").read_bytes()
    monkeypatch.setattr(
        FirstContribution, "greet", mock.Mock(side_effect=ConfigError("from other initial weights"))
    )
    site = loops.join(nn.Linear(3, 3), num_steps=4, weight=1)
    with pytest.raises(ConfigError, match="other initial weights"), contextlib.closing(site):
        site.step()
    assert file.read_bytes() == saved
