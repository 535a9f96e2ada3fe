"""A text classifier in a plain PyTorch training loop. Codistillation adds the numbered lines.

    python examples/loop.py        trains alone
    python examples/loop.py 1      with the texts of the other site

Start a node with `--script examples/loop.py -- 1`.
"""

import os
import random
import sys
from pathlib import Path

import docstrings
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import p2pcodistill

BASE = "google/bert_uncased_L-2_H-128_A-2"
NUM_STEPS = 300
folder = Path(os.environ.get("P2PCODISTILL_RUN_FOLDER", "runs/alone"), "loop")

tokenizer = AutoTokenizer.from_pretrained(BASE)
texts = docstrings.read(site=int(sys.argv[1]) if len(sys.argv) > 1 else 0)
random.Random(0).shuffle(texts)
held_out = texts[:96]
texts = texts[96:]


def collate(rows):
    batch = tokenizer(
        [text for text, _ in rows], truncation=True, max_length=64, padding=True, return_tensors="pt"
    )
    return dict(batch), torch.tensor([label for _, label in rows])


def validate(model):  # the distillation weights minimise this loss
    batch, labels = collate(held_out)
    return torch.nn.functional.cross_entropy(model(**batch).logits.float(), labels)


def forward(model, batch, state):
    return model(**batch).logits, None


torch.manual_seed(0)  # all sites begin with the same new layer
model = AutoModelForSequenceClassification.from_pretrained(BASE, num_labels=len(docstrings.PACKAGES))
model.train()
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4)
codistiller = p2pcodistill.join(  # 1
    model, forward=forward, validate=validate, published="trained", num_steps=NUM_STEPS
)

while codistiller.num_steps < NUM_STEPS and not codistiller.stop_requested:
    batch, labels = collate(random.sample(texts, 16))
    output = model(**batch, labels=labels)
    loss = output.loss + codistiller.loss(output.logits, batch, labels)  # 2
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    codistiller.step()  # 3
    if codistiller.num_steps % 20 == 0:
        codistiller.log(loss=output.loss)
    if codistiller.num_steps % 100 == 0:
        with torch.no_grad():
            codistiller.log(val_loss=validate(model.eval()))
        model.train()

codistiller.finish()
codistiller.close()
model.save_pretrained(folder / "model")
tokenizer.save_pretrained(folder / "model")
