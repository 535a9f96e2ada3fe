"""Detects whether training has diverged, so that the weights are unusable."""

from __future__ import annotations

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from p2pcodistill.core.checkpoint.stacks import stack, stackable_groups
from p2pcodistill.core.distributed.full_tensors import is_finite
from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.sharding import reshard
from p2pcodistill.core.strategies.base import Context


def norm_statistics(model: nn.Module) -> list[Tensor]:
    """Return the running means and variances of the model's batch norm and instance norm layers."""
    buffers = (each for part in model.modules() if isinstance(part, _NormBase) for each in part.buffers())
    return [each for each in buffers if each.is_floating_point() and not nn.parameter.is_lazy(each)]


def has_diverged(context: Context) -> bool:
    """Whether a trainable parameter or a running statistic is not finite on any rank. Other tensors, such as masks, may
    be infinite by design. All ranks have to call this."""
    model = context.model
    reshard(model)
    tensors = [*(weight for weight in model.parameters() if weight.requires_grad), *norm_statistics(model)]
    own = dict(enumerate(to_local(tensor.detach()) for tensor in tensors))
    is_sound = all(
        is_finite(stack(own, group) if len(group) > 1 else own[group[0]]) for group in stackable_groups(own)
    )
    return not context.ranks.min_max(int(is_sound))[0]


def may_checkpoint(context: Context) -> bool:
    """Whether a trainer may save a training checkpoint. After divergence, this warns and returns False, since the new
    checkpoint could replace the last usable one. All ranks have to call this."""
    if is_broken := has_diverged(context):
        context.warn(
            "the last weights are not finite, so no checkpoint is added for them: go on from an earlier one"
        )
    return not is_broken
