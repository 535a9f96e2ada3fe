"""Switches a fork to virtual time before its script starts. This module does not import torch, because the script may have
to set environment variables first."""

from __future__ import annotations

import functools
import importlib
import os
import threading
import time
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING

from p2pcodistill.core.config.site import VIRTUAL_TIME_VARIABLE
from p2pcodistill.core.group import virtual_time

if TYPE_CHECKING:
    from p2pcodistill.simulation.virtual.forked.rank import ForkTime

RANK_MODULE = f"{__package__}.rank"


def enter() -> None:
    """Make `join` in this process use the virtual time of the simulator that has launched it."""
    connection = Connection(int(os.environ[VIRTUAL_TIME_VARIABLE]))
    rank, real_sleep = (os.getpid(), threading.get_ident()), time.sleep
    fork_time: ForkTime | None = None

    def begin() -> ForkTime:
        nonlocal fork_time
        fork_time = fork_time or importlib.import_module(RANK_MODULE).ForkTime(connection)
        return fork_time

    @functools.wraps(real_sleep)
    def sleep(duration_s: float, /) -> None:
        if fork_time is not None and (os.getpid(), threading.get_ident()) == rank:
            fork_time.note_real_sleep(duration_s)
        real_sleep(duration_s)

    virtual_time.enter(begin)
    time.sleep = sleep  # type: ignore[assignment]
