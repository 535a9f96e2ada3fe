"""The training script of `many_sites`: a network of 57,000 weights learns scikit-learn's digits.

    python many_sites_site.py STEPS [deterministic]

Each site has 60 training and 60 validation examples with skewed labels. Flower's clients import the same functions in an
environment without p2pcodistill. A deterministic job has sites of unequal sizes, and plain SGD on all of a site's examples.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

import numpy as np
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional

NUM_EXAMPLES = 60
_BATCH_SIZE = 32


class Site:
    """The data and the model of the site with this `number`."""

    def __init__(self, number: int, *, is_deterministic: bool = False) -> None:
        self._is_deterministic = is_deterministic
        self.num_examples = NUM_EXAMPLES // (1 + number % 3) if is_deterministic else NUM_EXAMPLES
        pixels, digits = load_digits(return_X_y=True)
        random = np.random.default_rng(number)
        weights = random.dirichlet(np.full(10, 0.5))[digits] + 1e-4
        own = random.permutation(
            random.choice(len(digits), 2 * NUM_EXAMPLES, replace=False, p=weights / weights.sum())
        )
        small = torch.tensor(pixels[own] / 16, dtype=torch.float32).view(-1, 1, 8, 8)
        self._images, self._validation_images = functional.interpolate(small, scale_factor=2).chunk(2)
        self._labels, self._validation_labels = torch.tensor(digits[own]).chunk(2)
        features = [nn.Conv2d(1, 16, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(16, 32, 3), nn.ReLU()]
        self.model = nn.Sequential(*features, nn.Flatten(), nn.Linear(800, 64), nn.ReLU(), nn.Linear(64, 10))
        # Flower's workers do not keep a site's optimizer state, since a site may be at another worker in each round.
        self.optimizer = torch.optim.SGD(
            self.model.parameters(), lr=0.05, momentum=0.5 * (not is_deterministic)
        )

    def step(self, distillation_loss: Callable[[Tensor, Tensor, Tensor], Tensor] | None = None) -> None:
        """One optimizer step on a batch with added noise, unless the job is deterministic."""
        if self._is_deterministic:
            images, labels = self._images[: self.num_examples], self._labels[: self.num_examples]
        else:
            batch = torch.randint(NUM_EXAMPLES, (_BATCH_SIZE,))
            images, labels = self._images[batch], self._labels[batch]
            images = images + 0.2 * torch.randn_like(images)
        loss = functional.cross_entropy(logits := self.model(images), labels)
        if distillation_loss is not None:
            loss = loss + distillation_loss(logits, images, labels)
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()

    def validate(self, model: nn.Module) -> Tensor:
        """The validation loss of `model`."""
        return functional.cross_entropy(model(self._validation_images), self._validation_labels)


def main(num_steps: int, *, is_deterministic: bool) -> None:
    """Train as one site of a simulation."""
    import p2pcodistill

    torch.manual_seed(p2pcodistill.site().seed)
    site = Site(p2pcodistill.site().number, is_deterministic=is_deterministic)
    codistiller = p2pcodistill.join(
        site.model, validate=site.validate, num_steps=num_steps, weight=site.num_examples
    )
    for _ in range(num_steps):
        site.step(codistiller.loss)
        codistiller.step()
    codistiller.finish()


if __name__ == "__main__":
    main(int(sys.argv[1]), is_deterministic="deterministic" in sys.argv)
