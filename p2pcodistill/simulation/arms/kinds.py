"""The kinds of arms: how their sites run, which keys they have, and which module runs them.

A kind with its own module is simulated in one process, in virtual time. `arms.run` imports the module late, because it needs
torch. The other kinds run as nodes, or in virtual time as `simulation.copies`. With a script, the kinds of
`LOCKSTEP_KEYS` run in `simulation.virtual.lockstep` instead, and have other keys.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

POOLED_SITE = "pooled"
"""The name of the site in arms with one site for all data."""


@dataclass(frozen=True, slots=True)
class ArmKind:
    """The properties of a kind.

    `sites`: `together`, all sites in one job; `apart`, each site in its own job; `one`, a single site with all data.
    """

    sites: Literal["together", "apart", "one"]
    keys: frozenset[str] = frozenset()
    """Keys that arms of this kind can have, in addition to those of all arms."""
    module: str | None = None
    """The module in `simulation.arms` that runs it."""
    starts_alike: bool = False
    """Whether its sites start from the same model by default."""


OF_GROUPS = frozenset({"num_workers", "gradient_staleness_steps"})
"""Keys for the workers of each site, in arms without a module. They need virtual time."""

LOCKSTEP_KEYS = {
    "fedavg": frozenset({"interval_steps", "links", "faults"}),
    "gossip-averaging": frozenset({"interval_steps", "topology", "links", "faults"}),
    "synchronous": frozenset({"links", "faults"}),
}
"""The baselines that a script can run, each with its `ArmKind.keys`."""
LOCKSTEP_FAULTS = ("kill", "leave", "slow-down")

KINDS = {
    "codistilled": ArmKind(
        "together",
        frozenset({"codistillation", "frames", "global_model", "topology", "links", "faults", "site_tasks"})
        | OF_GROUPS,
    ),
    "alone": ArmKind("apart", frozenset({"site_tasks"}) | OF_GROUPS),
    "pooled": ArmKind("one", OF_GROUPS),
    "synchronous": ArmKind("one", frozenset({"num_workers", "precision"}), "synchronous"),
    "asynchronous": ArmKind(
        "one", frozenset({"num_workers", "precision", "worker_ramp_steps"}), "asynchronous"
    ),
    "ensemble": ArmKind("one", frozenset({"num_members"}), "ensemble"),
    "two-phase": ArmKind(
        "one", frozenset({"num_members", "teacher_steps", "codistillation", "frames"}), "two_phase"
    ),
    "fedavg": ArmKind(
        "together",
        frozenset({"interval_steps", "precision", "links", "weighting", "proximal_weight"}),
        "diloco",
        starts_alike=True,
    ),
    "diloco": ArmKind(
        "together",
        frozenset({"interval_steps", "precision", "links", "weighting"})
        | {"outer_optimizer", "outer_learning_rate", "outer_momentum"},
        "diloco",
        starts_alike=True,
    ),
    "gossip-averaging": ArmKind(
        "together",
        frozenset({"interval_steps", "precision", "topology", "links"}),
        "gossip_averaging",
        starts_alike=True,
    ),
}
