"""Which of the site's other runs a mirror shows: those that had finished before, since a script may go on from them."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.run import real
from p2pcodistill.assembly.mirror.originals import entries
from p2pcodistill.core.runfolder import CONFIG_FILE, EVENTS_FILE, SCENARIO_FILE, STUDY_FILE
from p2pcodistill.core.telemetry.log import read_since
from p2pcodistill.core.telemetry.node_events import NodeStopped
from p2pcodistill.core.telemetry.training_events import TrainingEnded

_MAX_SEARCHED = 10_000
"""Folders, breadth first: other programs keep their logs in `runs/`, too."""


def earlier_runs(run_root: Path, site_folder: Path, begun_s: float) -> Iterator[Path]:
    """The run folders below `run_root` whose training had finished at the Unix time `begun_s`.

    None is of the run, study or simulation that `site_folder` belongs to. A simulation sees no other simulation, whose
    arms may be its own once more."""
    root = real(run_root)
    own = [*_down_from(run_root, site_folder), *_down_from(root, real(site_folder))]  # either may be a link
    if any((root / name).exists() for name in (CONFIG_FILE, SCENARIO_FILE, STUDY_FILE)):
        return
    is_simulated = any((folder / SCENARIO_FILE).exists() for folder in own)
    waiting = deque(sorted(entries(run_root)))
    for _ in range(_MAX_SEARCHED):
        if not waiting:
            return
        folder = waiting.popleft()
        if any(map(real(folder).is_relative_to, own)) or root.is_relative_to(real(folder)):
            continue
        below = {entry.name: entry for entry in sorted(entries(folder))}
        if below.keys() >= {CONFIG_FILE, EVENTS_FILE}:
            if _had_finished(folder / EVENTS_FILE, begun_s):
                yield folder
        elif not (is_simulated and SCENARIO_FILE in below):
            waiting.extend(entry for entry in below.values() if os.path.isdir(entry))  # noqa: PTH112


def leads_to_runs(run_root: Path, entry: Path) -> bool:
    """Whether this `entry` of `run_root` is, or links to, that folder or a part of a run, a study or a simulation."""
    root, target = real(run_root), real(entry)
    return root.is_relative_to(target) or any(
        all(os.path.lexists(folder / name) for name in names)
        for folder in (root, target, *_down_from(root, target))
        for names in ((CONFIG_FILE, EVENTS_FILE), (SCENARIO_FILE,), (STUDY_FILE,))
    )


def _down_from(root: Path, path: Path) -> list[Path]:
    """The real places of `path` and its parents, as far as they lie below `root`."""
    return [real(each) for each in (path, *path.parents) if root in each.parents]


def _had_finished(events: Path, time_s: float) -> bool:
    """Not every script tells the end of its training, and a node may have been stopped while it lingered."""
    try:
        ended = read_since(events, TrainingEnded.name)[:1] or read_since(events, NodeStopped.name)[:1]
    except OSError:  # it is not this user's
        return False
    return any(
        (record.get("finished") or record.get("reason") == "finished")
        and record.get("time_unix_s", time_s) < time_s
        for record in ended
    )
