"""Lets sites begin to train together. On one machine, a short run could end while others still import their libraries."""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.records import Record

_CONNECT_S = 10.0
"""How long sites wait for their links. Some never come about, as between two sites behind NAT."""
_WITHOUT_RANKS = ("killed", "stopped", "relaying", "admission")


class StartLine:
    """The ranks of these `sites` wait in `join` until `file` exists."""

    def __init__(self, file: Path, sites: Iterable[str]) -> None:
        self.file = file
        self._awaited = {site: SiteState() for site in sites}
        self._begun_s = time.monotonic()

    def note(self, site: str, record: Record) -> None:
        """`site` has logged `record`."""
        if site in self._awaited:
            self._awaited[site].update(record)

    def give_up(self, site: str) -> None:
        """`site` is down, and nobody waits for it."""
        self._awaited.pop(site, None)

    def open_if_ready(self) -> bool:
        """Let the ranks train, once all have joined and their nodes have connected. Returns whether they may."""
        for state in self._awaited.values():
            if not (state.has_joined or state.has_finished or state.state in _WITHOUT_RANKS):
                return False
            is_connecting = not self._awaited.keys().isdisjoint(state.missing_neighbours)
            if is_connecting and time.monotonic() - self._begun_s < _CONNECT_S:
                return False
        self._awaited = {}
        self.file.touch()
        return True
