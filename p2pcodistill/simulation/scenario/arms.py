"""An arm of a scenario: one of the variants that are compared, and what it overrides."""

from __future__ import annotations

import re
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field, model_validator

from p2pcodistill.core.config.strict import NonNegativeInt, PositiveFloat, PositiveInt, StrictModel
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.arms.kinds import KINDS, LOCKSTEP_KEYS, ArmKind
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.scenario.links import LinkConfig

Sharing = Literal["disjoint", "same", "first"]
"""What sites train on: their own data; all data, each in its own order; or the first site's data."""
Precision = Literal["float32", "float16", "bfloat16", "4-bit"]
"""The precision in which gradients or weights are sent."""
_LABEL = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,39}")


SAME_FOR_ALL_ARMS = (
    "max_held_out_examples",
    "held_out_half",
    "num_generated_examples",
    "generator_seed",
    "malformed_rows",
    "classes",
    "image_pixels",
    "label_column",
    "text_column",
    "group_column",
    "vocabulary",
)
"""Keys of `[task]` that affect the evaluation."""


def _check_label(label: Any) -> Any:
    # Labels name folders and are part of a run's name. Pydantic refuses anything that is not a string.
    if isinstance(label, str) and not _LABEL.fullmatch(label):
        raise ValueError("use at most 40 letters, digits, '.', '_' or '-', starting with a letter or digit")
    return label


Label = Annotated[str, BeforeValidator(_check_label)]


class ArmConfig(StrictModel):
    """One of the variants that are compared. All keys but the first two are optional."""

    name: Label
    """The arm's name in tables, figures and claims."""
    kind: Literal[
        "codistilled",
        "global-model",
        "alone",
        "pooled",
        "synchronous",
        "asynchronous",
        "ensemble",
        "two-phase",
        "fedavg",
        "diloco",
        "gossip-averaging",
    ]
    """How the arm trains.

    `codistilled`: the sites learn from each other along the topology; a directed one makes it one-way. `alone`: each site
    trains on its own data; with `training.average_decay`, its averaged weights are evaluated. `pooled`: one site with the
    data of all. `synchronous`: one model; each step takes the mean gradient of all workers and waits for the slowest.
    `asynchronous`: one model on a parameter server; workers compute gradients with the weights that they fetched last.
    `ensemble`: the mean prediction of local-only models, evaluated during training. `two-phase`: first an ensemble, for
    `teacher_steps`; then a student of it at the first site. `fedavg`: local steps, then all models are averaged. `diloco`:
    the same with an outer optimizer, except for the last round. `gossip-averaging`: local steps, then each site averages
    with its neighbours (D-PSGD), and is evaluated by itself.

    `global-model` is short for `codistilled` with a table `global_model`: all sites end with the same model. All kinds
    but this one and the first three need virtual time.

    If there are several arms of one kind, the headline compares the first.
    """
    training: dict[str, Any] = Field(default_factory=dict)
    """Keys of `[training]` that differ in this arm, such as `num_steps` to train for longer."""
    task: dict[str, Any] = Field(default_factory=dict)
    """Keys of `[task]` that differ in this arm."""
    site_tasks: dict[str, dict[str, Any]] = Field(default_factory=dict)
    """Keys of `[task]` that differ at single sites, by their names: other models, for sites that train alone or only
    exchange predictions on shared examples."""
    script_arguments: tuple[str, ...] = ()
    """Arguments for the script in this arm, after those of `[group]` and of the site."""
    num_sites: PositiveInt | None = None
    """Use only this many sites, from the top of the list, each with the same data as in the other arms; none: all."""
    sharing: Sharing | None = None
    """Overrides `data.sharing`."""
    initialisation: Literal["same", "different"] | None = None
    """Whether the sites start from the same model; none: only in arms that average weights, and in tasks whose nodes do
    so, such as fine-tuning."""
    codistillation: dict[str, Any] = Field(default_factory=dict)
    """Keys of `[codistillation]` that differ in this arm."""
    frames: dict[str, Any] = Field(default_factory=dict)
    """Keys of `[frames]` that differ in this arm."""
    global_model: dict[str, Any] | None = None
    """The sites of this arm train a global model, with these keys of `[global_model]`; none: as the scenario says."""
    topology: str | None = None
    """Overrides the scenario's `topology`."""
    links: tuple[LinkConfig, ...] | None = None
    """Replaces the scenario's `[[links]]`; `[]`: perfect links."""
    faults: tuple[FaultConfig, ...] | None = None
    """Replaces the scenario's `[[faults]]`; `[]`: nothing goes wrong."""
    interval_steps: PositiveInt | None = None
    """Local steps between two rounds of averaging; none: `codistillation.exchange_interval_steps`, whose default may differ
    for a global model."""
    precision: Precision | None = None
    """Precision in which gradients or weights are sent; none: float32. `4-bit` codes the changes of weights."""
    weighting: Literal["equal", "size"] | None = None
    """How the sites count in a mean of weights: equally, or by their numbers of training examples; none: equally."""
    proximal_weight: PositiveFloat | None = None
    """The factor mu of FedProx (Li et al. 2020), which pulls each site towards the last common model; none: FedAvg."""
    outer_optimizer: Literal["nesterov", "adam"] | None = None
    """With `adam`, this is FedAdam (Reddi et al. 2021), which needs a far lower `outer_learning_rate`; none: `nesterov`."""
    outer_learning_rate: PositiveFloat | None = None
    """Learning rate of the outer optimizer; none: 0.7."""
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] | None = None
    """Nesterov momentum of the outer optimizer; none: 0.9. With 0 it is plain SGD."""
    num_workers: PositiveInt | None = None
    """Workers that share each step, each with a batch of `training.batch_size`; the slowest determines how long a step
    takes. With `synchronous` and `asynchronous`, they read the data of the sites in turn: fewer workers than sites leave out
    the rest.

    If there is one model for all sites, this counts all workers, by default one at each site. If each site has its own
    model, it is the number at each site, by default one.
    """
    gradient_staleness_steps: NonNegativeInt | None = None
    """Apply each gradient this many steps late, as n asynchronous workers do whose gradients are n - 1 updates old. A step
    then takes an nth of the time; none: at once."""
    worker_ramp_steps: NonNegativeInt | None = None
    """Start the workers one after the other, spread over the time of this many steps; none: all at once."""
    num_members: Annotated[int, Field(ge=2)] | None = None
    """Number of models in the ensemble; none: one for each site."""
    teacher_steps: PositiveInt | None = None
    """Steps for which the teachers train before the student starts; none: `training.num_steps`."""

    @property
    def of_kind(self) -> ArmKind:
        """The properties of the arm's kind."""
        return KINDS[self.kind]

    @property
    def has_graph(self) -> bool:
        """Whether its sites exchange along a topology."""
        return "topology" in self.of_kind.keys

    @model_validator(mode="after")
    def _check(self) -> ArmConfig:
        if self.kind == "global-model":
            self.__dict__.update(kind="codistilled", global_model=self.global_model or {})
            self.model_fields_set.add("global_model")
        for key in SAME_FOR_ALL_ARMS:
            if any(key in task for task in (self.task, *self.site_tasks.values())):
                raise ConfigError(
                    f"the arm {self.name!r}: task.{key} affects the evaluation, which has to be the same for all arms: "
                    "remove it, or set it in [task]"
                )
        if self.precision == "4-bit" and not self.of_kind.starts_alike:
            raise ConfigError(
                f"the arm {self.name!r} is {self.kind}, which sends gradients: set its precision to float32, float16 or "
                "bfloat16"
            )
        self.require_keys(self.of_kind.keys | LOCKSTEP_KEYS.get(self.kind, frozenset()))
        return self

    def require_keys(self, allowed: frozenset[str], instead: str = "") -> None:
        """Raise ConfigError if the arm sets a key of certain kinds that is not `allowed`. `instead` says what that is for,
        by default the kinds that have it."""
        optional = set().union(*(kind.keys for kind in KINDS.values()))
        for key in type(self).model_fields:
            is_set = getattr(self, key) not in ((None,) if key == "global_model" else (None, {}))
            if key in optional - allowed and is_set:
                others = ", ".join(name for name, kind in KINDS.items() if key in kind.keys)
                raise ConfigError(
                    f"the arm {self.name!r} is {self.kind}: remove its {key}, which is for "
                    + (instead or f"arms of the kind {others}")
                )
