"""A text classifier in a training loop with Accelerate. Codistillation adds the numbered lines.

    python examples/accelerate_loop.py        trains alone
    python examples/accelerate_loop.py 1      with the texts of the other site

Start a node with `--script examples/accelerate_loop.py -- 1`.
"""

import os
import random
import sys
from pathlib import Path

import docstrings
import torch
from accelerate import Accelerator
from accelerate.utils import send_to_device, set_seed
from torch.utils.data import DataLoader
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import p2pcodistill

BASE = "google/bert_uncased_L-2_H-128_A-2"
NUM_STEPS = 300
folder = Path(os.environ.get("P2PCODISTILL_RUN_FOLDER", "runs/alone"), "accelerate")

tokenizer = AutoTokenizer.from_pretrained(BASE)
texts = docstrings.read(site=int(sys.argv[1]) if len(sys.argv) > 1 else 0)
random.Random(0).shuffle(texts)
held_out = texts[:96]
texts = texts[96:]


def collate(rows):
    batch = tokenizer(
        [text for text, _ in rows], truncation=True, max_length=64, padding=True, return_tensors="pt"
    )
    return {**batch, "labels": torch.tensor([label for _, label in rows])}


def validate(model):  # the teachers get the weights that make this loss the lowest
    batch = send_to_device(collate(held_out), accelerator.device)
    labels = batch.pop("labels")
    return torch.nn.functional.cross_entropy(model(**batch).logits.float(), labels)


def forward(model, batch, state):
    return model(**batch).logits, None


set_seed(0)  # all sites begin with the same new layer
model = AutoModelForSequenceClassification.from_pretrained(BASE, num_labels=len(docstrings.PACKAGES))
accelerator = Accelerator(gradient_accumulation_steps=2)
loader = DataLoader(texts, batch_size=8, shuffle=True, drop_last=True, collate_fn=collate)
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=3e-4), loader)
model.train()

codistiller = p2pcodistill.join(  # 1
    model, forward=forward, validate=validate, published="trained", num_steps=NUM_STEPS
)
accelerator.register_for_checkpointing(codistiller)
if saved := sorted(folder.glob("step-*")):
    groups = optimizer.state_dict()[
        "param_groups"
    ]  # the checkpoint must not override a corrected learning rate
    accelerator.load_state(str(saved[-1]))
    optimizer.load_state_dict(optimizer.state_dict() | {"param_groups": groups})

while codistiller.num_steps < NUM_STEPS and not codistiller.stop_requested:
    for batch in loader:
        with accelerator.accumulate(model):
            output = model(**batch)
            loss = output.loss + codistiller.loss(output.logits, batch, batch["labels"])  # 2
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            codistiller.step()  # 3
            if codistiller.num_steps % 20 == 0:
                codistiller.log(loss=output.loss)
            is_over = codistiller.num_steps == NUM_STEPS or codistiller.stop_requested
            if is_over or codistiller.num_steps % 100 == 0:
                with torch.no_grad():
                    codistiller.log(val_loss=validate(model.eval()))
                model.train()
                accelerator.save_state(str(folder / "unfinished"))
                accelerator.wait_for_everyone()
                if accelerator.is_main_process:  # a crash leaves no half of it under this name
                    (folder / "unfinished").rename(folder / f"step-{codistiller.num_steps:06}")
            if is_over:
                break

codistiller.finish()
codistiller.close()
if accelerator.is_main_process:
    accelerator.unwrap_model(model).save_pretrained(folder / "model")
    tokenizer.save_pretrained(folder / "model")
