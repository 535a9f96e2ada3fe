"""What spoils a comparison is an event, and the warnings of earlier releases become that event."""

from contextlib import closing

import pytest

from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.federated.own_model.events import ComparisonSpoilt
from p2pcodistill.report.history import SiteHistory


@pytest.mark.parametrize(
    ("event", "spoils"),
    [
        (ComparisonSpoilt("in any words"), True),
        (WorkerWarned("a program of the script was refused (cp: Permission denied): let it write"), True),
        (WorkerWarned("the last val_loss is of other weights than the global model's: load no best"), True),
        (WorkerWarned("the script goes back to the weights of an earlier validation after the run"), True),
        (WorkerWarned("PyTorch has no seed"), False),
    ],
)
def test_what_spoils_a_comparison(tmp_path, event, spoils):
    with closing(EventLog(tmp_path / "events.jsonl")) as log:
        log.write(event)
    assert SiteHistory.read(tmp_path / "events.jsonl").spoilers == [event.why] * spoils
