"""How much host memory a site's workers need, and how much there is. docs/how-to/sizing.md has the measurements."""

from __future__ import annotations

import contextlib
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from p2pcodistill.config.site import NodeConfig
from p2pcodistill.errors import ConfigError

if TYPE_CHECKING:
    from torch import nn

_CGROUPS, _OWN_CGROUPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")
_CGROUP_LINE = re.compile(r"^\d+:([^:\n]*):(.*)$", re.MULTILINE)
_NUM_MOMENTS = {"adam": 2, "muon": 1, "adagrad": 1, "sgd": 0}
# For each trained parameter.
_GLOBAL_MODEL_BYTES, _MEMBER_BYTES = 15, 3
_PUBLISHING_BYTES, _REFERENCE_BYTES = 6, 2


@dataclass(frozen=True, slots=True)
class ModelSize:
    """The number of trained parameters, and the bytes of these and of the frozen ones."""

    num_trained: int
    trained_bytes: int
    frozen_bytes: int

    @classmethod
    def of(cls, model: nn.Module) -> ModelSize:
        """That of `model`."""
        trained = [each for each in model.parameters() if each.requires_grad]
        trained_bytes, all_bytes = (
            sum(each.nbytes for each in some) for some in (trained, model.parameters())
        )
        return cls(sum(each.numel() for each in trained), trained_bytes, all_bytes - trained_bytes)


def needed_bytes(config: NodeConfig, size: ModelSize, *, num_others: int, is_on_cpu: bool) -> int:
    """The least that a site's workers need, without activations and libraries.

    Args:
        config: The site's file.
        size: That of its model.
        num_others: The other members of a global model, or else the teachers whose weights it holds.
        is_on_cpu: Whether the model, its gradients and its optimizer are in host memory, too.

    Returns:
        Bytes, of all ranks together.
    """
    num_ranks, training = config.group.num_ranks, config.training
    num_copies = 2 + _NUM_MOMENTS[training.optimizer] + bool(training.momentum)
    if not training.num_steps:  # the model comes from sums alone
        per_parameter, num_copies = 0, 1
    else:
        per_parameter = exchange_bytes(
            num_others=num_others,
            num_ranks=num_ranks,
            is_global=config.global_model is not None,
            encodes_on_host=is_on_cpu or config.frames.device != "model",
        )
    of_rank = size.frozen_bytes + num_copies * size.trained_bytes if is_on_cpu else 0
    return per_parameter * size.num_trained + num_ranks * of_rank


def exchange_bytes(
    *, num_others: int, num_ranks: int, is_global: bool, encodes_on_host: bool, has_lead: bool = True
) -> int:
    """What the exchange takes for each trained parameter, on a machine with `num_ranks`; with `has_lead`, rank 0 is one."""
    if is_global:
        return _GLOBAL_MODEL_BYTES + _MEMBER_BYTES * num_others if has_lead else 0
    publishes = has_lead and encodes_on_host and num_others > 0
    return (_PUBLISHING_BYTES if publishes else 0) + _REFERENCE_BYTES * num_others * num_ranks


def require_memory(num_bytes: int, num_parameters: int) -> None:
    """Refuse a run that cannot fit, even if nothing else runs here.

    Args:
        num_bytes: What it needs.
        num_parameters: How many it trains.

    Raises:
        ConfigError: This machine, or the container or job in which this runs, has less.
    """
    if num_bytes > (limit := min([psutil.virtual_memory().total, *_cgroup_limits()])):
        raise ConfigError(
            f"training {num_parameters:,} parameters needs at least {num_bytes / 1e9:.3g} GB of host memory, and there are "
            f"{limit / 1e9:.3g} GB here: give the site more (with Slurm, --mem), or train adapters (task.adapter_rank) or a "
            "smaller model"
        )


def _cgroup_limits() -> list[int]:
    """Those of this process's control group and of all above it, in both versions of Linux's interface."""
    limits = []
    with contextlib.suppress(OSError):
        for controllers, path in _CGROUP_LINE.findall(os.fsdecode(_OWN_CGROUPS.read_bytes())):
            if controllers and "memory" not in controllers.split(","):
                continue
            root, name = ("memory", "memory.limit_in_bytes") if controllers else ("", "memory.max")
            group = Path(path.lstrip("/"))
            for folder in (group, *group.parents):
                with contextlib.suppress(OSError, ValueError):  # "max" is no limit
                    limits.append(int((_CGROUPS / root / folder / name).read_text()))
    return [limit for limit in limits if limit > 0]  # -1 is no limit either
