"""How every benchmark prints its figures: one JSON object per line."""

from __future__ import annotations

import json
import os
import platform
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psutil

from benchmarks import rows


def print_figure(
    figure: str, value: float | None, unit: str, *, on: str, case: str = "", why: str = "", **details: Any
) -> None:
    """Print one figure, with the bounds that `rows.toml` has for it and its details, and whether all of them hold.

    `on` says what the figure was measured on; the machine is added to it. `case` tells figures of the same name apart.
    `why` says why it could not be measured. Without that, a `value` of None stands for a goal that was never reached.
    """
    machine = f"{os.cpu_count()} cores, {platform.machine()}, Python {platform.python_version()}, torch {version('torch')}"
    line = {"figure": figure, **({"case": case} if case else {}), "value": value, "unit": unit}
    every_row = (row for table in rows.tables().values() for row in table)
    bounded = [row for row in every_row if row.figure == rows.name_of(line) and row.bound]
    bound = "; ".join(f"{row.field}: {row.bound}".removeprefix("value: ") for row in bounded) or "none"
    holds = all(row.holds(row.value_in(line | details)) for row in bounded) if bounded and not why else None
    line |= {"bound": bound, "holds": holds} | ({"why": why} if why else {})
    print(json.dumps(line | {"measured_on": f"{on}; {machine}"} | details), flush=True)


def file_system_of(folder: Path) -> str:
    """The type of the file system that a folder is on, such as `ext4`."""
    mounts = [part for part in psutil.disk_partitions(all=True) if folder.is_relative_to(part.mountpoint)]
    return max(mounts, key=lambda part: len(part.mountpoint)).fstype if mounts else "an unknown file system"
