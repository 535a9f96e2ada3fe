"""Sites with different classes: each keeps its classification head local, and they share the layers below it.

    p2pcodistill simulate examples/own_heads.py --seeds 0 1 2
    p2pcodistill simulate examples/own_heads.py --seeds 0 1 2 --global-model

The first site tells ten handwritten digits apart, and the second only those from 0 to 7. Each has 100 images to train on,
and 100 to validate. The accuracy is measured on up to 797 others, which decide nothing. With `-- --renumbered`, the second
site gives its digits other numbers, so that the two heads begin by asking for different features.
"""

import sys

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn

import p2pcodistill

NUM_STEPS = 1500
site = p2pcodistill.site()
num_classes = 8 if site.number % 2 else 10
digits = load_digits()
images, classes = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)

torch.manual_seed(site.seed)
order = torch.randperm(len(images))
own, test = order[:1000][site.number :: site.num_sites], order[1000:]
own, test = own[classes[own] < num_classes], test[classes[test] < num_classes]
if "--renumbered" in sys.argv and site.number % 2:
    classes = (classes + 3) % num_classes
training, held_out = own[:100], own[100:200]

model = nn.Sequential()
model.body = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Dropout(0.3), nn.Linear(128, 64), nn.ReLU())
model.head = nn.Linear(64, num_classes)  # last, so that one seed gives all sites the same body
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)


def validate(model):
    return F.cross_entropy(model(images[held_out]), classes[held_out], label_smoothing=0.1)


codistiller = p2pcodistill.join(
    model, optimizer, local=["head.*"], validate=validate, weight=len(training), num_steps=NUM_STEPS
)
for _ in codistiller.updates():
    rows = training[torch.randint(len(training), (32,))]
    logits = model(batch := images[rows])
    loss = F.cross_entropy(logits, classes[rows], label_smoothing=0.1)
    optimizer.zero_grad()
    (loss + codistiller.loss(logits, batch, classes[rows])).backward()
    optimizer.step()
    codistiller.step()
codistiller.finish()

with torch.no_grad():
    accuracy = (model.eval()(images[test]).argmax(1) == classes[test]).float().mean()
    codistiller.log(val_loss=validate(model), test_accuracy=accuracy)
torch.save(model.state_dict(), site.folder / "model.pt")
