"""The smallest script, with 100 handwritten digits per site. The numbered lines add the other sites.

    python examples/minimal.py                               trains alone
    p2pcodistill simulate examples/minimal.py --sites 3      shows what three sites gain

Start a node with `--script examples/minimal.py`. With `--average --wait 600`, it averages weights, too, and with
`--outer-optimizer orthogonal --wait 600`, all sites train one model.
"""

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits

import p2pcodistill

site = p2pcodistill.site()
torch.manual_seed(site.seed)
images, labels = map(torch.tensor, load_digits(return_X_y=True))
images = images.float() / 16
train, held_out = torch.randperm(len(images))[site.number :: site.num_sites].tensor_split([100])


def validate(model):
    return F.cross_entropy(model(images[held_out]), labels[held_out])


model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
codistiller = p2pcodistill.join(model, validate=validate, num_steps=1000, weight=len(train))  # 1

for _ in range(1000):
    inputs, targets = images[train] + 0.3 * torch.randn(len(train), 64), labels[train]
    logits = model(inputs)
    loss = F.cross_entropy(logits, targets) + codistiller.loss(logits, inputs, targets)  # 2
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    codistiller.step()  # 3

codistiller.finish()  # 4
torch.save(model.state_dict(), "model.pt")
