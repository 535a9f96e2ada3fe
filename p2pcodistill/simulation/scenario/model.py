"""The strict model of a scenario file (`simulations/`), which describes what a simulation runs.

A scenario defines the sites, their data, who teaches whom, how they train, and which arms are compared under which seeds.
All arms use the same model, batch size, number of steps and schedule unless an arm overrides them. Paths are relative to the
file's folder. Faults only affect codistilled arms and a script's lockstep arms, and links also the other arms that average
weights.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Annotated, Literal

from pydantic import Field, model_validator

from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.assembly.config.tasks.base import take_suggestions
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.config.site import GroupConfig
from p2pcodistill.core.config.strict import NonNegativeInt, StrictModel, parse_model
from p2pcodistill.core.topology.build import build_topology, map_files
from p2pcodistill.core.topology.graph import Topology
from p2pcodistill.core.topology.named import DEFAULT_TOPOLOGY
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.simulation.arms.kinds import KINDS, LOCKSTEP_KEYS, OF_GROUPS, POOLED_SITE
from p2pcodistill.simulation.report.claim_config import ClaimConfig, check_claims
from p2pcodistill.simulation.scenario.arms import ArmConfig, Label
from p2pcodistill.simulation.scenario.faults import FaultConfig, check_faults
from p2pcodistill.simulation.scenario.file import lay_over
from p2pcodistill.simulation.scenario.links import LinkConfig, check_links
from p2pcodistill.simulation.scenario.script import check_script
from p2pcodistill.simulation.scenario.search import SearchConfig, trial_arms
from p2pcodistill.simulation.scenario.synthetic import MAX_SITES, SyntheticConfig
from p2pcodistill.simulation.scenario.tables import DataConfig, ReportConfig, SiteConfig, VirtualConfig
from p2pcodistill.training.config.length import choose_passes

# Names that have another meaning in the run folder.
_RESERVED_SITE_NAMES = {
    POOLED_SITE: "the arm with pooled data",
    "held-out": "held-out text",
    "unlabelled": "unlabelled text",
    "nodes": "node files",
}
DECIDED_BY_SIMULATION = {
    ("task", "data"): "list the text in data.paths, or under data of each of the [[sites]]",
    ("task", "held_out"): "list it in data.held_out, or let it be split off the data",
    ("task", "shards"): "every site gets its own part of the data",
    ("task", "num_shards"): "there is one for each site",
    ("task", "max_data_bytes"): "set data.max_bytes_per_site",
    ("task", "max_held_out_bytes"): "set data.max_held_out_bytes",
    ("training", "seed"): "set seeds = [0] at the top level, from which each site derives its own",
}
"""Each (section, key) that the simulation sets for the nodes, so that a scenario cannot, and what to write instead."""
PAIR = "pair"
"""The topology that divides more than two simulated sites into pairs."""
DATA_KEYS_OF_TEXT = ("shard_by", "max_bytes_per_site", "max_held_out_bytes", "vocabulary_size", "unlabelled")
"""Keys of `[data]` that only apply to the language model."""


class _Sections(StrictModel):
    """The tables in which an arm can override single keys."""

    training: TrainingConfig
    task: TaskConfig
    codistillation: CodistillationConfig
    frames: FramesConfig
    global_model: GlobalModelConfig | None = None

    _take_suggestions = model_validator(mode="after")(take_suggestions)


class ScenarioConfig(StrictModel):
    """A scenario file: `p2pcodistill simulate FILE`."""

    name: Label
    """Names the run folder, `runs/<name>-<time>`."""
    description: str = ""
    """What the scenario is about, in one sentence."""
    mode: Literal["processes", "virtual"] = "processes"
    """`processes`: real nodes on this machine. `virtual`: a discrete-event simulation in virtual time, which is the default
    for a script with one rank per site."""
    seeds: Annotated[tuple[NonNegativeInt, ...], Field(min_length=1)] = (0,)
    """Every arm runs once with each seed."""
    topology: str = DEFAULT_TOPOLOGY
    """Who teaches whom in codistilled arms: a named graph or schedule, or a graph file, as in a site's file. `pair`
    divides an even number of sites into separate pairs."""
    num_sites: Annotated[int, Field(ge=2, le=MAX_SITES)] | None = None
    """Number of sites, named "0", "1" and so on, instead of `[[sites]]`. Without either, the topology defines the sites."""
    sites: Annotated[tuple[SiteConfig, ...], Field(min_length=2, max_length=MAX_SITES)]
    arms: Annotated[tuple[ArmConfig, ...], Field(min_length=1)]
    data: DataConfig = DataConfig()
    group: GroupConfig = GroupConfig()
    """The workers of each site. If `num_threads` is not set, built-in tasks get more threads where cores would be idle."""
    task: TaskConfig = LanguageModelConfig()
    training: TrainingConfig = TrainingConfig()
    codistillation: CodistillationConfig = CodistillationConfig()
    frames: FramesConfig = FramesConfig()
    global_model: GlobalModelConfig | None = None
    """With this table, all codistilled arms train a global model; none: only those of the kind `global-model` do."""
    sums: SumsConfig | None = None
    """With this table, sites take part in masked sums, as with that of a site's file; lone sites sum their own rows."""
    cross_site: bool = False
    """That key of a site's file, for the sites that run a script together."""
    links: tuple[LinkConfig, ...] = ()
    faults: tuple[FaultConfig, ...] = ()
    virtual: VirtualConfig = VirtualConfig()
    synthetic: SyntheticConfig | None = None
    """Train nothing: sites publish dummy checkpoints of a model's size, in virtual time."""
    search: SearchConfig | None = None
    """Before the scenario runs, find each arm's best settings in a grid, under separate seeds."""
    report: ReportConfig = ReportConfig()
    claims: tuple[ClaimConfig, ...] = ()
    """Statements about the arms, which the report compares with the results."""

    _take_suggestions = model_validator(mode="after")(take_suggestions)
    _choose_passes = model_validator(mode="after")(choose_passes)

    @property
    def site_names(self) -> tuple[str, ...]:
        """The sites' names, in the order that every node uses."""
        return tuple(site.name for site in self.sites)

    @property
    def has_script(self) -> bool:
        """Whether the sites run a user's script or module, in place of a built-in task."""
        return self.group.program is not None

    def is_lockstep(self, arm: ArmConfig) -> bool:
        """Whether the arm is a baseline of a script, whose sites mix their weights or gradients without nodes."""
        return self.has_script and arm.kind in LOCKSTEP_KEYS

    def keys_of(self, arm: ArmConfig) -> frozenset[str]:
        """The `ArmKind.keys` that apply to the arm in this scenario."""
        return LOCKSTEP_KEYS[arm.kind] if self.is_lockstep(arm) else arm.of_kind.keys

    def upload_caps_mbit(self) -> Callable[[str, str], float | None]:
        """A function that returns the cap on what a site sends to a peer; None: no cap."""
        listed = {frozenset(link.between): link for link in self.links if link.between != "all"}
        of_all = next((link for link in self.links if link.between == "all"), None)

        def cap_mbit(site: str, peer: str) -> float | None:
            link = listed.get(frozenset((site, peer)), of_all)
            return None if link is None else link.max_upload_mbit

        return cap_mbit

    @property
    def title(self) -> str:
        """Heading of the live view and the report."""
        return self.report.title or self.name

    def of_arm(self, arm: ArmConfig) -> ScenarioConfig:
        """The scenario as the arm runs it: with its overrides, and with only those relays that take part in it, and only
        those faults that affect it."""
        faults = self.faults if arm.faults is None else arm.faults
        return self.model_copy(
            update={
                "sites": self._sites_with_relays_in(arm),
                "topology": arm.topology or self.topology,
                "links": self.links if arm.links is None else arm.links,
                "faults": faults if "faults" in self.keys_of(arm) else (),
                **dict(self._sections_of(arm)),
            }
        )

    def _sites_with_relays_in(self, arm: ArmConfig) -> tuple[SiteConfig, ...]:
        if not (absent := {site.name for site in self.sites[arm.num_sites or len(self.sites) :]}):
            return self.sites
        return tuple(
            site.model_copy(update={"relays": tuple(relay for relay in site.relays if relay not in absent)})
            for site in self.sites
        )

    def of_site(self, arm: ArmConfig, site: str) -> ScenarioConfig:
        """The scenario as this site runs it in the arm."""
        return self.of_arm(_as_for(site, arm))

    def topologies(self) -> tuple[str, ...]:
        """The scenario's topology, and those that arms set."""
        return (self.topology, *(arm.topology for arm in self.arms if arm.topology is not None))

    def with_topology_files(self, change: Callable[[str], str]) -> ScenarioConfig:
        """The same scenario with `change` applied to the path of every graph file."""
        arms = [
            arm.model_copy(update={"topology": arm.topology and map_files(arm.topology, change)})
            for arm in self.arms
        ]
        return self.model_copy(update={"topology": map_files(self.topology, change), "arms": tuple(arms)})

    def _sections_of(self, arm: ArmConfig) -> _Sections:
        sections = {name: getattr(self, name) for name in _Sections.model_fields}
        if arm.global_model is not None:
            sections["global_model"] = self.global_model or GlobalModelConfig()
        elif self.global_model is None or arm.kind != "codistilled":
            del sections["global_model"]
        if not any(getattr(arm, name) for name in sections):
            return _Sections(**sections)
        tables = {
            name: lay_over(table.model_dump(mode="json", exclude_unset=True), getattr(arm, name) or {})
            for name, table in sections.items()
        }
        return parse_model(_Sections, tables, source=f"the arm {arm.name!r}")

    def sites_of(self, arm: ArmConfig) -> tuple[str, ...]:
        """The sites that take part in the arm."""
        return self.site_names[: arm.num_sites]

    def components_of(self, arm: ArmConfig) -> list[tuple[str, ...]]:
        """The parts of the arm's graph that have no edge between them: its pairs, or else all its sites."""
        names = self.sites_of(arm)
        is_divisible = arm.kind == "codistilled" or (arm.has_graph and self.has_script)
        if is_divisible and (arm.topology or self.topology) == PAIR and len(names) % 2 == 0:
            return [*itertools.batched(names, 2, strict=True)]
        return [names]

    def graph_of(self, arm: ArmConfig) -> Topology:
        """The arm's graph; that of its first pair, if it has several. Raises TopologyError."""
        return build_topology(arm.topology or self.topology, self.components_of(arm)[0])

    def links_graph(self) -> Topology:
        """The graph whose edges are the links of arms without a topology. It has to connect all sites, unlike pairs."""
        return build_topology("full" if self.topology == PAIR else self.topology, self.site_names)

    def pool_of(self, arm: ArmConfig) -> tuple[str, ...]:
        """The sites whose data is pooled, in an arm with one site for all."""
        return self.sites_of(arm)[: 1 if (arm.sharing or self.data.sharing) == "first" else None]

    def num_streams_of(self, arm: ArmConfig) -> int:
        """How many workers read the data of one site side by side."""
        num_workers = arm.num_workers or 1
        return num_workers if arm.of_kind.module is None else -(-num_workers // len(self.sites_of(arm)))

    def shards_of(self, arm: ArmConfig, site: str) -> tuple[str, ...]:
        """The sites whose data `site` trains on, in an arm in which it has a separate model or worker."""
        match arm.sharing or self.data.sharing:
            case "disjoint":
                return (site,)
            case "first":
                return self.sites_of(arm)[:1]
            case "same":
                return self.sites_of(arm)

    def _check_arm(self, arm: ArmConfig) -> None:
        check_script(self, arm)
        if self.mode != "virtual":
            needs = [f"is {arm.kind}"] if arm.of_kind.module is not None else []
            needs += [f"has {key}" for key in sorted(OF_GROUPS) if getattr(arm, key) is not None]
            if needs:
                raise ConfigError(f'the arm {arm.name!r} {needs[0]}, which needs mode = "virtual": set that')
        for (section, key), instead in DECIDED_BY_SIMULATION.items():
            if key in getattr(arm, section, {}):
                raise ConfigError(
                    f"the arm {arm.name!r}: {section}.{key} is decided by the simulation: remove it; {instead}"
                )
        if "num_passes" in arm.training:
            raise ConfigError(
                f"the arm {arm.name!r}: training.num_passes is for all arms: set it in [training], or give the arm num_steps"
            )
        if "name" in arm.task:
            raise ConfigError(f"the arm {arm.name!r}: all arms have the same task; remove its task.name")
        if arm.num_sites is not None and arm.num_sites > len(self.sites):
            raise ConfigError(
                f"the arm {arm.name!r} needs {arm.num_sites} sites, and there are {len(self.sites)}: "
                "lower its num_sites, or add sites"
            )
        run = self.of_arm(arm)
        if len(self.components_of(arm)) > 1:
            _refuse_with_pairs(arm.name, run)
        num_steps = run.training.num_steps
        if not num_steps and run.sums is None:
            raise ConfigError(
                f"the arm {arm.name!r}: training.num_steps = 0 is for a head from sums: raise it, or add the table [sums]"
            )
        if not num_steps and arm.of_kind.module is not None:
            raise ConfigError(
                f"the arm {arm.name!r} only learns by steps: raise its training.num_steps, or remove the arm"
            )
        for fault in run.faults if self.synthetic is None and not self.has_script else ():
            if fault.at_step is not None and fault.at_step > num_steps and not run.training.num_passes:
                raise ConfigError(
                    f"the fault {fault.kind!r} {fault.when} would never happen, because the arm {arm.name!r} trains for "
                    f"{num_steps} steps: choose an earlier step"
                )
        try:
            if "links" in self.keys_of(arm):
                check_links(run.links, self.sites_of(arm))
            check_faults(run.faults, self.sites_of(arm))
        except ConfigError as error:
            raise ConfigError(f"the arm {arm.name!r}: {error}") from None
        if arm.num_members is not None and arm.num_members > len(self.sites_of(arm)):
            raise ConfigError(
                f"the arm {arm.name!r} needs an ensemble of {arm.num_members}, and there are {len(self.sites_of(arm))} "
                "sites: lower num_members, or add sites"
            )
        _refuse_other_window(arm.name, run.task, self.task)
        for site in arm.site_tasks:
            if site not in self.sites_of(arm):
                sites = ", ".join(self.sites_of(arm))
                raise ConfigError(
                    f"the arm {arm.name!r}: site_tasks names {site!r}, which is none of its sites: {sites}"
                )
            self._check_arm(_as_for(site, arm))
            if arm.kind == "codistilled" and not self.of_site(arm, site).task.exchanges_predictions:
                raise ConfigError(
                    f"the arm {arm.name!r}: sites with site_tasks cannot exchange weights: give it a table task.shared"
                )

    @model_validator(mode="after")
    def _check(self) -> ScenarioConfig:
        if self.synthetic is not None:
            self.synthetic.require_versions()
            self.synthetic.check_faults(self.faults)
            for key in ("site_step_times_s", "step_time_tail", "step_time_spread", "teacher_time_ratio"):
                if getattr(self.virtual, key) != VirtualConfig.model_fields[key].default:
                    raise ConfigError(
                        f"virtual.{key} is for training; with [synthetic], every step takes virtual.step_time_s: remove it"
                    )
        _refuse_repetition("site", self.site_names)
        _refuse_repetition("arm", [arm.name for arm in self.arms])
        _refuse_repetition("seed", self.seeds)
        for name in self.site_names:
            if name in _RESERVED_SITE_NAMES:
                raise ConfigError(
                    f"no site can be called {name!r}, which stands for {_RESERVED_SITE_NAMES[name]}: choose another name"
                )
        for (section, key), instead in DECIDED_BY_SIMULATION.items():
            if key in getattr(self, section).model_fields_set:
                raise ConfigError(f"{section}.{key} is decided by the simulation: remove it; {instead}")
        with_data = [site.name for site in self.sites if site.data]
        if with_data and len(with_data) < len(self.sites):
            without = next(site.name for site in self.sites if not site.data)
            raise ConfigError(
                f"the site {with_data[0]!r} lists its own data and {without!r} does not: list data for all sites, or none"
            )
        if with_data and self.data.paths:
            raise ConfigError("data.paths and data of the [[sites]] exclude each other: remove one of them")
        if with_data and not self.data.held_out and self.task.name != "language-model":
            raise ConfigError(
                "where sites list their own data, there is no common part to evaluate on: list one in data.held_out"
            )
        if not isinstance(self.task, LanguageModelConfig):
            for key in DATA_KEYS_OF_TEXT:
                if key in self.data.model_fields_set:
                    raise ConfigError(
                        f"data.{key} is for text: remove it, or look for a similar key of {self.task.name!r} in [task]"
                    )
        elif self.data.vocabulary_size is not None and self.task.vocabulary is not None:
            raise ConfigError(
                "data.vocabulary_size and task.vocabulary exclude each other: remove one of them"
            )
        if self.mode == "virtual":
            if self.group.num_ranks > 1:
                raise ConfigError(
                    'in virtual time each site is one rank: remove group.num_ranks, or set mode = "processes"'
                )
            if unknown := self.virtual.site_step_times_s.keys() - {*self.site_names}:
                raise ConfigError(
                    f"a step time is given for {min(unknown)!r}, which is not a site: use a name such as "
                    f"{self.site_names[0]!r}"
                )
        elif "virtual" in self.model_fields_set:
            raise ConfigError('[virtual] is for mode = "virtual": set that, or remove the table')
        check_links(self.links, self.site_names)
        check_faults(self.faults, self.site_names)
        for arm in self.arms:
            self._check_arm(arm)
        if self.search is not None:
            if self.synthetic is not None:
                raise ConfigError("nothing is trained with [synthetic]: remove 'search'")
            if self.search.on_other_half and self.task.held_out_half is None:
                raise ConfigError('search.on_other_half needs halves: set task.held_out_half = "first"')
            self.search.check(self.arms, self.seeds)
            for trial, _, _ in trial_arms(self.search, self.arms).values():
                self._check_arm(trial)
        for key in ("links", "faults"):
            if getattr(self, key) and all(key not in self.keys_of(arm) for arm in self.arms):
                kinds = ", ".join(name for name, kind in KINDS.items() if key in kind.keys)
                raise ConfigError(f"{key} only affect arms of the kind {kinds}: add one, or remove them")
        has_both = any(arm.has_graph for arm in self.arms) and any(arm.kind == "alone" for arm in self.arms)
        if self.report.compares_graphs and not (has_both or self.has_script):
            raise ConfigError(
                "report.compares_graphs needs an arm with a topology, and one of the kind alone: add them, or remove it"
            )
        if self.report.metric is not None and not self.has_script:
            raise ConfigError(
                "--metric (report.metric) is for a script: for a built-in task, set report.metrics"
            )
        num_models = {
            arm.name: 1 if arm.of_kind.sites == "one" and not self.has_script else len(self.sites_of(arm))
            for arm in self.arms
        }
        check_claims(self.claims, num_models, len(self.seeds))
        return self


def _as_for(site: str, arm: ArmConfig) -> ArmConfig:
    """The arm as if all its sites had the task of this one."""
    return arm.model_copy(update={"task": lay_over(arm.task, arm.site_tasks.get(site, {})), "site_tasks": {}})


def _refuse_with_pairs(arm: str, run: ScenarioConfig) -> None:
    """Raise ConfigError for what needs all sites in one run. `run` is the scenario as the arm runs it."""
    if run.global_model is not None:
        raise ConfigError(
            f"the arm {arm!r}: a global model needs a connected graph, and {PAIR!r} leaves the sites in separate pairs: "
            "choose 'line', which has the fewest edges, or another graph"
        )
    for key in ("faults", "cross_site"):
        if getattr(run, key):
            raise ConfigError(
                f"the arm {arm!r}: with {key}, all sites have to be in one run, and {PAIR!r} leaves them in separate "
                "pairs: leave out one of the two"
            )


def _refuse_repetition(what: str, values: Sequence[object]) -> None:
    """Raise ConfigError if a value occurs twice. `what` names the kind of value in the message."""
    for value in values:
        if values.count(value) > 1:
            raise ConfigError(f"the {what} {value!r} is listed twice")


def _refuse_other_window(arm: str, own: TaskConfig, task: TaskConfig) -> None:
    """Raise ConfigError if `own`, the task of an arm, uses another window for evaluation than the scenario's `task`.

    Recurrent models are not affected: they carry their state from one window to the next.
    """
    if not isinstance(own, LanguageModelConfig) or not own.sees_windows:
        return
    if isinstance(task, LanguageModelConfig) and own.window_tokens != task.window_tokens:
        raise ConfigError(
            f"the arm {arm!r}: task.window_tokens affects how this model is evaluated, which has to be the same for all "
            "arms: remove it, or set it in [task]"
        )
