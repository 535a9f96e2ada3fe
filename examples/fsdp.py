"""A model sharded with FSDP2 that resumes after a crash: `torchrun --nproc-per-node 2 examples/fsdp.py` trains alone.

Start a node with `--script examples/fsdp.py --ranks 2`, or attach the script to one (docs/how-to/jobs.md). On several
machines, all ranks need to see the same `folder`.
"""

import os
import shutil
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torch.nn.functional as F
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_model_state_dict,
    get_state_dict,
    set_state_dict,
)
from torch.distributed.fsdp import fully_shard

import p2pcodistill

device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")
dist.init_process_group("cpu:gloo,cuda:nccl" if device.type == "cuda" else "gloo")
held_out = torch.randn(256, 20, device=device)  # all ranks need equally many validation batches


def validate(model):  # the teachers get the weights that make this loss the lowest
    return F.cross_entropy(model(held_out).float(), held_out[:, :4].argmax(dim=1))


model = torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
fully_shard(model[0])
fully_shard(model)
optimizer = torch.optim.Adam(model.parameters())
# After fully_shard, so that teachers are sharded alike.
codistiller = p2pcodistill.join(model, validate=validate, num_steps=1000)

run_folder = Path(os.environ.get("P2PCODISTILL_RUN_FOLDER", "."))
folder = run_folder / "sharded"


def sharded_state():
    weights, moments = get_state_dict(model, optimizer)
    return {"model": weights, "optimizer": moments}


def complete_checkpoints():
    return sorted((file.parent for file in folder.glob("*/codistiller.pt")), key=lambda path: int(path.name))


def save(checkpoint):
    dcp.save(sharded_state(), checkpoint_id=checkpoint)
    if dist.get_rank() == 0:  # with a large global model, put the codistiller into sharded_state instead
        torch.save(codistiller.state_dict(), checkpoint / "codistiller.new")
        (checkpoint / "codistiller.new").replace(checkpoint / "codistiller.pt")
        for old in complete_checkpoints()[:-2]:
            shutil.rmtree(old)


for checkpoint in complete_checkpoints()[-1:]:
    state = sharded_state()
    dcp.load(state, checkpoint_id=checkpoint)
    # The checkpoint has the old learning rate, which must not override a corrected one.
    state["optimizer"]["param_groups"] = sharded_state()["optimizer"]["param_groups"]
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    codistiller.load_state_dict(torch.load(checkpoint / "codistiller.pt", weights_only=True))

while codistiller.num_steps < 1000 and not codistiller.stop_requested:
    inputs = torch.randn(32, 20, device=device)
    targets = inputs[:, :4].argmax(dim=1)
    logits = model(inputs)
    loss = F.cross_entropy(logits, targets) + codistiller.loss(logits, inputs, targets)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    codistiller.step()
    if codistiller.num_steps % 250 == 0 or codistiller.stop_requested:
        save(folder / str(codistiller.num_steps))

codistiller.finish()  # on every rank, because each holds a part
weights = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
if dist.get_rank() == 0:
    torch.save(weights, run_folder / "model.pt")
codistiller.close()
dist.destroy_process_group()
