"""A fine-tuning run that 69f0b65 stopped at step 4 of 20, and the model folder with which it then ended there."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from helpers.archives import unpack
from helpers.patience import GENEROUS_S

from p2pcodistill.cli import main
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.telemetry.log import EventTail


@pytest.fixture
def stored(tmp_path: Path) -> Path:
    unpack(Path(__file__).with_name("stored") / "69f0b65.tar.xz", tmp_path)
    return tmp_path


def test_its_model_folder_is_evaluated(stored: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["evaluate", str(stored / "model"), str(stored / "notes.csv"), "--json"]) == 0
    scores = json.loads(capsys.readouterr().out)
    assert scores["num_rows"] == 120
    assert scores["accuracy"] > 0.9


def test_the_run_resumes(stored: Path) -> None:
    Identity.generate().save(stored / "berlin.key")
    command = [sys.executable, "-m", "p2pcodistill", "node", "berlin.toml"]
    ended = subprocess.run(command, cwd=stored, capture_output=True, text=True, timeout=GENEROUS_S)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    records = list(EventTail(stored / "runs" / "stored-berlin" / "events.jsonl").read())
    assert [record["start_step"] for record in records if record["event"] == "training-started"] == [0, 4]
    assert [record for record in records if record["event"] == "evaluated"][-1]["metrics"]["accuracy"] > 0.9
