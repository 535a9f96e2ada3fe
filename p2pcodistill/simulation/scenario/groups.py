"""The folders that sort the scenarios in `simulations/`. Names, and the paths of data, do not depend on them."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

GROUPS = ("paper", "little_data", "averaging", "fine_tuning", "teachers", "topologies", "faults")


def listed_scenarios(folder: Path) -> dict[str, Path]:
    """The scenario files in `folder` and in its groups, by name."""
    return {file.stem: file for group in ("", *GROUPS) for file in sorted((folder / group).glob("*.toml"))}


def in_its_group(path: Path) -> Path:
    """`simulations/faults/kills.toml` for `simulations/kills.toml`, unless that exists. Other paths stay as they are."""
    with suppress(OSError):  # whoever reads the file says what is wrong with it
        if not path.exists() and _has_groups(path.parent):
            files = (path.parent / group / path.name for group in GROUPS)
            return next(filter(Path.is_file, files), path)
    return path


def base_folder(path: Path) -> Path:
    """Where a scenario's paths of data and graphs start: in its file's folder, or above that if it is a group."""
    folder = path.parent.absolute()
    if folder.name in GROUPS and _has_groups(folder.parent):
        return folder.parent
    return folder


def _has_groups(folder: Path) -> bool:
    """Whether this is `simulations/`: in a clone, in the installed package, or a copy."""
    return all((folder / group).is_dir() for group in GROUPS)
