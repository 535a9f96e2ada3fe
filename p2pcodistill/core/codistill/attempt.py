"""The attempt that a launch belongs to, as its ranks see it. Only they know whether they resume or begin at step 0."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from p2pcodistill.core.codistill.exchange import AttemptExchange, Exchange


class Attempt:
    """Keeps what the `teachers` have aborted from a student that has not learnt from them yet. Only rank 0 matters."""

    def __init__(self, exchange: Exchange, teachers: Collection[str]) -> None:
        self._exchange = exchange if isinstance(exchange, AttemptExchange) else None
        self._teachers = frozenset(teachers)
        self._number, self._is_resumed = self._exchange.attempt if self._exchange else 0, False
        self.trust(())

    def trust(self, teachers: Collection[str]) -> None:
        """Take whatever the node holds of these `teachers`, and of no others."""
        self._trusted = self._teachers.intersection(teachers)
        if self._exchange is not None:
            self._exchange.doubt(self._teachers - self._trusted)

    def begin(self) -> None:
        """The student has trained, and may be published. Only the first call counts."""
        if self._exchange is not None:
            self._exchange.begin_attempt(self._number, is_resumed=self._is_resumed)

    def state_dict(self, loaded: Collection[str]) -> dict[str, Any]:
        """For a training checkpoint of a student that has `loaded` these teachers."""
        return {"number": self._number, "trusted": sorted(self._trusted.union(loaded))}

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Resume within the same run. Checkpoints from before 0.11.0 have no `state`."""
        self._number, self._is_resumed = state["number"] if state else 0, True
        self.trust(state["trusted"] if state else self._teachers)
