"""The layout of the codistiller's state, which suits both `torch.save` and `torch.distributed.checkpoint` (DCP).

DCP only loads the keys that a new codistiller has, and keeps any one rank's value of a key. But it stores a tuple as one
item. So whatever grows during training is wrapped in a tuple, and no key depends on the number of ranks:

    run, num_steps, ...   plain values, and the states of the script's own strategies under their names
    any_rank              (entries,) on every rank; any rank's entries serve all ranks but 0
    rank_0                (entries,) on rank 0 alone, with those that only it has
    fragments, ...        of the global model's vectors; see `federated/global_model/training/saving.py`

Before 0.4.0, all entries were at the top.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

_AT_THE_TOP = frozenset({"run", "num_steps", "num_tokens", "exchange_s", "fragments", "other_fragments"})
_OF_RANK_ZERO = frozenset({"average", "global_model"})
RESERVED_KEYS = (
    _AT_THE_TOP
    | _OF_RANK_ZERO
    | {"any_rank", "rank_0", "masked_sums", "start", "teachers", "counters", "ages"}
    | {"teacher_batch_share", "gate", "held_out_loss", "noted_held_out_loss"}
)
"""No strategy can have these names."""


def pack(entries: Mapping[str, Any], rank: int, own_strategies: Collection[str]) -> dict[str, Any]:
    """The state of `rank`."""
    state = {key: value for key, value in entries.items() if key in _AT_THE_TOP or key in own_strategies}
    rest = {key: value for key, value in entries.items() if key not in state}
    state["any_rank"] = ({key: value for key, value in rest.items() if key not in _OF_RANK_ZERO},)
    if rank == 0:
        state["rank_0"] = (rest,)
    return state


def unpack(state: Mapping[str, Any]) -> dict[str, Any]:
    """The entries of a state that any version has saved."""
    (entries,) = state.get("rank_0") or state.get("any_rank") or ({},)
    return {**entries, **state}
