"""The length of a scenario with `training.num_passes`. It is fixed before any arm runs, so all arms make the same steps."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import TextIO

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.runfolder import SCENARIO_FILE
from p2pcodistill.simulation.data import task_of_site
from p2pcodistill.simulation.files import rewrite_scenario
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual.specs import spec_of
from p2pcodistill.training.config.length import of_length, steps_for


def load_with_length(folder: Path, stream: TextIO) -> ScenarioConfig:
    """The scenario in the run folder `folder`, with the steps that its sites would get from their sum. The first call
    writes these into its file, and says so on `stream`. Raises UserError."""
    scenario = load_scenario(folder / SCENARIO_FILE)
    if not scenario.training.num_passes or scenario.synthetic is not None:
        return scenario
    parts = [_part_of(scenario, site, folder.absolute()) for site in scenario.site_names]
    num_rows, num_step_rows = map(sum, zip(*parts, strict=True))
    interval_steps = scenario.codistillation.exchange_interval_steps
    num_steps = steps_for(scenario.training, num_rows, num_step_rows, interval_steps)
    print(f"The sites have {num_rows} training rows, so each makes {num_steps} steps.", file=stream)
    rewrite_scenario(
        scenario.model_copy(update={"training": of_length(scenario.training, num_steps)}), folder
    )
    return load_scenario(folder / SCENARIO_FILE)


def _part_of(scenario: ScenarioConfig, site: str, folder: Path) -> tuple[int, int]:
    import torch  # late: the simulator needs it for nothing else

    from p2pcodistill.training.tasks.base import load_task
    from p2pcodistill.training.tasks.offers import Offers
    from p2pcodistill.training.trainer.from_sums.length import rows_and_batch

    task = task_of_site(scenario, (site,), folder, Path()).located_in(folder)
    config = NodeConfig(name=site, task=task, training=scenario.training, sums=scenario.sums)
    with tempfile.TemporaryDirectory() as unused:
        spec = spec_of(config, Path(unused))
        spec.training_folder.mkdir()
        loaded = load_task(spec, rank=0, num_ranks=1, device=torch.device("cpu"))
        return rows_and_batch(spec, Offers.of(loaded).num_examples, scenario.group.num_ranks)
