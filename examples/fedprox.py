"""FedProx (Li et al. 2020) without a server, as a strategy of one's own: `python examples/fedprox.py` trains alone.

    loss += mu / 2 * |w - mean of the neighbours' weights|^2

Start a node with `--script examples/fedprox.py --set codistillation.averaging_share=0.5`.
"""

import torch
import torch.nn.functional as F

import p2pcodistill


class FedProx(p2pcodistill.Strategy):
    """Keeps the student near its neighbours, who stand in for the paper's global model. All sites need the same start."""

    def __init__(self, mu):
        self.mu, self.pairs = mu, []

    def setup(self, context):
        self.context = context

    def after_sync(self, step):  # teachers may have been loaded, gated or revoked; nothing needs saving
        teachers = self.context.trusted_teachers().values()
        self.pairs = [
            (weight, sum(teacher.get_parameter(name) for teacher in teachers) / len(teachers))
            for name, weight in self.context.model.named_parameters()
            if teachers and weight.requires_grad
        ]

    def loss(self, batch, step):
        if not self.pairs:
            return None
        return self.mu / 2 * sum((weight - centre).square().sum() for weight, centre in self.pairs)


if __name__ == "__main__":
    torch.manual_seed(0)  # the same start at all sites
    model = torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
    torch.seed()  # but data of their own
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    held_out = torch.randn(256, 20)

    def validate(model):
        return F.cross_entropy(model(held_out), held_out[:, :4].argmax(dim=1))

    codistiller = p2pcodistill.join(model, validate=validate, num_steps=1000, strategies=[FedProx(mu=0.01)])
    while codistiller.num_steps < 1000 and not codistiller.stop_requested:
        inputs = torch.randn(32, 20)
        targets = inputs[:, :4].argmax(dim=1)
        logits = model(inputs)
        loss = F.cross_entropy(logits, targets) + codistiller.loss(logits, inputs, targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        codistiller.step()
    codistiller.finish()
    codistiller.close()
