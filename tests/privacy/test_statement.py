"""The statement for a data protection officer promises no more than holds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from privacy.clinics import PRIVACY, site_table

from p2pcodistill.config.privacy import privacy_spec_of
from p2pcodistill.config.site import NodeConfig
from p2pcodistill.config.strict import parse_model
from p2pcodistill.privacy.ledger import Balance, Header
from p2pcodistill.privacy.statement import describe


def statement(folder: Path, **tables: Any) -> str:
    config = parse_model(NodeConfig, site_table(folder, "north", seed=1, **tables), source="north.toml")
    spec = privacy_spec_of(config, folder / "north.key")
    assert spec is not None
    own = Balance("run", Header(plan=spec.plan, noise_multiplier=1.7), 0)
    return " ".join(text for _, texts in describe(config, own, [own]) for text in texts)


def test_what_a_task_or_a_script_leaves_open_is_named(tmp_path: Path) -> None:
    table, script = statement(tmp_path), statement(tmp_path, group={"script": "train.py"})

    assert "not well-formed" in table and "not well-formed" not in script
    assert "What the script train.py does" in script
    assert "influence each other" in table
    # Earlier steps may have been taken with another value.
    assert "influence each other" in statement(tmp_path, privacy=PRIVACY | {"max_rows_at_once": 1})


def test_it_says_what_a_row_is(tmp_path: Path) -> None:
    chats = statement(tmp_path, task={"name": "chat", "pretrained": "llama"})

    assert "A row is one chat" in chats and "A row is" not in statement(tmp_path)


def test_a_weight_and_a_card_are_named_if_they_leave(tmp_path: Path) -> None:
    plain = statement(tmp_path)
    told = statement(tmp_path, global_model={"weight": 1234567}, cards={"fields": ["links"]})

    assert "global_model.weight" not in plain and "card" not in plain
    assert "global_model.weight = 1234567," in told
    assert "Its card tells all members the members to which it is connected." in told
