"""Each site has 100 digits to learn from. Codistillation adds the numbered lines.

    python examples/minimal.py                               trains alone
    p2pcodistill simulate examples/minimal.py --sites 3      shows what three sites gain

Under a node, set `script = "examples/minimal.py"` in the table `[group]`.
"""

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits

import p2pcodistill

site = p2pcodistill.site()
torch.manual_seed(site.seed)
digits = load_digits()
images = torch.tensor(digits.data / 16, dtype=torch.float32)
labels = torch.tensor(digits.target)
rows = torch.randperm(len(images))[site.number :: site.num_sites]  # in place of this site's data
train, held_out = rows.tensor_split([100])


def validate(model):
    return F.cross_entropy(model(images[held_out]), labels[held_out])


model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
codistiller = p2pcodistill.join(model, validate=validate)  # 1

for step in range(1000):
    inputs = images[train] + 0.3 * torch.randn(len(train), 64)  # augmentation
    logits = model(inputs)
    loss = F.cross_entropy(logits, labels[train])
    optimizer.zero_grad()
    (loss + codistiller.loss(logits, inputs, labels[train])).backward()  # 2
    optimizer.step()
    codistiller.step()  # 3
    if (step + 1) % 50 == 0:
        hits = model(images[held_out]).argmax(dim=1) == labels[held_out]
        codistiller.log(loss=loss, val_loss=validate(model), accuracy=hits.float().mean())
    if codistiller.stop_requested:
        break

codistiller.publish()  # the final weights, for sites that are still learning
torch.save(model.state_dict(), site.folder / "model.pt")
codistiller.close()
