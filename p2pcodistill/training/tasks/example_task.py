"""What the built-in tasks have in common that train on independent examples, in an `ExampleOrder`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

from torch import Tensor, nn

from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.training.data.examples import ExampleOrder


class ExampleTask(ABC):
    """The batches and the position of `tasks.base.Task`, for a model that takes a tuple of inputs.

    Raises DataError if `num_examples` are too few for a batch.
    """

    def __init__(self, num_examples: int, training: TrainingConfig, *, rank: int, num_ranks: int) -> None:
        self.num_examples = num_examples
        self._order = ExampleOrder(
            num_examples, batch_size=training.batch_size, seed=training.seed, rank=rank, num_ranks=num_ranks
        )
        self._num_passes = training.num_steps * training.step_batch_size * num_ranks / num_examples

    @abstractmethod
    def read_batch(self, indices_B: Tensor) -> tuple[Any, Tensor]:
        """The inputs and targets of these training examples, on the task's device."""

    def next_batch(self) -> tuple[Any, Tensor]:
        """The same for this rank's next batch."""
        return self.read_batch(self._order.next_indices())

    def forward(self, model: nn.Module, inputs: Any, state: Any) -> tuple[Tensor, Any]:
        """Return (logits, the unchanged state) of `model`; a `models.forward.Forward`."""
        return model(*inputs), state

    def state_dict(self) -> dict[str, Any]:
        """This rank's position in its data."""
        return self._order.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a position that `state_dict` returned."""
        self._order.load_state_dict(state)

    def resume_from_ranks(self, states: Sequence[dict[str, Any]]) -> None:
        """See `tasks.offers.Offers`."""
        self._order.resume_from_ranks(states)
