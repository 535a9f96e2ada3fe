"""A barrier that may fail, for calls that a training script need not make on all ranks."""

from __future__ import annotations

import time

import torch

from p2pcodistill.core.distributed.ranks import Ranks

PATIENCE_S = 10.0
_ARRIVALS = "p2pcodistill/arrivals"
_MEETINGS = "p2pcodistill/meetings"
"""The number of meetings that have taken place. A full stop after it says that there will be no more."""


def have_all_met(ranks: Ranks, device: torch.device) -> bool:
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
