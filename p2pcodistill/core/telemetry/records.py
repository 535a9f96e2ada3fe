"""Converts events to *records*, their form in the log and in messages, and parses records back into events.

A record is one flat JSON object: `event` (the event's name), `time_unix_s` (the wall clock of the machine that wrote it;
informative only, nothing is ordered by it) and the fields of the event's class.
"""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import MISSING, asdict, fields
from operator import itemgetter
from types import ModuleType
from typing import Any, TypeAlias, get_args, get_origin, get_type_hints

from p2pcodistill.core.telemetry import node_events, training_events
from p2pcodistill.core.telemetry.event import Event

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


class EventTypes:
    """A registry of the event classes that the given modules define, by which records are parsed and validated.

    Args:
        of_training: Modules with events that the ranks of a job may report to their node.
        others: Modules with any other events.
        find: Given the name of an event that is in none of these: the types that have it, or None.
    """

    def __init__(
        self,
        of_training: Sequence[ModuleType],
        others: Sequence[ModuleType] = (),
        find: Callable[[str], EventTypes | None] = lambda name: None,
    ) -> None:
        self._find = find
        self._of_training = _events_in(of_training)
        self.by_name = _events_in(others) | self._of_training
        self._readers = {name: (cls, *_reader(cls)) for name, cls in self.by_name.items()}

    @functools.cached_property
    def _kinds(self) -> dict[str, dict[str, Any]]:
        return {name: _kinds_of(cls) for name, cls in self._of_training.items()}

    def from_record(self, record: Record) -> Event:
        """The event of a record; `time_unix_s` is left to the caller.

        Raises ValueError when the record names no known event or lacks a field.
        """
        reader = self._readers.get(name := str(record.get("event")))
        if reader is None:
            if (found := self._find(name)) is not None:
                return found.from_record(record)
            raise ValueError(f"unknown event {record.get('event')!r}")
        cls, required, optional = reader
        try:
            values = required(record)
        except KeyError as error:
            raise ValueError(f"event {cls.name!r} lacks the field {error}") from error
        if not optional:
            return cls(*values)
        return cls(*values, **{name: record[name] for name in optional if name in record})

    def is_training_record(self, record: Any) -> bool:
        """Whether `record` is what `to_record` makes of an event of training, with the right type in each field.

        Any other record would stop a node, and from its log every later node.
        """
        if not isinstance(record, dict) or record.get("time_unix_s") is None:
            return False
        if (kinds := self._kinds.get(event := str(record.get("event")))) is None:
            found = None if event in self.by_name else self._find(event)
            return found is not None and found.is_training_record(record)
        return all(name in kinds and _fits(value, kinds[name]) for name, value in record.items())


def _events_in(modules: Sequence[ModuleType]) -> dict[str, type[Event]]:
    return {
        cls.name: cls
        for module in modules
        for cls in vars(module).values()
        if isinstance(cls, type) and issubclass(cls, Event) and cls.__module__ == module.__name__
    }


def _kinds_of(cls: type[Event]) -> dict[str, Any]:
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


CORE_EVENTS = EventTypes([training_events], [node_events])
"""The events that need no feature."""
