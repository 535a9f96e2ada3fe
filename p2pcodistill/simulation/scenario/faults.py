"""Faults and recoveries in a scenario: the strict model of an entry in `[[faults]]`, and which orders are possible."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from pydantic import Field, model_validator

from p2pcodistill.core.config.strict import (
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    SiteName,
    StrictModel,
)
from p2pcodistill.errors import ConfigError

FaultKind = Literal[
    "kill",
    "restart",
    "join",
    "leave",
    "partition",
    "black-hole",
    "heal",
    "slow-down",
    "clock",
    "replace",
    "impostor",
    "corrupt",
    "hostile",
]
Misdeed = Literal["garbage", "replay", "forge", "flood"]
CUTS = ("partition", "black-hole")
"""Kinds that separate sites, until `heal`."""
_OWN_KEYS = {"factor": ("slow-down",), "offset_s": ("clock",), "does": ("hostile",)}
"""Keys that certain kinds require, and no other kind can have."""
NEEDS_RUNNING = ("kill", "leave", "slow-down", "impostor", "corrupt", "hostile")
"""Kinds that need a running site."""


class FaultConfig(StrictModel):
    """A fault or a recovery during the run. Those of one site happen in the order of the file."""

    kind: FaultKind
    """What happens to the sites.

    `kill`: kill -9 of the node. `restart`: start a killed or stopped node again. `join`: the node only starts now. `leave`:
    the node shuts down cleanly. `partition`: connections with all others are reset and refused. `black-hole`: everything
    sent to or from the site is lost while its connections stay open. `heal`: ends a `partition` or `black-hole`.
    `slow-down`: divide the site's speed by `factor`. `clock`: its wall clock is wrong by `offset_s`. `replace`: a new
    machine takes its place at once, with the same identity and an empty disk. `impostor`: a second machine runs with the
    same identity and an empty disk. `corrupt`: the site publishes valid checkpoints with ruined weights. `hostile`: with its
    real key, it only does what `does` says. A corrupt or hostile site need not finish; after `kill` and `restart`, it is
    honest again.
    """
    sites: Annotated[tuple[SiteName, ...], Field(min_length=1)]
    """The sites that are affected."""
    from_sites: tuple[SiteName, ...] = ()
    """The sites from which a `partition` or `black-hole` separates them; empty: all others."""
    at_step: NonNegativeInt | None = None
    """When the first of `sites` has completed this many steps; for `restart`, `replace`, `heal` and `join`, and once all of
    them are corrupt or hostile, the first of all sites."""
    at_s: NonNegativeFloat | None = None
    """Seconds after the start of the arm, instead of `at_step`."""
    factor: PositiveFloat | None = None
    """How many times slower than normal the site becomes (`slow-down`); 1: normal speed again."""
    offset_s: float | None = None
    """Seconds by which the clock is ahead (`clock`), or behind if negative; 0: correct again."""
    start: Literal["fresh", "teacher"] = "fresh"
    """Where a site that joins starts from, as in `codistillation.start`."""
    does: Misdeed | None = None
    """What a `hostile` site sends.

    `garbage`: bytes that are not a message, and messages with flipped bits. `replay`: messages that it has sent or received
    before. `forge`: manifests signed with an unknown key or in the name of others, false ends of training, and chunks other
    than those announced. `flood`: thousands of announcements a second.
    """

    @model_validator(mode="after")
    def _check(self) -> FaultConfig:
        if (self.at_step is None) == (self.at_s is None):
            raise ValueError("a fault needs either at_step or at_s: set exactly one of them")
        for key, kinds in _OWN_KEYS.items():
            if (getattr(self, key) is None) == (self.kind in kinds):
                raise ValueError(f"{key} belongs to the kind {kinds[0]!r}, which needs it, and to no other")
        if self.start != "fresh" and self.kind != "join":
            raise ValueError("start belongs to the kind 'join', and to no other")
        if self.factor is not None and self.factor < 1:
            raise ValueError("factor is how many times slower the site becomes: set it to at least 1")
        if self.from_sites and self.kind not in CUTS:
            raise ValueError(f"from_sites belongs to the kinds {' and '.join(map(repr, CUTS))}")
        if both := set(self.sites) & set(self.from_sites):
            raise ValueError(f"a site cannot be separated from itself: remove {min(both)!r} from from_sites")
        return self

    @property
    def when(self) -> str:
        """When it happens, for messages."""
        return f"at step {self.at_step}" if self.at_step is not None else f"after {self.at_s:g} s"


def check_faults(faults: Sequence[FaultConfig], sites: Sequence[str]) -> None:
    """Raise ConfigError if a fault affects a site that is not among `sites`, or cannot follow the site's earlier ones."""
    for fault in faults:
        for site in (*fault.sites, *fault.from_sites):
            if site not in sites:
                raise ConfigError(f"{site!r} has a fault, but is not one of the sites {', '.join(sites)}")
    for site in sites:
        _require_order(site, [fault for fault in faults if site in fault.sites])


def _require_order(site: str, faults: Sequence[FaultConfig]) -> None:
    """Raise ConfigError unless each fault of `site` can follow those before it."""
    state = "absent" if any(fault.kind == "join" for fault in faults) else "up"
    is_cut_off = is_doubled = False
    for moments in (
        [f.at_step for f in faults if f.at_step is not None],
        [f.at_s for f in faults if f.at_s is not None],
    ):
        if moments != sorted(moments):
            raise ConfigError(
                f"list the faults of {site!r} in the order in which they happen, not at {moments}"
            )
    for fault in faults:
        what = f"the fault {fault.kind!r} of {site!r} {fault.when}"
        match fault.kind:
            case "heal" if not is_cut_off:
                raise ConfigError(
                    f"{what}: it is not cut off at that point; list its partition or black-hole first"
                )
            case "partition" | "black-hole" if is_cut_off:
                raise ConfigError(f"{what}: it is already cut off; list its heal first")
            case "partition" | "black-hole" | "heal" | "clock" | "slow-down" if state == "up":
                pass
            case _ if is_doubled:
                raise ConfigError(
                    f"{what}: two machines have its identity at that point; list this before the impostor"
                )
            case "join" if state != "absent":
                raise ConfigError(f"{what}: a site can only join once; use restart after kill or leave")
            case "restart" if state != "down":
                raise ConfigError(f"{what}: it is not down at that point; list its kill or leave first")
            case "replace" if state == "absent":
                raise ConfigError(f"{what}: it has not joined at that point; list its join first")
            case kind if kind in NEEDS_RUNNING and state != "up":
                raise ConfigError(f"{what}: it is not running at that point; list its restart or join first")
        state = {"kill": "down", "leave": "down", "restart": "up", "join": "up", "replace": "up"}.get(
            fault.kind, state
        )
        is_cut_off = (is_cut_off or fault.kind in CUTS) and fault.kind != "heal"
        is_doubled = is_doubled or fault.kind == "impostor"
