"""Estimates the host memory that exchanging checkpoints needs, and reads how much is available. docs/how-to/sizing.md has
the measurements."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

import psutil

from p2pcodistill.errors import ConfigError

_CGROUPS, _OWN_CGROUPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")
_CGROUP_LINE = re.compile(r"^\d+:([^:\n]*):(.*)$", re.MULTILINE)
_HELD_LINE = re.compile(r"^(?:anon|shmem|total_rss|total_shmem) (\d+)$", re.MULTILINE)
# For each trained parameter.
_SHARED_MODEL_BYTES, _MEMBER_BYTES, _MOMENTUM_BYTES = 15, 4, 4
_SPARSE_BYTES = 15
_REFERENCE_BYTES = 2


def member_bytes(num_others: int, *, has_momentum: bool, is_sparse: bool = False) -> float:
    """What a member of a shared model takes for each parameter that its ranks on a machine own."""
    if is_sparse:
        return _SPARSE_BYTES
    return _SHARED_MODEL_BYTES + _MEMBER_BYTES * num_others + (_MOMENTUM_BYTES if has_momentum else 0)


def teacher_bytes(
    *,
    num_others: int,
    num_ranks: int,
    encodes_on_host: bool,
    has_rank_zero: bool = True,
    shard_share: float = 1.0,
    is_cut: bool = False,
    itemsize: float = 4,
) -> float:
    """What teachers take for each trained parameter, on a machine with `num_ranks`, which may include rank 0. Of a model
    that `is_cut` into fragments, only the parameters count that these ranks own. Otherwise, a rank holds its `shard_share`,
    and rank 0 everything."""
    if is_cut:
        has_rank_zero, num_ranks = True, 1
    publishes = has_rank_zero and encodes_on_host and num_others > 0
    num_copies = 1 + shard_share * (num_ranks - 1) if has_rank_zero else shard_share * num_ranks
    return (itemsize + _REFERENCE_BYTES if publishes else 0) + _REFERENCE_BYTES * num_others * num_copies


def require_memory(num_bytes: float, num_parameters: int) -> None:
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


def why_memory_may_run_out(num_bytes: float) -> str:
    """The warning for a site that expects to take this much more; empty if so much is spare."""
    if num_bytes <= (spare := spare_bytes()):
        return ""
    return (
        f"the site will take about {num_bytes / 1e9:.3g} GB more host memory, and {max(0, spare) / 1e9:.3g} GB are free "
        "here, so it may be killed: give it more (with Slurm, --mem), or train adapters or a smaller model"
    )


def spare_bytes() -> int:
    """How much more memory this process could take now. Cached files count as spare."""
    spare = [psutil.virtual_memory().available]
    for folder, limit in _limited_cgroups().items():
        held_bytes = psutil.virtual_memory().used
        with contextlib.suppress(OSError):
            held_bytes = sum(map(int, _HELD_LINE.findall((folder / "memory.stat").read_text())))
        spare.append(limit - held_bytes)
    return int(min(spare))


def _cgroup_limits() -> list[int]:
    return [*_limited_cgroups().values()]


def _limited_cgroups() -> dict[Path, int]:
    """The limits of this process's control group and of all above it, in both versions of Linux's interface."""
    limits = {}
    with contextlib.suppress(OSError):
        for controllers, path in _CGROUP_LINE.findall(os.fsdecode(_OWN_CGROUPS.read_bytes())):
            if controllers and "memory" not in controllers.split(","):
                continue
            root, name = ("memory", "memory.limit_in_bytes") if controllers else ("", "memory.max")
            group = Path(path.lstrip("/"))
            for folder in (group, *group.parents):
                with contextlib.suppress(OSError, ValueError):  # "max" is no limit
                    limits[_CGROUPS / root / folder] = int((_CGROUPS / root / folder / name).read_text())
    return {folder: limit for folder, limit in limits.items() if limit > 0}  # -1 is no limit either
