"""Barriers that may time out, for calls that a training script need not make on all ranks."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from datetime import timedelta

import torch

from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.distributed.ranks import COLLECTIVE_TIMEOUT, Ranks
from p2pcodistill.errors import GroupError

PATIENCE_S = 10.0
MAX_WAIT_S = 600.0
"""NCCL waits as long."""
FAILED_WAIT_S = 120.0
"""How long a rank that has failed waits for the others to finish their part."""
LATE_WAIT_S = 120.0
"""How long the other ranks wait for rank 0 to begin its work on the host."""
_TAG = 0x676C
_FINISHERS = "p2pcodistill/finishers"
_PASSES = "p2pcodistill/passes"
_ARRIVALS = "p2pcodistill/arrivals"
_MEETINGS = "p2pcodistill/meetings"
"""The number of meetings that have taken place. A full stop after it says that there will be no more."""


def try_barrier(ranks: Ranks, device: torch.device) -> bool:
    """Whether all ranks are in this call, and so can run collectives next. Those that are get the same answer.

    Once a rank has waited in vain, the answer is False at once, for good. It uses the group's store, because a collective
    that times out breaks its group.
    """
    if ranks.group is None:
        return True
    if device.type == "cuda":  # or else a rank could be a batch ahead, with collectives in its queue
        torch.cuda.synchronize(device)
    store = ranks.group.get_group_store()
    number, place = divmod(store.add(_ARRIVALS, 1) - 1, ranks.world_size)
    state = store.compare_set(_MEETINGS, "", "0").decode()
    deadline_s = time.monotonic() + PATIENCE_S
    while state == str(number):
        wanted = state
        if place == ranks.world_size - 1:
            wanted = str(number + 1)
        elif time.monotonic() > deadline_s:
            wanted = f"{number}."
        else:
            time.sleep(0.002)
        state = store.compare_set(_MEETINGS, state, wanted).decode()
    return int(state.rstrip(".")) > number


@contextlib.contextmanager
def awaiting_rank_zero(ranks: Ranks, kind: str = "") -> Iterator[None]:
    """Around work of rank 0 on the host: hold the other ranks at its end, and not in the script's next collective, which has
    a timeout of its own. Some scripts only make the call on some ranks. So rank 0 waits for nobody, and the others go on if
    it does not begin. Each `kind` of work is counted apart."""
    _count_pass(ranks, kind, ranks.rank, 1)
    try:
        yield
    finally:
        number = _count_pass(ranks, kind, ranks.rank, 1)
    began_s = time.monotonic()
    while (passed := _count_pass(ranks, kind, 0, 0)) is not None and number is not None and passed < number:
        is_at_work = passed == number - 1
        if time.monotonic() - began_s > (COLLECTIVE_TIMEOUT.total_seconds() if is_at_work else LATE_WAIT_S):
            return
        time.sleep(0.01)


def _count_pass(ranks: Ranks, kind: str, rank: int, added: int) -> int | None:
    """How often `rank` has begun or ended such work. None without a store, which may have ended with rank 0."""
    if ranks.group is not None:
        with contextlib.suppress(RuntimeError):
            return ranks.group.get_group_store().add(f"{_PASSES}/{kind}/{rank}", added)
    return None


def has_any_failed(ranks: Ranks, error: Exception | None) -> bool:
    """On every rank, after the user's code: whether it has raised an `error` on any.

    The others may be stuck in a collective of that code. So if they do not come, a rank raises its error, to end the job.
    """
    if ranks.group is not None:
        store = ranks.group.get_group_store()
        store.add(_FINISHERS, 1)
        deadline_s = time.monotonic() + FAILED_WAIT_S
        while error is not None and store.add(_FINISHERS, 0) % ranks.world_size:
            if time.monotonic() > deadline_s:
                raise error
            time.sleep(0.01)
    return ranks.min_max(int(error is not None))[1] > 0


def await_all_ranks(ranks: Ranks, advice: str, warn: Warner) -> None:
    """Rank 0 warns, and later raises GroupError, if the other ranks do not call this. They may wait for rank 0 for long."""
    if ranks.group is None:
        return
    # A message, since a collective would be matched with whichever one the other ranks are in.
    token = torch.zeros(1, device="cpu")
    if ranks.rank:
        ranks.group.send([token], 0, _TAG).wait()
        return
    warning = f"rank 0 has waited {PATIENCE_S:g} s for the other ranks. Unless they are just slow, {advice}"
    with warn.if_slow(PATIENCE_S, warning) as timer:
        for rank in range(1, ranks.world_size):
            try:
                ranks.group.recv([token], rank, _TAG).wait(timedelta(seconds=MAX_WAIT_S))
            except RuntimeError as error:
                if timer.is_alive():  # a rank has died, and the job may be launched again
                    raise
                raise GroupError(f"rank {rank} has not come: {advice}") from error
