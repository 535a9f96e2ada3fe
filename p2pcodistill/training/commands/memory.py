"""How much host memory the reference loop needs for a task. docs/how-to/sizing.md has the measurements."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.checkpoint.fragments import is_always_fragmented
from p2pcodistill.core.group.host_memory import member_bytes, teacher_bytes

if TYPE_CHECKING:
    from torch import nn

_NUM_MOMENTS = {"adam": 2, "muon": 1, "adagrad": 1, "sgd": 0}


@dataclass(frozen=True, slots=True)
class ModelSize:
    """The number of trained parameters, and the bytes of these and of the frozen ones."""

    num_trained: int
    trained_bytes: int
    frozen_bytes: int

    @classmethod
    def of(cls, model: nn.Module) -> ModelSize:
        """The size of `model`."""
        trained = [each for each in model.parameters() if each.requires_grad]
        trained_bytes, all_bytes = (
            sum(each.nbytes for each in some) for some in (trained, model.parameters())
        )
        return cls(sum(each.numel() for each in trained), trained_bytes, all_bytes - trained_bytes)


def needed_bytes(config: NodeConfig, size: ModelSize, *, num_others: int, is_on_cpu: bool) -> float:
    """The least that a site's workers need, without activations and libraries.

    Args:
        config: The site's file.
        size: The size of its model.
        num_others: The other members of a global model, or else the teachers whose weights it holds.
        is_on_cpu: Whether the model, its gradients and its optimizer are in host memory, too.

    Returns:
        Bytes, of all ranks together.
    """
    num_ranks, training = config.group.num_ranks, config.training
    num_copies = 2 + _NUM_MOMENTS[training.optimizer] + bool(training.momentum)
    if not training.num_steps:  # the model comes from sums alone
        per_parameter, num_copies = 0.0, 1
    elif config.global_model is not None:
        per_parameter = member_bytes(
            num_others,
            has_momentum=config.global_model.has_outer_optimizer,
            is_sparse=config.global_model.density is not None,
        )
    else:
        per_parameter = teacher_bytes(
            num_others=num_others,
            num_ranks=num_ranks,
            encodes_on_host=is_on_cpu or config.frames.device != "model",
            is_cut=is_always_fragmented(size.num_trained),
        )
    of_rank = size.frozen_bytes + num_copies * size.trained_bytes if is_on_cpu else 0
    return per_parameter * size.num_trained + num_ranks * of_rank
