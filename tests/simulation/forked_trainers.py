"""A script of `test_forked_scripts.py`: the loop of the library that its first argument names.

With a second one, it accumulates gradients, and sites have 20 or 24 rows, so their epochs end with different updates.
"""

import sys

import lightning
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

import p2pcodistill.lightning
import p2pcodistill.transformers

site = p2pcodistill.site()
NUM_STEPS, NUM_ROWS, NUM_PASSES = (6, 20 + 4 * site.number, 2) if sys.argv[2:] else (24, 64, 1)
torch.manual_seed(site.seed)
sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
model = BertForSequenceClassification(BertConfig(vocab_size=8, max_position_embeddings=4, **sizes))
tokens = torch.randint(8, (96, 4), generator=torch.Generator().manual_seed(site.number))
rows = [{"input_ids": each, "labels": each[0] % 2} for each in tokens]


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = model

    def forward(self, tokens):
        return self.model(tokens).logits

    def training_step(self, batch):
        logits = self(batch["input_ids"])
        taught = self.codistiller.loss(logits, batch["input_ids"], batch["labels"])
        return F.cross_entropy(logits, batch["labels"]) + taught

    def validation_step(self, batch):
        self.log("val_loss", F.cross_entropy(self(batch["input_ids"]), batch["labels"]))

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)


if sys.argv[1] == "lightning":
    lightning.Trainer(
        max_steps=NUM_STEPS,
        callbacks=[p2pcodistill.lightning.Codistillation()],
        logger=False,
        accumulate_grad_batches=NUM_PASSES,
    ).fit(
        Classifier(),
        DataLoader(rows[:NUM_ROWS], 4, shuffle=True, num_workers=1, multiprocessing_context="fork"),
        DataLoader(rows[64:], 32),
    )
else:
    arguments = TrainingArguments(
        "out",
        max_steps=NUM_STEPS,
        learning_rate=0.01,
        eval_strategy="steps",
        eval_steps=12,
        report_to=[],
        gradient_accumulation_steps=NUM_PASSES,
        per_device_train_batch_size=8 // NUM_PASSES,
    )
    trainer = Trainer(model, arguments, train_dataset=rows[:NUM_ROWS], eval_dataset=rows[64:])
    p2pcodistill.transformers.codistil(trainer)
    trainer.train()
