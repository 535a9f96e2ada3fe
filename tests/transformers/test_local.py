"""The trainers of transformers and Lightning keep local tensors at home."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader
from transformers import BertForSequenceClassification, Trainer

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.errors import ConfigError
from p2pcodistill.lightning import callback
from p2pcodistill.transformers import trainer as integration
from tests.lightning.test_callback import pytestmark as pytestmark
from tests.transformers.test_global_model import Members, are_equal
from tests.transformers.test_trainer import arguments, bert, texts
from tests.transformers.test_trainer import quick_collection as quick_collection


def make_trainer(folder: Path, classes: str, **options: Any) -> Trainer:
    torch.manual_seed(0)
    model = bert(BertForSequenceClassification, len(classes))
    torch.manual_seed(1)
    model.bert = bert(BertForSequenceClassification).bert
    model.config.id2label = dict(enumerate(classes))
    rows = [row | {"labels": index % len(classes)} for index, row in enumerate(texts(len, 12))]
    trainer = Trainer(
        model, arguments(folder, max_steps=6, learning_rate=0.01), train_dataset=rows, eval_dataset=rows
    )
    integration.codistil(trainer, local=["classifier.*"], **options)
    return trainer


def test_trainers_with_other_classes_share_a_body_and_their_own_models_leave_it_a_head(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = Members(monkeypatch)
    for site, classes in (("berlin", "abcd"), ("tokyo", "xyz")):
        members.start(site)
        (trainer := make_trainer(tmp_path / site, classes)).train()
    assert trainer.codistiller.global_model.steps == {"berlin": 6, "tokyo": 6}
    assert not [
        name for frame in members.board.newest.values() for name in frame.tensors if "classifier" in name
    ]
    of_all, own = (
        load_file(tmp_path / site / name / "model.safetensors") for name in ("global-model", "own-model")
    )
    assert are_equal(of_all, trainer.model.state_dict()), "making the own model has left no trace"
    assert not torch.equal(own["classifier.weight"], of_all["classifier.weight"])


def test_no_sum_sets_a_local_head(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Members(monkeypatch).start("berlin")
    with pytest.raises(ConfigError, match="head_from_sums needs the same whole model"):
        make_trainer(tmp_path, "abc", head_from_sums=True).train()


class Classifier(lightning.LightningModule):
    def __init__(self, num_classes: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.body, self.head = nn.Linear(3, 8), nn.Linear(8, num_classes)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.head(self.body(inputs))

    def training_step(self, inputs: Tensor) -> Tensor:
        logits, labels = self(inputs), inputs.argmax(1)
        return functional.cross_entropy(logits, labels) + self.codistiller.loss(logits, inputs, labels)

    def validation_step(self, inputs: Tensor) -> None:
        self.log("val_loss", functional.cross_entropy(self(inputs), inputs.argmax(1)))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=0.05)


@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_a_neighbour_with_another_head_teaches(
    library: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    board, events = MemoryBoard(), []
    config = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=2, agreement_interval_steps=1)
    for site, other, classes in (("berlin", "tokyo", "abcd"), ("tokyo", "berlin", "xyz")):
        link = {"exchange": board.exchange(site, [other], on_event=events.append), "teachers": [{other: 1.0}]}
        for module in (integration, callback):
            monkeypatch.setattr(
                module,
                "join",
                lambda model, link=link, **options: make_codistiller(model, config, **link, **options),
            )
        if library == "transformers":
            make_trainer(tmp_path / site, classes).train()
            continue
        rows = DataLoader(torch.eye(3).repeat(8, 1), batch_size=4)
        lightning.Trainer(
            max_epochs=1,
            callbacks=[callback.Codistillation(local=["head.*"])],
            accelerator="cpu",
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
        ).fit(Classifier(len(classes)), rows, rows)
    names = {event.name for event in events}
    assert "teachers-weighed" in names and "teacher-refused" not in names
    assert not [name for name in board.newest["tokyo"].tensors if name.startswith(("head", "classifier"))]
