"""What a `Trainer` has to get right in a long and costly job: preemption, the order of saving, and resuming."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest
from transformers import TrainerCallback

from tests.codistill.test_preemption import sigterm_as_before as sigterm_as_before
from tests.transformers.test_global_model import BERLIN, Members, make_trainer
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
    assert (members.note_of("berlin").step, members.note_of("berlin").is_final) == (3, False)

    trainer = make_trainer(tmp_path, BERLIN, max_steps=6)
    trainer.train(resume_from_checkpoint=True)
    assert (members.note_of("berlin").step, members.note_of("berlin").is_final) == (6, True)
