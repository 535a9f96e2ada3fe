"""Ends a study's run that reads another run's output, or resumes a training that is not its own."""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NoReturn

from . import callers
from .files import content_of, is_in_cache, is_log
from .run import Run, real

STOPPED_FILE = "stopped.json"
"""In the run's folder: the cause, which the other sites hear, and the words for this site."""
REPLACED_FILE = "replaced-start"
"""There, too: the path of a model that the script has loaded, and then saved over."""
_MAX_DEPTH = 4
_MAX_ENTRIES = 100
"""Of a part of a checkpoint that may hold an optimizer's state. Longer ones are weights or data."""


class Fold:
    """One process of a study's `run`."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._names = {Path(path).name for path in run.journal.writers()}
        """Spares most files of a data set the search for their writer."""
        self._last_loaded: Path | None = None
        """The original of what the script has last loaded, but not written."""
        self._models: dict[tuple[Path, str], Path] = {}
        """Those of such files that have a model, by `_series_of` their paths."""
        self._states: list[tuple[object, Path]] = []
        """A small object of each optimizer's or codistiller's state in such files."""

    def before_read(self, path: Path) -> None:
        """Stop if the journal says that another run has made `path`. Raises OSError."""
        run = self._run
        if path.name == ".metadata" and (file := self._original_of(path)):  # torch.distributed.checkpoint
            self._last_loaded = file.parent
        if not (path.name in self._names or path.is_symlink()) or not (file := self._original_of(path)):
            return
        if run.is_shared(file) or file.suffix == ".lock" or is_log(file) or callers.is_caching():
            return
        if (writer := run.journal.author_of(file)) and (
            callers.is_script() or not is_in_cache(file, run.project)
        ):
            self._stop_reading(file, f"which {writer} has written")

    def inherit(self, path: Path) -> None:
        """`path` has changed during an earlier run, but is not in the journal. A text is probably the user's
        correction, unless it is in a run's folder, or a script has started programs. Raises OSError."""
        study = self._run.journal.folder
        may_be_output = real(path).is_relative_to(study) or any(study.glob("*/programs-*"))
        if content_of(path) != "text" or (may_be_output and not is_log(path)):
            self._stop_reading(
                real(path),
                "which has changed during an earlier run (if you did that, `touch` it between two runs)",
            )

    def _stop_reading(self, file: Path, which: str) -> NoReturn:
        holds_project = self._run.project.is_relative_to(file.parent)
        advice = "give it a folder of its own, and add that" if holds_project else f"add {file.parent}"
        self.stop(
            "inherited",
            f"the script was about to read {file}, {which}. If it is the same for all runs, {advice} to "
            "group.shared_folders. Otherwise, let the script keep it in p2pcodistill.site().folder",
        )

    def before_replacing(self, path: Path) -> None:
        """Weights alone do not tell whether they are pretrained or from a trial. To save over them hints at a trial."""
        if file := self._models.get(_series_of(path)):
            (self._run.folder / REPLACED_FILE).write_bytes(bytes(file))

    def after_load(self, path: Path, loaded: object) -> None:
        """`torch.load` or safetensors has read `path`. A pretrained model may come with states, so only their use counts."""
        with contextlib.suppress(OSError):
            if file := self._original_of(path):
                self._last_loaded = file
                for part in _parts_of(loaded, _MAX_DEPTH):
                    if isinstance(part, dict) and (mark := _mark_of(part)) is not None:
                        self._states.append((mark, file))
                    elif _is_model(part):
                        self._models[_series_of(path)] = file

    def before_resuming(self, state: Mapping[str, Any], is_of_other_run: bool = False) -> None:
        """An optimizer or the codistiller is about to load `state`."""
        files = [file for mark, file in self._states if mark is _mark_of(state)]
        if files or is_of_other_run:
            file = files[-1] if files else self._last_loaded or "a checkpoint"
            self.stop(
                "resumed",
                f"the script resumes from {file}, which this run has not written, and that may know its test examples: move "
                "that checkpoint and those beside it away. Of a pretrained model, load only the weights",
            )

    def _original_of(self, path: Path) -> Path | None:
        """The file for which `path` stands; None if the run has written it. Raises OSError."""
        run, file = self._run, real(path)
        if file.is_relative_to(run.mirror):
            file = real("/" / file.relative_to(run.mirror))
            if not file.exists() or file.stat().st_mtime_ns != path.stat().st_mtime_ns:
                return None
        writer = run.writer_of(file)
        is_own = run.holds(file) or writer == run.name or (writer is None and run.is_new(file))
        return file if file.is_file() and not is_own else None

    def stop(self, cause: str, words: str) -> NoReturn:
        """Tell the node, and exit. A script might catch an exception, and train on with the weights that it has loaded."""
        try:
            staged = self._run.folder / f".stopped-{os.getpid()}"
            staged.write_text(json.dumps([cause, words]))
            staged.replace(self._run.folder / STOPPED_FILE)
            os.write(2, os.fsencode(f"p2pcodistill: {words}\n"))
        finally:
            os._exit(2)


def _parts_of(loaded: object, depth: int) -> Iterator[object]:
    yield loaded
    if depth and isinstance(loaded, dict | list | tuple) and len(loaded) <= _MAX_ENTRIES:
        for each in loaded.values() if isinstance(loaded, dict) else loaded:
            yield from _parts_of(each, depth - 1)


def _is_model(part: object) -> bool:
    """Whether this is a module or its `state_dict`, and no cached data."""
    if isinstance(part, dict):
        return any(str(name).rpartition(".")[2].startswith("weight") for name in part)
    return hasattr(type(part), "state_dict")


def _series_of(path: Path) -> tuple[Path, str]:
    """A script that has resumed from `epoch-7.pt` saves `epoch-8.pt`."""
    return path.parent, re.sub(r"\d+", "0", path.name)


def _mark_of(state: Mapping[str, Any]) -> object:
    """By its identity, a state is known again without keeping its tensors alive."""
    seconds = state.get("exchange_s")
    return seconds if isinstance(seconds, float) else state.get("param_groups")
