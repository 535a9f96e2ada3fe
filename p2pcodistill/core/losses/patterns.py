"""Small samples of logits, by which two forward passes are compared despite dropout, shifts and scales."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.losses.head_logits import graph_output

_MAX_COLUMNS = 4096


def some_rows(logits: Any) -> Tensor:
    """A matrix in float32 with some of the logits, always from the same places."""
    rows = to_local(graph_output(logits).detach()).squeeze().unsqueeze(-1)
    rows = rows[:_MAX_COLUMNS].unsqueeze(-1).flatten(1)
    return rows[:, :: 1 + rows.shape[1] // _MAX_COLUMNS].float()


def pattern_of(logits: Any) -> Tensor:
    """How some of the logits differ from row to row, with a norm of 1, or NaN if they do not. The sum of the product of two
    patterns is their correlation."""
    rows = some_rows(logits).nan_to_num(0, 0, 0)
    rows = rows - rows.mean(0)
    if rows.shape[1] > 1:
        rows = rows - rows.mean(1, keepdim=True)
    pattern: Tensor = rows / torch.linalg.vector_norm(rows)
    return pattern
