"""The recommendation in a run folder: its evidence, and its place among the models there."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from p2pcodistill.codistill.recommendation import forget, recommend
from p2pcodistill.metrics.choice import GLOBAL, LONE, OWN, Choice
from p2pcodistill.runfolder import BASELINE_FOLDER, OWN_MODEL_FILE, RECOMMENDATION_FILE, RunPaths
from p2pcodistill.telemetry.event import Event


def announce(choice: Choice, run_folder: Path, digest: str, report: Callable[[Event], None]) -> None:
    """Once the models are saved in `run_folder`: write the recommendation there, and `report` it.

    `digest` is that of the global model; "" without one. Raises OSError.
    """
    files = {
        GLOBAL: RunPaths(run_folder).model,
        OWN: run_folder / OWN_MODEL_FILE,
        LONE: RunPaths(run_folder / BASELINE_FOLDER).model,
    }
    places = {
        name: file.with_suffix("") if file.with_suffix("").is_dir() else file for name, file in files.items()
    }
    recommend(choice, run_folder / RECOMMENDATION_FILE, places, digest, report)


def forget_own_model(run_folder: Path) -> None:
    """Remove the own model and the recommendation from `run_folder`. Call it before another global model is saved there."""
    own = run_folder / OWN_MODEL_FILE
    forget(run_folder / RECOMMENDATION_FILE, own, own.with_suffix(""))
