"""How every benchmark prints its figures: one JSON object per line."""

from __future__ import annotations

import json
import os
import platform
from importlib.metadata import version
from typing import Any


def print_figure(figure: str, value: float | None, unit: str, **details: Any) -> None:
    """Print the `figure_line` of these arguments."""
    print(json.dumps(figure_line(figure, value, unit, **details)), flush=True)


def figure_line(
    figure: str, value: float | None, unit: str, *, on: str, case: str = "", why: str = "", **details: Any
) -> dict[str, Any]:
    """One figure.

    `on` says what the figure was measured on; the machine is added to it. `case` tells figures of the same name apart.
    `why` says why it could not be measured.
    """
    machine = f"{os.cpu_count()} cores, {platform.machine()}, Python {platform.python_version()}, torch {version('torch')}"
    line = {"figure": figure, **({"case": case} if case else {}), "value": value, "unit": unit}
    if why:
        line["why"] = why
    return line | {"measured_on": f"{on}; {machine}"} | details
