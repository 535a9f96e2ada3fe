"""Starts the fork server (the *template*) for a scenario's script in the process of `simulate`, and passes its setup to the
jobs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from p2pcodistill.assembly.mirror.originals import MirrorSettings, Originals
from p2pcodistill.assembly.mirror.snapshot import ProjectSnapshot
from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.core.files.limits import raise_limit
from p2pcodistill.core.node.workers.group_process import environment_of, same_hashes
from p2pcodistill.errors import NeedsRealNodesError
from p2pcodistill.simulation.forking.imports import imports_of
from p2pcodistill.simulation.forking.template import CAN_FORK, Template
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.gpus import only_gpus
from p2pcodistill.simulation.scripts.memory import max_sites_at_once
from p2pcodistill.simulation.virtual.forked import entering
from p2pcodistill.simulation.virtual.forked.probe import read_footprint

SCRIPTS_VARIABLE = "P2PCODISTILL_SCRIPTS"
"""The environment variable that passes the `ScriptSetup` to the jobs, as JSON."""

_ALWAYS_USED = (entering.__name__, entering.RANK_MODULE, "p2pcodistill.assembly.simulated")
_OF_GLOBAL_MODELS = ("p2pcodistill.federated.global_model.joining",)


class ScriptSetup(StrictModel):
    """The settings that all jobs of one simulation share, besides the scenario."""

    template: str
    """The folder of the fork server."""
    originals: MirrorSettings
    started_in: Path
    run_root: Path
    num_cores: int
    gpus: tuple[str, ...]


class ScriptTemplate(Template):
    """The fork server for all runs of the scenario's script. `originals` protects the user's files from these runs.

    The server imports the script's libraries while the first job is being prepared. Raises NeedsRealNodesError and
    MachineError."""

    def __init__(
        self,
        scenario: ScenarioConfig,
        originals: Originals,
        *,
        run_root: Path,
        num_cores: int,
        gpus: Sequence[str],
    ) -> None:
        if (why := why_real_nodes(scenario)) is not None:
            raise NeedsRealNodesError(why)
        environment = environment_of(scenario.group, take_port=lambda: 0)
        if scenario.group.device == "cpu":
            environment |= only_gpus("")
        has_global_model = any(scenario.of_arm(arm).global_model for arm in scenario.arms)
        own = (*_ALWAYS_USED, *(_OF_GLOBAL_MODELS if has_global_model else ()))
        script, folder = scenario.group.script, originals.started_in
        if originals.snapshot is not None:
            source_of = ProjectSnapshot(originals.snapshot).source_of
            script, folder = script and source_of(script), source_of(folder)
        imports = imports_of(script or scenario.group.module, environment, also=own, started_in=folder)
        # The fork server and the jobs need three file descriptors for each site.
        raise_limit()
        super().__init__(imports, environment)
        self.originals = originals
        self.setup = ScriptSetup(
            template=self.folder,
            originals=originals.handover,
            started_in=originals.started_in,
            run_root=run_root,
            num_cores=num_cores,
            gpus=tuple(gpus),
        )
        self.environment = same_hashes(environment) | {SCRIPTS_VARIABLE: self.setup.model_dump_json()}
        """The environment variables for the process that runs the jobs."""
        self._scenario = scenario
        self._max_sites: int | None = None

    def max_sites_at_once(self) -> int | None:
        """Return how many sites fit into memory. That is 0 until the first job has measured it, and None if the scenario
        disables the measurement."""
        if not self._scenario.virtual.probes_memory:
            return None
        if self._max_sites is None and (footprint := read_footprint(self.folder)) is not None:
            self._max_sites = max_sites_at_once(footprint, self._scenario)
        return self._max_sites or 0


def why_real_nodes(scenario: ScenarioConfig) -> str | None:
    """Return why the scenario's script cannot run in virtual time, or None if no reason is known before it runs."""
    if scenario.group.num_ranks > 1:
        return f"each site has {scenario.group.num_ranks} ranks"
    if not CAN_FORK:
        return "only Linux lets PyTorch outlive a fork"
    if scenario.cross_site:
        return "cross_site passes files between the nodes"
    for arm in scenario.arms:
        table = scenario.of_arm(arm).global_model
        if table is not None and (table.checkpoint or table.initial_weights_from):
            return "the global model's initial weights are fetched from a node"
    return None
