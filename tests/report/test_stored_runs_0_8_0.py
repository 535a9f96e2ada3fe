"""What the scripts' sites of 0.8.0 have stored. Their own folder has been renamed to `/site` in the files.

`averaged` ran with `--average` and `--baseline` on a slow link, and `undefined` is its neighbour, whose last validation
gave NaN. `codistilled` had the default burn-in. Each planned 80 steps at first, and then 60. `other-figure` has the events
of a codistiller whose script logs ten times the figure of `validate`.
"""

import io
import json
import re
from pathlib import Path
from typing import Any

import pytest
from helpers.archives import unpack

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.events import from_record
from p2pcodistill.assembly.plan import RunDescription
from p2pcodistill.assembly.state import read_state
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.core.telemetry.training_events import (
    BurnInPlanned,
    Evaluated,
    FinalMeanTried,
    LengthChanged,
    TeachersAwaited,
    TensorsLeftOut,
)
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.site_run import read_site_run, report_site


@pytest.fixture
def runs(tmp_path: Path) -> Path:
    unpack(Path(__file__).with_name("stored-runs-0.8.0.tar.xz"), tmp_path)
    return tmp_path


def told(folder: Path, kind: type[Any]) -> list[Any]:
    events = map(from_record, EventTail(folder / "events.jsonl").read())
    return [event for event in events if isinstance(event, kind)]


def reported(folder: Path) -> str:
    report_site(read_site_run(folder, "berlin"), folder, io.StringIO())
    return (folder / "report.html").read_text(encoding="utf-8")


def curves(page: str) -> list[str]:
    return sorted(re.findall(r">berlin, (\w+ +\d\.\d+)<", page))


def test_a_changed_length_and_its_burn_in_are_known(runs: Path) -> None:
    folder = runs / "codistilled"
    assert told(folder, LengthChanged) == [LengthChanged(60)]
    assert told(folder, BurnInPlanned) == [BurnInPlanned(8), BurnInPlanned(6)]
    state = read_state(folder / "events.jsonl")
    assert (state.num_steps, state.learning.burn_in_steps, state.has_finished) == (60, 6, True)


@pytest.mark.parametrize(("name", "model"), [("config.json", RunDescription), ("group.json", GroupSpec)])
def test_a_default_burn_in_still_follows_the_length(runs: Path, name: str, model: type[Any]) -> None:
    table = json.loads((runs / "codistilled" / name).read_bytes())
    assert "burn_in_steps" not in table["codistillation"]
    assert parse_model(model, table, source=name).codistillation.burn_in_of(60) == 6


def test_tensors_that_were_left_out_and_waits_for_the_link_are_known(runs: Path) -> None:
    assert told(runs / "averaged", TensorsLeftOut) == [TensorsLeftOut("'0.bias'", "", False)]
    assert TeachersAwaited(12, ["tokyo"], "link", 600.0) in told(runs / "averaged", TeachersAwaited)


def test_the_optional_fields_of_an_ending_are_known(runs: Path) -> None:
    (skipped,), (tried,) = (told(runs / name, FinalMeanTried) for name in ("undefined", "averaged"))
    assert (skipped.is_skipped, tried.is_skipped, tried.teachers) == (True, False, ["tokyo"])
    assert SiteHistory.read(runs / "undefined/events.jsonl").is_undefined
    logged, *_, last = told(runs / "other-figure", Evaluated)
    assert (logged.val_loss, logged.validate_loss) == (30, None)
    assert (last.val_loss, last.validate_loss) == (1, 1)


def test_the_report_of_a_site_that_averaged_says_so_and_draws_its_baseline(runs: Path) -> None:
    page = reported(runs / "averaged")
    assert curves(page) == ["alone  0.366", "averaged  0.398"]
    assert "codistilled" not in page


def test_a_baseline_of_a_shorter_run_is_not_drawn(runs: Path) -> None:
    (runs / "averaged/baseline/steps-of-the-run").write_text("30\n")
    assert curves(reported(runs / "averaged")) == ["averaged  0.398"]


def test_the_report_of_a_site_that_only_codistilled_says_so(runs: Path) -> None:
    assert [label.split()[0] for label in curves(reported(runs / "codistilled"))] == ["codistilled"]
