"""The parts that features add to a site's state."""

from dataclasses import replace
from pathlib import Path

import pytest

from p2pcodistill.assembly.state import SiteState, read_state
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.state.saving import saved
from p2pcodistill.core.telemetry.training_events import Evaluated
from p2pcodistill.federated.cross_site.events import KeptWeightsAwaited
from p2pcodistill.federated.global_model.events import GlobalModelJoined
from p2pcodistill.federated.privacy.events import PrivacySpent
from p2pcodistill.federated.sums.events import RowsLacking

JOINED = GlobalModelJoined(members=["lima"], weight=3.0, tells_class_frequencies=False)
EVENTS = (
    PrivacySpent(1, 2, 1.0, 1e-6, "row"),
    RowsLacking({}, ["lima"]),
    JOINED,
    KeptWeightsAwaited(["lima"]),
)


def state_of(*events: Event) -> SiteState:
    state = SiteState()
    for event in events:
        state.take(event)
    return state


def read_back(event: Event, path: Path) -> SiteState:
    log = EventLog(path)
    log.write(event)
    log.close()
    return read_state(path)


def test_a_part_comes_with_the_first_event_of_its_feature() -> None:
    assert not state_of(Evaluated(step=1, val_loss=1.0, duration_s=0.0)).parts
    assert [*state_of(EVENTS[0]).parts] == ["federated.privacy"]


def test_the_global_model_decides_before_the_sums_whichever_came_first() -> None:
    for events in (EVENTS, EVENTS[::-1]):
        state = state_of(*events)
        assert state.sums is not None
        state.sums.has_summed = True
        assert state.exchange_shortfalls(), "the sums alone would find nothing lacking"


def test_the_parts_are_saved_with_the_state(tmp_path: Path) -> None:
    state = state_of(*EVENTS)
    assert len(state.parts) == 4
    assert read_back(saved(state), tmp_path / "events.jsonl").parts == state.parts


@pytest.mark.parametrize("parts", [{"no.feature": {}}, {"federated.sums": 1}, []])
def test_a_saved_state_with_other_parts_does_not_count(parts: object, tmp_path: Path) -> None:
    event = saved(SiteState(step=5))
    assert (
        read_back(replace(event, state=event.state | {"parts": parts}), tmp_path / "events.jsonl").step == 0
    )
