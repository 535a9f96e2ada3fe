"""A site that only evaluates: it publishes its teachers' mean prediction for sites that run shared_examples.py."""

import torch

import p2pcodistill

examples = torch.randn(500, 20, generator=torch.Generator().manual_seed(0))
# The architecture of its teachers.
model = torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))
p2pcodistill.evaluate_teachers(model, p2pcodistill.Shared(examples))
