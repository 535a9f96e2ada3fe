"""A site whose workers are asynchronous, as one training loop: each gradient belongs to the weights of some steps before.

With n equally fast workers, a gradient is n - 1 updates old when it arrives. Codistillation does not mind how its groups
train (Anil et al. 2018, section 2). `simulation.arms.asynchronous` simulates the workers of a single model one by one.
"""

from __future__ import annotations

from collections import deque

from torch import Tensor

from p2pcodistill.simulation.arms.weights import gradients_of, set_gradients
from p2pcodistill.training.trainer.loop import Training


class StaleGradients:
    """Advances `training` with gradients that are applied `staleness_steps` steps late.

    The first ones all belong to the initial weights, as those of workers that start together.
    """

    def __init__(self, training: Training, staleness_steps: int) -> None:
        self._training, self._staleness_steps = training, staleness_steps
        self._on_their_way: deque[list[Tensor]] = deque()  # the oldest first

    def advance(self) -> None:
        """See `Training.advance`."""
        while len(self._on_their_way) <= self._staleness_steps:
            self._training.compute_gradient()
            self._on_their_way.append(gradients_of(self._training.model))
        set_gradients(self._on_their_way.popleft(), self._training.model)
        self._training.update()
        self._training.conclude_step()
