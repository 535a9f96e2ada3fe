"""Which of a project's new files join its snapshot after a run has failed. The run may have lacked one. But the finished
runs have done without them, and the others must not resume from a checkpoint that the user has made since."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.files import content_of, is_bytecode
from p2pcodistill.assembly.mirror.start_files import Way


class Additions(NamedTuple):
    """New files, and new folders as a whole."""

    taken: list[Path]
    left_out: list[Path]


def after_failure(new: Mapping[Path, Way], error: str, is_output: Callable[[Path], bool]) -> Additions:
    """What the `error` names is taken. Not every error names its file, so the project's other `new` paths are, too, unless
    runs write them or they may hold a model."""
    # The first line says which run has failed, and the indented ones quote code.
    message = "\n".join(line for line in error.splitlines()[1:] if not line.startswith(" "))
    additions = Additions([], [])
    for top, paths in by_top({path for path in new if not is_bytecode(path)}).items():
        if re.search(rf"(?<![\w.-]){re.escape(top.name)}(?![\w-]|\.\w)", message):
            additions.taken.append(top)
        elif new[top] != "outside":
            is_risky = is_output(top) or any(map(_may_be_model, paths))
            (additions.left_out if is_risky else additions.taken).append(top)
    return additions


def by_top(paths: Collection[Path]) -> dict[Path, list[Path]]:
    """The `paths`, by the uppermost one of them that holds each."""
    groups: dict[Path, list[Path]] = {}
    for path in sorted(paths):
        top = next((folder for folder in reversed(path.parents) if folder in paths), path)
        groups.setdefault(top, []).append(path)
    return groups


def _may_be_model(path: Path) -> bool:
    with suppress(OSError):  # it is gone, or not this user's
        return path.is_file() and content_of(path) in ("weights", "objects")
    return False
