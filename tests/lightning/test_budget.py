"""Lightning in a run with a budget of tokens: the progress sets the learning rate, and ends training."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR, ReduceLROnPlateau
from torch.utils.data import DataLoader

from p2pcodistill.errors import ConfigError
from p2pcodistill.lightning import Codistillation
from tests.lightning.test_callback import Classifier
from tests.lightning.test_callback import pytestmark as pytestmark
from tests.transformers.test_global_model import INPUTS, Members, are_equal
from tests.transformers.test_global_model import members as members

STEP_ROWS = 8
"""Two batches of four rows; an epoch has three such updates."""


def budget(num_steps: int) -> dict[str, Any]:
    return {"outer_optimizer": "orthogonal", "num_tokens": num_steps * STEP_ROWS}


class Decaying(Classifier):
    """Its rate falls to 0 over the trainer's steps or epochs, which it looks up anew each time."""

    def __init__(self, interval: str = "step", crash_step: int | None = None) -> None:
        torch.manual_seed(0)
        super().__init__()
        self.interval, self.crash_step, self.factors = interval, crash_step, list[float]()

    def configure_optimizers(self) -> Any:
        def factor(count: int) -> float:
            return 1 - count / (
                self.trainer.max_steps if self.interval == "step" else self.trainer.max_epochs
            )

        optimizer = torch.optim.Adam(self.parameters(), lr=0.01)
        return [optimizer], [{"scheduler": LambdaLR(optimizer, factor), "interval": self.interval}]

    def on_before_optimizer_step(self, optimizer: torch.optim.Optimizer) -> None:
        if self.global_step == self.crash_step:
            raise InterruptedError
        self.factors.append(100 * optimizer.param_groups[0]["lr"])


def fit(folder: Path, module: Any, callback: Codistillation | None = None, **options: Any) -> Any:
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "logger": False}
    saving = ModelCheckpoint(folder, save_last=True, every_n_train_steps=3)
    trainer = lightning.Trainer(
        callbacks=[callback or Codistillation(), saving],
        accelerator="cpu",
        **{"accumulate_grad_batches": 2} | quiet | options,
    )
    limits = trainer.max_steps, trainer.max_epochs or -1
    trainer.fit(module, DataLoader(INPUTS, 4), DataLoader(INPUTS, 24), ckpt_path="last")
    assert (trainer.max_steps, trainer.max_epochs) == limits
    return module


@pytest.mark.parametrize(
    ("interval", "limits", "expected"),
    [
        ("step", {"max_steps": 4}, [1, 1, 0.75, 0.75, 0.5, 0.5, 0.25, 0.25]),
        ("step", {"max_steps": 80, "min_steps": 80}, [left / 8 for left in range(8, 0, -1)]),
        ("epoch", {"max_epochs": 2}, [1] * 4 + [0.5] * 4),
    ],
)
def test_the_budget_ends_training_and_stretches_the_schedule(
    interval: str, limits: dict[str, int], expected: list[float], members: Members, tmp_path: Path
) -> None:
    members.start("berlin", **budget(8))
    module = fit(tmp_path, Decaying(interval), **limits)
    assert module.factors == pytest.approx(expected)
    assert members.metadata_in("berlin").work.num_tokens == 8 * STEP_ROWS
    assert are_equal(torch.load(tmp_path / "last.ckpt", weights_only=True)["state_dict"], module.state_dict())


def test_a_script_without_a_node_follows_its_own_budget(tmp_path: Path) -> None:
    module = fit(tmp_path, Decaying(), Codistillation(num_tokens=4 * STEP_ROWS), max_steps=2)
    assert module.factors == pytest.approx([1, 1, 0.5, 0.5])


def test_a_trainer_that_comes_back_joins_at_the_present_even_beyond_its_limits(
    members: Members, tmp_path: Path
) -> None:
    limits = {"max_steps": 5, "max_epochs": 2}
    for site, step in (("berlin", 10), ("tokyo", 14)):
        members.start(site, **budget(30))
        with pytest.raises(InterruptedError):
            fit(tmp_path / site, Decaying(crash_step=step), **limits)
    members.start("berlin", **budget(30))
    back = fit(tmp_path / "berlin", Decaying(), **limits)
    assert 2 < len(back.factors) <= 6 and back.factors == pytest.approx([0.2] * len(back.factors))
    for site in ("tokyo", "berlin"):
        members.start(site, **budget(30))
        late = fit(tmp_path / site, Decaying(), **limits)
        assert not late.factors and are_equal(late.state_dict(), back.state_dict())


class ByTheLoss(Decaying):
    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.Adam(self.parameters())
        return [optimizer], [{"scheduler": ReduceLROnPlateau(optimizer), "monitor": "val_loss"}]


class Manual(Decaying):
    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False


class Uncounted(Decaying):
    def training_step(self, inputs: Tensor) -> Tensor:
        return self(inputs).sum()


@pytest.mark.parametrize(
    ("kind", "options", "named"),
    [
        (ByTheLoss, {"max_steps": 4}, "ReduceLROnPlateau"),
        (Manual, {"max_steps": 4, "accumulate_grad_batches": 1}, "codistiller.progress"),
        (Decaying, {"max_epochs": -1}, "max_steps"),
        (Uncounted, {"max_steps": 4}, "codistiller.loss"),
    ],
)
def test_what_cannot_follow_a_budget_is_refused_with_what_to_do(
    kind: type[Decaying], options: dict[str, int], named: str, members: Members, tmp_path: Path
) -> None:
    members.start("berlin", **budget(8))
    with pytest.raises(ConfigError, match=named):
        fit(tmp_path, kind(), **options)
