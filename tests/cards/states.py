"""States of sites, made from events."""

from __future__ import annotations

from collections.abc import Sequence

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, TrainingStarted
from p2pcodistill.federated.cross_site.events import ConsensusSaved
from p2pcodistill.federated.global_model.events import GlobalModelJoined, MembersAwaited
from p2pcodistill.own_model.events import ModelsCompared
from p2pcodistill.results.events import ModelTested


def training_events(num_rows: int | None = 731) -> list[Event]:
    """Of a site that waits for lima, and whose model is clearly better than its baseline."""
    return [
        GlobalModelJoined(["lima"], 1.0, False),
        TrainingStarted(0, 200, 10, 1, "cpu", "float32"),
        Evaluated(100, 0.6543, 0.1, {"accuracy": 0.7123}, num_rows),
        Evaluated(200, 0.4321, 0.1, {"auc": 0.9753, "accuracy": 0.8642}, num_rows),
        MembersAwaited(200, ["lima"], "end", 600.0),
        ModelsCompared(
            "log loss",
            {"global": 0.4321, "lone": 0.5678},
            "global",
            "global",
            num_rows,
            differences={"global-lone": [-0.1357, -0.18, -0.09]},
        ),
    ]


def state_of(site: str, events: list[Event], time_unix_s: float | None = None) -> SiteState:
    state = SiteState(site=site)
    for event in events:
        state.update(to_record(event, time_unix_s=time_unix_s))
    return state


def cross_site_events(
    site: str, owners: Sequence[str], num_rows: int = 100, base: float = 0.5
) -> list[Event]:
    """The model of owner number `i` has the AUC `base + i / 100`, and 0.3 more at home. The consensus has `base + 0.2`."""
    return [
        *(
            ModelTested(
                "own" if owner == site else "member",
                owner,
                f"{index:02x}" * 8,
                num_rows,
                {"auc": base + index / 100 + 0.3 * (owner == site)},
            )
            for index, owner in enumerate(owners)
        ),
        ConsensusSaved("c0" * 8, [*owners], [], "consensus.safetensors"),
        ModelTested("consensus", "", "c0" * 8, num_rows, {"auc": base + 0.2}),
    ]
