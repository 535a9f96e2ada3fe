"""The file `recommendation.json`, which names the model to use at a site, beside the global model that it was made for."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.runfolder import GLOBAL_MODEL_FILE, RECOMMENDATION_FILE
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.errors import ConfigError
from p2pcodistill.own_model.events import ModelsCompared
from p2pcodistill.results.writing import retire

_VERSION = 1


def recommend(
    choice: ModelsCompared,
    file: Path,
    places: Mapping[str, Path],
    digest: str,
    report: Callable[[Event], None],
) -> None:
    """Write `choice` into `file`, and `report` it. `places` has where each model is, and `digest` names the
    global model; "" without one. Raises OSError."""
    place = places.get(choice.recommended)
    event = replace(choice, place=os.path.relpath(place, file.parent) if place else "")
    told = {key: value for key, value in to_record(event).items() if key not in ("event", "time_unix_s")}
    text = json.dumps({"version": _VERSION, "global_model_digest": digest, **told}, indent=2)
    write_durably(file, text.encode() + b"\n")
    report(event)


def forget(*paths: Path) -> None:
    """Remove these files or folders, if they are there."""
    for path in paths:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


def retire_unless_for(digest: str, file: Path, *paths: Path) -> None:
    """Among a trainer's files: `retire` the models at `paths` and their recommendation in `file`, unless they belong to the
    global model with this `digest`. Without a recommendation, they belong to the one that is described there."""
    try:
        made_for = json.loads(file.read_bytes())["global_model_digest"]
    except OSError, ValueError, KeyError, TypeError, RecursionError:
        made_for = digest_in(file.parent, *paths)
    if made_for != digest:
        retire(*paths, file)


def find_recommended(run_folder: Path) -> Path:
    """The model that is recommended in `run_folder`. Raises ConfigError if none is, or not for its global model."""
    file = run_folder / RECOMMENDATION_FILE
    try:
        told = json.loads(file.read_bytes())
        version, digest, place = told["version"], told["global_model_digest"], run_folder / told["place"]
    except FileNotFoundError, NotADirectoryError:
        raise ConfigError(
            f"--recommended: {run_folder} has no {RECOMMENDATION_FILE}: name the folder of a run that has finished with an "
            "own model or a baseline, or leave the flag out"
        ) from None
    except ValueError, KeyError, TypeError, RecursionError:
        raise ConfigError(f"{file} is corrupted: run the site again, which writes it anew") from None
    if version != _VERSION:
        raise ConfigError(f"{file} was written by a newer release of p2pcodistill: update this one")
    if not told["place"]:
        raise ConfigError(f"--recommended: {file} recommends the model that your script has saved: name that")
    if digest != digest_in(run_folder / "model", run_folder):
        raise ConfigError(f"{file} is about another global model: run the site again, which writes it anew")
    return Path(place)


def digest_in(*folders: Path) -> str:
    """That of the global model in the first of these folders that describes one; "" if none does."""
    for folder in folders:
        try:
            return str(json.loads((folder / GLOBAL_MODEL_FILE).read_bytes())["digest"])
        except OSError, ValueError, KeyError, TypeError, RecursionError:
            continue
    return ""
