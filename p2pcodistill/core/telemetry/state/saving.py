"""Saves a snapshot of a site's state as an event in its log, and restores the state from the last snapshot. So `status`
and a restarted node need not read the whole log."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from p2pcodistill.core.telemetry.log import read_events, read_since
from p2pcodistill.core.telemetry.node_events import StateSaved
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.state.site import CoreState

FORMAT = 6
"""Raise it when a field of the state changes its meaning: older ones are then computed afresh from the events."""


adapter_of: Callable[[type], TypeAdapter[Any]] = cache(TypeAdapter)


def saved(state: CoreState) -> StateSaved:
    """The event that sums up a log whose records have led to `state`."""
    return StateSaved(FORMAT, adapter_of(type(state)).dump_python(state, mode="json"))


def read_state_of[StateT: CoreState](path: Path, state_type: type[StateT]) -> StateT:
    """The state of the site whose events are logged in `path`.

    It takes milliseconds if the log holds a state, as those of nodes do once they are longer than a megabyte. Otherwise, all
    events are read.
    """
    state = state_type()
    recent = read_since(path, StateSaved.name)
    records: Iterable[Record] = recent
    try:
        first = state.event_types.from_record(recent[0])
        if not isinstance(first, StateSaved) or first.format != FORMAT:
            raise ValueError("another version wrote it")
        state = adapter_of(state_type).validate_python(first.state)
    except IndexError, ValueError:
        records = read_events(path)
    for record in records:
        state.update(record)
    return state
