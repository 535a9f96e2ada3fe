"""Measures the memory of a job's first site when it joins and at its first steps, before the other sites allocate theirs."""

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
from p2pcodistill.simulation.virtual.forked.barrier import TimeSlice

NUM_STEPS = 2
"""After this many steps, the gradients and the optimizer state are allocated, and a whole step has run with them in
memory."""
_MIN_CONTEXT_BYTES, _MAX_CONTEXT_BYTES = 250 << 20, 2 << 30
"""The measured size of a CUDA context is clamped to these, because other programs may allocate or free memory meanwhile."""
_MIN_FREE_SHARE = 0.9
"""A GPU beyond the first job's is only used if it has this share of the free memory of the first job's fullest GPU."""
_FOOTPRINT_FILE = "footprint.json"
_SIZE_LINE = re.compile(r"^(\w+):\s+(\d+) kB$", re.MULTILINE)


class Probe:
    """Measures the memory of the first script to join, and of the first to complete each of the first steps. Create it
    before any script starts.

    `check` is called with each measurement. The last one is written to the folder `template`, where all jobs of the
    simulation can read it.
    """

    def __init__(
        self, template: str, gpus: Sequence[str], num_sites: int, check: Callable[[Footprint], None]
    ) -> None:
        self._file, self._check = Path(template, _FOOTPRINT_FILE), check
        self._free_host_bytes = spare_bytes()
        states = gpu_states(gpus) if gpus else {}
        # Jobs that run in parallel use GPUs beyond those of the first job.
        least_bytes = min((states[name].free_bytes for name in gpus[:num_sites] if name in states), default=0)
        self._gpus = {
            name: each for name, each in states.items() if each.free_bytes >= _MIN_FREE_SHARE * least_bytes
        }
        self._unreserved_bytes = sum(each.free_bytes for each in self._gpus.values())
        self._reserved_bytes: dict[int, int] = {}  # by the script's process id
        self._context_bytes = 0
        self._num_steps = -1
        self._is_over = False
        self.num_trained = 0
        """The number of the script's trainable parameters, once it is known."""

    def must_run_alone(self, *, has_started: bool) -> bool:
        """Whether a script's next time slice may allocate memory that has not been measured yet, and so has to run alone."""
        return self._num_steps < (1 if has_started else 0)

    def note_slice(self, pid: int, time_slice: TimeSlice) -> None:
        """Measure the script in the process `pid`, which has completed `time_slice` and is blocked at a barrier."""
        if self._is_over:
            return
        if self._gpus and self._num_steps < 1:
            self._measure_context(pid, time_slice)
        if time_slice.num_steps <= self._num_steps:
            return
        self._num_steps = time_slice.num_steps
        context_bytes = min(max(self._context_bytes, _MIN_CONTEXT_BYTES), _MAX_CONTEXT_BYTES)
        footprint = Footprint(
            num_trained=self.num_trained,
            host_bytes=_added_bytes(pid),
            free_host_bytes=self._free_host_bytes,
            gpu_bytes=time_slice.gpu_bytes + context_bytes if time_slice.gpu_bytes and self._gpus else 0,
            free_gpu_bytes=min((each.free_bytes for each in self._gpus.values()), default=0),
            gpus=tuple(self._gpus),
            is_exclusive=any(each.is_exclusive for each in self._gpus.values()),
        )
        self._check(footprint)
        if time_slice.num_steps >= NUM_STEPS and self.num_trained:
            write_durably(self._file, footprint.model_dump_json().encode())
            self._is_over = True

    def _measure_context(self, pid: int, time_slice: TimeSlice) -> None:
        """Measure the CUDA context, which PyTorch's statistics omit, and which grows as kernels are loaded.

        Its size is the drop in free GPU memory that PyTorch's reserved memory does not explain, during the time slices that
        run alone: those of the first script to join, and of the first to make a step."""
        is_measured = time_slice.num_steps > self._num_steps
        if not is_measured and self._reserved_bytes.get(pid, 0) == time_slice.gpu_bytes:
            return
        self._reserved_bytes[pid] = time_slice.gpu_bytes
        if states := gpu_states([*self._gpus]):
            unreserved_bytes = sum(each.free_bytes for each in states.values()) + sum(
                self._reserved_bytes.values()
            )
            self._context_bytes += (self._unreserved_bytes - unreserved_bytes) * is_measured
            self._unreserved_bytes = unreserved_bytes


def read_footprint(template: str) -> Footprint | None:
    """Return the measurement that a `Probe` has written to the folder `template`, if there is one."""
    file = Path(template, _FOOTPRINT_FILE)
    return Footprint.model_validate_json(file.read_bytes()) if file.exists() else None


def _added_bytes(pid: int) -> int:
    """Return the host memory that a script and its child processes use in addition to the fork server's.

    Each process counts with its share of the pages that they have in common, such as a data set in the workers of a
    `DataLoader`, but without its share of the fork server's pages."""
    num_bytes = 0
    with contextlib.suppress(psutil.Error):  # the script has just exited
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
    """Return the private dirty bytes of the process, and its proportional set size (PSS) without file-backed pages."""
    try:
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except OSError:
        return 0, 0
    sizes = {name: 1024 * int(kb) for name, kb in _SIZE_LINE.findall(lines)}
    return sizes.get("Private_Dirty", 0), sizes.get("Pss_Anon", 0) + sizes.get("Pss_Shmem", 0)
