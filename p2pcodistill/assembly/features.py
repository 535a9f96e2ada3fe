"""The record of a feature, and the list of them. Nothing below the features reaches them in another way.

A feature is a folder whose module `feature` has the record `FEATURE`. It is imported when a site's file switches it on, when
a log has one of its events, or when the user calls one of its names. Nodes and ranks both import that module, so what only
one of them needs is imported inside a function of the record.

A feature's own commands are in its module `commands`, beside the record, so that `--help` need not import any table.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import ExchangeSpec, NodeConfig
    from p2pcodistill.assembly.joining import Joining
    from p2pcodistill.assembly.plan import SitePlan
    from p2pcodistill.assembly.state import SiteState
    from p2pcodistill.cli.hooks import CommandHooks
    from p2pcodistill.cli.parsing import Commands
    from p2pcodistill.core.checkpoint.snapshot import Snapshot
    from p2pcodistill.core.group.capacity import Capacity
    from p2pcodistill.core.node.service import ServiceFactory
    from p2pcodistill.core.telemetry.event import Event
    from p2pcodistill.core.telemetry.records import EventTypes
    from p2pcodistill.core.telemetry.state.site import Shortfall
    from p2pcodistill.report.part import ReportPart

Services: TypeAlias = "Sequence[ServiceFactory[NodeConfig, SiteState]]"


@dataclass
class StatePart:
    """What a feature's events say of a site. It is made at the first of these events.

    Where two parts answer, the one whose feature comes first in `FOLDERS` decides."""

    def take(self, event: Event, state: SiteState) -> None:
        """Take any but the most frequent events into account, after the rest of `state` has."""

    def locate_in(self, run_folder: Path) -> None:
        """Name the files in the folder whose log was read."""

    def state_in_words(self, state: SiteState) -> str | None:
        """What the site does, if the feature knows better than `CoreState`."""
        return None

    def exchange_shortfalls(self, state: SiteState) -> list[Shortfall] | None:
        """See `CoreState`."""
        return None

    def other_shortfalls(self) -> list[Shortfall]:
        """See `CoreState`."""
        return []


@dataclass(frozen=True, eq=False)
class Feature:
    """All that a feature adds to the product."""

    tables: Mapping[str, Any] = field(default_factory=dict)
    """The types of its tables, by the names under which `assembly.config` asks for them."""
    check: Callable[[NodeConfig], None] = lambda config: None
    """Sets the defaults that it brings to a site's file, and raises ConfigError for keys that do not go with it."""
    plan: Callable[[SitePlan, NodeConfig], None] = lambda plan, config: None
    """Adds to the plan what follows from the file."""
    require_ready: Callable[[SitePlan, NodeConfig], None] = lambda plan, config: None
    """Raises UserError if what the site has stored forbids a start."""
    events: EventTypes | None = None
    state: type[StatePart] = StatePart
    services: Callable[[], Services] = tuple
    """Its part of a node."""
    join: Callable[[Joining], None] = lambda joining: None
    """Its part of the ranks."""
    capacity: Callable[[Snapshot, ExchangeSpec], Capacity] | None = None
    """What its exchange needs for a model, if that replaces the exchange with teachers."""
    command_hooks: Callable[[], CommandHooks] | None = None
    """Its part of `node`, and of the commands of other features."""
    report: Callable[[], ReportPart] | None = None
    """Its part of the live view, the last screen, `status` and `report`."""


FOLDERS: dict[str, tuple[str, ...]] = {
    "consortium": ("consortium", "study", "last_day"),
    "cards": ("passes_cards_on",),
    "federated.cross_site": ("has_cross_site",),
    "federated.global_model": ("global_model",),
    "federated.sums": ("sums",),
    "federated.privacy": ("privacy",),
    "training": ("has_task_keys",),
    "simulation": (),
}
"""The folder of each feature, and the attributes of `NodeConfig` of which any switches it on.

Services start in this order. Each gets the configuration as those before it have left it, so the lead's list of members
comes first. The service for sums takes all messages that no other has taken, so none that hears peers follows it."""


def feature(folder: str) -> Feature:
    """The record of the feature in `folder`."""
    record: Feature = importlib.import_module(_module_of(folder)).FEATURE
    return record


def used_by(config: NodeConfig | ExchangeSpec) -> list[Feature]:
    """The features that a site's file switches on, or what a node has told its ranks of it."""
    return [
        feature(folder) for folder, keys in FOLDERS.items() if any(getattr(config, key, None) for key in keys)
    ]


def each_feature() -> Iterator[Feature]:
    """All features, each of which is imported when its turn comes."""
    return map(feature, FOLDERS)


def command_adders() -> Iterator[Callable[[Commands], None]]:
    """The function `add_commands` of each feature that has commands. Each is imported when its turn comes."""
    for folder in FOLDERS:
        if importlib.util.find_spec(module := f"p2pcodistill.{folder}.commands"):
            yield importlib.import_module(module).add_commands


def folder_of_event(name: str) -> str | None:
    """The folder of the feature that has an event of this `name`. Those that are in use are asked first."""
    for folder in sorted(FOLDERS, key=lambda folder: _module_of(folder) not in sys.modules):
        if (events := feature(folder).events) is not None and name in events.by_name:
            return folder
    return None


def _module_of(folder: str) -> str:
    return f"p2pcodistill.{folder}.feature"
