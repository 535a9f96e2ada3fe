"""Deals this machine's GPUs to the sites that run a script."""

from __future__ import annotations

import os
from collections.abc import Sequence

from p2pcodistill.simulation.jobs import Job

GPUS_VARIABLE = "CUDA_VISIBLE_DEVICES"


def visible_gpus() -> list[str]:
    """The GPUs that this process may use, as `GPUS_VARIABLE` names them."""
    if GPUS_VARIABLE in os.environ:
        names = [name.strip() for name in os.environ[GPUS_VARIABLE].split(",")]
        return [name for name in names if name not in ("", "-1")]
    import torch  # late: the simulator needs it for nothing else

    return [str(number) for number in range(torch.cuda.device_count())]


class Gpus:
    """No two jobs share a GPU. The sites of one job only do if the machine has fewer than they have ranks."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._jobs: dict[str, str] = {}  # by GPU

    def take(self, job: Job) -> dict[str, str] | None:
        """The value of `GPUS_VARIABLE` for each site, if there are GPUs at all. None if the job has to wait for some."""
        if not self._names:
            return {}
        taken = [name for name in self._names if name not in self._jobs][: job.num_processes]
        if len(taken) < min(job.num_processes, len(self._names)):
            return None
        self._jobs |= dict.fromkeys(taken, job.name)
        num_each = min(job.num_ranks_per_site, len(taken))
        return {
            site.name: ",".join(taken[(index * num_each + rank) % len(taken)] for rank in range(num_each))
            for index, site in enumerate(job.sites)
        }

    def release(self, job: Job) -> None:
        """The job has ended."""
        self._jobs = {name: user for name, user in self._jobs.items() if user != job.name}
