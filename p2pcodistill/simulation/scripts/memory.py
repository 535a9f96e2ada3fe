"""How many sites of a script fit into memory in virtual time, where all sites of an arm are alive at once."""

from __future__ import annotations

import bisect
from collections.abc import Callable
from typing import NamedTuple

from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.core.group.host_memory import member_bytes, teacher_bytes
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig

_TEACHER_MODEL_BYTES = 2
"""The least that a site keeps for each trained parameter of each teacher, besides the codec's reference."""
_ROW_BYTES = 8
"""For each parameter in a lockstep arm: the site's row of X, in its fork and in the simulator."""


class Footprint(StrictModel):
    """What one site takes in its first steps, and what is free for all sites. The GPU's numbers are 0 without one."""

    num_trained: int
    host_bytes: int
    free_host_bytes: int
    gpu_bytes: int = 0
    free_gpu_bytes: int = 0
    """On the fullest of the `gpus`."""
    gpus: tuple[str, ...] = ()
    """Those that jobs may use, if their memory is known."""
    is_exclusive: bool = False
    """Whether one of them allows only one process."""


class _Memory(NamedTuple):
    """The host's memory, or that of `num_devices` GPUs. Each site takes `site_bytes` of one of them."""

    name: str
    site_bytes: float
    free_bytes: int
    num_devices: int

    @property
    def num_sites(self) -> int:
        return self.num_devices * int(self.free_bytes // max(1.0, self.site_bytes))


def _with_nodes(footprint: Footprint, has_global_model: bool, num_others: int) -> _Memory:
    """`num_others` counts a site's teachers, or the other members of its global model."""
    if has_global_model:
        return _scarcest(footprint, member_bytes(num_others, has_momentum=False), 0)
    exchange_bytes = teacher_bytes(
        num_others=num_others, num_ranks=1, encodes_on_host=not footprint.gpu_bytes
    )
    return _scarcest(footprint, exchange_bytes, _TEACHER_MODEL_BYTES * num_others * footprint.num_trained)


def _scarcest(footprint: Footprint, exchange_bytes: float, models_bytes: int) -> _Memory:
    """The exchange takes `exchange_bytes` of the host for each trained parameter, and `models_bytes` beside the model."""
    on_gpu = footprint.gpu_bytes > 0
    host_bytes = footprint.host_bytes + exchange_bytes * footprint.num_trained + models_bytes * (not on_gpu)
    host = _Memory("host memory", host_bytes, footprint.free_host_bytes, 1)
    if not on_gpu:
        return host
    gpu = _Memory(
        "GPU memory", footprint.gpu_bytes + models_bytes, footprint.free_gpu_bytes, len(footprint.gpus)
    )
    return min(host, gpu, key=lambda memory: memory.num_sites)


def _memory_for(footprint: Footprint, scenario: ScenarioConfig, arm: ArmConfig) -> Callable[[int], _Memory]:
    """A function of the number of sites, for this arm with at most as many teachers per site as it has now."""
    has_global_model = scenario.of_arm(arm).global_model is not None
    if scenario.is_lockstep(arm):
        return lambda _num_sites: _scarcest(footprint, _ROW_BYTES, 0)
    graph = scenario.graph_of(arm) if arm.has_graph else None
    if graph is None:
        num_others = 0
    elif has_global_model:
        num_others = len(graph.members) - 1
    else:
        num_others = sum(len(graph.teachers_of(site)) for site in graph.members) // len(graph.members)
    return lambda num_sites: _with_nodes(footprint, has_global_model, min(num_others, num_sites - 1))


def require_room(footprint: Footprint, scenario: ScenarioConfig, arm: ArmConfig) -> None:
    """Raise ConfigError, with the number of sites that would fit, if those of `arm` do not."""
    if arm.kind == "alone":  # its sites can run one after the other
        return
    num_sites, memory_for = len(scenario.components_of(arm)[0]), _memory_for(footprint, scenario, arm)
    if footprint.gpu_bytes and footprint.is_exclusive and num_sites > len(footprint.gpus):
        raise ConfigError(
            f"the {num_sites} sites of the arm {arm.name!r} would share {len(footprint.gpus)} GPU(s) in exclusive "
            "compute mode, which allows one process each: use no more sites than GPUs, start NVIDIA's MPS, or add "
            "--set group.device=cpu"
        )
    if (memory := memory_for(num_sites)).num_sites >= num_sites:
        return
    num_fitting = bisect.bisect(range(1, num_sites), False, key=lambda n: memory_for(n).num_sites < n)
    advice = (
        f"use at most {num_fitting} sites" if num_fitting > 1 else "not even two fit, so use a smaller model"
    )
    raise ConfigError(
        f"the {num_sites} sites of the arm {arm.name!r} need at least {num_sites * memory.site_bytes / 1e9:.3g} GB of "
        f"{memory.name}, and {memory.num_devices * memory.free_bytes / 1e9:.3g} GB are free: {advice} (to try anyway, add "
        "--set virtual.probes_memory=false)"
    )


def max_sites_at_once(footprint: Footprint, scenario: ScenarioConfig) -> int:
    """How many sites of any arms may run side by side. This leaves half of the memory for what they take later."""
    if footprint.gpu_bytes and footprint.is_exclusive:
        return 1  # so one job runs at a time
    memories = (
        _memory_for(footprint, scenario, arm)(len(scenario.components_of(arm)[0])) for arm in scenario.arms
    )
    return max(1, min(memory.num_sites for memory in memories) // 2)
