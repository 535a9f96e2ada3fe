"""A Lightning trainer that is stopped and started again ends like one that was left alone, also if it is compiled."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange, reference_of
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

from p2pcodistill.core.models.copying import copy_frozen
from p2pcodistill.core.telemetry.training_events import RowsCounted, TeachersWeighed, WorkerWarned
from p2pcodistill.lightning import callback as integration
from tests.lightning.test_callback import FIXED, Classifier, make_trainer, pytestmark  # noqa: F401

ROWS = torch.tensor([[1.0, 0, 0], [0, 1, 0], [0, 0, 1]]).repeat(4, 1)
"""All batches are alike, since Lightning begins an epoch's data anew when it resumes."""


class Scheduled(Classifier):
    interval = "step"

    def training_step(self, inputs: torch.Tensor) -> torch.Tensor:
        """It logs nothing, which Dynamo could not trace."""
        logits, targets = self(inputs), inputs.argmax(-1)
        return nn.functional.cross_entropy(logits, targets) + self.codistiller.loss(logits, inputs, targets)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.05)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 8)
        return [optimizer], [{"scheduler": scheduler, "interval": self.interval}]


def compiled(module: nn.Module) -> Any:
    return torch.compile(module, backend="eager")


@pytest.fixture(autouse=True)
def fresh_compiler() -> Iterator[None]:
    warnings.filterwarnings(
        "ignore", ".*not a leaf Tensor"
    )  # Dynamo only hides this one unless it is an error
    yield
    torch.compiler.reset()


def launch(
    folder: Path,
    prepare: Callable[[nn.Module], Any] = lambda each: each,
    *,
    stops_at: int = 0,
    **options: Any,
) -> tuple[nn.Module, ScriptedExchange]:
    torch.manual_seed(0)
    module, exchange = Scheduled(), ScriptedExchange(ready=reference_of(Classifier(), 1))
    exchange.offer(1)

    def stop(trainer: Any, *_: Any) -> None:
        exchange.stop_requested |= trainer.global_step == stops_at > 0

    callbacks = LambdaCallback(on_train_batch_end=stop), integration.Codistillation()
    module.interval, saving = options.pop("interval", "step"), options.pop("saving", None)
    with pytest.MonkeyPatch.context() as patch:
        trainer = make_trainer(exchange, folder, patch, *callbacks, **{"config": FIXED} | options)
        if saving is not None:
            trainer.callbacks[-1] = ModelCheckpoint(folder, save_last=True, **saving)
        trainer.fit(prepare(module), DataLoader(ROWS, 3), DataLoader(ROWS, 3), ckpt_path="last")
    return module, exchange


@pytest.mark.each_value_once
@pytest.mark.parametrize("stops_at", [2, 4, 5])
@pytest.mark.parametrize(
    "options",
    [
        {"max_epochs": 2},
        {"max_epochs": 2, "interval": "epoch", "saving": {}},
        {"max_epochs": 2, "interval": "epoch", "saving": {"monitor": "val_loss"}},
        {"max_steps": 8, "accumulate_grad_batches": 2},
        {"max_steps": 8, "precision": "bf16-mixed"},
    ],
    ids=["epochs", "saved-by-epoch", "best", "accumulation", "bf16"],
)
def test_a_stop_changes_nothing(options: dict[str, Any], stops_at: int, tmp_path: Path) -> None:
    expected, _ = launch(tmp_path / "whole", **options)
    _, stopped = launch(tmp_path / "stopped", stops_at=stops_at, **options)
    resumed, exchange = launch(tmp_path / "stopped", **options)
    assert [each.step for each in stopped.published + exchange.published] == [*range(1, 9)]
    assert exchange.published and RowsCounted(12) in exchange.events
    last = torch.load(tmp_path / "stopped" / "last.ckpt", weights_only=True)
    assert last["global_step"] == 8 or "monitor" in options.get("saving", ())
    torch.testing.assert_close(resumed.state_dict(), expected.state_dict())


def test_a_compiled_module_learns_and_resumes_like_a_plain_one(tmp_path: Path) -> None:
    expected, _ = launch(tmp_path / "whole", max_steps=8)
    launch(tmp_path / "stopped", compiled, stops_at=5, max_steps=8)
    resumed, _ = launch(tmp_path / "stopped", compiled, max_steps=8)
    torch.testing.assert_close(resumed.state_dict(), expected.state_dict())


def test_a_compiled_validation_step_fits_the_same_weights(tmp_path: Path) -> None:
    def told(*prepare: Any) -> list[Any]:
        _, exchange = launch(tmp_path / str(len(prepare)), *prepare, max_steps=4, config=EACH_STEP)
        assert not [each for each in exchange.events if isinstance(each, WorkerWarned)]
        return [each.weights for each in exchange.events if isinstance(each, TeachersWeighed)]

    assert told(compiled)[0] == pytest.approx(told()[0])


def test_the_copy_of_a_module_with_a_compiled_forward_runs_its_own_weights() -> None:
    module = Classifier()
    module.forward = compiled(module.forward)
    copy = copy_frozen(module)
    for weight in copy.parameters():
        weight.zero_()
    assert not copy(ROWS).any() and module(ROWS).any()
