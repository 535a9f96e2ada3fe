"""The files that a simulation writes before it starts: run folder, data, and a configuration file for each node.

<run root>/<scenario>-<time>/
  scenario.toml              the scenario with all defaults; can be simulated again
  topology.<suffix>          the graph file, if the scenario has one; further ones are topology-2.<suffix> and so on
  data/held-out.txt          the text on which all sites of all arms are evaluated
  data/<site>.txt            the text that the site trains on
  data/vocabulary.json       the word pieces of all sites, if they use any
  data/unlabelled.txt        text for distillation without labels, if there is any
  <arm>-seed<k>/nodes/       <site>.toml and <site>.key, with which `p2pcodistill node` runs the site
  <arm>-seed<k>/<site>/      the run folder of the node
  <arm>-seed<k>/<site>/work/ what a script has written into its working folder
  <arm>-seed<k>/pooled/workers/  the members or workers of an arm with one site for all
  <arm>-seed<k>/simulator.jsonl  faults and link statistics, as events; a pair has simulator-<its first site>.jsonl
  search/, search.json       if the scenario has a search: the trials, in a run folder of their own, and the choice
  run.json, jobs.json        versions and settings that the run started with; jobs that have finished
  .project/                  the snapshot of a script's code and small files, from which all its runs are made
  replaced/                  the folders of arms as they were before a correction of the scenario or of the code
  lock                       held (flock) while the simulation runs
  workers.lock               held while any of its jobs in virtual time lives
  summary.json, report.html  the results
  recommended-graph.json     the graph of the recommended arm, with the sites' names; a schedule has several
<run root>/latest            symbolic link to the newest run folder
"""

from __future__ import annotations

import itertools
import os
import re
import shutil
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, TypeAlias

import tomli_w

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.core.config.codistillation import CHOSEN_PACE
from p2pcodistill.core.config.site import PeerConfig
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.runfolder import SCENARIO_FILE
from p2pcodistill.core.topology.build import files_of, map_files
from p2pcodistill.errors import RunFolderError
from p2pcodistill.simulation.data import ScenarioText, task_of_site
from p2pcodistill.simulation.jobs import ArmSiteRun, Job, seeded_training
from p2pcodistill.simulation.loopback import member_at
from p2pcodistill.simulation.scenario.model import DATA_KEYS_OF_TEXT, DECIDED_BY_SIMULATION, ScenarioConfig
from p2pcodistill.simulation.scenario.script import script_group
from p2pcodistill.simulation.scenario.synthetic import TRAINING_TABLES
from p2pcodistill.simulation.scenario.tables import SiteConfig

LATEST_LINK = "latest"
REPLACED_FOLDER = "replaced"
SNAPSHOT_FOLDER = ".project"
"""Hidden, or pytest would collect the copies of the user's tests."""

Dialled: TypeAlias = Callable[[str, str, str], str | None]
"""(site, peer, address at which the peer listens) -> the address that the site is given for it, if any."""


@dataclass(frozen=True, slots=True)
class NodeFiles:
    """The configuration file and the run folder of one node."""

    site: str
    node_file: Path
    run_folder: Path

    @property
    def events(self) -> Path:
        """The node's event log."""
        return self.run_folder / "events.jsonl"

    @property
    def log(self) -> Path:
        """The node's output."""
        return self.run_folder / "node.log"


# --- the run folder ----------------------------------------------------------------------------------------------


def create_run_folder(run_root: Path, name: str, now: datetime) -> Path:
    """Create `<run_root>/<name>-<now>`, with a number appended if that exists. Raises RunFolderError."""
    stem = f"{name}-{now:%Y%m%d-%H%M%S}"
    number = 1
    try:
        run_root.mkdir(parents=True, exist_ok=True)
        while True:
            folder = run_root / (stem if number == 1 else f"{stem}-{number}")
            try:
                folder.mkdir(mode=0o700)  # it holds the sites' data and weights
            except FileExistsError:
                number += 1
            else:
                return folder
    except OSError as error:
        raise RunFolderError(f"cannot create a run folder in {run_root}: {error.strerror}") from None


def point_latest(folder: Path) -> None:
    """Point the link `latest`, next to `folder`, to it. Replaces the link atomically. Raises RunFolderError."""
    link = folder.parent / LATEST_LINK
    staged = folder.parent / f".{LATEST_LINK}-{os.getpid()}"
    try:
        staged.symlink_to(folder.name)
        staged.replace(link)
    except OSError as error:
        staged.unlink(missing_ok=True)
        raise RunFolderError(
            f"cannot create the link {link}: {error.strerror}; move away what is there"
        ) from None


def find_run_folder(run: Path, run_root: Path) -> Path:
    """The folder `run` of an earlier simulation; `latest` is the newest one in `run_root`. Raises RunFolderError."""
    folder = run_root / LATEST_LINK if run == Path(LATEST_LINK) else run
    if folder.is_symlink():  # resolved, since the link will point to another run later
        folder = folder.parent / folder.readlink()
    if not folder.is_dir():
        raise RunFolderError(f"there is no run folder {folder}: choose one in {run_root}")
    if not (folder / SCENARIO_FILE).exists():
        raise RunFolderError(
            f"{folder} has no {SCENARIO_FILE}, so no simulation started there: run the scenario again"
        )
    return folder


def write_scenario(scenario: ScenarioConfig, text: ScenarioText | None, folder: Path) -> ScenarioConfig:
    """Write the scenario and its text, if any, into the run folder, and return the scenario to run from there.

    Topology files are copied, so that the folder is complete. The scenario is written last: if it exists, everything does.
    """
    copies: dict[str, str] = {}
    # All are read first: those of a corrected scenario may be earlier copies, under other numbers.
    graphs = {path: Path(path).read_bytes() for spec in scenario.topologies() for path in files_of(spec)}
    for path, graph in graphs.items():
        number = f"-{len(copies) + 1}" if copies else ""
        copies[path] = f"topology{number}{Path(path).suffix}"
        (folder / copies[path]).write_bytes(graph)
    if text is not None:
        text.write(folder)
    scenario = scenario.with_topology_files(lambda path: str(folder / copies[path]))
    rewrite_scenario(scenario, folder)
    return scenario


def rewrite_scenario(scenario: ScenarioConfig, folder: Path) -> None:
    """Write `scenario`, whose topology files are in `folder`, and replace the one that is there, if any."""
    write_durably(folder / SCENARIO_FILE, as_written(scenario).encode())


def as_written(scenario: ScenarioConfig) -> str:
    """The scenario's file in a run folder, which has its topology files."""
    return scenario_toml(scenario.with_topology_files(lambda path: Path(path).name))


def scenario_toml(scenario: ScenarioConfig) -> str:
    """The contents of a scenario file that is equivalent to `scenario`, with its defaults written out unless it has a
    script."""
    if scenario.has_script:
        derived = set() if scenario.num_sites is None else {"sites"}
        return _toml(scenario.model_dump(mode="json", exclude_none=True, exclude_unset=True, exclude=derived))
    table = scenario.model_dump(mode="json", exclude_none=True)
    for section, key in DECIDED_BY_SIMULATION:
        table[section].pop(key, None)
    if scenario.task.name != "language-model":
        for key in DATA_KEYS_OF_TEXT:
            table["data"].pop(key, None)
    # There can be thousands of links, and files have a maximum size.
    table["links"] = [link.model_dump(mode="json", exclude_defaults=True) for link in scenario.links]
    if any(scenario.of_arm(arm).codistillation.wait_s for arm in scenario.arms):
        for key in (
            CHOSEN_PACE - scenario.codistillation.model_fields_set
        ):  # written out, they would look chosen
            table["codistillation"].pop(key, None)
    table["arms"] = [
        {key: value for key, value in arm.items() if value != {} or key == "global_model"}
        for arm in table["arms"]
    ]
    for entry in (*table["arms"], *table["sites"]):
        del entry["script_arguments"]
    if "num_threads" not in scenario.group.model_fields_set:
        del table["group"]["num_threads"]
    if scenario.mode != "virtual":
        del table["virtual"]
    if scenario.num_sites is not None:
        del table["sites"]
    if scenario.synthetic is not None:
        for key in TRAINING_TABLES:
            del table[key]
    return _toml(table)


def _toml(table: dict[str, Any]) -> str:
    return "# Written by p2pcodistill simulate.\n" + tomli_w.dumps(table)


# --- nodes -------------------------------------------------------------------------------------------------------


def node_files(job: Job, folder: Path) -> list[NodeFiles]:
    """The files of the job's nodes in the run folder, in the order of its sites."""
    arm = folder / job.run
    return [NodeFiles(site.name, arm / "nodes" / f"{site.name}.toml", arm / site.name) for site in job.sites]


def simulator_events(job: Job, folder: Path) -> Path:
    """The log to which the simulation writes the job's faults and link statistics, as events."""
    return folder / job.run / (f"simulator-{job.sites[0].name}.jsonl" if job.is_pair else "simulator.jsonl")


def write_node_files(
    job: Job,
    scenario: ScenarioConfig,
    folder: Path,
    *,
    addresses: Sequence[str],
    dialled: Dialled | None = None,
    only: Collection[str] | None = None,
) -> list[NodeFiles]:
    """Write the identity and the configuration file of each of the job's sites, and create their run folders.

    Existing identities are kept. `scenario` is the one that `write_scenario` returned. `addresses` has one address for each
    site to listen at. `dialled` decides which address each site is given for its peers: by default, where they listen.
    With `only`, the other sites get nothing but an identity.
    """
    files = node_files(job, folder)
    members = [
        member_at(place.site, place.node_file.with_suffix(".key"), address)
        for place, address in zip(files, addresses, strict=True)
    ]
    chosen = [
        (site, place)
        for site, place in zip(job.sites, files, strict=True)
        if only is None or site.name in only
    ]
    for site, place in chosen:
        place.run_folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        config = _node_config(site, members, job, scenario, folder, dialled)
        table = config.model_dump(mode="json", exclude_none=True, exclude_unset=scenario.has_script)
        place.node_file.write_text(_toml(table), encoding="utf-8")
    return [place for _, place in chosen]


def remove_job(job: Job, folder: Path) -> None:
    """Remove everything that the job has left in the run folder."""
    places = node_files(job, folder)
    if job.shares_folder:
        simulator_events(job, folder).unlink(missing_ok=True)
        for place in places:
            place.node_file.unlink(missing_ok=True)
            place.node_file.with_suffix(".key").unlink(missing_ok=True)
        left = [place.run_folder for place in places]
    else:
        left = [folder / job.run]
    for path in left:
        if path.exists():
            shutil.rmtree(path)


def set_aside(arm: str, folder: Path) -> None:
    """Move what the arm has left under any seed into the folder `replaced`."""
    for path in [*folder.iterdir()]:
        if re.fullmatch(rf"{re.escape(arm)}-seed\d+", path.name):
            move_to_replaced(path)


def move_to_replaced(path: Path) -> None:
    """Move `path` into the folder `replaced` beside it, where a number keeps it from an earlier one."""
    (replaced := path.with_name(REPLACED_FOLDER)).mkdir(exist_ok=True)
    places = (replaced / f"{path.name}-{number}" for number in itertools.count(1))
    path.rename(next(place for place in places if not place.exists()))


def _device(scenario: ScenarioConfig) -> str:
    """In virtual time, where many jobs run side by side, a GPU is only used if the scenario asks for it."""
    is_cpu = scenario.mode == "virtual" and scenario.group.device == "auto"
    return "cpu" if is_cpu else scenario.group.device


def _node_config(
    site: ArmSiteRun,
    members: list[PeerConfig],
    job: Job,
    scenario: ScenarioConfig,
    folder: Path,
    dialled: Dialled | None,
) -> NodeConfig:
    scenario = scenario.of_site(job.arm, site.name)
    if is_lockstep := scenario.is_lockstep(
        job.arm
    ):  # the simulator does the exchange, so the site has no peers
        members = [member for member in members if member.name == site.name]
    settings = {listed.name: listed for listed in scenario.sites}
    cap_mbit = scenario.upload_caps_mbit()
    own = settings.get(site.name) or SiteConfig(name=site.name)  # arms with one site for all use another name

    def told(member: PeerConfig) -> PeerConfig:
        address = member.address if dialled is None else dialled(site.name, member.name, str(member.address))
        if settings[member.name].behind_nat:
            address = None
        return member.model_copy(
            update={"address": address, "max_upload_mbit": cap_mbit(site.name, member.name)}
        )

    # Paths are relative to the node's file, so that the run folder can be moved as a whole.
    up = Path("..", "..")
    workers: dict[str, Any]
    if scenario.has_script:
        workers = {
            "group": script_group(
                scenario, job.arm, site.name, job.seed, folder.absolute() / job.run / site.name
            ),
            "training": TrainingConfig(seed=job.seed),
        }
    else:
        workers = {
            "group": scenario.group.model_copy(
                update={"num_threads": job.num_threads, "device": _device(scenario)}
            ),
            "task": task_of_site(scenario, site.shards, folder, up),
            "training": _training_of(site, job, scenario),
        }
    learning: dict[str, Any] = {"start": _start_of(site, scenario)}
    if is_lockstep or (
        scenario.global_model is not None and scenario.codistillation.averaging_share != "auto"
    ):
        learning["averaging_share"] = 0.0  # the task's or the scenario's is for other arms
    return NodeConfig(
        name=site.name,
        run=job.run,
        listen=next(str(member.address) for member in members if member.name == site.name),
        identity=Path(f"{site.name}.key"),
        run_folder=Path("..", site.name),
        topology=map_files(scenario.topology, lambda path: str(up / Path(path).name)),
        peers=tuple(told(member) for member in members if member.name != site.name),
        members=tuple(member.name for member in members),
        relays=own.relays if job.arm.kind == "codistilled" else (),
        max_upload_mbit=own.max_upload_mbit,
        cross_site=scenario.cross_site and job.arm.kind == "codistilled",
        **workers,
        codistillation=scenario.codistillation.model_copy(update=learning),
        frames=scenario.frames,
        global_model=scenario.global_model,
        sums=scenario.sums if job.arm.of_kind.module is None else None,
    )


def _training_of(site: ArmSiteRun, job: Job, scenario: ScenarioConfig) -> TrainingConfig:
    training = seeded_training(scenario.training, job.arm, job.seed, scenario.codistillation.averaging_share)
    if job.arm.initialisation != "different":
        return training
    # Unless its file has a seed for them, a node draws the new weights of a pretrained model as all others do.
    own = training.of_site(site.name)
    seed = own.seed if own.initialisation_seed is None else own.initialisation_seed
    return training.model_copy(update={"initialisation_seed": seed})


def _start_of(site: ArmSiteRun, scenario: ScenarioConfig) -> str:
    joins = [fault for fault in scenario.faults if fault.kind == "join" and site.name in fault.sites]
    return joins[0].start if joins else "fresh"
