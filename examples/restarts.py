"""A loop that resumes after a crash: every rank saves its state, and all resume from the newest step that all have.

Start a node with `--script examples/restarts.py`. For several ranks, wrap the model as in `ddp.py`.
"""

import os
from pathlib import Path

import torch
import torch.nn.functional as F

import p2pcodistill

rank, num_ranks = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
run_folder = Path(os.environ.get("P2PCODISTILL_RUN_FOLDER", "."))  # set by the node; each run has its own
folder = run_folder / f"checkpoints-of-{num_ranks}-ranks"
if not folder.exists() and {*run_folder.glob("checkpoints-of-*-ranks")} - {folder}:
    raise SystemExit(
        f"{run_folder} has no checkpoints of {num_ranks} ranks: keep the earlier number of ranks"
    )


def checkpoints(rank):
    return {int(file.stem): file for file in (folder / f"rank-{rank}").glob("*.pt")}


def validate(model):
    return F.cross_entropy(model(held_out), held_out[:, :4].argmax(dim=1))


held_out = torch.randn(256, 20, generator=torch.Generator().manual_seed(rank))  # the same after a restart
model = torch.nn.Linear(20, 4)
optimizer = torch.optim.Adam(model.parameters())
codistiller = p2pcodistill.join(model, validate=validate, num_steps=1000)
parts = {"model": model, "optimizer": optimizer, "codistiller": codistiller}
common_steps = set.intersection(*(set(checkpoints(other)) for other in range(num_ranks)))
if common_steps:
    saved = torch.load(checkpoints(rank)[max(common_steps)], map_location="cpu", weights_only=True)
    # The checkpoint has the old learning rate, which must not override a corrected one.
    saved["optimizer"]["param_groups"] = optimizer.state_dict()["param_groups"]
    for name, part in parts.items():
        part.load_state_dict(saved[name])
for step, file in checkpoints(rank).items():
    if step not in common_steps:
        file.unlink()  # the script ended before all ranks had written this one

while codistiller.num_steps < 1000 and not codistiller.stop_requested:
    inputs = torch.randn(32, 20)
    targets = inputs[:, :4].argmax(dim=1)
    logits = model(inputs)
    loss = F.cross_entropy(logits, targets) + codistiller.loss(logits, inputs, targets)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    codistiller.step()
    if codistiller.num_steps % 250 == 0 or codistiller.stop_requested:
        file = folder / f"rank-{rank}" / f"{codistiller.num_steps}.pt"
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.with_suffix(".new").open("wb") as new:
            torch.save({name: part.state_dict() for name, part in parts.items()}, new)
            new.flush()
            os.fsync(new.fileno())
        file.with_suffix(".new").replace(file)  # renamed only once it is complete and on disk
        for _, old in sorted(checkpoints(rank).items())[:-2]:
            old.unlink()

codistiller.finish()
codistiller.close()
