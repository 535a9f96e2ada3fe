"""The training script of a site in a job of `random_draw.py`, and its networks."""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.learning.random_draw import DATA_SETS, SCHEDULES, Hand, Job
from benchmarks.work import Work

_WIDTH, _NUM_PATCHES = 32, 8


class _OverTime(nn.Module):
    """A GRU or a transformer layer on patches of a sequence."""

    def __init__(self, architecture: str, shape: Sequence[int]) -> None:
        super().__init__()
        size = shape[1] // _NUM_PATCHES
        self.patches = nn.Linear(shape[0] * size, _WIDTH)
        self.positions = nn.Parameter(torch.randn(_NUM_PATCHES, _WIDTH) / 10)
        self.layer = (
            nn.GRU(_WIDTH, _WIDTH, batch_first=True)
            if architecture == "gru"
            else nn.TransformerEncoderLayer(_WIDTH, 2, 2 * _WIDTH, 0.0, batch_first=True, norm_first=True)
        )

    def forward(self, inputs: Tensor) -> Any:
        states = self.layer(self.patches(inputs.mT.reshape(len(inputs), _NUM_PATCHES, -1)) + self.positions)
        return (states[0] if isinstance(states, tuple) else states).mean(1)


def network(job: Job, architecture: str, shape: Sequence[int]) -> nn.Module:
    """For inputs of this shape, whose first axis has the channels."""
    is_2d = architecture == "cnn" and len(shape) == 3

    def normed(layer: nn.Module, width: int = _WIDTH) -> list[nn.Module]:
        norms = {
            "batch": (nn.BatchNorm2d if is_2d else nn.BatchNorm1d)(width),
            "layer": nn.GroupNorm(1, width),
        }
        return [layer, norms.get(job.norm, nn.Identity()), nn.ReLU()]

    width = _WIDTH
    if architecture == "cnn":
        convolution = nn.Conv2d if is_2d else nn.Conv1d
        layers = normed(convolution(shape[0], 16, 3, 2, 1), 16) + normed(convolution(16, _WIDTH, 3, 2, 1))
        width *= math.prod(size // 4 for size in shape[1:])
    elif architecture == "mlp":
        layers = [
            nn.Flatten(),
            *normed(nn.Linear(math.prod(shape), _WIDTH)),
            *normed(nn.Linear(_WIDTH, _WIDTH)),
        ]
    else:
        layers = normed(_OverTime(architecture, shape))
    head = nn.Linear(width, DATA_SETS[job.data].num_outputs)
    return nn.Sequential(*layers, nn.Flatten(), nn.Dropout(job.dropout), head)


class Site:
    """The site with this `index`. Without `join`, it calls nothing of the library."""

    def __init__(self, job: Job, hand: Hand, seed: int, index: int, join: Any = None) -> None:
        self.job, self.hand, self.index, self.work = job, hand, index, Work()
        self._classifies = not hand.train.targets.is_floating_point()
        self._criterion: Any = functional.cross_entropy if self._classifies else functional.mse_loss
        self._clips = not self._classifies
        torch.manual_seed(100 * seed + index * job.has_own_seeds)
        self.model = self._build(hand.train.inputs.shape[1:])
        self._optimizer = (
            torch.optim.SGD(self.model.parameters(), momentum=0.9, weight_decay=5e-4, fused=True)
            if job.optimizer == "sgd"
            else torch.optim.Adam(self.model.parameters(), fused=True)
        )
        num_rows, generator = job.num_rows[index], torch.Generator().manual_seed(100 * seed + index)
        self._batches = itertools.chain.from_iterable(
            torch.randperm(num_rows, generator=generator).tensor_split(math.ceil(num_rows / job.batch_size))
            for _ in itertools.count()
        )
        self._best_loss, self._num_stale_epochs = math.inf, 0
        self._best_state: dict[str, Any] | None = None
        self._codistiller = join and join(self.model, **self._options())
        self._updates = self._train()

    def _build(self, shape: Sequence[int]) -> nn.Module:
        return self.work.watch(network(self.job, self.job.architecture, shape))

    def _options(self) -> dict[str, Any]:
        return {
            "outputs": "classes" if self._classifies else "numbers",
            "validate": self._validate if self.job.max_held_out else None,
            "num_steps": self.job.num_epochs * self.job.num_batches(self.index),
        }

    def _predict(self, model: Any, inputs: Tensor) -> Any:
        return model(inputs)

    def _validate(self, model: nn.Module) -> Any:
        return self._criterion(self._predict(model, self.hand.held_out.inputs), self.hand.held_out.targets)

    def _loss(self, inputs: Tensor, targets: Tensor) -> Any:
        loss = self._criterion(outputs := self.model(inputs), targets)
        return loss + self._codistiller.loss(outputs, inputs, targets) if self._codistiller else loss

    def epoch(self, factor: float) -> Iterator[bool]:
        """Train with this factor for the learning rate, and yield after each step."""
        self._optimizer.param_groups[0]["lr"] = factor * self.job.rate
        self.model.train()
        for batch in itertools.islice(self._batches, self.job.num_batches(self.index)):
            self._optimizer.zero_grad()
            self._loss(*self.hand.train.take(batch)).backward()
            if self._clips:
                nn.utils.clip_grad_norm_(self.model.parameters(), 1.0, foreach=True)
            self._optimizer.step()
            if self._codistiller:
                self._codistiller.step()
            yield True

    def note_epoch(self) -> None:
        """Remember the weights if they are the best so far, unless the job keeps the last ones."""
        if self.job.keeps != "last":
            self._num_stale_epochs += 1
            if (loss := self.held_out_loss()) < self._best_loss:
                self._best_loss, self._num_stale_epochs = loss, 0
                self._best_state = copy.deepcopy(self.model.state_dict())

    @property
    def stops(self) -> bool:
        """Whether the script's rule for early stopping holds."""
        return self.job.keeps == "stops" and self._num_stale_epochs >= max(5, self.job.num_epochs // 8)

    def restore_best(self) -> None:
        """Go back to the weights that `note_epoch` has remembered, if any."""
        self._num_stale_epochs = 0
        if self._best_state is not None:
            self.model.load_state_dict(self._best_state)

    def _train(self) -> Iterator[bool]:
        job = self.job
        for epoch in range(job.num_epochs):
            yield from self.epoch(SCHEDULES[job.schedule](epoch / job.num_epochs))
            self.note_epoch()
            if self.stops:
                break
        self.restore_best()
        if self._codistiller:
            self._codistiller.publish(has_changed=self._best_state is not None)
            self._codistiller.finish()

    def update(self) -> bool:
        """Make one update. Returns False once the script has ended."""
        return next(self._updates, False)

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """It is 0 for every model if the job has no validation."""
        return float(self._validate(self.model.eval())) if self.job.max_held_out else 0.0

    @torch.no_grad()
    def errors(self) -> list[float]:
        """For each test row: 1 for a wrong class, or the squared error of a number."""
        outputs, targets = self._predict(self.model.eval(), self.hand.test.inputs), self.hand.test.targets
        errors = outputs.argmax(1) != targets if self._classifies else (outputs - targets) ** 2
        return [*errors.float().flatten().tolist()]


def train_alone(site: Site) -> Site:
    """Run the script of a site that has not joined."""
    while site.update():
        pass
    return site
