"""What NVIDIA's tool says about GPUs. PyTorch would need a CUDA context of its own to ask."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

_QUERY = ("nvidia-smi", "--query-gpu=index,uuid,memory.free,compute_mode", "--format=csv,noheader,nounits")


class GpuState(NamedTuple):
    """`is_exclusive`: only one process may use the GPU."""

    free_bytes: int
    is_exclusive: bool


def gpu_states(names: Sequence[str]) -> dict[str, GpuState]:
    """By the `names` of `visible_gpus`, in their order. Empty unless the tool knows them all."""
    try:
        listed = subprocess.run(_QUERY, capture_output=True, text=True, timeout=30, check=True).stdout
        rows = [[each.strip() for each in line.split(",")] for line in listed.splitlines()]
        states = {
            name: GpuState(int(free_mib) << 20, mode.startswith("Exclusive") and not _has_mps())
            for name in names
            for index, uuid, free_mib, mode in rows
            if name == index or (name.startswith("GPU-") and uuid.startswith(name))
        }
    except OSError, subprocess.SubprocessError, ValueError:
        return {}
    return states if states.keys() == {*names} else {}


def _has_mps() -> bool:
    """NVIDIA's Multi-Process Service lets processes share a GPU in exclusive mode."""
    return Path(os.environ.get("CUDA_MPS_PIPE_DIRECTORY", "/tmp/nvidia-mps"), "control").exists()
