"""States of sites, made from events."""

from __future__ import annotations

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, TrainingStarted
from p2pcodistill.federated.global_model.events import GlobalModelJoined, MembersAwaited
from p2pcodistill.federated.own_model.events import BaselineCompared


def training_events(num_rows: int | None = 731) -> list[Event]:
    """Of a site that waits for lima, and has 60 rows right that its baseline has not, against 10."""
    return [
        GlobalModelJoined(["lima"], 1.0, False),
        TrainingStarted(0, 200, 10, 1, "cpu", "float32"),
        Evaluated(100, 0.6543, 0.1, {"accuracy": 0.7123}, num_rows),
        Evaluated(200, 0.4321, 0.1, {"auc": 0.9753, "accuracy": 0.8642}, num_rows),
        MembersAwaited(200, ["lima"], "end", 600.0),
        BaselineCompared(0.5678, {"accuracy": 0.7958}, 731, 60, 10),
    ]


def state_of(site: str, events: list[Event]) -> SiteState:
    state = SiteState(site=site)
    for event in events:
        state.update(to_record(event))
    return state
