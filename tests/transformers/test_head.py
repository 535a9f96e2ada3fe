"""A `Trainer` whose classifier gets its head from sums, alone and with two ranks.

Run as a script, this file forks the ranks.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import torch
from helpers.ranks import fork_ranks, run_ranks
from helpers.tiny_models import save_encoder
from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments

from p2pcodistill.errors import ConfigError
from p2pcodistill.transformers import codistil

TEXTS = [f"{'abc'[index % 3] * (4 + index % 5)} {index % 7}" for index in range(61)]
LABELS = [index % 3 for index in range(61)]


def trainer_of(folder: Path, labels: list[object]) -> Trainer:
    tokenizer = AutoTokenizer.from_pretrained(folder / "encoder")
    torch.manual_seed(0)
    model = AutoModelForSequenceClassification.from_pretrained(folder / "encoder", num_labels=3)
    rows = [
        {**tokenizer(text), "label": label, "text": text} for text, label in zip(TEXTS, labels, strict=True)
    ]
    arguments = TrainingArguments(
        str(folder / "out"),
        max_steps=1,
        learning_rate=0.0,
        use_cpu=True,
        save_strategy="no",
        disable_tqdm=True,
    )
    return Trainer(model, arguments, train_dataset=rows, processing_class=tokenizer)


def trained(folder: Path, labels: list[object]) -> Trainer:
    trainer = trainer_of(folder, labels)
    codistil(trainer, head_from_sums=True)
    trainer.train()
    return trainer


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    save_encoder(tmp_path / "encoder")
    return tmp_path


@pytest.mark.parametrize("has_several", [False, True])
def test_the_classifier_is_good_before_it_has_learnt_from_a_step(folder, has_several):
    trainer = trained(folder, torch.eye(3)[LABELS].tolist() if has_several else LABELS)
    assert trainer.predict(trainer.train_dataset).predictions.argmax(1).tolist() == LABELS
    assert trainer.model.dropout.p == 0 < trainer.model.bert.embeddings.dropout.p


@pytest.mark.parametrize("label", [3, 0.5])
def test_labels_that_are_no_classes_are_refused(folder, label):
    with pytest.raises(ConfigError, match=r"0 to 2.* 3 zeros"):
        codistil(trainer_of(folder, [label] * len(TEXTS)), head_from_sums=True)


def test_two_ranks_have_the_head_of_one(folder):
    run_ranks(__file__, folder)
    first, second = (torch.load(folder / f"{rank}.pt", weights_only=True) for rank in range(2))
    assert torch.equal(first, second)
    alone = trained(folder, LABELS).model.classifier.weight
    assert (first - alone).norm() < 0.02 * alone.norm()


def rank_main(rank: int, folder: Path) -> None:
    os.environ |= {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    torch.distributed.init_process_group("gloo", f"file://{folder}/meeting", rank=rank, world_size=2)
    torch.save(trained(folder, LABELS).model.classifier.weight.detach(), folder / f"{rank}.pt")
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    fork_ranks(rank_main)
