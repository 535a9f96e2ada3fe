"""The script of `test_forked_scripts.py`: each site knows two of four classes. Its arguments say what else it does."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F

import p2pcodistill
from p2pcodistill.core.checkpoint import fragments

NUM_STEPS = 80
site, does = p2pcodistill.site(), sys.argv[1:]
checkpoint = site.folder / "checkpoint.pt"


def rows(num_rows: int, classes: list[int]) -> tuple[torch.Tensor, torch.Tensor]:
    draws = torch.Generator().manual_seed(site.number)
    labels = torch.tensor(classes).repeat(num_rows // len(classes))
    return F.one_hot(labels, 4) + 0.3 * torch.randn(num_rows, 4, generator=draws), labels


def misbehave(step: int) -> None:
    if "crashes once" in does and step == 30 and not (site.folder / "crashed").exists():
        (site.folder / "crashed").touch()
        raise KeyError("once")
    if "hangs once" in does and step == 30 and not (site.folder / "hung").exists():
        (site.folder / "hung").touch()
        time.sleep(1000)
    if "is killed" in does and step == 5:
        os.kill(os.getpid(), signal.SIGKILL)
    if "quits" in does and step == 5:
        sys.exit()
    if "hangs" in does and step == 5:
        child = subprocess.Popen(["sleep", "1000"])
        print("waits for", os.getpid(), child.pid)
        child.wait()
    if "dawdles" in does:
        time.sleep(0.01 * (os.urandom(1)[0] < 50))
    if "waits for files" in does and step == 0:  # of all sites, in the folder that holds theirs
        (site.folder / "here").touch()
        while len([*site.folder.parent.glob("*/here")]) < site.num_sites:
            time.sleep(0.01)
    if "grows" in does and step == 0:
        globals()["ballast"] = b"x" * (200 << 20)
        (site.folder / "grown").touch()
    if "has workers" in does and step == 0:  # which share all that the site holds
        globals()["ballast"] = b"x" * (200 << 20)
        for _ in range(2):
            if not os.fork():
                time.sleep(1000)
    if "caches" in does and step == 0:
        Path(tempfile.gettempdir(), "shard").touch(exist_ok=False)
        (site.folder / "temporary").write_text(tempfile.gettempdir())
    if "prints" in does:
        print("x" * 100_000)


def train() -> None:
    if "unseeded" not in does:
        torch.manual_seed(site.seed)
    model = torch.nn.Sequential(torch.nn.Linear(4, 32), torch.nn.Tanh(), torch.nn.Linear(32, 4))
    wrapped: torch.nn.Module = model
    if "is large" in does:
        fragments.MAX_FRAGMENT_WEIGHTS = 150
    if "compiles" in does:
        wrapped = torch.compile(model, backend="eager", fullgraph=True)
    if "ddp" in does:
        dist.init_process_group("gloo")
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    inputs, labels = rows(32, [site.number, (site.number + 1) % 4])
    held_out = rows(32_000 if "validates much" in does else 96, [0, 1, 2, 3])
    codistiller = p2pcodistill.join(
        model,
        optimizer,
        validate=lambda model: F.cross_entropy(model(held_out[0]), held_out[1]),
        num_steps=NUM_STEPS,
        teacher_models={str(number): model for number in range(site.num_sites) if "lists models" in does},
        weight=32,
    )
    if "sums" in does:
        print("total", codistiller.sum("numbers", torch.tensor([site.number + 1])).item())
    if checkpoint.exists():
        for each, state in zip((model, codistiller), torch.load(checkpoint), strict=True):
            each.load_state_dict(state)
    for step in codistiller.updates():
        misbehave(step)
        noisy = inputs + 0.3 * torch.randn_like(inputs)
        logits = wrapped(noisy)
        optimizer.zero_grad()
        (F.cross_entropy(logits, labels) + codistiller.loss(logits, noisy, labels)).backward()
        optimizer.step()
        codistiller.step()
        if "saves" in does and (step % 10 == 9 or codistiller.stop_requested):
            torch.save([model.state_dict(), codistiller.state_dict()], checkpoint)
    codistiller.finish()
    print("sent", codistiller.metrics()["sent_bytes"])
    Path("threads.txt").write_text(str(torch.get_num_threads()))


if "sleeps" in does:
    time.sleep(1000)
elif "raises" in does:
    raise KeyError("label")
elif "overwrites" in does:
    torch.save({}, os.environ["USERS_MODEL"])
elif "spawns" in does:
    torch.multiprocessing.start_processes(lambda _rank: train(), start_method="fork")
elif "never joins" not in does:
    train()
