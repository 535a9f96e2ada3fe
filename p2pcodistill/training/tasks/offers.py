"""What a task may offer beyond the methods of `tasks.base.Task`."""

from __future__ import annotations

import numbers
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from p2pcodistill.core.models.part import Published
from p2pcodistill.core.strategies.shared_examples import Shared
from p2pcodistill.metrics.paired import RowLosses
from p2pcodistill.training.tasks.base import SaveFolder, Task


class IndexedTask(Task, Protocol):
    """A built-in task whose training examples can be read in any order, as private training needs."""

    num_examples: int
    groups: Sequence[Any]
    """The value of `group_column` for each example."""

    def read_batch(self, indices_B: Tensor) -> tuple[Any, Any]:
        """Like `next_batch`, for these examples."""


class ClassifyingTask(IndexedTask, Protocol):
    """One whose model can get its head from sums."""

    labels_N: Tensor
    """The class of each training example."""
    held_out_labels_N: Tensor

    def read_held_out(self, indices_B: Tensor) -> tuple[Any, Any]:
        """Like `read_batch`, for validation examples."""


@dataclass(frozen=True, slots=True)
class Offers:
    """A task offers each of these as an attribute of the same name. The default stands for a task that does not."""

    published: Published = "all"
    """Passed to `group.joining.join`, like the next three."""
    shared: Shared | None = None
    outputs: str | None = None
    class_axis: int = -1
    description_lines: Sequence[str] = ()
    """Facts about the data and the model that the site's user should see before training."""
    save_folder: SaveFolder | None = None
    """Writes a trained model into an empty folder. Without it, the model is saved as one file of weights."""
    load_folder: Callable[[nn.Module, Path], None] | None = None
    """Its inverse, which gives a new model those weights. A model around a network of transformers needs none."""
    num_held_out: int | None = None
    """The site's validation examples. Without them, its figures have no interval and stay off its card."""
    read_held_out: Callable[[Tensor], tuple[Any, Any]] | None = None
    """Like `next_batch`, for the validation examples with these indices. Distillation weights are fitted on them."""
    held_out_groups: Sequence[int] = ()
    """A key for each validation example, which is the same for those that are not independent, such as one patient's."""
    num_examples: float | None = None
    """The site's training examples, which are its weight in the global model."""
    count_passes: Callable[[], float | None] | None = None
    """How often these have been read so far. Without it, or if it returns None on all ranks, the fit of the teachers'
    weights looks for batches that recur."""
    class_counts: Sequence[float] | None = None
    """How many of these each class has."""
    lengths_N: Tensor | None = None
    """The length of each of these. Where the order is free, batches then have like lengths and need little padding."""
    origins: Sequence[int] | None = None
    """The row that each of these comes from, if the task cuts rows into several examples."""
    row_losses: Callable[[nn.Module], RowLosses] | None = None
    """The loss of a model in eval mode on each validation example, if that does not follow from `predict`."""
    doubt_convergence: Callable[[nn.Module], str | None] | None = None
    """A warning if the final model shows that training has not converged."""
    resume_from_ranks: Callable[[Sequence[dict[str, Any]]], None] | None = None
    """In place of `load_state_dict` if the number of ranks has changed: it gets the `state_dict` of each earlier rank, and
    goes on with data that none of them has read. Without it, the number of ranks cannot change."""

    @classmethod
    def of(cls, task: Task) -> Offers:
        """What `task` offers. An attribute of another type is disregarded: in a user's own task, it means something else."""

        def offered(name: str, kind: type) -> Any:
            value = getattr(task, name, None)
            return value if isinstance(value, kind) else None

        def function(name: str) -> Any:
            return value if callable(value := offered(name, object)) else None

        num_held_out = offered("num_held_out", numbers.Integral)
        num_examples = offered("num_examples", numbers.Real)
        return cls(
            published="trained" if offered("published", str) == "trained" else "all",
            shared=offered("shared", Shared),
            outputs=offered("outputs", str),
            class_axis=getattr(task, "class_axis", -1),
            description_lines=offered("description_lines", Sequence) or (),
            save_folder=function("save_folder"),
            load_folder=function("load_folder"),
            num_held_out=None if num_held_out is None else int(num_held_out),
            read_held_out=function("read_held_out"),
            held_out_groups=offered("held_out_groups", Sequence) or (),
            num_examples=None if num_examples is None else float(num_examples),
            count_passes=function("count_passes"),
            class_counts=getattr(task, "class_counts", None),
            lengths_N=offered("lengths_N", Tensor),
            origins=getattr(task, "origins", None),
            row_losses=function("row_losses"),
            doubt_convergence=function("doubt_convergence"),
            resume_from_ranks=function("resume_from_ranks"),
        )

    def by_length(self, num_examples: int) -> Tensor:
        """The indices of the training examples, the shortest first if they have lengths."""
        if self.lengths_N is None:
            return torch.arange(num_examples, device="cpu")
        return self.lengths_N.argsort(stable=True)

    def meaning(self, task: Task, *, is_custom: bool) -> dict[str, Any]:
        """The keywords of `join` that say what the outputs of `task` mean, and how the gate judges them."""
        if self.outputs is None:
            return {"outputs": None if is_custom else "classes", "criterion": task.loss}
        # The default criteria of labels and numbers do not depend on the unit of the targets.
        criterion = None if self.outputs in ("multi-label", "numbers") else task.loss
        return {"outputs": self.outputs, "class_axis": self.class_axis, "criterion": criterion}
