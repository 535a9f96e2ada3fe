"""The commands of the tutorial, as they are printed there, with real nodes."""

from __future__ import annotations

import contextlib
import csv
from collections.abc import Iterator
from pathlib import Path

import pytest
from helpers.patience import GENEROUS_S
from helpers.tutorials import Reader, script_warnings

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "tutorials/consortium.md").read_text()
MEMBERS = (DOCS / "how-to/manage-members.md").read_text()


@pytest.fixture
def reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Reader]:
    monkeypatch.setattr(
        "p2pcodistill.consortium.service.DELIVERY_TIMEOUT_S", 0.1
    )  # if no node runs, nobody can answer
    with contextlib.closing(Reader(PAGE + MEMBERS, tmp_path, run="trial", lead="berlin")) as reader:
        yield reader


SETTING_UP = ("Berlin begins the run", "Tokyo and Lima accept", "Berlin admits them", "Train")
ADMITTING = "Admit a site, also while the run goes on"
OSLO = "p2pcodistill node oslo.toml"


@pytest.mark.timeout(4 * GENEROUS_S)
@pytest.mark.parametrize("with_fourth", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_from_an_empty_folder_to_a_prediction(
    reader: Reader, with_fourth: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    assert reader.follow(*SETTING_UP) == 7
    assert reader.common_model("berlin", "tokyo", "lima").keys() == {"berlin", "tokyo", "lima"}
    for site in reader.nodes:
        assert script_warnings(reader.run_folder(site)) == []
        for file in ("model/forest.png", "model/coefficients.csv", "own-model/model.safetensors"):
            assert (reader.run_folder(site) / file).is_file()
    for row in (reader.run_folder("tokyo") / "table1.csv").read_text().splitlines():
        assert not row.startswith(("rows", "mean radius")) or f"| {row.replace(',', ' | ')}".rstrip() in PAGE

    capsys.readouterr()
    reader.follow("See all sites")
    seen = capsys.readouterr().out
    assert seen.count(": finished\n") == 3 and seen.count("  gain  ") == 3
    assert "same global model" in seen

    reader.follow("Evaluate and predict")
    with (reader.root / "tokyo/predictions.csv").open(encoding="utf-8-sig", newline="") as file:
        rows = list(csv.DictReader(file))
    assert (
        len(rows) == 100 and sum(row["prediction"] == row["diagnosis"] for row in rows) >= 85
    )  # 60 by always saying benign

    if with_fourth:
        reader.follow(ADMITTING)
        reader.type("oslo", OSLO)
        reader.follow("Train")
        assert reader.common_model(*reader.nodes).keys() == reader.nodes.keys()
        assert "rows,n,469," in (reader.run_folder("oslo") / "table1.csv").read_text()


@pytest.mark.soak
@pytest.mark.timeout(6 * GENEROUS_S)
def test_a_site_that_is_admitted_half_way_needs_no_lead(
    reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STEP_PAUSE_S", "0.04")
    patience = "--set global_model.wait_s=60 --set linger_s=15"  # for the lead, which never comes back
    ((lead, new),) = reader.commands(SETTING_UP[0])
    reader.type(lead, f"{new} --set task.hidden_sizes=[8] --steps 500")  # a regression would be over at once
    reader.follow(*SETTING_UP[1:-1])
    for site, line in reader.commands("Train"):
        reader.type(site, f"{line} {patience}")
    reader.until("tokyo", "step-measured", step=250)

    reader.follow(ADMITTING)
    reader.until("tokyo", "members-changed", number=3)
    reader.nodes["berlin"].terminate()
    reader.nodes["berlin"].wait(GENEROUS_S)
    reader.type("oslo", f"{OSLO} {patience}")

    steps = reader.common_model("oslo", "tokyo", "lima")
    assert 0 < steps.pop("berlin") < 500 and steps == dict.fromkeys(("tokyo", "lima", "oslo"), 500)
    assert [event["start_step"] >= 250 for event in reader.events("tokyo", "training-started")] == [
        False,
        True,
    ]
    assert "berlin" not in {event["peer"] for event in reader.events("oslo", "peer-connected")}
