"""SQLite opens a database for writing even to read it. One that the run may not change is opened read-only instead."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

from .wrapping import Wrapper

if TYPE_CHECKING:
    from .hooks import Guard

# From sqlite3.h: an authorizer's answers, and the actions that it is asked about.
_OK, _DENY, _IGNORE = range(3)
_DELETE, _INSERT, _PRAGMA, _UPDATE, _ATTACH = 9, 18, 19, 23, 24
_INSPECTING = ("table_", "index_", "foreign_key_")
"""How the names of the pragmas begin whose argument is no new value."""
_ATTACHING = re.compile(
    r"""\s*attach\s+(?:database\s+)?'((?:[^']|'')*)'\s+as\s+["'`\[]?(\w+)["'`\]]?[\s;]*""", re.IGNORECASE
)
_FACTORY_POSITION = 5


def file_of(database: object) -> tuple[Path | None, dict[str, str]]:
    """The file that a name or a URI stands for, if any, and the URI's parameters."""
    name = os.fsdecode(database) if isinstance(database, str | bytes | os.PathLike) else ""
    parameters = {}
    if name.startswith("file:"):
        uri = urlsplit(name)
        name, parameters = unquote(uri.path), dict(parse_qsl(uri.query))
    has_file = name not in ("", ":memory:") and parameters.get("mode") != "memory"
    return Path(name).absolute() if has_file else None, parameters


def is_read_only(parameters: dict[str, str]) -> bool:
    """Whether a URI with these `parameters` changes nothing."""
    return parameters.get("mode") == "ro" or parameters.get("immutable") == "1"


def _is_protected(guard: Guard, database: object) -> bool:
    """Whether opening `database` as it is named would allow changes that the run may not make."""
    path, parameters = file_of(database)
    if path is None or is_read_only(parameters):
        return False
    beside = (Path(f"{path}-{ending}") for ending in ("wal", "shm", "journal"))
    files = (path, *filter(Path.is_symlink, beside))  # SQLite follows no link to these
    return not all(guard.may_update(file, is_database=True) for file in files)


def _connect(_guard: Guard, connect: Callable[..., Any], /, *given: Any, **options: Any) -> Any:
    """By default, `connect` uses the native class, and not the subclass that has the wrappers."""
    if len(given) <= _FACTORY_POSITION:
        options.setdefault("factory", sys.modules["sqlite3.dbapi2"].Connection)
    return connect(*given, **options)


def _open(
    guard: Guard,
    start: Callable[..., None],
    /,
    connection: Any,
    database: object,
    *given: Any,
    **options: Any,
) -> None:
    if is_protected := _is_protected(guard, database):
        path, parameters = file_of(database)
        assert path is not None
        database, options = (
            f"{path.as_uri()}?{urlencode(parameters | {'mode': 'ro'})}",
            options | {"uri": True},
        )
    start(connection, database, *given, **options)
    connection.p2pcodistill_authorizer = authorizer = _Authorizer(guard, is_protected)
    connection.set_authorizer(authorizer)
    connection.set_trace_callback(authorizer.trace)


def _open_blob(
    _guard: Guard, blobopen: Callable[..., Any], /, connection: Any, *given: Any, **options: Any
) -> Any:
    """SQLite asks no authorizer about a blob."""
    authorizer = getattr(connection, "p2pcodistill_authorizer", None)
    if authorizer is not None and authorizer.protects(options.get("name")):
        options["readonly"] = True
    return blobopen(connection, *given, **options)


class _Authorizer:
    """`ATTACH` opens a file without Python. Only the statement's trace has its parameters, and the name of the schema.
    If that does not show them, as for a computed name, no attached database may be changed."""

    def __init__(self, guard: Guard, is_protected: bool) -> None:
        self._guard, self._is_protected = guard, is_protected
        self._schemas: set[str] = set()
        self._awaits_trace = self._has_unknown = False

    def protects(self, schema: str | None) -> bool:
        """Whether `schema` is attached, and may not be changed."""
        if schema is None or schema.lower() in ("main", "temp"):
            return False
        return self._awaits_trace or self._has_unknown or schema.lower() in self._schemas

    def trace(self, statement: str) -> None:
        """SQLite is about to run this `statement`, in which it has filled in the parameters."""
        if found := _ATTACHING.fullmatch(statement):
            if _is_protected(self._guard, found[1].replace("''", "'")):
                self._schemas.add(found[2].lower())
        elif self._awaits_trace:
            self._has_unknown = True
        self._awaits_trace = False

    def __call__(
        self, action: int, first: str | None, second: str | None, schema: str | None, _: object
    ) -> int:
        if action == _ATTACH:  # the name is unknown if it is a parameter of the statement
            self._has_unknown |= self._awaits_trace
            self._awaits_trace = first is None or _is_protected(self._guard, first)
        sets = action == _PRAGMA and second is not None and not str(first).lower().startswith(_INSPECTING)
        has_protected = self._is_protected or self._schemas or self._awaits_trace or self._has_unknown
        if sets and str(first).lower() == "journal_mode" and has_protected:
            return _IGNORE  # scripts that only read set it, too
        # A change of the schema is one of the table `sqlite_master`.
        return _DENY if self.protects(schema) and (sets or action in (_DELETE, _INSERT, _UPDATE)) else _OK


WRAPPERS = [
    Wrapper("sqlite3.dbapi2", "connect", _connect),
    Wrapper("sqlite3.dbapi2", "Connection.__init__", _open),
    Wrapper("sqlite3.dbapi2", "Connection.blobopen", _open_blob),
]
