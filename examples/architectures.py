"""Averaging between sites that need different architectures: each trains all of them, and keeps the one it needs.

    p2pcodistill simulate examples/architectures.py --average --seeds 0 1 2

Each site has 60 handwritten digits to train on, and 100 to validate.
"""

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn

import p2pcodistill

site, digits = p2pcodistill.site(), load_digits()
images, classes = torch.tensor(digits.images).float() / 16, torch.tensor(digits.target)
torch.manual_seed(site.seed)
training, held_out = torch.randperm(len(images))[site.number :: site.num_sites][:160].tensor_split([60])

models = nn.ModuleDict()
models["mlp"] = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
models["cnn"] = nn.Sequential(nn.Conv1d(8, 16, 3), nn.ReLU(), nn.Flatten(), nn.Linear(96, 10))
own = list(models)[site.number % len(models)]
optimizer = torch.optim.AdamW(models.parameters(), lr=5e-3)


def loss_of(model, rows):
    return F.cross_entropy(model(images[rows]), classes[rows], label_smoothing=0.1)


codistiller = p2pcodistill.join(
    models, optimizer, outputs="none", validate=lambda models: loss_of(models[own], held_out), num_steps=300
)
for _ in codistiller.updates(lambda progress: 1 - progress):
    optimizer.zero_grad()
    sum(loss_of(model, training) for model in models.values()).backward()
    optimizer.step()
    codistiller.step()
codistiller.finish()
torch.save(models[own].state_dict(), site.folder / "model.pt")
