"""Checks all arms of a scenario as their nodes would, before the first one runs."""

from __future__ import annotations

import tempfile
from dataclasses import replace
from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.core.config.strict import load_toml, parse_model
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.arms.kinds import POOLED_SITE
from p2pcodistill.simulation.data import ScenarioText
from p2pcodistill.simulation.files import write_node_files, write_scenario
from p2pcodistill.simulation.jobs import Job, make_jobs
from p2pcodistill.simulation.loopback import loopback
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.search import search_scenario
from p2pcodistill.training.config.length import of_length

_FIRST_PORT = 5600
"""Nobody listens there, but node files need an address."""
_SOME_STEPS = 1_000_000
"""In place of those that `training.num_passes` will give, once the rows have been counted."""


def check_arms(scenario: ScenarioConfig, text: ScenarioText | None) -> None:
    """Raise ConfigError, which names the arm, if a site would refuse its file in an arm or in a trial of the search.

    `text` is what `prepare_data` has returned. Extra arms pass, since they are left out if they fail.
    """
    if scenario.synthetic is not None:
        return
    evaluated = text and replace(text, shard_documents={}, unlabelled_documents=())  # the rest may be large
    for each in (scenario, *([search_scenario(scenario)] if scenario.search else [])):
        training = of_length(each.training, _SOME_STEPS) if each.training.num_passes else each.training
        checked = each.model_copy(update={"seeds": each.seeds[:1], "training": training})
        with tempfile.TemporaryDirectory(prefix="p2pcodistill-arms-") as folder:
            written = write_scenario(checked, evaluated, Path(folder))
            sites = _distinct_sites(written)
            for job in make_jobs(written):
                if job.arm.name not in each.report.extra_arms and any(
                    site.name in sites for site in job.sites
                ):
                    _check_job(job, written, Path(folder), sites)


def _distinct_sites(scenario: ScenarioConfig) -> set[str]:
    """The sites whose files are checked. Each file lists all members, so checking hundreds of them would take long.

    The files of a script's sites only differ in their arguments, and in the settings of `[[sites]]` for the network.
    """
    if not scenario.has_script or scenario.mode == "processes":
        return {POOLED_SITE, *scenario.site_names}
    special = (site.name for site in scenario.sites if site.model_fields_set - {"name", "script_arguments"})
    return {scenario.site_names[0], *special}


def _check_job(job: Job, scenario: ScenarioConfig, folder: Path, sites: set[str]) -> None:
    addresses = [loopback(_FIRST_PORT + index) for index in range(len(job.sites))]
    try:
        places = write_node_files(job, scenario, folder, addresses=addresses, only=sites)
        for place in places if scenario.mode == "processes" or scenario.has_script else ():
            config = parse_model(NodeConfig, load_toml(place.node_file), source=f"the site {place.site}")
            SitePlan(config, base_folder=place.node_file.parent).check_run_folder()
    except ConfigError as error:
        raise ConfigError(f"the arm {job.arm.name!r}: {error}") from None
