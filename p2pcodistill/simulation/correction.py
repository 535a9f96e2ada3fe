"""Puts a scenario into a run folder: a new one, or one whose scenario is corrected before the simulation resumes."""

from __future__ import annotations

from pathlib import Path

from p2pcodistill.core.config.strict import load_toml
from p2pcodistill.core.runfolder import SCENARIO_FILE
from p2pcodistill.core.topology.build import files_of
from p2pcodistill.errors import RunFolderError
from p2pcodistill.report.results import RESULT_FILE
from p2pcodistill.simulation.data import ScenarioText
from p2pcodistill.simulation.files import as_written, write_scenario
from p2pcodistill.simulation.finished import has_other_scenario, keeps_nothing, require_arm_digests
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.search import SEARCH_FILE, SEARCH_FOLDER, search_scenario


def lay_out(scenario: ScenarioConfig, text: ScenarioText | None, folder: Path) -> None:
    """Write the scenario, its `text` and that of its search into the run folder."""
    if scenario.search is not None:
        (folder / SEARCH_FOLDER).mkdir(exist_ok=True)
        write_scenario(search_scenario(scenario), text, folder / SEARCH_FOLDER)
    write_scenario(scenario, text, folder)


def is_edited(folder: Path) -> bool:
    """Whether the scenario in the run folder is another than the one that its jobs, or its trials, have begun with."""
    if has_other_scenario(folder):
        return True
    scenario, trials = load_scenario(folder / SCENARIO_FILE), folder / SEARCH_FOLDER / SCENARIO_FILE
    if scenario.search is None:
        return False
    return not trials.exists() or as_written(search_scenario(scenario)) != as_written(load_scenario(trials))


def correct(scenario: ScenarioConfig, text: ScenarioText | None, folder: Path, *, is_own_file: bool) -> None:
    """Replace the scenario of the run in `folder`. `is_own_file`: it is read from there, with any choice of a search.

    Raises RunFolderError, and changes nothing, if the run is of another scenario, or no finished job could be told to be
    still valid.
    """
    file = folder / SCENARIO_FILE
    if not is_own_file and (name := load_toml(file).get("name")) != scenario.name:
        raise RunFolderError(
            f"{folder} is a run of {name!r}, and not of {scenario.name!r}: give --resume the folder of the run to correct"
        )
    require_arm_digests(folder)
    if text is not None and not text.is_in(folder):
        raise RunFolderError(
            f"the corrected scenario has other text or sites than {folder}, so no arm would be kept: start a new run with it"
        )
    # A search and `num_passes` rewrite the arms once the run begins, so these cannot be compared yet.
    is_settled = scenario.search is None and not scenario.training.num_passes
    if not is_own_file and is_settled and keeps_nothing(scenario, folder):
        raise RunFolderError(
            f"these settings change every arm that {folder} has finished: leave out --resume to start a new run, or "
            "pass only --resume to go on with that one"
        )
    (folder / RESULT_FILE).unlink(missing_ok=True)
    if not is_own_file:
        (folder / SEARCH_FILE).unlink(missing_ok=True)
    graphs = [Path(file) for spec in scenario.topologies() for file in files_of(spec)]
    is_complete = scenario.search is None and all(graph.parent.samefile(folder) for graph in graphs)
    if is_own_file and is_complete and as_written(load_scenario(file)) == as_written(scenario):
        return  # it stays as the user has written it
    lay_out(scenario, text, folder)
