"""Events are what a site says about itself, as JSON lines that everything else is derived from.

A node appends every event to `events.jsonl` in its run folder; the live view, the summary and the report read events and
nothing else. Ranks hand their events to the node over the link, so one file tells the whole story of a site.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, dataclass_transform


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
@dataclass(frozen=True)
class Event:
    """Base of all events. Each is a frozen dataclass, whose `name` is the value of the record's `event` key."""

    name: ClassVar[str]

    def __init_subclass__(cls, *, name: str) -> None:
        cls.name = name
        dataclass(frozen=True)(cls)
