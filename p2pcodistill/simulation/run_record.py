"""`run.json` in a simulation's run folder: its format, settings and environment. Written before anything starts."""

from __future__ import annotations

import importlib.metadata
import json
import platform
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pcodistill import __version__
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.errors import RunFolderError

RUN_FORMAT = 1
"""Version of the run folder's format. Raise it when current readers would misunderstand a new folder."""
RUN_RECORD_FILE = "run.json"


@dataclass(frozen=True, slots=True)
class Setup:
    """Settings beyond the scenario with which a simulation was started. It resumes with the same ones."""

    num_cores: int
    in_namespaces: bool
    started_in: Path
    """The working folder, from which a script's relative paths count."""


def write_run_record(folder: Path, num_cores: int, scenario: str, *, in_namespaces: bool = False) -> None:
    """Record the environment, the settings and the scenario's digest of the new run in `folder`."""
    setup = {"num_cores": num_cores, "in_namespaces": in_namespaces, "started_in": str(Path.cwd())}
    made_with = versions(num_cores)
    _write(folder, {"format": RUN_FORMAT, "scenario": scenario, "made_with": made_with, "setup": setup})


def is_run_of(folder: Path, scenario: str) -> bool:
    """Whether the run in `folder` was recorded as one of the scenario with this digest."""
    try:
        noted = _read(folder)
    except OSError, ValueError:
        return False
    return isinstance(noted, dict) and noted.get("scenario") == scenario


def note_start(folder: Path, num_cores: int) -> None:
    """Record the environment in which the run resumes, if it has changed. Raises RunFolderError as `read_setup` does."""
    made_with = _all_made_with(folder)
    if (now := versions(num_cores)) != made_with[-1]:
        _write(folder, _read(folder) | {"went_on_with": [*made_with[1:], now]})


def note_scenario(folder: Path, scenario: str) -> None:
    """Record the digest of the scenario with which the run has been corrected."""
    _write(folder, _read(folder) | {"scenario": scenario})


def note_shared_files(folder: Path, paths: Sequence[str]) -> None:
    """Record more of the files that the runs of a script have shared."""
    _write(folder, _read(folder) | {"shared_files": sorted({*read_shared_files(folder), *paths})})


def read_shared_files(folder: Path) -> list[str]:
    """What `note_shared_files` has recorded."""
    try:
        return [*map(str, _read(folder)["shared_files"])]
    except OSError, ValueError, KeyError, TypeError:
        return []


def describe_changes(folder: Path) -> list[str]:
    """One line that lists what has changed in the environment since the start, if anything."""
    made_with = _all_made_with(folder)
    changes = []
    for name in made_with[0]:
        used = list(dict.fromkeys(versions.get(name, "unknown") for versions in made_with))
        if len(used) > 1:
            changes.append(f"{name} {', then '.join(used)}")
    return [f"the environment changed when the run was resumed: {'; '.join(changes)}"] if changes else []


def read_setup(folder: Path) -> Setup:
    """The settings with which the run in `folder` was started. Raises RunFolderError if they cannot be read."""
    read_run_record(folder)
    try:
        setup = _read(folder)["setup"]
        return Setup(
            int(setup["num_cores"]), bool(setup["in_namespaces"]), Path(setup.get("started_in", "."))
        )
    except OSError, KeyError, ValueError, TypeError:
        raise RunFolderError(
            f"{folder} cannot be resumed, because it has no complete {RUN_RECORD_FILE}: run the scenario again"
        ) from None


def read_run_record(folder: Path) -> Mapping[str, str]:
    """The environment at the start of the run: versions of software, and the number of cores. Empty if not recorded.

    Raises RunFolderError for a run with another format.
    """
    return _all_made_with(folder)[0]


def _all_made_with(folder: Path) -> list[Mapping[str, str]]:
    """The environment at the start of the run, then at each resumption with a change."""
    path = folder / RUN_RECORD_FILE
    if not path.exists():
        return [{}]
    try:
        record = _read(folder)
        run_format = record["format"]
        noted = [record["made_with"], *record.get("went_on_with", ())]
        made_with: list[Mapping[str, str]] = [
            {str(name): str(version) for name, version in entry.items()} for entry in noted
        ]
    except ValueError, KeyError, TypeError, AttributeError:
        raise RunFolderError(f"{path} is damaged: remove it to report without it") from None
    if run_format != RUN_FORMAT:
        raise RunFolderError(
            f"{folder} has format {run_format}, and this p2pcodistill reads format {RUN_FORMAT}: "
            f"use the version that made it ({made_with[0].get('p2pcodistill', 'unknown')})"
        )
    return made_with


def _read(folder: Path) -> Any:
    return json.loads((folder / RUN_RECORD_FILE).read_bytes())


def _write(folder: Path, record: Mapping[str, Any]) -> None:
    write_durably(folder / RUN_RECORD_FILE, (json.dumps(record, indent=2) + "\n").encode())


def versions(num_cores: int) -> dict[str, str]:
    """The present environment: versions of software, and the number of cores. Does not import torch."""
    return {
        "p2pcodistill": __version__,
        "python": platform.python_version(),
        "torch": _version("torch"),
        "pyzmq": _version("pyzmq"),
        "platform": platform.platform(),
        "cores": str(num_cores),
    }


def _version(distribution: str) -> str:
    try:
        return importlib.metadata.version(distribution)
    except importlib.metadata.PackageNotFoundError:
        return "not installed"
