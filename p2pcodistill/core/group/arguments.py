"""Checks that all ranks of a site have passed the same arguments to `join`. Ranks that differ would enter different
collectives, and hang."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.errors import ConfigError


def require_same(ranks: Ranks, described: Mapping[str, str]) -> None:
    """On all ranks: raise the same ConfigError unless they have all `described` each argument as rank 0 has."""
    of_rank_zero = ranks.broadcast_object(dict(described))
    differing = [name for name, words in described.items() if words != of_rank_zero[name]]
    rank, _ = ranks.min_max(ranks.rank if differing else ranks.world_size)
    if rank < ranks.world_size:
        name, words = ranks.broadcast_object(differing and [differing[0], described[differing[0]]], rank)
        raise ConfigError(
            f"join's {name}= is {of_rank_zero[name]} at rank 0, and {words} at rank {rank}: pass the same on all ranks"
        )


def common_count(ranks: Ranks, name: str, count: int) -> int | None:
    """On all ranks: the highest `count` that any has passed as `name`, which describes the whole site. 0 stands for none."""
    lowest, highest = ranks.min_max(count)
    if lowest < highest and not ranks.rank:
        warn(
            f"join's {name}= is {highest:,} at one rank, and {f'{lowest:,}' if lowest else 'missing'} at another, so the "
            "site goes by the first: pass the same on all ranks"
        )
    return highest or None


def common_function(
    ranks: Ranks, name: str, function: Callable[[Any], Any] | None, *, is_sharded: bool
) -> Callable[[Any], Any] | None:
    """On all ranks: the `function` of a model that this one has passed as `name`. If only others have, it gets one that
    has no data. Raises ConfigError if rank 0 has none, or if the model `is_sharded`, and so needs all ranks to run."""
    lacking, _ = ranks.min_max(ranks.rank if function is None else ranks.world_size)
    having, _ = ranks.min_max(ranks.world_size if function is None else ranks.rank)
    if ranks.world_size in (lacking, having):
        return function
    if is_sharded or having:
        advice = "a sharded model needs it on all ranks" if is_sharded else "pass it on rank 0, or on all"
        raise ConfigError(f"rank {having} has passed {name}= to join, and rank {lacking} has not: {advice}")
    return _without_data if function is None else function


def _without_data(model: object) -> None:
    return None
