"""The codistiller's state gets what earlier releases have not saved. tests/FORMATS.md lists the tests of whole states."""

import copy

import pytest
import torch

from p2pcodistill.federated.global_model.history import ContributionHistory, UnsyncedExchanges
from p2pcodistill.migrations.training_state import upgraded, upgraded_ring_position, with_text


@pytest.mark.parametrize(
    ("amounts", "before", "number"), [({"vector": 0}, {"vector": 1}, 7), (None, torch.tensor(4.0), 4)]
)
def test_a_member_that_was_apart_under_0_5_0_knows_the_version_before(amounts, before, number):
    history = ContributionHistory(apart={"lima": UnsyncedExchanges(num_own=5, num_open=2)}).encode().decode()
    own = {"amounts": amounts, "num_exchanges": 9, "history": history, "before": {"lima": before}}
    entries = {"global_model": {"samples": {"samples": {}}, "own": own}}
    given = copy.deepcopy(entries)
    assert upgraded(entries)["global_model"]["own"]["marks"] == {"lima": (number, None)}
    assert entries == given


@pytest.mark.parametrize(("counted", "num_tokens"), [({}, 0), ({"num_tokens": 96}, 96)])
def test_the_open_interval_of_a_member_under_0_2_0_has_no_tokens(counted, num_tokens):
    own = {"amounts": {"vector": 0}, "unpublished": {"num_steps": 3, "progress": {"vector": 1}} | counted}
    member = upgraded({"global_model": {"samples": {}, "own": own}})["global_model"]
    assert member["own"]["unpublished"] == own["unpublished"] | {"num_tokens": num_tokens}


def test_the_state_of_a_script_s_own_strategy_is_left_alone():
    assert upgraded({"distillation": {"count": 3}}) == {"distillation": {"count": 3}}


def test_a_position_in_text_of_0_2_0_gets_its_count_and_a_later_one_keeps_its_own():
    old = {"epoch": 2, "window": 3}
    assert upgraded_ring_position(old, 4, 10) == old | {"earlier": [], "num_read": 92}
    new = old | {"earlier": [(2, 1)], "num_read": 50}
    assert upgraded_ring_position(new, 4, 10) == new


def test_a_position_without_its_text_is_in_the_present_one_if_the_streams_fit():
    own = {"epoch": 0, "window": 0, "text": {"data": ["books"]}, "num_windows": 7}
    assert with_text({"epoch": 1, "window": 3}, own, is_in_memory=True)["text"] == own["text"]
    assert with_text({"epoch": 1, "position": None}, own, is_in_memory=True)["text"] != own["text"]
    other = own | {"text": {"data": ["news"]}}
    assert with_text(other, own, is_in_memory=True) == other
