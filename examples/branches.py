"""Two variants of codistillation, each compared with its baselines: `python examples/branches.py`.

1. Branches of different depth and width take the place of one wide layer, and learn to agree at the layer that gathers
   them. Is the smallest branch then a better small model than one that is simply trained?
2. Two sites with different models also match their activations, through a small projection. Is that better than predictions
   alone?

On scikit-learn's digits, with 200 labelled ones (100 at each site), and the mean ± standard deviation of six seeds:

                                       weights      accuracy         log loss
    one wide layer                       37610    92.7 ± 0.7    0.274 ± 0.045
    three branches                       30970    91.7 ± 0.9    0.346 ± 0.059
    three branches that agree            30970    92.7 ± 0.4    0.276 ± 0.040
    their smallest alone                  1914    89.0 ± 1.1    0.380 ± 0.054
    that small model, simply trained      1914    90.9 ± 1.2    0.329 ± 0.051
    two sites alone                      37610    85.4 ± 1.3    0.751 ± 0.123
    with predictions                     37610    85.9 ± 3.1    0.469 ± 0.104
    with predictions and activations     37610    86.8 ± 1.3    0.451 ± 0.078

Neither helps. Agreement only brings the branches back to where one wide layer is, and as compression it loses to training
the small model. Activations add nothing to predictions beyond the spread. All arms have the same settings, none of them
tuned. The run takes a minute.
"""

import copy
import statistics

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn

NUM_STEPS, NUM_SEEDS, GATHERED = 600, 6, 32
BURN_IN_STEPS, EXCHANGE_INTERVAL_STEPS = NUM_STEPS // 6, 50
WIDE, BRANCHES = [[384]], [[16], [64, 64], [192]]

digits = load_digits()
IMAGES, LABELS = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)


class Network(nn.Module):
    """Branches with these hidden sizes, whose mean goes through one last layer."""

    def __init__(self, branches):
        super().__init__()
        self.branches, self.head = nn.ModuleList(), nn.Linear(GATHERED, 10)
        for sizes in branches:
            layers = []
            for before, after in zip([64, *sizes], [*sizes, GATHERED], strict=True):
                layers += [nn.Linear(before, after), nn.ReLU()]
            self.branches.append(nn.Sequential(*layers[:-1]))

    def forward(self, images):
        """The logits, and the activations of each branch."""
        activations = torch.stack([branch(images) for branch in self.branches])
        return self.head(activations.mean(0).relu()), activations


def optimizer_of(*modules):
    return torch.optim.AdamW(nn.ModuleList(modules).parameters(), lr=3e-3, foreach=True)


def update(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def train(branches, rows, agreement=0.0):
    model = Network(branches)
    optimizer = optimizer_of(model)
    for _ in range(NUM_STEPS):
        batch = rows[torch.randint(len(rows), (32,))]
        logits, activations = model(IMAGES[batch])
        disagreement = (activations - activations.mean(0).detach()).square().mean()
        update(optimizer, F.cross_entropy(logits, LABELS[batch]) + agreement * disagreement)
    return model


def train_pair(rows, predictions=0.0, activations=0.0):
    """Two sites, with half of `rows` each, and stale copies of each other as teachers."""
    models = [Network(WIDE), Network([[64, 64]])]
    projections = [nn.Linear(GATHERED, GATHERED) for _ in models]
    optimizers = [optimizer_of(*parts) for parts in zip(models, projections, strict=True)]
    for step in range(NUM_STEPS):
        if step % EXCHANGE_INTERVAL_STEPS == 0:
            teachers = [copy.deepcopy(model).requires_grad_(False) for model in reversed(models)]
        for site, own_rows in enumerate(rows.chunk(2)):
            batch = own_rows[torch.randint(len(own_rows), (32,))]
            logits, own = models[site](IMAGES[batch])
            loss = F.cross_entropy(logits, LABELS[batch])
            if predictions and step >= BURN_IN_STEPS:
                taught, theirs = teachers[site](IMAGES[batch])
                loss = loss + predictions * F.cross_entropy(logits, taught.softmax(1))
                loss = loss + activations * F.mse_loss(projections[site](own), theirs)
            update(optimizers[site], loss)
    return models


def smallest_branch(model):
    small = copy.deepcopy(model)
    del small.branches[1:]
    return small


def models_of(rows):
    """The models to compare, by name; of a pair, both."""
    agreeing = train(BRANCHES, rows, agreement=0.1)
    return {
        "one wide layer": [train(WIDE, rows)],
        "three branches": [train(BRANCHES, rows)],
        "three branches that agree": [agreeing],
        "their smallest alone": [smallest_branch(agreeing)],
        "that small model, simply trained": [train(BRANCHES[:1], rows)],
        "two sites alone": train_pair(rows),
        "with predictions": train_pair(rows, predictions=1.0),
        "with predictions and activations": train_pair(rows, predictions=1.0, activations=0.1),
    }


def main():
    torch.set_num_threads(1)
    results = {}
    for seed in range(NUM_SEEDS):
        torch.manual_seed(seed)
        rows, held_out = torch.randperm(len(IMAGES)).tensor_split([200])
        for name, models in models_of(rows).items():
            with torch.no_grad():
                logits = torch.cat([model(IMAGES[held_out])[0] for model in models])
            labels = LABELS[held_out].repeat(len(models))
            size = sum(parameter.numel() for parameter in models[0].parameters())
            accuracy = 100 * (logits.argmax(1) == labels).float().mean().item()
            results.setdefault((name, size), []).append((accuracy, F.cross_entropy(logits, labels).item()))
    print(f"{'':34}{'weights':>8}{'accuracy':>14}{'log loss':>17}")
    for (name, size), runs in results.items():
        accuracy, loss = (
            (statistics.mean(values), statistics.stdev(values)) for values in zip(*runs, strict=True)
        )
        print(f"{name:34}{size:8}{accuracy[0]:8.1f} ± {accuracy[1]:.1f}{loss[0]:9.3f} ± {loss[1]:.3f}")


if __name__ == "__main__":
    main()
