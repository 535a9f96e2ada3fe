"""A script that logs no training loss is still shown as training."""

import pytest

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, TrainingStarted
from p2pcodistill.federated.global_model.events import BudgetSpent


@pytest.mark.parametrize(
    ("sign", "step"), [(Evaluated(50, 2.0, 0.0, {}), 50), (BudgetSpent(0.2, 1000, 100), 0)]
)
def test_a_validation_loss_or_spent_tokens_end_the_start(sign, step):
    state = SiteState()
    for event in (TrainingStarted(0, 0, 10, 1, "cpu", "float32"), BudgetSpent(0.1, 1000, 0)):
        state.update(to_record(event))
    assert state.state_in_words == "starting"
    state.update(to_record(sign))
    assert (state.state_in_words, state.step) == ("training", step)
