"""Deals this machine's GPUs to the sites of a simulation."""

from __future__ import annotations

import os
from collections.abc import Sequence

from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.jobs import Job

_CUDA_VARIABLE, _HIP_VARIABLE = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"


def visible_gpus() -> list[str]:
    """The GPUs that PyTorch sees in this process, by the names that `only_gpus` takes. It does not initialise CUDA."""
    import torch  # late: the simulator needs it for nothing else

    listed = os.environ.get(_CUDA_VARIABLE)
    if torch.version.hip:
        listed = os.environ.get(_HIP_VARIABLE, listed)
    num_gpus = torch.cuda.device_count()  # a list ends at its first invalid entry
    if listed is None:
        return [str(number) for number in range(num_gpus)]
    return [name.strip() for name in listed.split(",")][:num_gpus]


def only_gpus(names: str) -> dict[str, str]:
    """The variables with which a process only sees these GPUs. On ROCm, PyTorch reads that of CUDA last."""
    has_rocm_list = _HIP_VARIABLE in os.environ or "ROCR_VISIBLE_DEVICES" in os.environ
    return dict.fromkeys([_CUDA_VARIABLE, _HIP_VARIABLE] if has_rocm_list else [_CUDA_VARIABLE], names)


class Gpus:
    """No two jobs share a GPU. The sites of one job only do if the machine has fewer than they have ranks."""

    def __init__(self, names: Sequence[str]) -> None:
        self._names = names
        self._jobs: dict[str, str] = {}  # by GPU

    def take(self, job: Job) -> dict[str, str] | None:
        """The GPUs of each site, if there are any at all. None if the job has to wait for some. Raises ConfigError."""
        if not self._names:
            return {}
        num_each = job.num_ranks_per_site
        if num_each > len(self._names):
            raise ConfigError(
                f"each of a site's {num_each} ranks needs a GPU of its own, and this machine has {len(self._names)}: "
                "lower --ranks (group.num_ranks), or add --set group.device=cpu"
            )
        taken = [name for name in self._names if name not in self._jobs][: job.num_processes]
        if len(taken) < min(job.num_processes, len(self._names)):
            return None
        self._jobs |= dict.fromkeys(taken, job.name)
        return {
            site.name: ",".join(taken[(index * num_each + rank) % len(taken)] for rank in range(num_each))
            for index, site in enumerate(job.sites)
        }

    def release(self, job: Job) -> None:
        """The job has ended."""
        self._jobs = {name: user for name, user in self._jobs.items() if user != job.name}
