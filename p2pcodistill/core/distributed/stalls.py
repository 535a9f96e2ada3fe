"""Detects that the ranks of a site are blocked in a collective, waiting for a rank whose script has ended.

Such a rank stays alive to answer rank 0, which may still save a training checkpoint. Its connections stay open, and
Python does not expose its pending exit status, so neither the backend nor torchrun detects anything. But each process
group counts its collectives, under gloo and NCCL alike, and a rank that has begun more of them than the ended rank will
wait for ever.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Sequence
from types import FrameType
from typing import NamedTuple

import torch.distributed as dist

from p2pcodistill.core.distributed.calls import remote

_beside_training: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()


def mark_background_group(group: dist.ProcessGroup) -> None:
    """Only other threads than the script's use this `group`, so the script never waits in it."""
    _beside_training.add(group)


@remote
class ScriptState(NamedTuple):
    """The state of one rank's script."""

    has_ended: bool
    instruction: tuple[int, int]
    """The frame of the main thread, and its place in the code. It stays the same while the script waits."""
    num_collectives: dict[str, int]
    """By the name of the process group. Groups in which a running script cannot be waiting now are left out."""


class ScriptMonitor:
    """Reads the `ScriptState` of this rank."""

    def __init__(self) -> None:
        # A script may destroy its groups before it ends, which closes no connection while DDP still refers to them.
        self._names = weakref.WeakKeyDictionary(dist.distributed_c10d._world.pg_names)

    def state(self, *, is_closed: bool) -> ScriptState:
        """Unless the exchange `is_closed`, another thread may train on after the main thread has ended."""
        self._names.update(dist.distributed_c10d._world.pg_names.copy())
        main = threading.main_thread()
        frame = sys._current_frames().get(main.ident or 0)
        has_ended = is_closed and not main.is_alive()
        counts = {
            str(name): count
            for group, name in self._names.items()
            if group not in _beside_training
            and (has_ended or _may_wait_in(group, frame))
            and (count := _num_collectives(group)) is not None
        }
        instruction = (0, 0) if has_ended or frame is None else (id(frame), frame.f_lasti)
        return ScriptState(has_ended, instruction, counts)


def _may_wait_in(group: dist.ProcessGroup, frame: FrameType | None) -> bool:
    """Gloo also counts messages between two ranks, as those of `monitored_barrier`, so its counts may differ for good. But
    it only blocks the code that calls it, whereas any line of a script can wait for a GPU."""
    package = "" if frame is None else str(frame.f_globals.get("__name__")).partition(".")[0]
    return group.name() != "gloo" or package in ("torch", "p2pcodistill")


def _num_collectives(group: dist.ProcessGroup) -> int | None:
    try:
        return int(group._get_sequence_number_for_group())  # type: ignore[attr-defined]
    except AttributeError, RuntimeError:  # not every backend counts
        return None


def ranks_missing_from_collective(states: Sequence[ScriptState]) -> list[int]:
    """The ranks whose scripts have ended before a collective that another rank has begun. This only shows a stall if
    the `states` stay the same for a while."""
    running = [state.num_collectives for state in states if not state.has_ended]
    return [
        rank
        for rank, state in enumerate(states)
        if state.has_ended
        and any(other.get(name, 0) > own for name, own in state.num_collectives.items() for other in running)
    ]
