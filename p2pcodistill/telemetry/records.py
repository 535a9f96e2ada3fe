"""Events as records, and back.

An event's record is one flat JSON object: `event` (its name), `time_unix_s` (the wall clock of the machine that wrote it;
informative only, nothing is ordered by it) and the fields of its class.
"""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import MISSING, asdict, fields
from operator import itemgetter
from typing import Any, TypeAlias, get_args, get_origin, get_type_hints

from p2pcodistill.telemetry import node_events, simulation_events, sum_events, training_events
from p2pcodistill.telemetry.event import Event

EVENT_TYPES: dict[str, type[Event]] = {
    event_type.name: event_type
    for module in (node_events, sum_events, training_events, simulation_events)
    for event_type in vars(module).values()
    if isinstance(event_type, type) and issubclass(event_type, Event) and event_type is not Event
}
"""Every event of this version, by its name."""

Record: TypeAlias = dict[str, Any]


def _finite(value: Any) -> Any:
    # JSON has no NaN; a diverged loss must still be readable by strict parsers.
    if isinstance(value, dict):
        return {key: _finite(inner) for key, inner in value.items()}
    return None if isinstance(value, float) and not math.isfinite(value) else value


def to_record(event: Event, *, time_unix_s: float | None = None) -> Record:
    """The flat record of `event`, stamped with `time_unix_s` (now by default)."""
    stamp = time.time() if time_unix_s is None else time_unix_s
    return {"event": event.name, "time_unix_s": stamp} | {k: _finite(v) for k, v in asdict(event).items()}


def from_record(record: Record) -> Event:
    """The event of a record; `time_unix_s` is left to the caller.

    Raises ValueError when the record names no event of this version or lacks a field.
    """
    cls = EVENT_TYPES.get(str(record.get("event")))
    if cls is None:
        raise ValueError(f"unknown event {record.get('event')!r}")
    required, optional = _FIELDS[cls]
    try:
        values = required(record)
    except KeyError as error:
        raise ValueError(f"event {cls.name!r} lacks the field {error}") from error
    if not optional:
        return cls(*values)
    return cls(*values, **{name: record[name] for name in optional if name in record})


def is_training_record(record: Any) -> bool:
    """Whether this is what `to_record` makes of an event of training, with the right type in each field.

    A record that is not would stop a node, and from its log every later one.
    """
    cls = EVENT_TYPES.get(str(record.get("event"))) if isinstance(record, dict) else None
    if cls is None or cls.__module__ != training_events.__name__ or record.get("time_unix_s") is None:
        return False
    kinds = _kinds_of(cls.name)
    return all(name in kinds and _fits(value, kinds[name]) for name, value in record.items())


@functools.cache
def _kinds_of(name: str) -> dict[str, Any]:
    cls = EVENT_TYPES[name]
    hints = get_type_hints(cls)
    return {"event": str, "time_unix_s": float} | {field.name: hints[field.name] for field in fields(cls)}


def _fits(value: Any, kind: Any) -> bool:
    origin, inner = get_origin(kind), get_args(kind)
    if origin is list:
        return type(value) is list and all(_fits(item, inner[0]) for item in value)
    if origin is dict:
        return type(value) is dict and all(
            _fits(k, inner[0]) and _fits(v, inner[1]) for k, v in value.items()
        )
    if inner:
        return any(_fits(value, option) for option in inner)
    if kind is float:  # None stands for one that is not finite
        return value is None or (type(value) in (int, float) and math.isfinite(value))
    return type(value) is kind


def _reader(cls: type[Event]) -> tuple[Callable[[Record], Sequence[Any]], list[str]]:
    """What takes the fields that every record of this event has out of one, in order, and the names of the others."""
    has_default = {f.name: not (f.default is MISSING and f.default_factory is MISSING) for f in fields(cls)}
    required = [name for name, is_optional in has_default.items() if not is_optional]
    # A getter of several items returns a tuple.
    reader = (
        itemgetter(*required) if len(required) > 1 else lambda record: [record[name] for name in required]
    )
    return reader, [name for name, is_optional in has_default.items() if is_optional]


_FIELDS = {cls: _reader(cls) for cls in EVENT_TYPES.values()}
