"""The tables of a scenario file that only simulations have: sites, data, virtual time and the report."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from p2pcodistill.core.config.strict import (
    NonNegativeFloat,
    PositiveFloat,
    PositiveInt,
    SiteName,
    StrictModel,
)
from p2pcodistill.simulation.scenario.arms import Sharing


class SiteConfig(StrictModel):
    """A site of the simulation."""

    name: SiteName
    """The site's name."""
    data: tuple[Path, ...] = ()
    """Files or folders with this site's own data. Either all sites list some, or none does and `[data]` is split between
    them."""
    script_arguments: tuple[str, ...] = ()
    """Arguments for this site's script, after those of `[group]`."""
    max_upload_mbit: PositiveFloat | None = None
    """Cap on what the node sends to all peers together, as in a site's file; none: no cap."""
    behind_nat: bool = False
    """Whether other sites cannot connect to it, so that it has to dial them."""
    relays: tuple[SiteName, ...] = ()
    """Sites to connect to besides the neighbours, as in a site's file, so that they can pass on checkpoints."""


class DataConfig(StrictModel):
    """The data that the sites train on."""

    paths: tuple[Path, ...] = ()
    """Files or folders, split into held-out data and one share for each site; empty: the data that comes with the task."""
    held_out: tuple[Path, ...] = ()
    """Files or folders on which all sites of all arms are evaluated; empty: a part of `paths`."""
    sharing: Sharing = "disjoint"
    """`disjoint`: each site has its own part. `same`: each site has all data, in its own order. `first`: all sites have the
    first site's part."""
    shard_by: Literal["hash", "path"] = "hash"
    """How text files are assigned to sites: at random (`hash`), or by folder (`path`), so that the sites' data differ."""
    max_bytes_per_site: PositiveInt = 500_000
    """Size of each site's text, for the language model; other tasks have `task.max_examples`."""
    max_held_out_bytes: PositiveInt = 32_768
    """Size of the held-out text, for the language model."""
    vocabulary_size: PositiveInt | None = None
    """Train a vocabulary of this many word pieces on all sites' text, for the language model; none: `task.vocabulary`, or
    bytes."""
    unlabelled: bool = False
    """Set aside one more share of the text, on which arms with `task.unlabelled_batch_size` distil without using its
    labels."""


class VirtualConfig(StrictModel):
    """How long steps take in virtual time (`mode = "virtual"`)."""

    step_time_s: PositiveFloat = 0.1
    """Duration of a step in virtual seconds: the median with a lognormal tail, the minimum with an exponential one."""
    # `exclude_if` leaves defaults out of dumps, so that the arms of stored runs keep their digests.
    site_step_times_s: dict[SiteName, PositiveFloat] = Field(default={}, exclude_if=lambda times: not times)
    """Replaces `step_time_s` at single sites, by their names, such as `{ lima = 0.4 }`."""
    step_time_tail: Literal["none", "lognormal", "exponential"] = "none"
    """Distribution of the steps' durations. Each worker draws its own for each step; a step takes as long as its slowest
    worker."""
    step_time_spread: PositiveFloat = 0.5
    """`lognormal`: standard deviation of the duration's logarithm. `exponential`: mean excess over the minimum duration, as
    a fraction of it."""
    teacher_time_ratio: NonNegativeFloat = 1 / 3
    """Time that each teacher's forward pass adds to a step, as a fraction of its duration; 0: none, as on a GPU with spare
    capacity."""
    probes_memory: bool = Field(default=True, exclude_if=bool)
    """Measure a script's first site as it starts, and refuse more sites than fit into memory."""

    def step_time_s_of(self, site: str) -> float:
        """The duration of a step at `site`, without the tail."""
        return self.site_step_times_s.get(site, self.step_time_s)


class ReportConfig(StrictModel):
    """How results are presented."""

    title: str | None = None
    """Heading of the live view and of the report; none: the scenario's name."""
    paper: str | None = None
    """Findings of the paper that the scenario reproduces, with figures. The report shows them above the results."""
    curves: tuple[Literal["steps", "seconds", "bytes"], ...] = ()
    """Plot the held-out losses of all arms over each of these, as means over sites and seeds."""
    metrics: tuple[Annotated[str, Field(pattern="^[a-z][a-z0-9_]*$")], ...] = ()
    """Metrics of evaluations, such as `accuracy` and `teacher_distance`, that are also plotted over steps."""
    metric: str | None = Field(default=None, min_length=1)
    """For a script: order the table by this metric of `test=` or `log`, and plot it over steps, rounds, time and bytes.
    `--metric` sets this."""
    bars: tuple[Literal["final-loss", "churn", "calibration-error", "diversity"], ...] = ()
    """Measures that are shown as a bar for each arm."""
    compares_graphs: bool = False
    """Set all arms that have a topology against the first baseline, and recommend the cheapest that ties with the
    best. Several graphs after `--topology` set this."""
    duplicate_arms: dict[str, str] = Field(default_factory=dict)
    """Set by `simulate` in a comparison of graphs: each arm that was not run, and the arm with the same graph and settings
    that stands for it."""
    extra_arms: tuple[str, ...] = ()
    """Arms of a script that are left out if they fail. `summary.json` lists them under `ways`, but not `against_alone`."""
    site_file: Path | None = None
    """Set by `simulate`: the site's file that the settings came from, which the advice for deployment names."""
