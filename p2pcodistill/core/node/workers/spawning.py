"""Detects a script that spawns ranks of its own under torchrun, as with `mp.spawn`. Those processes inherit environment
variables which say that torchrun hosts their rendezvous store. So they hang silently, connecting to a port where nothing
listens."""

from __future__ import annotations

import psutil

STILL_S = 8.0
_MAX_BUSY_SHARE = 0.02
"""Of one core. Processes that import or prepare data take more, also on a crowded machine."""


class SpawnDetector:
    """Watches the `num_ranks` ranks that torchrun has started below the guard process `pid`."""

    def __init__(self, pid: int, num_ranks: int) -> None:
        self._pid, self._num_ranks = pid, num_ranks
        self._still_s = self._used_s = 0.0
        self.warning = (
            f"each of the {num_ranks} ranks has started processes of its own, and all of them stand still: a script that "
            "spawns its ranks itself, as with mp.spawn, needs --ranks 1 (group.num_ranks)"
        )

    def is_stuck(self, passed_s: float) -> bool:
        """Look again, `passed_s` after the last time. Returns whether the ranks have been waiting in this way for long."""
        used_s = self._used_by_spawners()
        if used_s is None or abs(used_s - self._used_s) > _MAX_BUSY_SHARE * STILL_S:
            self._still_s, self._used_s = 0.0, used_s or 0.0
        else:
            self._still_s += passed_s
        return self._still_s >= STILL_S

    def _used_by_spawners(self) -> float | None:
        """The processor time of the ranks and all below them; None unless each has Python processes below it, and no
        connection, as it would have in a process group or during a download."""
        try:
            ranks = [
                rank for torchrun in psutil.Process(self._pid).children() for rank in torchrun.children()
            ]
            trees = {rank: rank.children(recursive=True) for rank in ranks}
            if len(ranks) < self._num_ranks or any(
                rank.net_connections("tcp") or not any(_is_worker(each, rank) for each in below)
                for rank, below in trees.items()
            ):
                return None
            return sum(sum(each.cpu_times()[:2]) for rank in ranks for each in (rank, *trees[rank]))
        except psutil.Error:  # one has just ended
            return None


def _is_worker(process: psutil.Process, rank: psutil.Process) -> bool:
    return process.exe() == rank.exe() and "resource_tracker" not in " ".join(process.cmdline())
