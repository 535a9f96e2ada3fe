"""SQLite opens a database for writing even to read it. One that the run may not change is opened read-only instead."""

from __future__ import annotations

import os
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


def _connect(
    guard: Guard, connect: Callable[..., Any], /, database: object, *given: Any, **options: Any
) -> Any:
    if is_protected := _is_protected(guard, database):
        path, parameters = file_of(database)
        assert path is not None
        database, options = (
            f"{path.as_uri()}?{urlencode(parameters | {'mode': 'ro'})}",
            options | {"uri": True},
        )
    connection = connect(database, *given, **options)
    connection.set_authorizer(_Authorizer(guard, is_protected))
    return connection


class _Authorizer:
    """`ATTACH` opens a file without Python, and SQLite does not say under which name. So once a file is attached that may be
    protected, no attached database may be changed."""

    def __init__(self, guard: Guard, is_protected: bool) -> None:
        self._guard, self._is_protected, self._has_attached = guard, is_protected, False

    def __call__(
        self, action: int, first: str | None, second: str | None, schema: str | None, _: object
    ) -> int:
        if action == _ATTACH:  # the name is unknown if it is a parameter of the statement
            self._has_attached |= first is None or _is_protected(self._guard, first)
        is_attached = self._has_attached and schema not in (None, "main", "temp")
        sets = action == _PRAGMA and second is not None and not str(first).lower().startswith(_INSPECTING)
        if sets and str(first).lower() == "journal_mode" and (self._is_protected or self._has_attached):
            return _IGNORE  # scripts that only read set it, too
        # A change of the schema is one of the table `sqlite_master`.
        return _DENY if is_attached and (sets or action in (_DELETE, _INSERT, _UPDATE)) else _OK


WRAPPER = Wrapper("sqlite3.dbapi2", "connect", _connect)
