"""Reads the run folder of a simulation, for comparison with other runs."""

from __future__ import annotations

import json
from pathlib import Path

from p2pcodistill.assembly.script import unread_by_scripts
from p2pcodistill.core.runfolder import PREDICTIONS_FILE, SCENARIO_FILE
from p2pcodistill.errors import RunFolderError, UserError
from p2pcodistill.report.recorded import (
    HeldOut,
    RecordedRun,
    digest_of,
    read_examples,
    settings_of,
)
from p2pcodistill.simulation.data import evaluation_files
from p2pcodistill.simulation.files import node_files
from p2pcodistill.simulation.jobs import make_jobs
from p2pcodistill.simulation.outcome import evaluated, loss_unit_of, num_steps_of, read_results, unfinished
from p2pcodistill.simulation.run_record import read_run_record
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.search import SEARCH_FOLDER

_NO_SETTINGS = {
    "name",
    "description",
    "sites",
    "arms",
    "seeds",
    "report",
    "claims",
    "search",
    "links",
    "faults",
}
_ARM_SETTINGS = {"name", "kind"}


def load_recorded_scenario(folder: Path) -> ScenarioConfig:
    """The scenario that ran in `folder`.

    Raises RunFolderError if it has another format or version, or if its search has not finished.
    """
    read_run_record(folder)
    try:
        scenario = load_scenario(folder / SCENARIO_FILE)
    except UserError as error:
        raise RunFolderError(
            f"cannot read {folder}, which is damaged or was written by another version of p2pcodistill: {error}"
        ) from None
    if scenario.search is not None:
        raise RunFolderError(
            f"{folder} is still searching for settings: let it finish, or report on its trials in {folder / SEARCH_FOLDER}"
        )
    return scenario


def read_scenario_run(folder: Path, name: str) -> RecordedRun:
    """The results so far of the simulation in `folder`.

    Raises RunFolderError if nothing was trained or evaluated, or if the folder has another format or version.
    """
    scenario = load_recorded_scenario(folder)
    if scenario.synthetic is not None:
        raise RunFolderError(
            f"{folder} is a run without training ([synthetic]), which has no losses to compare: leave it out"
        )
    results = read_results(scenario, folder, is_partial=True)
    return RecordedRun(
        name=name,
        folder=folder,
        results=evaluated(scenario, results, folder),
        unfinished=unfinished(scenario, results),
        num_steps=num_steps_of(scenario, results),
        loss_unit=loss_unit_of(scenario),
        task=scenario.group.program.name if scenario.group.program else scenario.task.full_name,
        clock="virtual" if scenario.mode == "virtual" else "wall clock",
        held_out=_held_out(scenario, folder),
        settings=_settings(scenario) | {f"made with {key}": v for key, v in read_run_record(folder).items()},
        configuration_text=(folder / SCENARIO_FILE).read_text(encoding="utf-8"),
    )


def _held_out(scenario: ScenarioConfig, folder: Path) -> HeldOut:
    if scenario.has_script:
        return HeldOut(None, None, "", None)
    texts = [path.read_bytes() for path in evaluation_files(folder)]
    places = [place for job in make_jobs(scenario) for place in node_files(job, folder)]
    source = [
        scenario.data.model_dump(mode="json"),
        scenario.task.model_dump(mode="json"),
        len(scenario.sites),  # the held-out part may depend on it
    ]
    examples = read_examples([place.run_folder / PREDICTIONS_FILE for place in places])
    return HeldOut(digest_of(*texts) if texts else None, *examples, json.dumps(source))


def _settings(scenario: ScenarioConfig) -> dict[str, str]:
    """The settings of a scenario that may differ between runs, without names and presentation."""
    table = scenario.model_dump(mode="json", exclude=_NO_SETTINGS)
    table["data"] |= {"sites": [site.name for site in scenario.sites]}
    for section in ("links", "faults"):
        table[section] = [
            entry.model_dump(mode="json", exclude_unset=True) for entry in getattr(scenario, section)
        ]
    table["arms"] = {
        arm.name: arm.model_dump(mode="json", exclude=_ARM_SETTINGS, exclude_unset=True)
        for arm in scenario.arms
    }
    settings = settings_of(table)
    unread = unread_by_scripts(settings, is_private=False) if scenario.has_script else []
    return {key: value for key, value in settings.items() if key not in unread}
