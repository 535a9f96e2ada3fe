"""A training loop in which all sites train one global model. Their files need the table `[global_model]`.

Run by hand, it trains alone. `p2pcodistill new FOLDER --kind script` writes the files of sites that start it.
"""

import os
from pathlib import Path

import torch
import torch.nn.functional as F

import p2pcodistill

inputs = torch.randn(500, 20)  # in place of this site's data
targets = inputs[:, :4].argmax(dim=1)

torch.manual_seed(0)  # all sites start from the same weights
model = torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
codistiller = p2pcodistill.join(
    model,
    outputs="classes",
    optimizer=optimizer,
    weight=len(inputs),
    class_counts=targets.bincount(minlength=4),
)

while codistiller.skip_published_steps() < 300 and not codistiller.stop_requested:  # resumes after a restart
    rows = torch.randint(len(inputs), (32,))
    logits = model(inputs[rows])
    loss = F.cross_entropy(codistiller.correct(logits), targets[rows])
    optimizer.zero_grad()
    (loss + codistiller.loss(logits, inputs[rows])).backward()
    optimizer.step()
    codistiller.step()

codistiller.finish()  # waits for the others, and leaves the global model in `model`
if not codistiller.stop_requested:
    torch.save(model.state_dict(), Path(os.environ.get("P2PCODISTILL_RUN_FOLDER", ".")) / "model.pt")
codistiller.close()
