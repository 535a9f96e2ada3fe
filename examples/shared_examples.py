"""A site that never sends weights: it exchanges predictions on examples that all sites have."""

import torch
import torch.nn.functional as F

import p2pcodistill

examples = torch.randn(500, 20, generator=torch.Generator().manual_seed(0))  # in practice, from a file
model = torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))  # any model
optimizer = torch.optim.Adam(model.parameters())
codistiller = p2pcodistill.join(model, shared=p2pcodistill.Shared(examples), num_steps=1000)
while codistiller.num_steps < 1000 and not codistiller.stop_requested:
    inputs = torch.randn(32, 20)
    targets = inputs[:, :4].argmax(dim=1)
    logits = model(inputs)
    loss = F.cross_entropy(logits, targets) + codistiller.loss(logits, inputs, targets)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    codistiller.step()
    if codistiller.num_steps % 100 == 0:
        codistiller.log(loss=F.cross_entropy(logits, targets))
codistiller.finish()
codistiller.close()
