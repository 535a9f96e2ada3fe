"""A text classifier with the Hugging Face `Trainer`.

    python examples/trainer.py        trains alone
    python examples/trainer.py 1      with the texts of the other site

Start a node with `--script examples/trainer.py -- 1`.
"""

import os
import sys
from pathlib import Path

import docstrings
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainingArguments,
    set_seed,
)

import p2pcodistill.transformers

BASE = "google/bert_uncased_L-2_H-128_A-2"
folder = Path(os.environ.get("P2PCODISTILL_RUN_FOLDER", "runs/alone"), "trainer")

tokenizer = AutoTokenizer.from_pretrained(BASE)
texts = docstrings.read(site=int(sys.argv[1]) if len(sys.argv) > 1 else 0)
rows = [{**tokenizer(text, truncation=True, max_length=64), "labels": label} for text, label in texts]

set_seed(0)  # all sites begin with the same new layer
model = AutoModelForSequenceClassification.from_pretrained(BASE, num_labels=len(docstrings.PACKAGES))
trainer = Trainer(
    model,
    TrainingArguments(
        str(folder),
        max_steps=300,
        per_device_train_batch_size=16,
        learning_rate=3e-4,
        logging_steps=20,
        eval_strategy="steps",
        eval_steps=100,
        save_steps=100,
    ),
    train_dataset=[row for index, row in enumerate(rows) if index % 5],
    eval_dataset=rows[::5],
    processing_class=tokenizer,
)
p2pcodistill.transformers.codistil(trainer)  # the one line
trainer.train()
trainer.save_model(str(folder / "model"))
