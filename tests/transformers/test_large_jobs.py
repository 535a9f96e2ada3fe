"""What a `Trainer` has to get right in a long and costly job: preemption, the order of saving, and resuming."""

from __future__ import annotations

import json
import shutil
import signal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest
import torch
from transformers import TrainerCallback

from p2pcodistill.core.runfolder import GLOBAL_MODEL_FILE
from p2pcodistill.transformers import ending
from p2pcodistill.transformers.checkpoints import STATE_FILE, load_codistiller, load_state, save_state
from tests.core.distributed.test_preemption import sigterm_as_before as sigterm_as_before
from tests.transformers.test_global_model import BERLIN, Members, are_equal, make_trainer
from tests.transformers.test_global_model import members as members
from tests.transformers.test_global_model import pytestmark as pytestmark


class Preempts(TrainerCallback):
    def on_pre_optimizer_step(self, _: Any, state: Any, *__: Any, **___: Any) -> None:
        if state.global_step == 2:
            signal.raise_signal(signal.SIGTERM)


@pytest.mark.parametrize("has_jit_checkpoint", [False, True])
def test_sigterm_ends_with_a_checkpoint_of_that_step_and_is_not_published_as_final(
    members: Members, tmp_path: Path, has_jit_checkpoint: bool
) -> None:
    members.start("berlin", own_model_share=0)
    trainer = make_trainer(tmp_path, BERLIN, max_steps=6, enable_jit_checkpoint=has_jit_checkpoint)
    trainer.add_callback(Preempts)
    trainer.train()
    assert trainer.codistiller.stop_requested and [path.name for path in tmp_path.iterdir()] == [
        "checkpoint-3"
    ]
    # One update is less than an interval, so it stays in the training checkpoint.
    assert (members.metadata_in("berlin").step, members.metadata_in("berlin").is_final) == (2, False)

    trainer = make_trainer(tmp_path, BERLIN, max_steps=6)
    trainer.train(resume_from_checkpoint=True)
    assert (members.metadata_in("berlin").step, members.metadata_in("berlin").is_final) == (6, True)


def test_the_global_model_is_saved_before_the_own_one_is_begun(
    members: Members, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members.start("berlin")
    trainer = make_trainer(tmp_path, BERLIN)
    monkeypatch.setattr(ending, "make_own_model", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        trainer.train()
    saved = type(trainer.model).from_pretrained(tmp_path / "global-model")
    assert are_equal(saved.state_dict(), trainer.model.state_dict())
    described = json.loads((tmp_path / "global-model" / GLOBAL_MODEL_FILE).read_text())
    assert described["digest"] == trainer.codistiller.global_model.digest


def test_a_saved_state_is_mapped_and_outlasts_a_newer_one_in_its_place(tmp_path: Path) -> None:
    save_state(tmp_path, {"start": torch.ones(1 << 16)})
    state = load_state(tmp_path)
    assert str(tmp_path / STATE_FILE) in [region.path for region in psutil.Process().memory_maps()]
    save_state(tmp_path, {})
    assert state["start"].all() and load_state(tmp_path) == {}


def test_the_stored_states_of_two_ranks_have_all_fragments(tmp_path: Path) -> None:
    shutil.unpack_archive(Path(__file__).with_name("stored-split-state.zip"), tmp_path)
    assert sorted(load_state(tmp_path)["codistiller"]["fragments"]) == ["0", "2"]
    assert sorted(load_codistiller(tmp_path)["fragments"]) == ["0", "1", "2", "3"]
