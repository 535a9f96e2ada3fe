"""Outside its own folder, a run changes only what it has made itself, and logs and caches. It only reads earlier runs.

Before the script writes to a link in its mirror, that link becomes a file of its own. If it would reach another's file
in any other way, it gets a `GuardPermissionError`.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path
from typing import Literal, TypeAlias

from . import callers
from .files import CACHES, MAX_COPIED_BYTES, content_of, has_changed, is_in_cache, is_log
from .journal import LIBRARY
from .run import Run, real

Change: TypeAlias = Literal["replace", "update", "transact", "append", "touch", "move", "remove"]
"""To `transact` is to update a database, and to `touch` is to change a file's times, mode or owner."""


class GuardPermissionError(PermissionError):
    """The script was about to change a file that is not its own."""


def refusal(original: Path) -> str:
    """Why the script was stopped."""
    return (
        f"{original} would be changed, but this run has not made it: let the script save in p2pcodistill.site().folder, "
        "which is {folder} in its arguments under simulate, and open its data for reading only. If that is a cache, add "
        "its folder to group.shared_folders"
    )


def before_write(run: Run, path: Path, change: Change) -> None:
    """The script is about to open `path` for this `change`, which follows links."""
    original = real(path)
    if run.holds(original) or (path.exists() and not path.is_file()):
        return
    if path.is_symlink() and run.holds(path.parent) and run.writer_of(path) != run.name:
        _detach(run, path, keeps_content=change != "replace" and path.exists())
    elif path.exists():
        _require_allowed(run, path, change)
    else:
        before_making(run, original)
    if not run.holds(path) and (change == "append" or callers.is_logging()):
        run.journal.note_log(original)


def before_making(run: Run, path: Path) -> None:
    """The script is about to make a file or folder, unless that exists."""
    if not (os.path.lexists(path) or run.holds(path)):
        if run.is_in_earlier_run(path):
            raise GuardPermissionError(refusal(real(path)))
        is_cache = callers.is_caching() or (not callers.is_script() and is_in_cache(real(path), run.project))
        run.journal.note(real(path), LIBRARY if is_cache else run.name)


def before_removal(run: Run, path: Path, change: Change = "remove") -> None:
    """A file or a whole folder is about to lose the name `path`."""
    if run.holds(path.parent):
        return
    for file in _files_at(path):
        _require_allowed(run, file, change)
    # A link such as `best.pt` is the name by which the user loads a model.
    is_kept_link = path.is_symlink() and not (run.holds(path) or callers.is_caching())
    if is_kept_link and any(is_others_model(run, file) for file in _files_at(real(path))):
        raise GuardPermissionError(refusal(path))


def before_move(run: Run, source: Path, target: Path) -> None:
    """The script is about to rename a file or a folder."""
    before_removal(run, source, "move")
    before_removal(run, target, "replace")
    if not run.holds(target.parent):
        for file in _files_at(source):
            before_making(run, target / file.relative_to(source))


def is_others_model(run: Run, path: Path) -> bool:
    """Whether `path` has weights that the run may not delete."""
    with contextlib.suppress(OSError):
        return path.is_file() and content_of(path) == "weights" and not _is_allowed(run, path, "remove")
    return False


def _files_at(path: Path) -> list[Path]:
    paths = path.rglob("*") if path.is_dir() and not path.is_symlink() else [path]
    return [each for each in paths if each.is_file() and not each.is_symlink()]


def _detach(run: Run, link: Path, *, keeps_content: bool) -> None:
    original = real(link)
    if keeps_content and original.stat().st_size > MAX_COPIED_BYTES:
        raise GuardPermissionError(refusal(original))
    staged = link.with_name(f".copy-{os.getpid()}")  # other ranks may open the file meanwhile
    shutil.copyfile(original if keeps_content else os.devnull, staged)
    run.copied[link] = original if keeps_content else link
    staged.replace(link)


def _require_allowed(run: Run, path: Path, change: Change) -> None:
    with contextlib.suppress(FileNotFoundError):  # another process has just removed it
        if _is_allowed(run, path, change):
            return
        if run.is_shared(path):
            raise GuardPermissionError(
                f"{real(path)} would be changed, but even in group.shared_folders, your files and the tensors of other "
                "runs stay: let the script use a cache that exists, and save all else in p2pcodistill.site().folder"
            )
        raise GuardPermissionError(refusal(real(path)))


def _is_allowed(run: Run, path: Path, change: Change) -> bool:
    file, writer = real(path), run.writer_of(path)
    if writer == run.name or run.holds(file) or file.parts[1] in ("proc", "sys"):
        return True
    if run.is_in_earlier_run(file):
        return False
    if run.is_new(file) and (run.is_shared(file) or (writer is None and _may_be_own(run, path, change))):
        return True
    if change == "transact" and _is_open_database(run, file):
        return True
    content = content_of(file)
    if writer == LIBRARY or is_in_cache(file, run.project):
        if content == "weights":
            return callers.is_caching() or (writer == LIBRARY and run.is_new(file))
        is_scratch = content == "text" and (
            writer is not None or is_log(file) or not CACHES.isdisjoint(file.parts)
        )
        return (
            is_scratch
            or (content, change) == ("text", "append")
            or callers.is_caching()
            or not callers.is_script()
        )
    if content in ("weights", "objects"):
        return callers.is_caching() and content == "objects" and not run.is_of_project(path)
    is_of_a_run = writer is not None or has_changed(file, run.launches)
    if file.suffix == ".lock" or (is_of_a_run and run.is_shared(file)):
        return True
    if run.is_of_project(path) and not is_of_a_run:
        return change == "append" and is_log(file)
    if change == "append" or not file.stat().st_size:
        return True
    if (
        content == "other"
        and not is_of_a_run
        and (change == "touch" or (change == "update" and run.is_shared(file)))
    ):
        return True
    return is_log(file) or callers.is_logging() or callers.is_caching()


def _is_open_database(run: Run, file: Path) -> bool:
    """Whether all runs may change this database, because it is no original: it is new, shared, a logger's or a cache."""
    is_cache = is_in_cache(file, run.project) and "cache" in str(file).lower()
    is_of_logger = file.name == "mlflow.db" or callers.is_tracking() or callers.is_logging()
    return run.is_new(file) or run.is_shared(file) or is_cache or is_of_logger or callers.is_caching()


def _may_be_own(run: Run, path: Path, change: Change) -> bool:
    """A new file that the journal lacks is the user's, or comes from native code, after which a script may tidy up."""
    if change == "remove" and not any(run.writer_of(each) == run.name for each in real(path).parents):
        return not run.is_of_project(path) and content_of(path) in ("text", "other")
    return change != "replace"
