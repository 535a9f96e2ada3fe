"""What a site tells its user of the global model and its own."""

import pytest

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import TrainingStarted
from p2pcodistill.federated.global_model.events import (
    GlobalModelFinished,
    GlobalModelJoined,
)
from p2pcodistill.federated.global_model.status import event_in_words


@pytest.mark.parametrize("is_changed", [False, True])
def test_changed_data_are_named_together_with_the_model(is_changed: bool) -> None:
    end = GlobalModelFinished(
        9, "ab", {"lima": 9}, {"lima": 1.0}, [], {}, {}, [], [], has_unseen_data=is_changed
    )
    assert ("changed data" in str(event_in_words(end, "lima"))) == is_changed


@pytest.mark.parametrize(("has_global_model", "num_fp16_bytes"), [(True, 2000), (False, 3100)])
def test_contributions_are_compared_with_the_trained_weights_alone(
    has_global_model: bool, num_fp16_bytes: int
) -> None:
    state = SiteState()
    if has_global_model:
        state.update(to_record(GlobalModelJoined(["oslo"], 1.0, False)))
    state.update(to_record(TrainingStarted(0, 100, 5000, 1, "cpu", "float32", num_frozen=4000)))
    state.update(to_record(FramePublished(0, 10, "delta", 200, 3100)))

    assert state.num_fp16_bytes == num_fp16_bytes


def test_a_member_without_tokens_in_the_model_is_not_said_to_have_trained_it() -> None:
    end = GlobalModelFinished(
        9, "ab", {"lima": 9, "oslo": 9}, {"lima": 90.0, "oslo": 0.0}, [], {}, {}, [], []
    )
    assert "trained by lima;" in str(event_in_words(end, "lima"))
