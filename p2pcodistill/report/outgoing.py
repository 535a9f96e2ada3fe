"""The record of each part of a sum and each frame that has left a site, for its data protection officer."""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path

from p2pcodistill.assembly.events import EVENTS, from_record
from p2pcodistill.assembly.features import feature, folder_of_event
from p2pcodistill.core.files.foreign import require_room
from p2pcodistill.core.files.spreadsheets import write_csv
from p2pcodistill.core.telemetry.log import read_events
from p2pcodistill.core.telemetry.node_events import (
    FramePublished,
    KeptWeightsServed,
    MemberTrustChanged,
    NodeStarted,
    StartServed,
    SumServed,
)
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.training_events import FramesDescribed, RowsCounted, TrainingStarted
from p2pcodistill.core.words import printable
from p2pcodistill.report.part import ReportPart, parts_of

OUTGOING_FILE = "outgoing.csv"
_HEADINGS = b"time,kind,name,rows,bytes,for,summed with"
MAX_SHOWN = 200
"""A page lists this many of the newest items; the file has all."""
_EVENTS = frozenset(
    event.name
    for event in (
        NodeStarted,
        MemberTrustChanged,
        FramesDescribed,
        RowsCounted,
        TrainingStarted,
        FramePublished,
        StartServed,
        SumServed,
        KeptWeightsServed,
    )
)


class Kind(StrEnum):
    """What an item is, in the words of the record."""

    PART = "masked part of a sum"
    CONTRIBUTION = "contribution to the global model"
    START = "checkpoint to start from"
    INITIAL = "initial weights, offered to neighbours that lack them"
    KEPT = "final weights, passed on to all members with cross_site"
    WEIGHTS = "frame of weights"
    PREDICTIONS = "frame of predictions on shared examples"
    FRAME = "frame of weights or predictions"
    """Logs from before 0.12.0 do not say which."""


@dataclass(frozen=True, slots=True)
class Item:
    """One thing that the site has published for the `recipients`. `num_rows` is None if the site's code has not told them.
    A part is masked together with those of the members `summed_with`."""

    time_unix_s: float
    kind: Kind
    title: str
    num_rows: int | None
    num_bytes: int
    recipients: tuple[str, ...]
    summed_with: tuple[str, ...] = ()

    @property
    def cells(self) -> dict[str, str | int | None]:
        """By the headings of the record's columns."""
        return {
            "time": _time_in_words(self.time_unix_s),
            "kind": self.kind.value,
            "name": printable(self.title),
            "rows": self.num_rows,
            "bytes": self.num_bytes,
            "for": _listed(self.recipients),
            "summed with": _listed(self.summed_with),
        }


@dataclass(frozen=True, slots=True)
class Outgoing:
    """The `items` that have left a site, the oldest first. `examples` is what its task calls the rows that are counted."""

    items: list[Item]
    examples: str = "rows"

    @classmethod
    def read(cls, path: Path, examples: str = "rows") -> Outgoing:
        """From the log of events at `path`."""
        return cls([*items_of(read_events(path))], examples)

    @property
    def has_sums(self) -> bool:
        """Whether any item is a part of a sum."""
        return any(item.kind is Kind.PART for item in self.items)

    @property
    def newest(self) -> list[Item]:
        """The items that a page lists."""
        return self.items[-MAX_SHOWN:]

    def sentences(self) -> list[str]:
        """A sentence for all items of one kind that were for the same members."""
        groups: dict[tuple[Kind, tuple[str, ...]], list[Item]] = {}
        for item in self.items:
            groups.setdefault((item.kind, item.recipients), []).append(item)
        return [_group_in_words(items, self.examples) for items in groups.values()]

    def lines(self, path: Path) -> list[str]:
        """For a terminal, if the record is written to `path`."""
        return [f"What has left this site ({path} lists each):", *(f"  {each}" for each in self.sentences())]

    def write(self, path: Path) -> None:
        """Write all items as a table. There has to be one."""
        rows = [item.cells for item in self.items]
        write_csv(path, [{heading: [row[heading] for row in rows] for heading in rows[0]}])


def require_room_for_record(folder: Path) -> None:
    """Raise RunFolderError if what `folder` has under the record's name is no earlier record."""
    if (path := folder / OUTGOING_FILE).is_file():
        with path.open("rb") as file:
            if file.readline(2 * len(_HEADINGS)).removeprefix(codecs.BOM_UTF8).rstrip() == _HEADINGS:
                return
    require_room(folder, [OUTGOING_FILE])


@dataclass
class SendingSite:
    """What the events so far say of the site and of whom it sends to."""

    site: str = ""
    students: set[str] = field(default_factory=set)
    distrusted: set[str] = field(default_factory=set)
    frame_kind: Kind = Kind.FRAME

    def others(self, names: Iterable[str]) -> tuple[str, ...]:
        """Without the site itself, and in order."""
        return tuple(sorted({*names} - {self.site}))


def items_of(records: Iterable[Record]) -> Iterator[Item]:
    """What has left the site with these `records`."""
    sender, num_rows, parts = SendingSite(), None, dict[str, list[ReportPart]]()
    past_end = None  # the last checkpoint may be numbered one past the last step
    for record in records:
        name = str(record.get("event"))
        folder = None if name in EVENTS.by_name else folder_of_event(name)
        if name not in _EVENTS and folder is None:
            continue
        try:
            event = from_record(record)
        except ValueError:
            continue
        time_s = float(record.get("time_unix_s") or 0.0)
        recipients = sender.others(sender.students - sender.distrusted)
        match event:
            case _ if folder is not None:
                for part in parts.setdefault(folder, [*parts_of([feature(folder)])]):
                    yield from part.sent(event, time_s, sender)
            case NodeStarted():
                students = set(event.students if event.students or event.teachers else event.neighbours)
                kind = Kind.CONTRIBUTION if event.has_global_model else Kind.FRAME
                sender, num_rows = SendingSite(event.site, students, frame_kind=kind), None
            case MemberTrustChanged(is_trusted=True):
                sender.distrusted.discard(event.member)
            case MemberTrustChanged():
                sender.distrusted.add(event.member)
            case FramesDescribed() if sender.frame_kind is not Kind.CONTRIBUTION:
                sender.frame_kind = Kind.PREDICTIONS if event.has_predictions else Kind.WEIGHTS
            case RowsCounted():
                num_rows = event.num_rows
            case TrainingStarted():
                past_end = event.num_steps + 1 if event.num_steps else None
            case FramePublished(is_start=True) if recipients:
                yield Item(time_s, Kind.INITIAL, "step 0", None, event.num_bytes, recipients)
            case FramePublished() if recipients:
                title = f"{event.kind} of step {event.step - (event.step == past_end)}"
                yield Item(time_s, sender.frame_kind, title, num_rows, event.num_bytes, recipients)
            case StartServed():
                yield Item(time_s, Kind.START, event.digest, None, event.num_bytes, (event.peer,))
            case KeptWeightsServed():
                rows = num_rows if event.member == sender.site else None
                yield Item(time_s, Kind.KEPT, f"of {event.member}", rows, event.num_bytes, (event.peer,))
            case SumServed():
                yield Item(
                    time_s, Kind.START, "sum of all members' steps", None, event.num_bytes, (event.peer,)
                )


def _group_in_words(items: list[Item], examples: str) -> str:
    first, counts = items[0], sorted({item.num_rows for item in items if item.num_rows is not None})
    span = " to ".join(f"{count:,}" for count in dict.fromkeys(counts[:1] + counts[-1:]))
    rows = f", over {span} {examples}" if counts else ""
    start, end = _time_in_words(first.time_unix_s), _time_in_words(items[-1].time_unix_s)
    when = f"at {start}" if start == end else f"from {start} to {end}"
    return f"{len(items):,} × {first.kind.value}{rows}, for {_listed(first.recipients)}, {when}"


def _listed(names: Iterable[str]) -> str:
    return ", ".join(map(printable, names))


def _time_in_words(time_unix_s: float) -> str:
    return f"{datetime.fromtimestamp(time_unix_s, UTC):%Y-%m-%d %H:%M:%S} UTC"
