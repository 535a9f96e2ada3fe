"""A template for DDP on real data, with NCCL on GPUs and gloo on CPUs. The numbered lines add the other sites.

    torchrun --nproc-per-node 2 examples/ddp.py --lr 3e-3                       trains alone
    p2pcodistill simulate examples/ddp.py --sites 3 --ranks 2                   shows what three sites gain
    p2pcodistill node ... --script examples/ddp.py --ranks gpu -- --lr 3e-3     is one real site

After a stop or a crash, the same command resumes. Under a node, `finish()` saves the result, and
`p2pcodistill.load_weights(make_model(), run_folder)` loads it.
"""

import argparse
import gc
import itertools
import os

import torch
import torch.distributed as dist
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import p2pcodistill


def make_model():
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, padding=1, stride=2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * 4 * 4, 10),
    )


def load_data(site):
    """Training, validation and test data. A real site reads its own; these deal 1,500 digits, and test on the other 297."""
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    images = images.float().view(-1, 1, 8, 8) / 16
    rows = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))
    own = rows[:1500][site.number :: site.num_sites]
    parts = own[len(own) // 5 :], own[: len(own) // 5], rows[1500:]
    return [TensorDataset(images[part], labels[part]) for part in parts]


def batches_from(step, loader):
    """Epoch after epoch, beginning with the batch that follows so many steps."""
    first_epoch, num_done = divmod(step, len(loader))
    for epoch in itertools.count(first_epoch):
        loader.sampler.set_epoch(epoch)
        yield from itertools.islice(loader, num_done if epoch == first_epoch else 0, None)


def save(parts, file):
    """A crash leaves the old checkpoint or the new one, and never half of one."""
    with file.with_suffix(".new").open("wb") as new:
        torch.save({name: part.state_dict() for name, part in parts.items()}, new)
        new.flush()
        os.fsync(new.fileno())
    file.with_suffix(".new").replace(file)


def train(options, device):
    site = p2pcodistill.site()
    torch.manual_seed(site.seed)
    training, validation, testing = load_data(site)
    # The sampler gives every rank equally many examples, so that all make the same number of steps.
    sampler = DistributedSampler(training, seed=site.seed)
    loader = DataLoader(training, options.batch_size, sampler=sampler, pin_memory=device.type == "cuda")

    def validate(model):  # decides how much each neighbour counts, and which weights the site keeps
        inputs, targets = (tensor.to(device) for tensor in validation.tensors)
        return F.cross_entropy(model(inputs), targets)

    def test(model):  # decides nothing
        inputs, targets = (tensor.to(device) for tensor in testing.tensors)
        return {"accuracy": (model(inputs).argmax(dim=1) == targets).float().mean().item()}, len(targets)

    model = DistributedDataParallel(make_model().to(device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=options.lr)
    codistiller = p2pcodistill.join(  # 1
        model, optimizer, validate=validate, test=test, num_steps=options.steps, weight=len(training)
    )

    parts = {"model": model.module, "optimizer": optimizer, "codistiller": codistiller}
    checkpoint = site.folder / "checkpoint.pt"
    if checkpoint.exists():
        saved = torch.load(checkpoint, map_location="cpu", weights_only=True)
        # The checkpoint has the old --lr, which must not override a corrected one.
        saved["optimizer"]["param_groups"] = optimizer.state_dict()["param_groups"]
        for name, part in parts.items():
            part.load_state_dict(saved[name])

    batches = batches_from(codistiller.num_steps, loader)
    while codistiller.num_steps < options.steps and not codistiller.stop_requested:
        inputs, targets = (tensor.to(device, non_blocking=True) for tensor in next(batches))
        logits = model(inputs)
        loss = F.cross_entropy(logits, targets)
        optimizer.zero_grad()
        (loss + codistiller.loss(logits, inputs, targets)).backward()  # 2
        optimizer.step()
        codistiller.step()  # 3
        if (
            codistiller.num_steps % 100 == 0
            or codistiller.num_steps == options.steps
            or codistiller.stop_requested
        ):
            codistiller.log(loss=loss)
            if dist.get_rank() == 0:
                save(parts, checkpoint)

    codistiller.finish()  # 4: may take the mean with the neighbours, and saves the result
    if dist.get_rank() == 0 and not codistiller.stop_requested:
        with torch.no_grad():
            print(f"test accuracy: {test(model.module.eval())[0]['accuracy']:.3f}")
    codistiller.close()


def main():
    parser = argparse.ArgumentParser(description="Classify handwritten digits.")
    parser.add_argument("--lr", type=float, default=3e-3, help="the learning rate of AdamW")
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--batch-size", type=int, default=16, help="for each rank")
    options = parser.parse_args()

    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        if device.index >= torch.cuda.device_count():
            raise SystemExit(f"each rank needs a GPU: start at most {torch.cuda.device_count()} ranks")
        torch.cuda.set_device(device)
        dist.init_process_group("nccl", device_id=device)
    else:
        device = torch.device("cpu")
        dist.init_process_group("gloo")
    train(options, device)
    gc.collect()  # frees DDP before its process group; otherwise gloo sometimes aborts at exit, even without p2pcodistill
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
