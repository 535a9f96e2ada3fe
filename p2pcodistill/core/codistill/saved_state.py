"""The layout of the codistiller's state dict, which suits both `torch.save` and `torch.distributed.checkpoint` (DCP).

DCP only loads the keys that a new codistiller has, and keeps any one rank's value of a key. But it stores a tuple as one
item. So whatever grows during training is wrapped in a tuple, and no key depends on the number of ranks:

    run, num_steps, ...   plain values, and the states of the script's own strategies under their names
    `_ANY_RANK`           (entries,) on every rank; any rank's entries serve all ranks but 0
    `_RANK_ZERO`          (entries,) on rank 0 alone, with those that only it has
    fragments, ...        of the global model's vectors; see `federated/global_model/training/saving.py`

DCP refuses a checkpoint that lacks a key, so the two tuples reuse the names of keys that every release has saved. That
keeps older checkpoints loadable.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from p2pcodistill.migrations import training_state

_ANY_RANK = "held_out_loss"
_RANK_ZERO = "noted_held_out_loss"
_AT_THE_TOP = frozenset(
    {"run", "num_steps", "num_tokens", "exchange_s", "counters", "start", "fragments", "other_fragments"}
)
_OF_RANK_ZERO = frozenset({"average", "global_model"})
RESERVED_KEYS = (
    _AT_THE_TOP
    | _OF_RANK_ZERO
    | {_ANY_RANK, _RANK_ZERO, "masked_sums", "teachers", "ages", "teacher_batch_share", "gate"}
    | {"told_start", "first_step", "ended_step", "burn_in_end", "has_stalled", "start_checksums", "attempt"}
    | {"unsent_updates", "rolled_back"}
)
"""No strategy can have these names."""


def pack(entries: Mapping[str, Any], rank: int, own_strategies: Collection[str]) -> dict[str, Any]:
    """Return the state dict of `rank`, with `entries` in the layout above."""
    state = {key: value for key, value in entries.items() if key in _AT_THE_TOP or key in own_strategies}
    rest = {key: value for key, value in entries.items() if key not in state}
    state[_ANY_RANK] = ({key: value for key, value in rest.items() if key not in _OF_RANK_ZERO},)
    if rank == 0:
        state[_RANK_ZERO] = (rest,)
    return state


def unpack(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a state dict that any release has saved."""
    state = training_state.laid_out(state)
    (entries,) = state.get(_RANK_ZERO) or state[_ANY_RANK]
    return training_state.upgraded(
        {**entries, **state} | {key: entries.get(key) for key in (_ANY_RANK, _RANK_ZERO)}
    )
