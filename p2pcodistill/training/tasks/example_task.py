"""What the built-in tasks have in common that train on independent examples, in an `ExampleOrder`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, cast

import torch
from torch import Tensor, nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.training.data.examples import ExampleOrder
from p2pcodistill.training.data.kept_split import KeptSplit


class ExampleTask[Config](ABC):
    """The batches and the position of `tasks.base.Task`, for a model that takes a tuple of inputs. A subclass reads its
    data, and then calls `_train_on`."""

    def __init__(self, spec: GroupSpec, *, rank: int, num_ranks: int, device: torch.device) -> None:
        self._config, self._training = cast("Config", spec.task), spec.training
        self._rank, self._num_ranks, self._device = rank, num_ranks, device
        self._split = KeptSplit(spec.training_folder, is_private=spec.privacy is not None)

    def _train_on(self, num_examples: int, batch_size: int | None = None) -> None:
        """Begin the order, by default with the site's batch size. Raises DataError if they are too few for a batch."""
        training, batch_size = self._training, batch_size or self._training.batch_size
        self.num_examples = num_examples
        self._order = ExampleOrder(
            num_examples,
            batch_size=batch_size,
            seed=training.seed,
            rank=self._rank,
            num_ranks=self._num_ranks,
        )
        num_batches = training.num_steps * training.gradient_accumulation_steps * self._num_ranks
        self._num_passes = num_batches * batch_size / num_examples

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
