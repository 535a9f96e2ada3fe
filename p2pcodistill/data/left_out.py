"""Says which files in folders of data are left out, by name and with the reason."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

_MAX_NAMES = 4
_logger = logging.getLogger("p2pcodistill")


def warn_of_left_out(place: object, left_out: Mapping[Path, str]) -> None:
    """Log which files of `place` are left out, if any: {file: why}."""
    if left_out:
        _logger.warning("left out of %s: %s", place, describe_left_out(left_out))


def describe_left_out(left_out: Mapping[Path, str]) -> str:
    """A few names for each reason, and how many more there are."""
    names = defaultdict(list)
    for file, why in left_out.items():
        names[why].append(file.name)
    return "; ".join(f"{_some_of(files)} ({why})" for why, files in names.items())


def _some_of(names: list[str]) -> str:
    shown = ", ".join(names[:_MAX_NAMES])
    return f"{shown} and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else shown
