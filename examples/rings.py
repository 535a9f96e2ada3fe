"""A custom task that classifies two rings of points. In the folder of this file, with a site's file that has

    [task]
    name = "custom"
    task = "rings:Rings"
    options = { noise = 0.1 }

run `p2pcodistill node FILE`. `p2pcodistill/training/tasks/base.py` documents what the methods get and return.
"""

import torch
import torch.nn.functional as F
from torch import nn

from p2pcodistill.training.tasks.base import Evaluation, Predictions


def draw_points(count, noise, generator):
    labels = torch.randint(2, (count,), generator=generator)
    points = F.normalize(torch.randn(count, 2, generator=generator))
    return points * (1 + labels[:, None]) + noise * torch.randn(count, 2, generator=generator), labels


class Rings:
    def __init__(self, spec, *, rank, num_ranks, device):
        self.device, self.noise = device, spec.task.options["noise"]
        self.batch_size = spec.training.batch_size
        self.generator = torch.Generator().manual_seed(spec.training.seed + rank)  # sites have other seeds
        self.held_out = draw_points(
            1000, self.noise, torch.Generator().manual_seed(0)
        )  # the same at all sites

    def make_model(self):
        return nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 2)).to(self.device)

    def next_batch(self):
        points, labels = draw_points(self.batch_size, self.noise, self.generator)
        return points.to(self.device), labels.to(self.device)

    def forward(self, model, inputs, state):
        return model(inputs), None  # a model with a hidden state takes `state`, and returns the next one

    def loss(self, logits, targets):
        return F.cross_entropy(logits.float(), targets)

    @torch.no_grad()
    def evaluate(self, model):
        predictions = self.predict(model)
        classes = predictions.probabilities_NC.argmax(1)
        accuracy = (classes == predictions.labels_N).float().mean().item()
        loss = F.nll_loss(predictions.probabilities_NC.log(), predictions.labels_N).item()
        return Evaluation(loss, {"accuracy": accuracy})

    @torch.no_grad()
    def predict(self, model):
        points, labels = self.held_out
        return Predictions(model(points.to(self.device)).float().softmax(1).cpu(), labels)

    def state_dict(self):  # the position in the data, for restarts
        return {"generator": self.generator.get_state()}

    def load_state_dict(self, state):
        self.generator.set_state(state["generator"])
