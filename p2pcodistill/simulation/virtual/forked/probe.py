"""Measures the memory of the first site of a job, each time before the other sites take as much."""

from __future__ import annotations

import contextlib
import re
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.group.host_memory import spare_bytes
from p2pcodistill.simulation.scripts.memory import Footprint
from p2pcodistill.simulation.virtual.forked.meeting import Turn

NUM_STEPS = 2
"""By then, the gradients and the optimizer's state exist, and a step has run beside them."""
_CONTEXT_BYTES = 250 << 20
"""A low estimate of a CUDA context, which PyTorch does not count."""
_FOOTPRINT_FILE = "footprint.json"
_SIZE_LINE = re.compile(r"^(\w+):\s+(\d+) kB$", re.MULTILINE)
_QUERY_GPUS = ("nvidia-smi", "--query-gpu=memory.free", "--format=csv,noheader,nounits")


class Probe:
    """Measures the first script to join, and the first to make each of the first steps. Create it before any starts.

    `check` gets each measurement. The last is left in the folder of the `template`, for all jobs of the simulation.
    """

    def __init__(
        self, template: str, gpus: Sequence[str], num_sites: int, check: Callable[[Footprint], None]
    ) -> None:
        self._file, self._check, self._num_gpus = Path(template, _FOOTPRINT_FILE), check, len(gpus)
        self._free_host_bytes = spare_bytes()
        self._free_gpu_bytes = _least_free_bytes(gpus[:num_sites]) if gpus else None
        self._num_steps = -1
        self._is_over = False
        self.num_trained = 0
        """The script's trained parameters, once they are known."""

    def must_run_alone(self, *, has_started: bool) -> bool:
        """Whether a script's next turn may take memory that is not measured yet, and so has to run alone."""
        return self._num_steps < (1 if has_started else 0)

    def note_turn(self, pid: int, turn: Turn) -> None:
        """The script in the process `pid` has ended this `turn`, and stands still."""
        if self._is_over or turn.num_steps <= self._num_steps:
            return
        self._num_steps = turn.num_steps
        on_gpu = turn.gpu_bytes and self._free_gpu_bytes is not None
        footprint = Footprint(
            num_trained=self.num_trained,
            host_bytes=_added_bytes(pid),
            free_host_bytes=self._free_host_bytes,
            gpu_bytes=turn.gpu_bytes + _CONTEXT_BYTES if on_gpu else 0,
            free_gpu_bytes=self._free_gpu_bytes or 0,
            num_gpus=self._num_gpus,
        )
        self._check(footprint)
        if turn.num_steps >= NUM_STEPS and self.num_trained:
            write_durably(self._file, footprint.model_dump_json().encode())
            self._is_over = True


def read_footprint(template: str) -> Footprint | None:
    """What a `Probe` has left, if anything."""
    file = Path(template, _FOOTPRINT_FILE)
    return Footprint.model_validate_json(file.read_bytes()) if file.exists() else None


def _added_bytes(pid: int) -> int:
    """What a script and its children take beyond their template. Each counts with its share of the pages that they have in
    common, such as a data set in the workers of a `DataLoader`, and without its share of the template's."""
    num_bytes = 0
    with contextlib.suppress(psutil.Error):  # it has just ended
        script = psutil.Process(pid)
        private_bytes, proportional_bytes = _memory_of(script.ppid())
        inherited_bytes, command = max(0, proportional_bytes - private_bytes), script.cmdline()
        for each in (script, *script.children(recursive=True)):
            with contextlib.suppress(psutil.Error):
                private_bytes, proportional_bytes = _memory_of(each.pid)
                num_bytes += max(
                    private_bytes, proportional_bytes - inherited_bytes * (each.cmdline() == command)
                )
    return num_bytes


def _memory_of(pid: int) -> tuple[int, int]:
    """The bytes that only this process has written to, and its proportional set size without files."""
    try:
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except OSError:
        return 0, 0
    sizes = {name: 1024 * int(kb) for name, kb in _SIZE_LINE.findall(lines)}
    return sizes.get("Private_Dirty", 0), sizes.get("Pss_Anon", 0) + sizes.get("Pss_Shmem", 0)


def _least_free_bytes(gpus: Sequence[str]) -> int | None:
    """On any of these GPUs; None without NVIDIA's tool. PyTorch would need a CUDA context of its own to ask."""
    command = [*_QUERY_GPUS, f"--id={','.join(gpus)}"]
    try:
        listed = subprocess.run(command, capture_output=True, text=True, timeout=30, check=True).stdout
        return min(int(mebibytes) << 20 for mebibytes in listed.split())
    except OSError, subprocess.SubprocessError, ValueError:
        return None
