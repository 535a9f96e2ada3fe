"""Where a rank trains, and in which precision."""

from __future__ import annotations

import os
from typing import Any

import torch

from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.core.config.site import GroupConfig
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.errors import DeviceError, GroupError, MachineError

_UNSUPPORTED = ("driver on your system is too old", "no kernel image")


def choose_device(config: GroupConfig, *, num_local_ranks: int, local_rank: int) -> torch.device:
    """This rank's device: its own GPU if the machine has one for each of its ranks, otherwise the CPU.

    Raises DeviceError if there are too few GPUs although GPUs are configured, or although the machine has some. GPUs that
    this build of PyTorch does not support do not count.
    """
    num_gpus = 0 if config.device == "cpu" else torch.cuda.device_count()
    if num_gpus < num_local_ranks and (num_gpus > 0 or config.device == "cuda"):
        raise DeviceError(
            f'there are {num_gpus} GPUs for {num_local_ranks} rank(s), but group.device is "{config.device}": lower '
            'group.num_ranks or set group.device to "cpu"'
        )
    if num_gpus == 0:
        return _the_cpu()
    gpu = torch.device("cuda", local_rank)
    obstacle = _find_obstacle(gpu)
    if obstacle is None:
        return gpu
    if config.device == "cuda":
        raise DeviceError(
            f"this PyTorch cannot use the GPU ({obstacle}): update the driver, install another build, or set "
            'group.device to "cpu"'
        )
    warn(f"training on the CPU, because this PyTorch cannot use the GPU: {obstacle}")
    return _the_cpu()


def _the_cpu() -> torch.device:
    """Adam initialises CUDA if `torch.cuda.is_available()`, even for weights on the CPU. With this variable, which
    simulations and Lightning set, that is also true of a GPU whose driver is too old, and the first step would fail."""
    os.environ.pop("PYTORCH_NVML_BASED_CUDA_CHECK", None)
    return torch.device("cpu")


def _find_obstacle(gpu: torch.device) -> str | None:
    """Why PyTorch cannot compute on a GPU that it counts, if it never will: the driver or the GPU is too old. Anything else
    may pass, and is not an obstacle."""
    try:
        torch.zeros(1, device=gpu).add_(1).item()
    except RuntimeError as error:
        reason = str(error).partition("\n")[0]
        if any(text in reason for text in _UNSUPPORTED):
            return reason
        raise
    return None


def require_same_device(before: str, now: torch.device) -> None:
    """Raise MachineError if training was on a GPU `before` and would now continue on the CPU, a hundred times as slowly."""
    if before == "cuda" and now.type == "cpu":
        raise MachineError(
            "this training has run on GPUs, but PyTorch can use none now: is the driver loaded, and recent enough? "
            'To continue on the CPU, set group.device to "cpu"'
        )


def choose_precision(config: TrainingConfig, device: torch.device) -> torch.dtype:
    """The dtype of autocast: the configured one, or bfloat16 if the processor multiplies it natively.

    Raises GroupError if bfloat16 is configured but the processor does not support it.
    """
    if config.precision == "float32":
        return torch.float32
    if config.precision == "bfloat16":
        if device.type == "cpu" and not has_bfloat16_layers():
            raise GroupError(
                'training.precision is "bfloat16", which needs AVX-512, but this processor lacks it: set it to "auto"'
            )
        return torch.bfloat16
    if device.type == "cuda":
        native = torch.cuda.is_bf16_supported(including_emulation=False)
    else:
        capabilities = _capabilities()
        native = bool(capabilities.get("avx512_bf16") or capabilities.get("amx_bf16"))
    return torch.bfloat16 if native else torch.float32


def has_bfloat16_layers() -> bool:
    """Whether PyTorch can run every layer in bfloat16 on this machine's CPU. On x86, an LSTM needs AVX-512."""
    return _capabilities().get("avx512_f") is not False


def _capabilities() -> dict[str, Any]:
    capabilities: dict[str, Any] = getattr(torch.cpu, "get_capabilities", dict)()
    return capabilities
