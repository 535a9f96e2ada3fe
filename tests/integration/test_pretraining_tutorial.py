"""The tutorial on pre-training, as it is printed, with real nodes and a tenth of its budget."""

from __future__ import annotations

import contextlib
import math
import re
from pathlib import Path

import pytest
from helpers.tutorials import Reader, script_warnings

PAGE = (Path(__file__).parents[2] / "docs/tutorials/pretraining.md").read_text()
NUM_TOKENS, NUM_IDS = 150_000, 1024


def test_from_shards_to_a_model_that_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("p2pcodistill.consortium.service.DELIVERY_TIMEOUT_S", 0.1)  # no node runs yet
    page = PAGE.replace("1_500_000", str(NUM_TOKENS)).replace('"*.py"', '"[a-c]*.py"')
    with contextlib.closing(Reader(page, tmp_path, run="llama", lead="north")) as reader:
        new, invite = reader.commands("North begins the run")
        reader.type(*new)
        tables = page.partition("```toml\n")[2].partition("```")[0]
        invitation = tmp_path / "north/llama/llama.run.toml"
        invitation.write_text(re.sub(r"(?ms)^\[task\].*?(?=^# ---)", tables, invitation.read_text()))
        reader.type(*invite)
        assert reader.follow("South accepts", "Train") == 4
        steps = reader.common_model("north", "south")
        assert [script_warnings(reader.run_folder(site)) for site in reader.nodes] == [[], []]

    # The budget has ended the run, and both labs have a part in it.
    num_tokens = 64 * (2 * 8 * steps["north"] + 4 * steps["south"])
    assert min(steps.values()) > 0 and 0.9 * NUM_TOKENS <= num_tokens <= 1.3 * NUM_TOKENS
    assert reader.events("south", "evaluated")[-1]["val_loss"] < math.log(NUM_IDS) - 1

    capsys.readouterr()
    with contextlib.chdir(tmp_path / "south"):
        exec(reader.python[1], {})
    prompt, _, written = capsys.readouterr().out.partition("\n")
    assert prompt == "def __init__(self, name):" and written.strip()
