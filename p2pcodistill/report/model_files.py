"""Names the files that hold a site's results, and the line that loads each."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from p2pcodistill.assembly.state import SiteState, read_state
from p2pcodistill.core.runfolder import BASELINE_FOLDER, EVENTS_FILE
from p2pcodistill.errors import escaped


def kept_lines(folder: Path, state: SiteState) -> Iterator[str]:
    """Of the site with this run `folder`."""
    if state.kept_model is not None:
        path = Path(state.kept_model.path)
        yield from _named("The kept model is in", path, path.parent, "kept")
        if state.kept_model.has_changed:
            yield "p2pcodistill: finish() changed the weights; any file saved before lacks that."
    if state.consensus is not None:
        yield from _named("The consensus model is in", Path(state.consensus.path), folder, "consensus")


def recommendation_lines(folder: Path, state: SiteState, verdict: str) -> Iterator[str]:
    """Which of the run's model and that of its baseline to use."""
    lone = read_state(folder / BASELINE_FOLDER / EVENTS_FILE).kept_model
    has_lost = verdict.endswith(("worse", "diverged"))
    if verdict.endswith("better"):
        where = f": {_short(Path(state.kept_model.path))}" if state.kept_model else "."
        yield escaped(f"Use the run's model, which validated better{where}")
    if lone is not None:
        words = "Use the lone model, which validated better:" if has_lost else "The lone model is in"
        yield from _named(words, Path(lone.path), folder, "alone")
    elif has_lost:
        where = escaped(_short(folder / BASELINE_FOLDER))
        yield f"Use the lone model, which validated better. What the lone script has saved is below {where}"


def _named(words: str, file: Path, folder: Path, which: str) -> Iterator[str]:
    more = "" if which == "kept" else f", {which!r}"
    yield escaped(f"{words} {_short(file)}")
    yield f"  p2pcodistill.load_weights(model, {_short(folder)!r}{more})"


def _short(path: Path) -> str:
    return min(str(path), os.path.relpath(path), key=len)
