"""Measures the memory of the first site of a job, each time before the other sites take as much."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.group.host_memory import spare_bytes
from p2pcodistill.simulation.scripts.gpu_states import gpu_states
from p2pcodistill.simulation.scripts.memory import Footprint
from p2pcodistill.simulation.virtual.forked.meeting import Turn

NUM_STEPS = 2
"""By then, the gradients and the optimizer's state exist, and a step has run beside them."""
_MIN_CONTEXT_BYTES, _MAX_CONTEXT_BYTES = 250 << 20, 2 << 30
"""The bounds of a CUDA context. Other programs may take or free memory while it is measured."""
_MIN_FREE_SHARE = 0.9
"""A further GPU is only used if it has this share of the memory that is free on the fullest of the first ones."""
_FOOTPRINT_FILE = "footprint.json"
_SIZE_LINE = re.compile(r"^(\w+):\s+(\d+) kB$", re.MULTILINE)


class Probe:
    """Measures the first script to join, and the first to make each of the first steps. Create it before any starts.

    `check` gets each measurement. The last is left in the folder of the `template`, for all jobs of the simulation.
    """

    def __init__(
        self, template: str, gpus: Sequence[str], num_sites: int, check: Callable[[Footprint], None]
    ) -> None:
        self._file, self._check = Path(template, _FOOTPRINT_FILE), check
        self._free_host_bytes = spare_bytes()
        states = gpu_states(gpus) if gpus else {}
        # Jobs that run side by side take further GPUs than the first job does.
        least_bytes = min((states[name].free_bytes for name in gpus[:num_sites] if name in states), default=0)
        self._gpus = {
            name: each for name, each in states.items() if each.free_bytes >= _MIN_FREE_SHARE * least_bytes
        }
        self._unreserved_bytes = sum(each.free_bytes for each in self._gpus.values())
        self._reserved_bytes: dict[int, int] = {}  # by the script's process
        self._context_bytes = 0
        self._num_steps = -1
        self._is_over = False
        self.num_trained = 0
        """The script's trained parameters, once they are known."""

    def must_run_alone(self, *, has_started: bool) -> bool:
        """Whether a script's next turn may take memory that is not measured yet, and so has to run alone."""
        return self._num_steps < (1 if has_started else 0)

    def note_turn(self, pid: int, turn: Turn) -> None:
        """The script in the process `pid` has ended this `turn`, and stands still."""
        if self._is_over:
            return
        if self._gpus and self._num_steps < 1:
            self._measure_context(pid, turn)
        if turn.num_steps <= self._num_steps:
            return
        self._num_steps = turn.num_steps
        context_bytes = min(max(self._context_bytes, _MIN_CONTEXT_BYTES), _MAX_CONTEXT_BYTES)
        footprint = Footprint(
            num_trained=self.num_trained,
            host_bytes=_added_bytes(pid),
            free_host_bytes=self._free_host_bytes,
            gpu_bytes=turn.gpu_bytes + context_bytes if turn.gpu_bytes and self._gpus else 0,
            free_gpu_bytes=min((each.free_bytes for each in self._gpus.values()), default=0),
            gpus=tuple(self._gpus),
            is_exclusive=any(each.is_exclusive for each in self._gpus.values()),
        )
        self._check(footprint)
        if turn.num_steps >= NUM_STEPS and self.num_trained:
            write_durably(self._file, footprint.model_dump_json().encode())
            self._is_over = True

    def _measure_context(self, pid: int, turn: Turn) -> None:
        """PyTorch does not count the CUDA context, which grows as kernels are loaded. It is what the GPUs lose beyond
        PyTorch's reservations in the turns that run alone: the first to join, and the first to make a step."""
        is_measured = turn.num_steps > self._num_steps
        if not is_measured and self._reserved_bytes.get(pid, 0) == turn.gpu_bytes:
            return
        self._reserved_bytes[pid] = turn.gpu_bytes
        if states := gpu_states([*self._gpus]):
            unreserved_bytes = sum(each.free_bytes for each in states.values()) + sum(
                self._reserved_bytes.values()
            )
            self._context_bytes += (self._unreserved_bytes - unreserved_bytes) * is_measured
            self._unreserved_bytes = unreserved_bytes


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
