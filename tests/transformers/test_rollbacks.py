"""The `Trainer` and Lightning follow a rollback, although their own checkpoints are from later."""

from pathlib import Path
from typing import Any

import pytest
import torch

from p2pcodistill.errors import BeginAgainError
from p2pcodistill.federated.global_model import launching
from p2pcodistill.federated.global_model.checkpoints import writer
from p2pcodistill.federated.global_model.checkpoints.start import RunStart
from p2pcodistill.federated.global_model.checkpoints.store import CheckpointStore
from p2pcodistill.federated.global_model.checkpoints.tensors import read_tensors
from tests.lightning import test_budget as with_lightning
from tests.lightning.test_callback import pytestmark as pytestmark
from tests.transformers import test_pretraining as with_trainer
from tests.transformers.test_global_model import Members
from tests.transformers.test_global_model import members as members


@pytest.mark.parametrize("has_budget", [True, False], ids=["budget", "steps"])
@pytest.mark.parametrize("library", [with_trainer, with_lightning], ids=["trainer", "lightning"])
def test_weights_and_schedule_go_back_with_a_lower_rate(
    library: Any, has_budget: bool, members: Members, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def train(folder: Path, *, resumes: bool, **rollback: Any) -> tuple[torch.nn.Module, list[float]]:
        members.start("berlin", own_model_share=0, **(library.budget(8) if has_budget else {}), **rollback)
        if library is with_lightning:
            module = library.fit(folder, library.Decaying(), max_steps=8)
            return module, module.factors
        trainer = library.pretrained(
            folder, resumes=resumes, max_steps=8, save_strategy="steps", save_steps=3
        )
        return trainer.model, library.rates_of(trainer)[8 * resumes :]

    store = CheckpointStore(tmp_path)
    monkeypatch.setattr(launching, "RunStart", lambda _, *rest: RunStart(store.folder, *rest))
    monkeypatch.setattr(writer.CheckpointWriter, "before_exchange", writer.CheckpointWriter.save)
    train(tmp_path / "out", resumes=False)
    (half,) = (each.digest for each in store.listed() if each.manifest.position.num_steps == 4)
    rollback = {"rollback": 1, "checkpoint": half, "rate_factor": 1e-4}
    if not has_budget:
        with pytest.raises(BeginAgainError):
            train(tmp_path / "out", resumes=True, **rollback)
    model, rates = train(tmp_path / ("out" if has_budget else "new"), resumes=has_budget, **rollback)

    assert rates == pytest.approx([1e-4 * left / 8 for left in range(4 if has_budget else 8, 0, -1)])
    assert store.listed()[-1].manifest.position == (1, 0, 1, 8)
    saved = read_tensors(store, half)
    for name, weight in model.named_parameters():
        torch.testing.assert_close(weight.detach(), saved[name], atol=1e-4, rtol=0)
