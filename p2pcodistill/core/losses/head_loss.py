"""The distillation loss of `HeadLogits`, chunk by chunk, as the fused losses of Liger and TRL compute theirs.

Each chunk's gradient is backpropagated through the last layer immediately. Only the gradients of the hidden states and of
that layer are kept. They are summed in the layer's own precision. In bf16, 48 chunks leave a rounding error of about 1 %;
summing in float32 would take three times the memory, which is what the chunks are there to save.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.core.losses.distillation import require_shape
from p2pcodistill.core.losses.head_logits import HeadLogits, chunks_of, materialize

_NUM_SCALED_PARTS = 32
"""A CPU multiplies by way of two copies in float32."""

ChunkLoss = Callable[[Tensor, Sequence[Tensor], Tensor | None], Tensor]
"""(the student's logits, its teachers', the mask) -> the mean loss at the positions that count."""


def chunked_loss(
    student_C: HeadLogits, teachers_NC: Sequence[Tensor | HeadLogits], mask: Tensor | None, loss_of: ChunkLoss
) -> Tensor:
    """What `loss_of` would return for all logits, with the same gradient. Raises ValueError if their shapes differ."""
    require_shape(teachers_NC, tuple(student_C.shape))
    student_PC = student_C.flatten(0, -2)
    teachers_NPC = [teacher_C.flatten(0, -2) for teacher_C in teachers_NC]
    mask_P = None if mask is None else mask.bool().flatten()
    psi: Tensor = _ChunkedLoss.apply(
        student_PC.hidden, student_PC.weight, student_PC.bias, student_PC, teachers_NPC, mask_P, loss_of
    )
    return psi


class _ChunkedLoss(torch.autograd.Function):
    """Gradients are those of the sum over the positions until the backward pass: those of the mean would vanish in fp16."""

    @staticmethod
    def forward(
        ctx: Any,
        hidden_PH: Tensor,
        weight_CH: Tensor,
        bias_C: Tensor | None,
        student_PC: HeadLogits,
        teachers_NPC: Sequence[Tensor | HeadLogits],
        mask_P: Tensor | None,
        loss_of: ChunkLoss,
    ) -> Tensor:
        of_hidden_PH, of_weight_CH, of_bias_C = (
            torch.zeros_like(tensor) if tensor is not None and is_needed else None
            for tensor, is_needed in zip((hidden_PH, weight_CH, bias_C), ctx.needs_input_grad, strict=False)
        )
        total = hidden_PH.new_zeros((), dtype=torch.float32)
        for chunk in chunks_of(student_PC, 1 + len(teachers_NPC)):
            projected_PC = student_PC[chunk].project().requires_grad_()
            theirs_NPC = [materialize(teacher_PC[chunk]) for teacher_PC in teachers_NPC]
            counts_P = None if mask_P is None else mask_P[chunk]
            with torch.enable_grad():
                mean = loss_of(student_PC.transformed(projected_PC), theirs_NPC, counts_P)
                summed = mean * (len(projected_PC) if counts_P is None else counts_P.sum())
            del theirs_NPC
            (gradient_PC,) = torch.autograd.grad(summed, projected_PC)
            total += summed
            if of_hidden_PH is not None:
                of_hidden_PH[chunk] = gradient_PC @ weight_CH
            if of_weight_CH is not None:
                of_weight_CH.addmm_(gradient_PC.T, hidden_PH[chunk])
            if of_bias_C is not None:
                of_bias_C += gradient_PC.sum(0)
            del projected_PC, gradient_PC, mean, summed
        # Not with `save_for_backward`: the backward pass scales them in place and gives them away, as one is a whole head.
        ctx.sums = of_hidden_PH, of_weight_CH, of_bias_C
        ctx.num_positions = max(1, len(hidden_PH)) if mask_P is None else mask_P.sum().clamp_min(1)
        psi: Tensor = total / ctx.num_positions
        return psi

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, of_psi: Tensor) -> tuple[Tensor | None, ...]:
        sums, ctx.sums = ctx.sums, None
        if sums is None:
            raise RuntimeError(
                "the distillation loss of HeadLogits only allows one backward pass: add it to the other losses first"
            )
        factor = (of_psi / ctx.num_positions).view(1)  # a scalar would be rounded to the gradients' precision
        for summed in sums:
            for part in () if summed is None else summed.chunk(_NUM_SCALED_PARTS):
                part.mul_(factor)
        return *sums, None, None, None, None
