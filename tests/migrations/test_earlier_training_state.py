"""The codistiller's state gets what earlier releases have not saved. tests/FORMATS.md lists the tests of whole states."""

import copy

import pytest
import torch

from p2pcodistill.federated.global_model.history import Apart, History
from p2pcodistill.migrations.training_state import upgraded


@pytest.mark.parametrize(
    ("amounts", "before", "number"), [({"vector": 0}, {"vector": 1}, 7), (None, torch.tensor(4.0), 4)]
)
def test_a_member_that_was_apart_under_0_5_0_knows_the_version_before(amounts, before, number):
    history = History(apart={"lima": Apart(num_own=5, num_open=2)}).encode().decode()
    own = {"amounts": amounts, "num_exchanges": 9, "history": history, "before": {"lima": before}}
    entries = {"global_model": {"samples": {"samples": {}}, "own": own}}
    given = copy.deepcopy(entries)
    assert upgraded(entries)["global_model"]["own"]["marks"] == {"lima": (number, None)}
    assert entries == given


def test_the_state_of_a_script_s_own_strategy_is_left_alone():
    assert upgraded({"distillation": {"count": 3}}) == {"distillation": {"count": 3}}
