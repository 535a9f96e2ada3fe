"""The flags of `node` that say what its ranks run and where, and the words in which the node says so."""

from __future__ import annotations

import argparse
import functools
import os
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.core.words import counted
from p2pcodistill.errors import ConfigError, DeviceError

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig

GROUP_KEYS = {
    "script": "script",
    "module": "module",
    "arguments": "script_arguments",
    "ranks": "num_ranks",
    "device": "device",
}
"""For each of these options, its key in `[group]`."""
_VISIBLE = "CUDA_VISIBLE_DEVICES"
_DRIVERS = ("/dev/nvidiactl", "/proc/driver/nvidia", "/dev/nvgpu", "/dev/kfd", "/dev/dxg")
"""A machine with a GPU has one of these: NVIDIA's (also of a Jetson), that of ROCm, or that of WSL."""
_COUNTING_S = 300
_COUNT = """
import torch
count, is_available, lacking = torch.cuda.device_count(), torch.cuda.is_available(), []
for index in range(count if is_available else 0):
    try:
        if "sm_%d%d" % torch.cuda.get_device_capability(index) not in torch.cuda.get_arch_list():
            torch.ones(1, device=f"cuda:{index}").item()
    except Exception as error:
        if "no kernel image" in str(error) or "invalid device function" in str(error):
            lacking.append(index)
print(count, is_available, *lacking)
"""
"""`device_count` asks NVML, which also lists GPUs whose driver is too old for this PyTorch. A GPU for which PyTorch was not
built may still run the kernels of another, which only a trial shows."""


class UnusableGpusError(DeviceError):
    """The machine has GPUs, but a script would take the CPU."""


def add_ranks(group: argparse._ArgumentGroup) -> None:
    """Add the flags for `[group]`."""
    program = group.add_mutually_exclusive_group()
    program.add_argument(
        "--script",
        metavar="SCRIPT",
        help="your training script, which calls p2pcodistill.join; put its own arguments after --",
    )
    program.add_argument(
        "-m", "--module", metavar="MODULE", help="run a module instead of a script, like python -m"
    )
    group.add_argument(
        "--ranks",
        metavar="N",
        type=_ranks,
        help="number of training processes to launch on this machine, or gpu for one per GPU, like torchrun's "
        "--nproc-per-node (default: 1)",
    )
    group.add_argument(
        "--device",
        choices=("auto", "cpu", "cuda"),
        help="cpu hides the GPUs from the ranks, and cuda requires one GPU per rank (default: auto, which uses "
        "GPUs if there are any)",
    )
    group.add_argument(
        "--tee",
        action="store_true",
        help="also print the ranks' output, which otherwise only goes to group.log in the run folder",
    )


def _ranks(text: str) -> int | str:
    if text != "gpu" and not (text.isdecimal() and int(text) > 0):
        raise argparse.ArgumentTypeError(f"{text!r} is neither a positive integer nor gpu")
    return text if text == "gpu" else int(text)


def with_group_flags(table: dict[str, Any], options: argparse.Namespace, base_folder: Path) -> dict[str, Any]:
    """A site's `table`, whose paths start from `base_folder`, with what these flags say. Raises UserError."""
    given = {key: value for name, key in GROUP_KEYS.items() if (value := getattr(options, name)) is not None}
    group = table.get("group", {})
    if not given or not isinstance(group, dict):
        return table
    if options.script is not None or options.module is not None:
        group = {key: value for key, value in group.items() if key not in ("script", "module")}
    if options.script is not None and base_folder != Path():
        given["script"] = str(Path(options.script).absolute())
    if options.ranks == "gpu":
        if (group | given).get("device") == "cpu":
            raise ConfigError("--ranks gpu starts a rank on each GPU, but the device is cpu: give a number")
        given["num_ranks"] = count_gpus()
        if not given["num_ranks"]:
            raise DeviceError(
                f"--ranks gpu: PyTorch sees no GPU{_limit()}. To train on the CPU, give a number, such as --ranks 2"
            )
        _require_kernels("--ranks gpu", given["num_ranks"])
    return table | {"group": group | given}


def use_device(device: str | None, num_ranks: int) -> None:
    """Make `--device` hold for a script too, which chooses among the GPUs that it sees. Raises DeviceError."""
    if device == "cpu":
        os.environ.update({_VISIBLE: "", "HIP_VISIBLE_DEVICES": ""})
    elif device == "cuda" and count_gpus() < num_ranks:
        advice = "lower --ranks" if count_gpus() else "install a PyTorch that does, or leave out --device"
        raise DeviceError(
            f"--device cuda: PyTorch sees {counted(count_gpus(), 'GPU')} for {counted(num_ranks, 'rank')}"
            f"{_limit()}: {advice}"
        )
    elif device == "cuda":
        _require_kernels("--device cuda", num_ranks)


def _require_kernels(flag: str, num_ranks: int) -> None:
    if lacking := _without_kernels(num_ranks):
        raise DeviceError(
            f"{flag}: this PyTorch has no kernels for {lacking}{_limit()}: install one that is built for that GPU, or "
            f"choose others with {_VISIBLE}"
        )


def _without_kernels(num_ranks: int) -> str:
    return ", ".join(f"cuda:{index}" for index in _probe_gpus()[1] if index < num_ranks)


def ranks_in_words(config: NodeConfig) -> str:
    """Such as `8 ranks on cuda:0 to cuda:7`. A script is taken to use the GPUs that it sees."""
    num_ranks = config.group.num_ranks
    ranks = counted(num_ranks, "rank")
    is_hidden = os.environ.get(_VISIBLE) == "" or (config.uses_task and config.group.device == "cpu")
    try:
        num_gpus = 0 if is_hidden or not has_gpu_driver() else count_gpus()
    except UnusableGpusError:
        return f"{ranks} on the CPU, as PyTorch cannot use the GPUs"
    except DeviceError:  # the workers will say what is wrong
        return f"{ranks} on unknown devices"
    if not num_gpus:
        return f"{ranks} on the CPU"
    if lacking := _without_kernels(num_ranks):
        return f"{ranks} on GPUs, although PyTorch has no kernels for {lacking}{_limit()}"
    if num_gpus < num_ranks:
        return f"{ranks} on only {counted(num_gpus, 'GPU')}{_limit()}"
    gpus = "cuda:0" if num_ranks == 1 else f"cuda:0 to cuda:{num_ranks - 1}"
    spare = f" of {counted(num_gpus, 'GPU')}" if num_gpus > num_ranks else ""
    return f"{ranks} on {gpus}{spare}{_limit()}"


def has_gpu_driver() -> bool:
    """Whether this machine may have GPUs. Unlike asking PyTorch, this takes no time."""
    return any(map(os.path.exists, _DRIVERS))


def count_gpus() -> int:
    """The GPUs that the workers will see. Raises DeviceError, which is an UnusableGpusError if PyTorch lists some that it
    cannot use."""
    return _probe_gpus()[0]


@functools.cache
def _probe_gpus() -> tuple[int, list[int]]:
    """Their number, and those without kernels. Another process looks, since a node never imports PyTorch."""
    command = [sys.executable, "-P", "-c", _COUNT]
    variables = os.environ | {"PYTORCH_NVML_BASED_CUDA_CHECK": "0"}  # or else both would ask NVML
    try:
        told = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=_COUNTING_S, env=variables
        )
    except subprocess.TimeoutExpired:
        raise DeviceError(
            f"PyTorch has not counted the GPUs within {_COUNTING_S} s: check their driver"
        ) from None
    last = (told.stderr if told.returncode else told.stdout).strip().rpartition("\n")[2]
    count, is_available, *lacking = last.split() if " " in last else ("", "")
    if told.returncode or not count.isdecimal():
        raise DeviceError(f"PyTorch cannot count the GPUs ({last}): check its installation")
    if int(count) and is_available != "True":
        raise UnusableGpusError(
            f"PyTorch sees {counted(int(count), 'GPU')}, but cannot use CUDA, as with a driver that is too old: update the "
            "driver, or install a PyTorch that fits it. To train on the CPU, give --device cpu and a number of --ranks"
        )
    return int(count), [*map(int, lacking)]


def _limit() -> str:
    return f" ({_VISIBLE}={os.environ[_VISIBLE]})" if _VISIBLE in os.environ else ""
