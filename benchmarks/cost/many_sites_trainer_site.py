"""The `Trainer` script of `many_sites`: a BERT of two layers learns which half of its vocabulary a sequence favours.

python many_sites_trainer_site.py STEPS
"""

from __future__ import annotations

import sys
from typing import Any

import torch
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments, set_seed

import p2pcodistill
from p2pcodistill.transformers import codistil

_NUM_TOKENS = 1000


def _examples(count: int) -> list[dict[str, Any]]:
    sequences = torch.randint(_NUM_TOKENS, (count, 32))
    return [{"input_ids": ids.tolist(), "labels": int(2 * ids.median() >= _NUM_TOKENS)} for ids in sequences]


def main(num_steps: int) -> None:
    """Train as one site of a simulation."""
    site = p2pcodistill.site()
    set_seed(site.seed)
    config = BertConfig(
        vocab_size=_NUM_TOKENS,
        hidden_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        intermediate_size=256,
    )
    model = BertForSequenceClassification(config)
    set_seed(site.seed * site.num_sites + site.number)
    arguments = TrainingArguments("out", max_steps=num_steps, learning_rate=1e-3, save_strategy="no")
    trainer = Trainer(model, arguments, train_dataset=_examples(1000), eval_dataset=_examples(100))
    codistil(trainer)
    trainer.train()


if __name__ == "__main__":
    main(int(sys.argv[1]))
