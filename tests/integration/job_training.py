"""A job: DDP with checkpoints, until the file `finish` is in its folder. Also runs under a node.

Each rank appends a line per step to `<folder>/rank-<r>.jsonl`: its process, the step, and the version and the sum of the
weights of each teacher.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.nn.parallel import DistributedDataParallel

import p2pcodistill
from p2pcodistill.core.checkpoint import fragments
from p2pcodistill.core.codistill import saved_init

torch.set_num_threads(1)
saved_init.MIN_WEIGHTS = 0
folder = Path(sys.argv[1])
if (folder.parent / "in-fragments").exists():
    fragments.MAX_FRAGMENT_WEIGHTS = 100
dist.init_process_group("gloo")
rank = dist.get_rank()
model = DistributedDataParallel(torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 4)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
codistiller = p2pcodistill.join(model)
parts = {"model": model, "codistiller": codistiller}
if (checkpoint := folder / "checkpoint.pt").exists():
    for name, state in torch.load(checkpoint, weights_only=True).items():
        parts[name].load_state_dict(state)

is_over = torch.zeros(1)
with (folder / f"rank-{rank}.jsonl").open("a", buffering=1) as log:
    while not is_over and not codistiller.stop_requested:
        inputs = torch.randn(16, 8)
        logits = model(inputs)
        loss = F.cross_entropy(logits, inputs[:, :4].argmax(dim=1))
        optimizer.zero_grad()
        (loss + codistiller.loss(logits, inputs)).backward()
        optimizer.step()
        codistiller.step()
        teachers = {
            name: [
                *codistiller.teacher_versions[name],
                sum(p.double().sum().item() for p in teacher.parameters()),
            ]
            for name, teacher in codistiller.teacher_models.items()
        }
        log.write(json.dumps([os.getpid(), codistiller.num_steps, teachers]) + "\n")
        if codistiller.num_steps % 10 == 0:
            codistiller.log(loss=loss, val_loss=loss)
        if rank == 0 and (codistiller.num_steps % 50 == 0 or codistiller.stop_requested):
            torch.save({name: part.state_dict() for name, part in parts.items()}, folder / "new.pt")
            (folder / "new.pt").replace(checkpoint)
        is_over.fill_((folder / "finish").exists())
        dist.broadcast(is_over, 0)
        time.sleep(0.08)  # the cores are for processes that the test waits for
codistiller.publish()
codistiller.close()
dist.barrier()
os._exit(0)
