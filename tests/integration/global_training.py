"""A script for a global model, as `plain`, `ddp` or `fsdp`. Each rank saves the whole model with which it ends.

With `dies`, rank 0 alone saves a training checkpoint, and later kills itself once, when its node has a fragment without its
record.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F

import p2pcodistill
from p2pcodistill.core.checkpoint import fragments
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.group.link_messages import FrameTaken
from p2pcodistill.core.group.sending import FrameSender
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.training import weights

kind, first_class, num_steps = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
if "as-if-large" in sys.argv:
    vectors.LARGE, vectors.PIECE, weights._BATCH = 0, 50, 100
if "in-fragments" in sys.argv:
    vectors.LARGE, vectors.PIECE, weights._BATCH, fragments.MAX_FRAGMENT_WEIGHTS = 0, 50, 100, 100
if kind != "plain":
    dist.init_process_group("gloo")
rank = dist.get_rank() if kind != "plain" else 0
torch.manual_seed(0)
centres = 2 * torch.randn(6, 8)
model = inner = torch.nn.Sequential(torch.nn.Linear(8, 15), torch.nn.ReLU(), torch.nn.Linear(15, 6))
if kind == "fsdp":
    from torch.distributed.fsdp import fully_shard

    for module in (model[0], model):
        fully_shard(module)
elif kind == "ddp":
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.Adam(model.parameters(), lr=0.03)
counts = [100 * (first_class <= index < first_class + 3) for index in range(6)]
codistiller = p2pcodistill.join(model, optimizer=optimizer, weight=300, class_counts=counts)
torch.manual_seed(10 * first_class + rank)
folder = Path(os.environ["P2PCODISTILL_RUN_FOLDER"])
if (folder / "saved.pt").exists():
    saved = torch.load(folder / "saved.pt", mmap=True)
    inner.load_state_dict(saved["model"])
    codistiller.load_state_dict(saved["codistiller"])
elif "dies" in sys.argv:
    mark_taken = FrameSender.mark_taken

    def die(sender: FrameSender, taken: FrameTaken) -> None:
        if (folder / "saved.pt").exists() and sender._frames is not None:
            (folder / "has-died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        mark_taken(sender, taken)

    FrameSender.mark_taken = die
while codistiller.skip_published_steps() < num_steps:
    targets = first_class + torch.randint(3, (16,))
    inputs = centres[targets] + torch.randn(16, 8)
    logits = model(inputs)
    loss = F.cross_entropy(codistiller.correct(logits), targets) + codistiller.loss(logits, inputs, targets)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    codistiller.step()
    if codistiller.num_steps % 2 == rank:  # each rank calls it alone
        codistiller.metrics()
    if "dies" in sys.argv and codistiller.num_steps == 70 and rank == 0:
        torch.save(
            {"model": inner.state_dict(), "codistiller": codistiller.state_dict()}, folder / "saving.pt"
        )
        (folder / "saving.pt").rename(folder / "saved.pt")
codistiller.finish()
with torch.no_grad():
    state = {name: full_tensor(tensor) for name, tensor in inner.state_dict().items()}
    state["predictions"] = model(centres).argmax(1)
torch.save(state, folder / f"rank-{rank}.pt")
codistiller.close()
if kind != "plain":
    dist.barrier()
    os._exit(0)
