"""What a site tells its user of its own model."""

import pytest

from p2pcodistill.telemetry.state.global_model import event_in_words
from p2pcodistill.telemetry.training_events import OwnModelCompared


@pytest.mark.parametrize("is_clear", [False, True])
@pytest.mark.parametrize(
    ("losses", "shown"), [((0.4123, 0.5), ("0.412", "0.500")), ((0.00012, 0.00031), ("0.0001", "0.0003"))]
)
def test_the_two_losses_can_be_told_apart(
    losses: tuple[float, float], shown: tuple[str, str], is_clear: bool
) -> None:
    told = event_in_words(OwnModelCompared(*losses, True, {}, is_clear, 6), "lima")
    assert f"a loss of {shown[0]} against the global model's {shown[1]}" in str(told)
