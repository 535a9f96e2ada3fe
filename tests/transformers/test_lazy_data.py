"""A data set that opens its files at the first read stays closed in the training process if its loader has workers."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

from p2pcodistill.assembly.validation_sample import ValidationSample
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.transformers import codistil
from p2pcodistill.transformers.label_shift import count_classes

pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


class Rows:
    opened_in: int | None = None
    offset = 0

    def __len__(self):
        return 40

    def __getitem__(self, index):
        self.opened_in = self.opened_in or os.getpid()
        return {
            "input_ids": torch.tensor([1 + index % 3 + self.offset] * 4),
            "labels": torch.tensor(index % 3),
        }


def begin_worker(_):
    torch.utils.data.get_worker_info().dataset.offset = 100


def trainer_of(folder, rows):
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = BertForSequenceClassification(BertConfig(vocab_size=8, num_labels=3, **sizes))
    options = {"use_cpu": True, "save_strategy": "no", "disable_tqdm": True, "dataloader_num_workers": 1}
    return Trainer(model, TrainingArguments(str(folder), max_steps=1, **options), train_dataset=rows)


def test_the_validation_sample_is_read_by_workers_that_begin_like_the_loaders():
    loader = DataLoader(rows := Rows(), 8, num_workers=1, worker_init_fn=begin_worker)
    codistiller = SimpleNamespace(num_steps=1, context=SimpleNamespace(ranks=Ranks(None)))
    batches = [*ValidationSample(lambda: loader).batches(codistiller)]
    assert rows.opened_in is None
    assert len(batches) == 5 and all(batch["input_ids"].min() > 100 for batch in batches)


def test_classes_are_counted_by_workers(tmp_path):
    assert count_classes(trainer_of(tmp_path, rows := Rows()), is_plain=True) == [14, 13, 13]
    assert rows.opened_in is None


@pytest.mark.soak
def test_the_head_from_sums_is_read_by_workers(tmp_path):
    trainer = trainer_of(tmp_path, rows := Rows())
    codistil(trainer, head_from_sums=True)
    trainer.train()
    assert rows.opened_in is None
    assert trainer.predict(rows).predictions.argmax(1).tolist() == [index % 3 for index in range(40)]
