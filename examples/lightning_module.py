"""A text classifier with PyTorch Lightning. Codistillation adds the numbered lines.

    python examples/lightning_module.py        trains alone
    python examples/lightning_module.py 1      with the texts of the other site

Start a node with `--script examples/lightning_module.py -- 1`.
"""

import os
import sys
from pathlib import Path

import docstrings
import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import p2pcodistill.lightning

BASE = "google/bert_uncased_L-2_H-128_A-2"
folder = Path(os.environ.get("P2PCODISTILL_RUN_FOLDER", "runs/alone"), "lightning")

tokenizer = AutoTokenizer.from_pretrained(BASE)
texts = docstrings.read(site=int(sys.argv[1]) if len(sys.argv) > 1 else 0)


def collate(rows):
    batch = tokenizer(
        [text for text, _ in rows], truncation=True, max_length=64, padding=True, return_tensors="pt"
    )
    return dict(batch), torch.tensor([label for _, label in rows])


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        num_labels = len(docstrings.PACKAGES)
        self.model = AutoModelForSequenceClassification.from_pretrained(BASE, num_labels=num_labels).train()

    def forward(self, batch):
        return self.model(**batch).logits

    def training_step(self, batch):
        inputs, labels = batch
        logits = self(inputs)
        loss = torch.nn.functional.cross_entropy(logits, labels)
        self.log("train_loss", loss)
        return loss + self.codistiller.loss(logits, inputs, labels)  # 1

    def validation_step(self, batch):
        inputs, labels = batch
        logits = self(inputs)
        self.log("val_loss", torch.nn.functional.cross_entropy(logits, labels))
        self.log("val_accuracy", (logits.argmax(-1) == labels).float().mean())

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=3e-4)

    def on_load_checkpoint(self, checkpoint):  # it must not override a corrected learning rate
        for saved in checkpoint.get("optimizer_states", ()):
            saved["param_groups"] = self.configure_optimizers().state_dict()["param_groups"]


lightning.seed_everything(0)  # all sites begin with the same new layer
classifier = Classifier()
trainer = lightning.Trainer(
    max_steps=300,
    default_root_dir=folder,
    log_every_n_steps=20,
    callbacks=[
        p2pcodistill.lightning.Codistillation(),  # 2
        ModelCheckpoint(folder, every_n_train_steps=100, save_last=True),
    ],
)
trainer.fit(
    classifier,
    DataLoader([row for index, row in enumerate(texts) if index % 5], 16, shuffle=True, collate_fn=collate),
    DataLoader(texts[::5], 64, collate_fn=collate),
    ckpt_path="last",  # resumes if the node starts this script again
)
if trainer.is_global_zero:
    classifier.model.save_pretrained(folder / "model")
    tokenizer.save_pretrained(folder / "model")
