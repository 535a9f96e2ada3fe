"""Compares entries of `data` and `held_out`, which are paths or data sets of the hub.

Data to train on and data to evaluate on must not overlap, whatever names they are listed under.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import TypeAlias

from p2pcodistill.assembly.config.tasks.base import is_hub_source
from p2pcodistill.training.data.folders import linked_folders
from p2pcodistill.training.data.hub import HubSource

_Identity: TypeAlias = Path | HubSource


def distinct_entries(entries: Iterable[Path]) -> list[Path]:
    """`entries` in their order, without duplicates under other names. Raises DataError for a hub entry without a name."""
    found: dict[_Identity, Path] = {}
    for entry in entries:
        found.setdefault(_identity_of(entry), entry)
    return list(found.values())


def have_overlap(one: Path, other: Path) -> bool:
    """Whether two entries share examples, judging by their names and by links in folders. Raises DataError like
    `distinct_entries`."""
    mine, theirs = _identity_of(one), _identity_of(other)
    if isinstance(mine, HubSource) and isinstance(theirs, HubSource):
        # If the subset is left out, there is only one.
        have_one_subset = mine.subset is None or theirs.subset is None or mine.subset == theirs.subset
        return mine.name == theirs.name and have_one_subset and _splits_overlap(mine.split, theirs.split)
    if isinstance(mine, Path) and isinstance(theirs, Path):
        return any(
            here == there or here in there.parents or there in here.parents
            for here in (mine, *linked_folders(mine))
            for there in (theirs, *linked_folders(theirs))
        )
    return False


def _identity_of(entry: Path) -> _Identity:
    return HubSource.parse(entry) if is_hub_source(entry) else entry.resolve()


def _splits_overlap(one: str, other: str) -> bool:
    """Whether two splits such as `train`, `train[:10%]` or `train+test` share examples."""
    return any(
        "all" in (mine, theirs)
        or (mine.partition("[")[0] == theirs.partition("[")[0] and _slices_overlap(mine, theirs))
        for mine in map(str.strip, one.split("+"))
        for theirs in map(str.strip, other.split("+"))
    )


_SLICE = re.compile(r"\[(-?[\d_]+%?)?:(-?[\d_]+%?)?\]")


def _slices_overlap(one: str, other: str) -> bool:
    """Whether two slices of one split overlap. If only the length of the split could tell, as for `[:10%]` and `[1000:]`,
    they are taken to be disjoint."""
    mine, theirs = _SLICE.search(one), _SLICE.search(other)
    if one == other or mine is None or theirs is None:
        return True
    return _begins_before(mine[1], theirs[2]) and _begins_before(theirs[1], mine[2])


def _begins_before(start: str | None, stop: str | None) -> bool:
    if start in (None, "0", "0%") or stop in (None, "100%"):
        return True
    (unit, value), (others_unit, others_value) = _position(start), _position(stop)
    # A slice from the 100th example to the 100th from the end has most of the split.
    return (unit, others_unit) == ("examples", "examples from the end") or (
        unit == others_unit and value < others_value
    )


def _position(bound: str) -> tuple[str, int]:
    value = int(bound.removesuffix("%"))
    if bound.endswith("%"):
        return "percent", value % 100 if value < 0 else value
    return "examples from the end" if value < 0 else "examples", value
