"""Notes that the script reads what has changed during an earlier run, and which the mirror could not hide."""

from __future__ import annotations

from pathlib import Path

from . import callers
from .files import has_changed, is_in_cache
from .journal import LIBRARY
from .run import Run, real

INHERITED_FILE = "inherited"
"""In the run's folder: the path of such a file."""
_OF_TOOLS = {"site-packages", "dist-packages", ".git"}
"""A user installs and commits while a run lasts, and these folders often lie in the project."""


def is_inherited(run: Run, path: Path, *, is_database: bool) -> bool:
    """Outside the project, libraries keep files of their own. So only databases count there, and what the script's own
    code opens. Raises OSError."""
    if path.suffix in (".py", ".lock") or _OF_TOOLS.intersection(path.parts):
        return False
    if not has_changed(path, run.launches) or not path.is_file():
        return False
    if run.holds(path) or run.is_shared(path) or real(path).parts[1] in ("proc", "sys") or run.is_new(path):
        return False
    if run.writer_of(path) == LIBRARY or is_in_cache(real(path), run.project) or callers.is_caching():
        return False
    return is_database or run.is_of_project(path) or (callers.is_script() and not callers.is_node())


def note_inherited(run: Run, path: Path) -> None:
    """Tell the node of the first such file."""
    if not (note := run.folder / INHERITED_FILE).exists():
        note.write_bytes(bytes(real(path)))
