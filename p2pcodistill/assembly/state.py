"""A site's whole state: that of the core, with the part that each feature brings."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from p2pcodistill.assembly.events import EVENTS
from p2pcodistill.assembly.script_status import ScriptStatus
from p2pcodistill.assembly.simulation_status import SimulationStatus
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.core.telemetry.state.saving import read_state_of
from p2pcodistill.federated.cross_site.status import CrossSiteStatus
from p2pcodistill.federated.global_model.status import GlobalModelStatus
from p2pcodistill.federated.own_model.status import ComparisonStatus
from p2pcodistill.federated.privacy.status import PrivacyStatus
from p2pcodistill.federated.sums.status import SumsStatus


@dataclass
class SiteState(
    ComparisonStatus,
    GlobalModelStatus,
    SumsStatus,
    PrivacyStatus,
    CrossSiteStatus,
    ScriptStatus,
    SimulationStatus,
):
    """One site's state according to its records so far. Where two features override a method, the first one decides."""

    event_types: ClassVar[EventTypes] = EVENTS

    @property
    def shows_steps(self) -> bool:
        """False for a model that comes from sums, and while a global model may still turn out to come from sums."""
        has_begun = self.step or self.num_steps or self.later_progress
        return not self.is_exact and bool(has_begun or not self.has_global_model)

    @property
    def time_shares(self) -> dict[str, float]:
        """What the run's time has gone into; empty if that is unknown, or if the site makes no updates."""
        return self.times.shares if self.step and not (self.is_exact or self.only_evaluates) else {}


def read_state(path: Path) -> SiteState:
    """The state of the site whose events are logged in `path`."""
    state = read_state_of(path, SiteState)
    state.locate_in(path.parent)
    return state
