"""A loop that saves its model, with codistillation in the numbered lines: `python examples/minimal.py` trains alone.

Under a node, set `script = "examples/minimal.py"` in the table `[group]`.
"""

import os
from pathlib import Path

import torch
import torch.nn.functional as F

import p2pcodistill

model = torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
codistiller = p2pcodistill.join(model)  # 1

for _ in range(1000):
    inputs = torch.randn(32, 20)
    targets = inputs[:, :4].argmax(dim=1)
    logits = model(inputs)
    loss = F.cross_entropy(logits, targets) + codistiller.loss(logits, inputs, targets)  # 2
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    codistiller.step()  # 3
    if codistiller.num_steps % 100 == 0:
        codistiller.log(loss=F.cross_entropy(logits, targets))  # for the live view and reports
    if codistiller.stop_requested:
        break

run_folder = Path(os.environ.get("P2PCODISTILL_RUN_FOLDER", "."))  # set by the node
torch.save(model.state_dict(), run_folder / "model.pt")
codistiller.publish()  # the final weights, for sites that are still learning
codistiller.close()
