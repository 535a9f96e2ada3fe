"""The part of a batch on which teachers run: all examples, or the first `codistillation.teacher_batch_share` of them."""

from __future__ import annotations

from typing import Any, NamedTuple

from torch import Tensor

from p2pcodistill.core.losses.masks import zero_outside
from p2pcodistill.core.models.batch import Batch
from p2pcodistill.core.models.forward import map_tensors
from p2pcodistill.core.strategies.model_protocols import is_sliceable
from p2pcodistill.core.teachers.logit_postprocessing import BatchPostprocessing
from p2pcodistill.errors import ConfigError

BATCH_NOT_FIRST = "codistillation.teacher_batch_share needs the batch on the first axis: remove the key"


class TeacherBatch(NamedTuple):
    """The examples on which teachers run. The `mask` has the axes of the logits, and masked-out logits are set to 0."""

    logits: Tensor
    inputs: Any
    targets: Any
    mask: Tensor | None = None
    uncut: Tensor | None = None
    """The logits of the whole batch, if `logits` are just a slice of them."""
    postprocessing: BatchPostprocessing = BatchPostprocessing()
    """The post-processing by which the training loop has computed the logits from the model's outputs."""
    traced: Batch | None = None
    """The whole batch, if its autograd graph may show that the loop has rearranged the outputs."""

    @classmethod
    def of(cls, batch: Batch, share: float = 1.0) -> TeacherBatch:
        """Take the first `share` of a batch's examples. Batches of equal size always give the same number of examples,
        since teachers may carry a recurrent state for each."""
        (logits, inputs, targets, mask), uncut = batch, None
        if share < 1:
            num_rows = len(logits)
            if is_sliceable(inputs):
                inputs, num_taken = inputs.take_share(share)
            else:
                num_taken = max(1, round(num_rows * share))
                inputs = first_rows(inputs, num_taken, of=num_rows)
            targets = map_tensors(
                lambda tensor: tensor[:num_taken] if _has_rows(tensor, num_rows) else tensor, targets
            )
            uncut, logits, mask = logits, logits[:num_taken], None if mask is None else mask[:num_taken]
        return cls(zero_outside(mask, logits), inputs, targets, mask, uncut if mask is None else None)


def first_rows(inputs: Any, num_taken: int, *, of: int) -> Any:
    """`inputs`, with every tensor whose batch size is `of` cut to its first `num_taken` examples. Raises ConfigError if
    no tensor has that batch size."""
    num_cut = 0

    def take(tensor: Tensor) -> Tensor:
        nonlocal num_cut
        num_cut += _has_rows(tensor, of)
        return tensor[:num_taken] if _has_rows(tensor, of) else tensor

    taken = map_tensors(take, inputs)
    if not num_cut:
        raise ConfigError(
            f"codistillation.teacher_batch_share needs inputs with a row for each of the {of} rows of logits: pass both "
            "with the batch on the first axis, or remove the key"
        )
    return taken


def _has_rows(tensor: Tensor, num_rows: int) -> bool:
    return tensor.ndim > 0 and tensor.shape[0] == num_rows
