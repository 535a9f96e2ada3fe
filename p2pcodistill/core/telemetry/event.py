"""The base class of *events*, the structured log entries from which all of a site's status and reports are derived.

A node appends every event to `events.jsonl` in its run folder, as one line of JSON. The live view, the summary and the
report read nothing but events. The training ranks send theirs to the node over their link, so one log has all events of a
site.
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
