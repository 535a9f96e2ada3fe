"""What the logs of earlier releases tell in other ways becomes today's events."""

from contextlib import closing
from pathlib import Path

import pytest

from p2pcodistill.assembly.state import read_state
from p2pcodistill.cards.advice import Advice
from p2pcodistill.core.run_state import is_new
from p2pcodistill.core.telemetry.log import EventLog, EventTail
from p2pcodistill.core.telemetry.node_events import GroupExited
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import TeachersWeighed, WorkerWarned
from p2pcodistill.migrations.events import upgraded
from p2pcodistill.own_model.events import ComparisonSpoilt
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.terminal.progress import gain_in_words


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


COMPARISONS = Path(__file__).with_name("stored-comparisons-0.1.0.jsonl")


def test_the_models_that_0_1_0_has_compared_are_in_one_comparison():
    advice = Advice.of(read_state(COMPARISONS))
    assert advice.compared.losses == {"global": 0.5, "own": 0.4, "lone": 0.75}
    assert [advice.compared.metrics[model]["accuracy"] for model in ("global", "own", "lone")] == [
        0.8,
        0.85,
        0.7,
    ]
    assert advice.in_words.startswith(
        "use the personalised model at this site: its loss on 731 validation examples is 0.400"
    )
    assert "no confidence interval" in advice.in_words


def test_the_verdict_of_0_1_0_keeps_the_interval_of_the_accuracy():
    told = gain_in_words(read_state(COMPARISONS))
    assert told == "against training alone: better: accuracy +0.100 (+0.075 to +0.124) against 0.700 alone"


@pytest.mark.parametrize(
    ("is_clear", "lone_loss", "recommended"),
    [(False, 0.75, "global"), (False, 0.45, "lone"), (True, 0.45, "own"), (False, None, "global")],
)
def test_an_own_model_of_0_1_0_is_only_recommended_if_it_was_clearly_better(is_clear, lone_loss, recommended):
    evaluated, own, _, lone = EventTail(COMPARISONS).read()
    *_, compared = upgraded([evaluated, own | {"is_clear": is_clear}, lone | {"loss": lone_loss}])
    assert compared["recommended"] == recommended


def test_an_event_with_a_dropped_field_still_shows_that_a_run_has_begun():
    record = to_record(TeachersWeighed(20, {"lima": 1.0}, "validation")) | {"is_first_pass": False}
    assert not is_new(upgraded([record]))


def test_the_last_words_of_a_refused_training_become_its_event(tmp_path):
    words = "the run has finished, and a training from step 0 would inherit its weights: to train anew, ..."
    with closing(EventLog(tmp_path / "events.jsonl")) as log:
        log.write(GroupExited(2, None, last_line=words))
    assert read_state(tmp_path / "events.jsonl").is_refused
