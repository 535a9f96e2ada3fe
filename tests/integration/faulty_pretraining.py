"""A lab's script for the pre-training drill: a small network learns the next byte of Python's standard library.

A file `fault` in the current folder spoils as many steps as it says, with a factor of the learning rate or with garbage.
"""

import argparse
import inspect
import time
import typing
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional

import p2pcodistill

CONTEXT = 4
BATCH_TOKENS = 128
text = torch.tensor([*"".join(map(inspect.getsource, (argparse, inspect, typing))).encode("ascii", "ignore")])
windows = text.unfold(0, CONTEXT + 1, 1)
held_out = windows[::50]
training = windows[torch.arange(len(windows)) % 50 > 0]

torch.manual_seed(sum(Path.cwd().parent.name.encode()))  # the lead gives its initial weights to all
model = nn.Sequential(
    nn.Embedding(128, 16),
    nn.Flatten(),
    nn.Linear(16 * CONTEXT, 64),
    nn.ReLU(),
    nn.LayerNorm(64),
    nn.Linear(64, 128),
)
torch.seed()
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3, fused=True)
codistiller = p2pcodistill.join(model, optimizer)
parts = {"model": model, "optimizer": optimizer, "codistiller": codistiller}
saved = Path("saved.pt")
if saved.exists():
    for name, state in torch.load(saved).items():
        parts[name].load_state_dict(state)


def loss_of(batch: torch.Tensor) -> torch.Tensor:
    return functional.cross_entropy(model(batch[:, :-1]), batch[:, -1])


step_s = float(Path("step_s").read_text())
faults: list[str] = []
for step in codistiller.updates(lambda progress: min(0.05 + 30 * progress, 1, 5 * (1 - progress))):
    due_s = time.monotonic() + step_s * (8 if Path("../../slow").exists() else 1)
    if Path("fault").exists():
        faults = Path("fault").read_text().split()
        Path("fault").unlink()
    fault = faults.pop() if faults else "1"
    batch = training[torch.randint(len(training), (BATCH_TOKENS,))]
    if fault == "garbage":
        batch = torch.randint_like(batch, 128)
    else:
        optimizer.param_groups[0]["lr"] *= float(fault)
    loss = loss_of(batch)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    codistiller.step(num_tokens=BATCH_TOKENS)
    if step % 40 == 10:
        with codistiller.global_weights(), torch.no_grad():
            codistiller.log(val_loss=loss_of(held_out))
    if step % 100 == 0 or codistiller.stop_requested:
        torch.save({name: part.state_dict() for name, part in parts.items()}, "saved.part")
        Path("saved.part").replace(saved)
    time.sleep(max(0, due_s - time.monotonic()))
codistiller.finish()
if not codistiller.stop_requested:
    codistiller.log(val_loss=loss_of(held_out).item())
codistiller.close()
