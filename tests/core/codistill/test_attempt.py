"""What a training checkpoint says of its attempt."""

import json
from pathlib import Path
from typing import Any
from unittest.mock import create_autospec

import pytest

from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.core.codistill.exchange import AttemptExchange

STORED = json.loads((Path(__file__).parent / "stored-attempt.json").read_bytes())


@pytest.mark.parametrize(("state", "number", "doubted"), [(STORED, 3, {"oslo"}), (None, 0, set())])
def test_a_resumed_attempt_only_doubts_the_teachers_that_it_is_known_not_to_have_met(
    state: Any, number: int, doubted: set[str]
) -> None:
    exchange = create_autospec(AttemptExchange, instance=True, attempt=7, last_attempt=None, inbox=None)
    attempt = TrainingAttempt(exchange, ["tokyo", "oslo"])
    exchange.doubt.assert_called_with({"tokyo", "oslo"})
    assert attempt.state_dict(["tokyo"]) == {"number": 7, "trusted": ["tokyo"]}

    attempt.load_state_dict(state)
    attempt.begin()
    exchange.doubt.assert_called_with(doubted)
    exchange.begin_attempt.assert_called_with(number, is_resumed=True)
