"""Keeps the runs of a script from each other's files, and finds those that they have shared all the same.

Each run starts in a folder of its own, with links to what the user's working folder and its parent hold. So it reads
`data/` or `../data/` as usual, and a new `model.pt` or `out/` is its own. What it writes through a link, or to an absolute
path, is shared.
"""

from __future__ import annotations

import itertools
import os
import re
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pcodistill.simulation.files import SCENARIO_FILE
from p2pcodistill.simulation.scenario.model import ScenarioConfig

_WORK_FOLDER = "work"
_MAX_SEARCHED_FILES = 100_000
_OUTER_PATH = re.compile(r"""(?:^|["'=])((?:~|\.\.)?/[\w.][^"'{\n]*)""", re.MULTILINE)
_HARMLESS = re.compile(r"\..*|__pycache__|site-packages|.*\.(log|out|err|py)")


@contextmanager
def own_folder(site_folder: Path, started_in: Path, run_root: Path) -> Iterator[Path]:
    """The working folder of a site, which stands for `started_in`. Afterwards, it only has what the script wrote."""
    own = site_folder / _WORK_FOLDER / (started_in.name or "root")
    own.mkdir(parents=True)
    links = []
    try:
        for original, mirror in ((started_in, own), (started_in.parent, own.parent)):
            for entry in _entries(original):
                link = mirror / entry.name
                if link != own and entry != run_root:
                    link.symlink_to(entry)
                    links.append(link)
        yield own
    finally:
        for link in filter(Path.is_symlink, links):
            link.unlink()


def shared_files(scenario: ScenarioConfig, folder: Path, started_in: Path, since_s: float) -> list[str]:
    """Files that all runs of the simulation in `folder` see, and that were written after the Unix time `since_s`.

    They are sought in the user's working folder, beside the script, and at the paths that its text and arguments name.
    """
    texts = [*scenario.group.script_arguments]
    texts += [argument for site in scenario.sites for argument in site.script_arguments]
    texts += [argument for arm in scenario.arms for argument in arm.script_arguments]
    roots = [started_in]
    if (script := scenario.group.script) is not None and script.is_file():
        roots += [script, script.parent]
        texts.append(script.read_text(encoding="utf-8", errors="replace"))
    for named in _OUTER_PATH.findall("\n".join(texts)):
        with suppress(OSError):  # a text may only look like a path
            path = (started_in / Path(named).expanduser()).resolve()
            if not path.name or path.parts[1] in ("dev", "proc", "sys"):
                continue
            roots.append(path)
            if path.parent.name:  # the script may add a number to the name
                roots += [entry for entry in _entries(path.parent) if entry.name.startswith(path.name)]
    found = set()
    for path in itertools.islice(_walk(dict.fromkeys(roots)), _MAX_SEARCHED_FILES):
        with suppress(OSError):
            status = path.stat()
            is_own_output = any(os.path.samestat(status, os.fstat(stream)) for stream in (1, 2))
            if path.is_file() and status.st_mtime > since_s and not is_own_output:
                found.add(path)
    # A script that saves by renaming replaces its link, but may have resumed from what that led to.
    replaced = [started_in / own.name for own in folder.glob(f"*/*/{_WORK_FOLDER}/*/*")]
    found.update(filter(Path.is_file, replaced))
    return sorted(map(str, found))


def _walk(roots: Iterable[Path]) -> Iterator[Path]:
    """Breadth first, so that a large data set does not hide the rest. Run folders of simulations are left out."""
    waiting = deque(roots)
    while waiting:
        path = waiting.popleft()
        yield path
        if len(waiting) < _MAX_SEARCHED_FILES:
            entries = _entries(path)
            if not {SCENARIO_FILE, "lock"} <= {entry.name for entry in entries}:
                waiting.extend(entry for entry in entries if not _HARMLESS.fullmatch(entry.name))


def _entries(folder: Path) -> list[Path]:
    try:
        return list(folder.iterdir())
    except OSError:  # it is no folder, or not this user's
        return []
