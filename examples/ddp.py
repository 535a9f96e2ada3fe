"""A DDP script, with codistillation in the numbered lines: `torchrun --nproc-per-node 2 examples/ddp.py` trains alone.

Under a node, set `script = "examples/ddp.py"` and `num_ranks = 2` in the table `[group]`.
"""

import gc
import os
from pathlib import Path

import torch
import torch.nn.functional as F
from torch.distributed import destroy_process_group, get_rank, init_process_group
from torch.nn.parallel import DistributedDataParallel

import p2pcodistill

held_out = torch.randn(256, 20)  # this rank's part of the validation data


def validate(model):  # the teachers get the weights that make this loss the lowest
    return F.cross_entropy(model(held_out).float(), held_out[:, :4].argmax(dim=1))


def train():
    model = torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
    model = DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    codistiller = p2pcodistill.join(model, validate=validate)  # 1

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
            with torch.no_grad():  # for the live view and reports
                codistiller.log(loss=F.cross_entropy(logits, targets), val_loss=validate(model))
        if codistiller.stop_requested:  # the node was asked to stop, and the ranks have agreed on this step
            break

    codistiller.finish()
    if get_rank() == 0:
        run_folder = Path(os.environ.get("P2PCODISTILL_RUN_FOLDER", "."))  # set by the node
        torch.save(model.module.state_dict(), run_folder / "model.pt")
    codistiller.close()


init_process_group("gloo")  # as in any torchrun script; nccl on GPUs
train()
gc.collect()  # frees DDP before its process group; otherwise gloo sometimes aborts at exit, even without p2pcodistill
destroy_process_group()
