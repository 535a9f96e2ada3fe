"""Implements the codistiller's `state_dict` and `load_state_dict`, for training checkpoints. `saved_state` has the
layout."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.finalization import Finalizer
from p2pcodistill.core.codistill.saved_state import pack, unpack
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.strategies.base import Strategy
from p2pcodistill.errors import GroupError


class StateDictHandler:
    """Saves and restores the state of one rank in `run`. The states of the `own_strategies`, which the script has added,
    are top-level entries."""

    def __init__(
        self,
        run: str,
        ranks: Ranks,
        collaboration: Collaboration,
        ending: Finalizer,
        strategies: Sequence[Strategy],
        own_strategies: Sequence[Strategy],
    ) -> None:
        self._run, self._ranks, self._collaboration, self._ending = run, ranks, collaboration, ending
        self._strategies, self._own_names = strategies, [each.name for each in own_strategies]

    def save(self, extra: Mapping[str, Any], *, sharded: bool) -> dict[str, Any]:
        """Return the state dict, including the codistiller's `extra` entries; see `Codistiller.state_dict`."""
        entries = {
            "run": self._run,
            **extra,
            **self._collaboration.state_dict(sharded=sharded),
            **self._ending.state_dict(),
            **{each.name: state for each in self._strategies if (state := each.state_dict()) is not None},
        }
        return pack(entries, self._ranks.rank, self._own_names)

    def open(self, state: Mapping[str, Any]) -> tuple[dict[str, Any], bool]:
        """On every rank, unpack `state`. Returns its entries, and whether they are from this run.

        Raises GroupError unless all ranks resume from one step, and ValueError if a later one has been published."""
        entries = unpack(state)
        is_same_run = entries.get("run", self._run) == self._run
        sys.audit("p2pcodistill.resume", entries, not is_same_run)  # a study's run may only resume itself
        published_step = self._collaboration.earliest_resumed_step
        lowest, highest = self._ranks.min_max(entries["num_steps"])
        if lowest != highest:
            raise GroupError(
                f"the ranks resume from different steps, {lowest} and {highest}: let all load states of the same step, from "
                "a folder that all their machines see"
            )
        if published_step > highest:
            raise ValueError(
                f"step {published_step} has been published, and students accept nothing older: to go back to step "
                f"{highest}, end the script with an error; the node restarts it, and it can load that step"
            )
        return entries, is_same_run

    def load(self, entries: Mapping[str, Any], *, is_same_run: bool) -> None:
        """On every rank, load the `entries` that `open` has returned."""
        self._ending.load_state_dict(entries if is_same_run else {})
        for strategy in self._strategies:
            if (saved := entries.get(strategy.name)) is not None and (
                is_same_run or not strategy.is_tied_to_run
            ):
                strategy.load_state_dict(saved)
        self._collaboration.load_state_dict(entries, is_same_run=is_same_run)
        for strategy in self._strategies:
            strategy.restart(entries["num_steps"], teacher=None)
