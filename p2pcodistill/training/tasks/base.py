"""What the reference loop needs from a task.

The group's specification names a task, whose folder is found by that name; see `tasks/folder.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, TypeAlias

import torch
from torch import Tensor, nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.core.models.forward import State
from p2pcodistill.training.config.common_keys import TakesPretrained
from p2pcodistill.training.tasks.fine_tuning.hub import kept_commit
from p2pcodistill.training.tasks.folder import task_module

MAX_PREDICTIONS = 4096
"""The largest number of held-out examples for which a task returns predictions, to compare models."""
SaveFolder: TypeAlias = Callable[[nn.Module, Path], None]


@dataclass(frozen=True, slots=True)
class Evaluation:
    """How good a model is on held-out data."""

    loss: float
    """In the unit of the training loss."""
    metrics: dict[str, float] = field(default_factory=dict)
    """Other figures by name, such as `accuracy`."""


@dataclass(frozen=True, slots=True)
class Predictions:
    """A model's predictions on held-out examples, which are always the same ones."""

    probabilities_NC: Tensor
    """The probability of each class for each example, as float32 on the CPU."""
    labels_N: Tensor
    """The true classes, as int64 on the CPU."""
    inputs_digest: str = ""
    """Tells held-out examples with equal labels apart: `FORMAT:DIGEST`, compared between runs with inputs of the same
    format. Where labels do that themselves, as in text, it can be left out."""

    def distance_to(self, other: Predictions) -> float:
        """How far apart two models' predictions are: the report's `churn` and `diversity` (Anil et al. 2018, section 4).

        Args:
            other: Those of the other model, on the same examples.

        Returns:
            Half the L1 distance, averaged over the examples, which is from 0 to 1.
        """
        return float((self.probabilities_NC - other.probabilities_NC).abs().sum(dim=1).mean() / 2)


class Task(Protocol):
    """One rank's data, and what to do with it.

    `tasks.offers.Offers` lists the attributes that it may have besides.
    """

    def make_model(self) -> nn.Module:
        """Create a model on the task's device, initialised from torch's random state.

        Modules in eval mode stay in it (such as a frozen batch norm), unless all are, as in a pretrained model: if you add
        layers to one, put the parts that should train into training mode.

        The built-in tasks also take the configuration of a teacher's task, whose model may be another one.

        Returns:
            The new model.
        """

    def next_batch(self) -> tuple[Any, Any]:
        """Take this rank's next batch. The batches never end.

        Returns:
            Its inputs and targets, on the task's device.
        """

    def forward(self, model: nn.Module, inputs: Any, state: State) -> tuple[Tensor, State]:
        """Run a student or teacher; a `models.forward.Forward`.

        This runs under autocast. On GPUs, that computes recurrent layers in float16, where small gradients vanish: run them
        under `torch.autocast("cuda", enabled=False)`.

        Args:
            model: The student, or a teacher.
            inputs: Those of `next_batch`.
            state: What this method has returned for the same model and the batch before, or None.

        Returns:
            The logits, and the next state, which is None unless the model is recurrent.
        """

    def loss(self, logits: Tensor, targets: Any) -> Tensor:
        """The loss on labels.

        Args:
            logits: Those of `forward`.
            targets: Those of `next_batch`.

        Returns:
            A float32 scalar.
        """

    def evaluate(self, model: nn.Module) -> Evaluation:
        """Evaluate a model on all held-out data.

        Args:
            model: It is in eval mode.

        Returns:
            Its loss, in the unit of the training loss, and any other metrics.
        """

    def predict(self, model: nn.Module) -> Predictions:
        """Predict at most `MAX_PREDICTIONS` held-out examples, which are always the same ones.

        Args:
            model: It is in eval mode.

        Returns:
            Its probabilities, and the true classes.
        """

    def state_dict(self) -> dict[str, Any]:
        """The position in the data, for restarts.

        Returns:
            Plain data and tensors.
        """

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Go on from an earlier position in the data.

        Args:
            state_dict: What the method `state_dict` has returned there.
        """


def pinned(spec: GroupSpec, *, may_write: bool = False) -> GroupSpec:
    """`spec` with its pretrained model, if it has one, at the commit of the run's first start."""
    if not isinstance(spec.task, TakesPretrained) or spec.task.pretrained is None:
        return spec
    pretrained, revision = spec.task.pretrained, spec.task.revision
    commit = kept_commit(pretrained, revision, spec.training_folder, may_write=may_write)
    return spec.model_copy(update={"task": spec.task.model_copy(update={"revision": commit or revision})})


def load_task(spec: GroupSpec, *, rank: int, num_ranks: int, device: torch.device) -> Task:
    """Create the task that `spec` names, for one rank. A pretrained model stays at the commit of the run's first start.

    Raises DataError if its data is missing or too small, and ConfigError if a user's own task is not valid.
    """
    spec = pinned(spec, may_write=rank == 0)
    return task_module(spec.task.name).make_task(spec, rank=rank, num_ranks=num_ranks, device=device)


def make_model(config: TaskConfig) -> nn.Module | None:
    """The model of a task, made without reading any data: to see whether it can be made, and how large it is. None if the
    task cannot tell. Raises ConfigError if the model cannot be made."""
    make = task_module(config.name).make_model
    return None if make is None else make(config)
