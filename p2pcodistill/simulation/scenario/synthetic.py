"""The table `[synthetic]` of a scenario without training, and the tables that follow from it and from `num_sites`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pcodistill.core.config.strict import NonNegativeInt, PositiveFloat, PositiveInt, StrictModel
from p2pcodistill.core.topology.numbering import numbered_sites
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.scenario.faults import FaultConfig

MAX_SITES = 1000
SYNTHETIC_ARM = "synthetic"
RESULT_FILE = "synthetic.json"
"""The result of a job, in the folder of its run."""
TRAINING_TABLES = ("arms", "data", "group", "task", "training", "codistillation", "frames")
"""Tables that a scenario without training cannot have."""


class SyntheticConfig(StrictModel):
    """Dummy checkpoints of a model's size, to study topologies and links with up to a thousand sites."""

    num_parameters: PositiveInt = 100_000_000
    """Parameters of the simulated model, at two bytes each in raw fp16."""
    keyframe_ratio: PositiveFloat = 1.16
    """How many times smaller than raw fp16 a keyframe is."""
    delta_ratio: PositiveFloat = 20.0
    """How many times smaller than raw fp16 a delta frame is."""
    num_steps: PositiveInt = 2000
    """Steps in the whole run, each of which takes `virtual.step_time_s`."""
    exchange_interval_steps: PositiveInt = 50
    """Steps between two published checkpoints."""
    burn_in_steps: NonNegativeInt = 0
    """Steps before the first checkpoint, rounded up to a multiple of the interval.

    Real sites publish at the very end of burn-in; here, all versions are one interval apart.
    """
    event_logs: bool = False
    """Write an `events.jsonl` for each site, as its node would: some hundred megabytes for a thousand sites."""

    @property
    def first_step(self) -> int:
        """The step at which the first checkpoint is published."""
        interval_steps = self.exchange_interval_steps
        return max(interval_steps, -(-self.burn_in_steps // interval_steps) * interval_steps)

    @property
    def num_versions(self) -> int:
        """How many checkpoints each site publishes."""
        return (self.num_steps - self.first_step) // self.exchange_interval_steps + 1

    def require_versions(self) -> None:
        """Raise ConfigError if nothing would ever be published."""
        if self.num_versions < 1:
            raise ConfigError(
                f"synthetic.num_steps: the run ends at step {self.num_steps}, before the first exchange at step "
                f"{self.first_step}: raise it, or lower exchange_interval_steps or burn_in_steps"
            )

    def check_faults(self, faults: Sequence[FaultConfig]) -> None:
        """Raise ConfigError if a fault would only affect logs that are not written, or weights, which no site has."""
        if any(fault.start != "fresh" for fault in faults):
            raise ConfigError('nothing is trained with [synthetic]: remove start = "teacher" from the faults')
        if not self.event_logs and any(fault.kind == "clock" for fault in faults):
            raise ConfigError(
                "a fault of kind 'clock' only affects the timestamps in the sites' event logs: set "
                "synthetic.event_logs = true, or remove it"
            )


def complete_table(table: dict[str, Any]) -> dict[str, Any]:
    """The table of a scenario, completed with what follows from `num_sites` and `[synthetic]`.

    Raises ConfigError for keys that cannot be combined with these. An invalid `num_sites` is left for the model to refuse.
    """
    num_sites = table.get("num_sites")
    if isinstance(num_sites, int) and 2 <= num_sites <= MAX_SITES:
        if "sites" in table:
            raise ConfigError("num_sites and [[sites]] exclude each other: remove one of them")
        table = table | {"sites": [{"name": name} for name in numbered_sites(num_sites)]}
    if "synthetic" in table:
        for key in TRAINING_TABLES:
            if key in table:
                raise ConfigError(f"nothing is trained with [synthetic]: remove {key!r}")
        if table.get("mode") != "virtual":
            raise ConfigError('[synthetic] is for mode = "virtual": set that, or remove the table')
        table = table | {"arms": [{"name": SYNTHETIC_ARM, "kind": "codistilled"}]}
    return table
