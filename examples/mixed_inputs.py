"""Distils on mixed inputs (mixup), too, in a strategy of one's own: `p2pcodistill simulate examples/mixed_inputs.py`.

It shows how to call `context.distil`. We have measured no gain from mixed inputs.
"""

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits

import p2pcodistill


class MixedInputs(p2pcodistill.Strategy):
    def setup(self, context):
        self.context = context

    def loss(self, batch, step):
        mixed = torch.lerp(batch.inputs, batch.inputs.roll(1, dims=0), torch.rand(()).item())
        return 0.5 * self.context.distil(mixed)


if __name__ == "__main__":
    site = p2pcodistill.site()
    torch.manual_seed(site.seed)
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    images = images.float() / 16
    train, held_out = torch.randperm(len(images))[site.number :: site.num_sites].tensor_split([100])

    def validate(model):
        return F.cross_entropy(model(images[held_out]), labels[held_out])

    model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    codistiller = p2pcodistill.join(model, validate=validate, num_steps=1000, strategies=[MixedInputs()])
    while codistiller.num_steps < 1000 and not codistiller.stop_requested:
        inputs, targets = images[train], labels[train]
        logits = model(inputs)
        loss = F.cross_entropy(logits, targets) + codistiller.loss(logits, inputs, targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        codistiller.step()
    codistiller.finish()
    codistiller.close()
