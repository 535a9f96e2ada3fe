"""The random states of a process: seeded at the start, saved in training checkpoints, restored in a resumed run."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch


def seed_random_states(seed: int, rank: int) -> None:
    """Seed this process from the run's seed, differently on every rank."""
    own_seed = (seed * 1_000_003 + rank + 1) % 2**63
    torch.manual_seed(own_seed)
    random.seed(own_seed)
    np.random.seed(own_seed % 2**32)


def random_states(device: torch.device) -> dict[str, Any]:
    """This process's random states, as plain data and tensors."""
    cuda = torch.cuda.get_rng_state(device) if device.type == "cuda" else None
    name, keys, *rest = np.random.get_state()
    return {
        "python": random.getstate(),
        "numpy": (name, torch.from_numpy(np.asarray(keys).astype(np.int64)), *rest),
        "torch": torch.get_rng_state(),
        "cuda": cuda,
    }


def restore_random_states(states: dict[str, Any], device: torch.device) -> None:
    """Restore the result of `random_states`, except for the GPU's state if the device is of another kind."""
    random.setstate(states["python"])
    if (numpy_state := states.get("numpy")) is not None:  # older releases did not save it
        name, keys, *rest = numpy_state
        np.random.set_state((name, keys.tolist(), *rest))  # NumPy reads an array ten times as slowly
    torch.set_rng_state(states["torch"])
    if states["cuda"] is not None and device.type == "cuda":
        torch.cuda.set_rng_state(states["cuda"], device)
