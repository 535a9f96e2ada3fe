"""For which students a site that only teaches waits without a limit, once it is started again."""

import pytest

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    FramePublished,
    GroupJoined,
    GroupStarted,
    NodeStarted,
    StudentsAwaited,
)
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.training_events import OnlyTeaches

STUDENTS = ["berlin", "lima"]
LAUNCH = [
    NodeStarted("tokyo", "trial", "", 1, STUDENTS, 1, [], STUDENTS),
    GroupStarted(0, 1, 2),
    GroupJoined(),
]
OFFER = [OnlyTeaches(), FramePublished(1, 1, "keyframe", 100, 200), StudentsAwaited(STUDENTS)]


@pytest.mark.parametrize(
    ("earlier", "awaited"),
    [
        ([], STUDENTS),
        (OFFER, STUDENTS),
        ([*OFFER, StudentsAwaited(["lima"])], ["lima"]),
        ([*OFFER, StudentsAwaited([])], []),
        ([FramePublished(1, 200, "keyframe", 100, 200)], []),
    ],
    ids=["failed at its start", "served nobody", "served one", "served all", "trained"],
)
def test_only_students_that_were_never_served_are_awaited(earlier: list[Event], awaited: list[str]) -> None:
    state = CoreState()
    for event in (*LAUNCH, *earlier, *LAUNCH, *OFFER):
        state.update(to_record(event))
    assert [*state.awaited_students] == awaited
