"""The statement for a data protection officer promises no more than holds."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
from federated.privacy.clinics import PLAN, PRIVACY, site_table
from helpers.wording import Naming
from scipy.stats import norm

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.federated.privacy.accounting import epsilon_of_change
from p2pcodistill.federated.privacy.ledger import Balance, LedgerHeader
from p2pcodistill.federated.privacy.rules import privacy_spec_of
from p2pcodistill.federated.privacy.statement import describe


def statement(folder: Path, **tables: Any) -> str:
    config = parse_model(NodeConfig, site_table(folder, "north", seed=1, **tables), source="north.toml")
    spec = privacy_spec_of(config, folder / "north.key")
    assert spec is not None
    own = Balance("run", LedgerHeader(plan=spec.plan, noise_multiplier=1.7), 0)
    return " ".join(text for _, texts in describe(config, own, [own]) for text in texts)


def test_what_a_task_or_a_script_leaves_open_is_named(tmp_path: Path) -> None:
    table, script = statement(tmp_path), statement(tmp_path, group={"script": "train.py"})

    assert "not well-formed" in table and "not well-formed" not in script
    assert "What the script train.py does" in script
    assert "influence each other" in table
    # Earlier steps may have been taken with another value.
    assert "influence each other" in statement(tmp_path, privacy=PRIVACY | {"max_rows_at_once": 1})


def test_the_own_model_is_not_certified(tmp_path: Path) -> None:
    text = statement(tmp_path)

    assert "the global model" in text and text == Naming("own model", "without noise")


@pytest.mark.parametrize(
    ("batch_size", "num_steps", "noise", "expected"),
    [(100, 100, 1.6796875, 5.3663), (100, 100, 3.984375, 1.9986), (5, 400, 0.4608154, 8.3200)],
)
def test_the_epsilon_of_a_change_is_that_of_another_accountant(
    batch_size: int, num_steps: int, noise: float, expected: float
) -> None:
    """`expected` is from the PLD accountant of Google's dp-accounting 0.6.0, with REPLACE_ONE."""
    plan = PLAN.model_copy(update={"num_units": 1000, "batch_size": batch_size, "num_steps": num_steps})

    assert expected <= epsilon_of_change(plan, noise) <= expected + 0.03


def test_without_sampling_a_change_is_one_gaussian_of_twice_the_sensitivity() -> None:
    """The exact formula is that of Balle and Wang 2018."""
    plan, noise = PLAN.model_copy(update={"batch_size": PLAN.num_units}), 6.0
    shift = 2 * math.sqrt(plan.num_steps) / noise

    def delta(epsilon: float) -> float:
        return norm.cdf(shift / 2 - epsilon / shift) - math.exp(epsilon) * norm.cdf(
            -shift / 2 - epsilon / shift
        )

    found = epsilon_of_change(plan, noise)
    assert delta(found) <= plan.delta < delta(found - 0.03)


def test_it_states_the_epsilon_of_adding_and_that_of_changing(tmp_path: Path) -> None:
    told = statement(tmp_path, training={"num_steps": 100})

    assert "epsilon = 3 and delta = 1e-05: adding or removing all rows" in told
    assert told == Naming("larger step", "epsilon = 5.4", "same delta")


def test_it_says_what_a_row_is(tmp_path: Path) -> None:
    chats = statement(tmp_path, task={"name": "chat", "pretrained": "llama"})

    assert "A row is one chat" in chats and "A row is" not in statement(tmp_path)


def test_a_weight_and_a_card_are_named_if_they_leave(tmp_path: Path) -> None:
    plain = statement(tmp_path)
    told = statement(tmp_path, global_model={"weight": 1234567}, cards={"fields": ["links"]})

    assert "global_model.weight" not in plain and "card" not in plain
    assert "global_model.weight = 1234567," in told
    assert told == Naming("card", "connected")
