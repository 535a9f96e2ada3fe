"""The report and the status of an exact regression show its results, and nothing of training by steps."""

from __future__ import annotations

import io
import json
import shutil
from pathlib import Path

import pytest
from training.tasks.table.test_exact import LOGISTIC, fit, patients

from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.report.site_run import read_site_run, report_site
from p2pcodistill.report.terminal.status import show_status

_EVENTS = ("training-started", "regression-fitted", "worker-warned", "evaluated", "training-ended")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Berlin's run folder. A column repeats the age in months, and a ward's name is markup."""
    root, frame = tmp_path_factory.mktemp("fitted"), patients({"berlin": 300, "lima": 100})
    frame["age_months"], task = 12 * frame["age"], LOGISTIC | {"features": ["age", "age_months", "ward"]}
    events = fit(root, frame.replace({"east": "<b>east"}), task)
    records = [to_record(event) for name in _EVENTS for site, event in events[name] if site == "berlin"]
    (root / "berlin/events.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    shutil.copy(Path(__file__).with_name("stored-run") / "config.json", root / "berlin")
    return root / "berlin"


def test_the_report_has_the_cautions_the_estimates_the_plot_and_table_one(folder: Path) -> None:
    report_site(read_site_run(folder, "berlin"), folder, io.StringIO())
    page = (folder / "report.html").read_text().partition("<body>")[2].partition("configuration")[0]

    places = [page.index(mark) for mark in ('id="cautions"', "Odds ratios", "image/png", 'id="table-one"')]
    assert places == sorted(places) and "age" in page[places[0] : places[1]]
    assert "&lt;b&gt;east" in page and "<b>east" not in page
    assert "teacher" not in page and "steps" not in page


def test_the_status_has_the_estimates(folder: Path) -> None:
    stream = io.StringIO()
    show_status(folder, as_json=False, stream=stream)
    assert "odds ratio" in stream.getvalue() and "step" not in stream.getvalue()
