"""A site's event log: appends events to it, rotates its files, and reads it while it grows.

The newest events are in one JSONL file, `events.jsonl`. At MAX_FILE_BYTES, that file is renamed to `events-000001.jsonl`,
which is then compressed to `events-000001.jsonl.gz`, and a new one begins. No file is ever deleted: readers start from
the first one.

A *recap* is an event with a snapshot of the state that all earlier events have led to. A log with a `recap` function
writes one every RECAP_INTERVAL_BYTES and at the start of each file. So the end of the log suffices to restore a site's
state.
"""

from __future__ import annotations

import contextlib
import gzip
import io
import json
import os
import re
import shutil
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO

from pydantic_core import from_json

from p2pcodistill.core.files.atomic import replacing
from p2pcodistill.core.files.private import private
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import Record, to_record
from p2pcodistill.migrations import events as migrations

MAX_FILE_BYTES = 32 << 20
RECAP_INTERVAL_BYTES = 1 << 20
_MAX_RECAP_DISTANCE_BYTES = 4 * RECAP_INTERVAL_BYTES
_BLOCK_BYTES = 1 << 20
_MAX_UNWRITTEN_BYTES = 16 << 20


class EventLog:
    """Appends events to a log and hands each to subscribers, in order.

    Lines are flushed one by one, so that a reader (the live view of `simulate`, `tail -F`) is never far behind and a
    killed node loses at most the line being written. Only a log with a `recap` is split into several files. Lines that
    cannot be written to disk are buffered in memory, up to a limit, and written before the next line.
    """

    def __init__(
        self, path: Path, *subscribers: Callable[[Record], object], recap: Callable[[], Event] | None = None
    ) -> None:
        self._path, self._recap = path, recap
        self._file = _open(path)
        self._unwritten = bytearray()
        self._subscribers = list(subscribers)
        self.on_error: Callable[[OSError], None] = _reraise
        """Gets the errors of the disk, after the subscribers have got the event."""
        self._packing: threading.Thread | None = None
        self._num_bytes = self._num_bytes_since_recap = path.stat().st_size
        if _ends_within_a_line(path):  # a killed writer left its last line incomplete
            self._unwritten += b"\n"

    def write(self, event: Event) -> None:
        """Append one event."""
        self.write_record(to_record(event))

    def write_record(self, record: Record) -> None:
        """Append a record that was stamped elsewhere (a rank's)."""
        with self._writing():
            try:
                self._append(record)
            finally:
                self._notify(record)
        is_due = self._num_bytes_since_recap >= RECAP_INTERVAL_BYTES and not self._unwritten
        if self._recap is not None and is_due:
            with self._writing():
                if self._num_bytes >= MAX_FILE_BYTES:
                    self._begin_file()
                self._append(to_record(self._recap()))
            self._num_bytes_since_recap = 0

    def _notify(self, record: Record) -> None:
        for subscriber in list(self._subscribers):
            try:
                subscriber(record)
            except OSError:  # it prints into a pipe that nobody reads any more: the site goes on without it
                self._subscribers.remove(subscriber)

    def flush(self) -> bool:
        """Try again to write what the disk has not taken. Returns whether it has all events now."""
        with self._writing():
            self._drain()
        return not self._unwritten

    def sync(self) -> None:
        """Let what has been written outlast a loss of power. Raises OSError."""
        os.fsync(self._file.fileno())

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.on_error(error)

    def _append(self, record: Record) -> None:
        line = json.dumps(record, separators=(",", ":"), allow_nan=False) + "\n"
        if len(self._unwritten) < _MAX_UNWRITTEN_BYTES:
            self._unwritten += line.encode()
            self._num_bytes += len(line)  # all of it is ASCII
            self._num_bytes_since_recap += len(line)
        self._drain()

    def _drain(self) -> None:
        while self._unwritten:
            del self._unwritten[: self._file.write(bytes(self._unwritten))]

    def _begin_file(self) -> None:
        if self._packing is not None:
            self._packing.join()
        earlier = _earlier_files(self._path)
        self._path.rename(_earlier_file(self._path, max(earlier, default=0) + 1))
        with self._file:
            self._file, self._num_bytes = _open(self._path), 0
        self._packing = threading.Thread(target=_pack_all, args=(self._path,), name="pack-events")
        self._packing.start()

    def close(self) -> None:
        """Close the file; further writes raise ValueError. If the disk is full, `write` has already said so."""
        if self._packing is not None:
            self._packing.join()
        if not self._file.closed:
            with contextlib.suppress(OSError), self._file:
                self._drain()


def _reraise(error: OSError) -> None:
    raise error


def _ends_within_a_line(path: Path) -> bool:
    with path.open("rb") as file:
        return file.seek(0, os.SEEK_END) > 0 and file.seek(-1, os.SEEK_END) >= 0 and file.read(1) != b"\n"


def _open(path: Path) -> io.FileIO:
    return open(path, "a+b", buffering=0, opener=private)


def _earlier_file(path: Path, number: int) -> Path:
    return path.with_name(f"{path.stem}-{number:06}{path.suffix}")


def _earlier_files(path: Path) -> dict[int, Path]:
    """The files of the log that are complete, by number. One that is being compressed counts as it was."""
    name = re.compile(rf"{re.escape(path.stem)}-(\d+){re.escape(path.suffix)}(\.gz)?")
    found = {}
    for entry in sorted(
        (each.name for each in path.parent.iterdir()), reverse=True
    ):  # the uncompressed one wins
        if match := name.fullmatch(entry):
            found[int(match[1])] = path.parent / entry
    return dict(sorted(found.items()))


def _pack_all(path: Path) -> None:
    """Compress what is complete. If the disk is full, it stays as it is."""
    for file in _earlier_files(path).values():
        if file.suffix != ".gz":
            packed, staged = file.with_name(f"{file.name}.gz"), file.with_name(f"{file.name}.new")
            with contextlib.suppress(OSError):
                with (
                    replacing(packed, staged),
                    file.open("rb") as source,
                    gzip.open(staged, "wb", compresslevel=6) as target,
                ):
                    shutil.copyfileobj(source, target, _BLOCK_BYTES)
                file.unlink()


class EventTail:
    """Reads a growing log of events from where it left off. An incomplete last line is left for later."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._num_files_read = 0
        self._offset_bytes = 0

    def read(self) -> Iterator[Record]:
        """Yield the records that have been completed since the last call; nothing while the file does not exist."""
        while True:
            try:
                # Opened before looking for others: if it is set aside meanwhile, this is still the same file.
                newest = self._path.open("rb")
            except FileNotFoundError:
                if not self._path.parent.exists():
                    return
                newest = None
            with newest or contextlib.nullcontext():
                earlier = [number for number in _earlier_files(self._path) if number > self._num_files_read]
                if not earlier:
                    if newest is not None:
                        yield from self._read_lines(newest)
                    return
            with _open_earlier(self._path, earlier[0]) as file:
                yield from self._read_lines(file)
            self._num_files_read, self._offset_bytes = earlier[0], 0

    def _read_lines(self, file: IO[bytes]) -> Iterator[Record]:
        file.seek(self._offset_bytes)
        for line in file:
            if not line.endswith(b"\n"):
                return
            self._offset_bytes += len(line)
            if (record := _parse(line)) is not None:
                yield record


def read_events(path: Path) -> Iterator[Record]:
    """All records of a log that any release has written, in today's form."""
    return migrations.upgraded(EventTail(path).read())


def _open_earlier(path: Path, number: int) -> IO[bytes]:
    plain = _earlier_file(path, number)
    try:
        return plain.open("rb")
    except FileNotFoundError:  # it is compressed by now
        return io.BufferedReader(gzip.GzipFile(f"{plain}.gz"))  # whose lines are read much faster


def _parse(line: bytes) -> Record | None:
    try:
        record = from_json(line, cache_strings="keys")  # five times as fast as the standard library
    except ValueError:  # a killed writer's partial line, ended by the next writer's newline
        return None
    return record if isinstance(record, dict) else None


def read_since(path: Path, name: str) -> list[Record]:
    """The last record of the event `name` and everything after it, if it is near the end of a log, as a recap is; otherwise
    nothing."""
    mark = b'\n{"event":' + json.dumps(name).encode() + b","  # text within a record cannot hold a line break
    try:
        with path.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _MAX_RECAP_DISTANCE_BYTES))
            end = b"\n" + file.read()
    except FileNotFoundError:
        return []
    found = end.rfind(mark)
    lines = end[found + 1 :].splitlines(keepends=True) if found >= 0 else []
    return [record for line in lines if line.endswith(b"\n") and (record := _parse(line)) is not None]
