"""Semantic segmentation of handwritten digits in noisy images.

    python examples/segmentation.py        trains alone
    python examples/segmentation.py 1      with the pictures of the other site, whose scanner has less contrast

Start a node with `--script examples/segmentation.py -- 1`. The logits are (batch, classes, height, width), which
line 1 says. For masks that may overlap, or a single one, say `outputs="multi-label"`.
"""

import os
import sys
from pathlib import Path

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn

import p2pcodistill

SITE = int(sys.argv[1]) if len(sys.argv) > 1 else 0
NUM_STEPS = 900
NUM_CLASSES = 11  # the background, and ten digits
NUM_LABELLED = 80  # digits that a site trains on: masks are costly
digits = load_digits()
ink = torch.tensor(digits.images[SITE::2], dtype=torch.float32) / 16
classes = torch.tensor(digits.target[SITE::2]) + 1


def scan(rows):
    """Pictures of 16 x 16 pixels with four of these digits each, and the class of each pixel."""

    def tiled(squares):
        return squares.view(-1, 2, 2, 8, 8).transpose(2, 3).reshape(-1, 16, 16)

    pictures = tiled(ink[rows]) * (0.7 if SITE else 1.0)
    labels = tiled((ink[rows] > 0.3) * classes[rows, None, None])
    return (pictures + 0.1 * torch.randn_like(pictures))[:, None], labels


def block(num_in, num_out, **options):
    return nn.Sequential(
        nn.Conv2d(num_in, num_out, 3, padding=1, **options), nn.GroupNorm(4, num_out), nn.ReLU()
    )


class UNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.fine = block(1, 16)
        self.coarse = nn.Sequential(block(16, 32, stride=2), block(32, 32), block(32, 32))
        self.head = nn.Sequential(nn.Conv2d(48, 32, 1), nn.ReLU(), nn.Conv2d(32, NUM_CLASSES, 1))

    def forward(self, pictures):
        fine = self.fine(pictures)
        return self.head(torch.cat([fine, F.interpolate(self.coarse(fine), scale_factor=2)], 1))


@torch.no_grad()
def evaluate(model):
    logits = model(validation[0])
    found, true = (
        F.one_hot(labels, NUM_CLASSES).flatten(0, 2) for labels in (logits.argmax(1), validation[1])
    )
    dice = (2 * (found * true).sum(0) / (found + true).sum(0))[1:].mean()
    return {"val_loss": F.cross_entropy(logits, validation[1]).item(), "dice": dice.item()}


def validate(model):  # the teachers get the weights that make this loss the lowest
    return 1 - evaluate(model)["dice"]


torch.manual_seed(SITE)
validation = scan(torch.arange(600, 896))
model = UNet()
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
codistiller = p2pcodistill.join(  # 1
    model, outputs="classes", class_axis=1, validate=validate, num_steps=NUM_STEPS
)

while codistiller.num_steps < NUM_STEPS and not codistiller.stop_requested:
    pictures, labels = scan(torch.randint(NUM_LABELLED, (16,)))
    logits = model(pictures)
    loss = F.cross_entropy(logits, labels)
    optimizer.zero_grad()
    (loss + codistiller.loss(logits, pictures, labels)).backward()  # 2
    optimizer.step()
    codistiller.step()  # 3
    if codistiller.num_steps % 50 == 0 and codistiller.num_steps < NUM_STEPS:
        codistiller.log(loss=loss.detach(), **evaluate(model))

codistiller.finish()
codistiller.log(**evaluate(model))  # the final metrics come after finish(), which may change the weights
codistiller.close()
torch.save(model.state_dict(), Path(os.environ.get("P2PCODISTILL_RUN_FOLDER", "."), "model.pt"))
print(f"Dice of the ten digits on this site's validation data: {evaluate(model)['dice']:.3f}")
