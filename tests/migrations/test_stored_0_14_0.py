"""What release 0.14.0 has added to stored files still opens."""

import shutil
from pathlib import Path

from p2pcodistill.assembly.events import from_record
from p2pcodistill.cards.card import Card, TimeLeft
from p2pcodistill.core.telemetry.log import read_events
from p2pcodistill.core.telemetry.training_events import MetricsLogged, WaitTimeoutChanged
from p2pcodistill.simulation.scenario.loading import load_scenario

STORED = Path(__file__).with_name("stored-0.14.0")


def test_the_events_open() -> None:
    assert [*map(from_record, read_events(STORED / "events.jsonl"))] == [
        MetricsLogged(30, {"accuracy": 0.75}, is_validated=True),
        WaitTimeoutChanged(600.0),
    ]


def test_a_card_with_the_time_left_opens() -> None:
    card = Card.model_validate_json((STORED / "card.json").read_bytes())
    assert card.time_left == TimeLeft(num_steps=300, seconds=42)


def test_the_scenario_of_a_script_in_virtual_time_opens(tmp_path: Path) -> None:
    (tmp_path / "train.py").touch()
    scenario = load_scenario(Path(shutil.copy(STORED / "scenario.toml", tmp_path)))
    assert (scenario.mode, scenario.virtual.site_step_times_s) == ("virtual", {"tiny": 0.5})
