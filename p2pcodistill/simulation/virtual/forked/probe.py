"""Measures the memory of one site before a simulation starts all of them: the script runs alone for its first steps."""

from __future__ import annotations

import contextlib
import re
import subprocess
import time
from pathlib import Path

import psutil

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.group.host_memory import spare_bytes
from p2pcodistill.core.telemetry.log import read_events
from p2pcodistill.core.telemetry.training_events import TrainingStarted
from p2pcodistill.simulation.scripts.memory import Footprint

NUM_STEPS = 2
"""By then, the gradients and the optimizer's state exist, and a step has run beside them."""
MAX_DURATION_S = 120.0
"""A script that starts more slowly is measured as far as it has come."""
_FOOTPRINT_FILE = "footprint.json"
_PRIVATE_LINE = re.compile(r"^Private_Dirty:\s+(\d+) kB$", re.MULTILINE)
_QUERY_GPUS = ("nvidia-smi", "--query-gpu=memory.free", "--format=csv,noheader,nounits")


class ProbeOver(Exception):
    """Ends the run of the script."""


class Probe:
    """Samples a script that runs on the host and on one of `num_gpus`."""

    def __init__(self, num_gpus: int) -> None:
        self._num_gpus = num_gpus
        self._free_gpu_bytes = _free_gpu_bytes() if num_gpus else []
        self._deadline_s = time.monotonic() + MAX_DURATION_S
        self._host_bytes = 0
        self._on_gpu = 0, 0

    def look(self, pid: int, num_steps: int) -> None:
        """The script, in the process `pid`, has made so many steps. Raises ProbeOver once it has been measured."""
        if num_steps < NUM_STEPS and time.monotonic() < self._deadline_s:
            return
        with contextlib.suppress(psutil.Error):  # it has just ended
            script = psutil.Process(pid)
            self._host_bytes = sum(
                _private_bytes(each.pid) for each in (script, *script.children(recursive=True))
            )
        if self._free_gpu_bytes:
            pairs = zip(self._free_gpu_bytes, _free_gpu_bytes(), strict=False)
            self._on_gpu = max([self._on_gpu, *((before - now, before) for before, now in pairs)])
        raise ProbeOver

    def footprint(self, events: Path) -> Footprint:
        """The result, after the script has ended. `events` is its log."""
        starts = [each for each in read_events(events) if each["event"] == TrainingStarted.name]
        return Footprint(
            num_trained=starts[0]["num_parameters"] - starts[0]["num_frozen"] if starts else 0,
            host_bytes=self._host_bytes,
            free_host_bytes=spare_bytes(),
            gpu_bytes=self._on_gpu[0],
            free_gpu_bytes=self._on_gpu[1],
            num_gpus=self._num_gpus,
        )


def write_footprint(footprint: Footprint, template: str) -> None:
    """Leave it in the folder of the `template`, for all jobs of the simulation."""
    write_durably(Path(template, _FOOTPRINT_FILE), footprint.model_dump_json().encode())


def read_footprint(template: str) -> Footprint | None:
    """What `write_footprint` has left, if anything."""
    file = Path(template, _FOOTPRINT_FILE)
    return Footprint.model_validate_json(file.read_bytes()) if file.exists() else None


def _private_bytes(pid: int) -> int:
    """What the process has written to, which it shares with no other fork. Pages that it has only read are shared."""
    try:
        return sum(
            1024 * int(kb) for kb in _PRIVATE_LINE.findall(Path(f"/proc/{pid}/smaps_rollup").read_text())
        )
    except OSError:  # it has just ended
        return 0


def _free_gpu_bytes() -> list[int]:
    """For each of NVIDIA's GPUs; empty without their tool. PyTorch would need a CUDA context of its own to ask."""
    try:
        listed = subprocess.run(_QUERY_GPUS, capture_output=True, text=True, timeout=30, check=True).stdout
        return [int(mebibytes) << 20 for mebibytes in listed.split()]
    except OSError, subprocess.SubprocessError, ValueError:
        return []
