"""The run folder of an earlier version can still be read: `stored-run` was written by a node of commit d589ccf."""

from __future__ import annotations

import io
import json
import os
import shutil
import tempfile
from pathlib import Path

import pytest
from helpers.wording import Naming

from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.core.telemetry.node_events import GroupExited
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.errors import RunFolderError
from p2pcodistill.report.runs import report_runs
from p2pcodistill.report.site_run import read_site_run, report_site
from p2pcodistill.report.summary import summarise
from p2pcodistill.report.terminal.status import show_status
from p2pcodistill.simulation.report.run_comparison import compare_runs

STORED_RUN = Path(__file__).parent / "stored-run"
TOLD = {
    "num_teacher_swaps": 26,
    "bytes_sent": 127603,
    "final_val_loss": 3.376816053518513,
    "mean_staleness_steps": 11.864406779661017,
    "mean_lag_steps": 13.728813559322035,
    "bytes_vs_fp16_ratio": 8.677527590249424,
}
"""What `p2pcodistill report` of that commit wrote into its summary.json."""


def test_its_figures_are_those_that_the_earlier_version_told():
    run = read_site_run(STORED_RUN, "berlin")
    summary = summarise(run.name, run.results, run.num_steps, loss_unit=run.loss_unit, is_compared=False)
    (values,) = summary["arms"][0]["sites"].values()
    assert values["finished"]
    assert values["num_steps"] == 600
    assert values["num_teacher_swaps"] == TOLD["num_teacher_swaps"]
    assert values["bytes_sent"] == TOLD["bytes_sent"]
    for key in ("final_val_loss", "mean_staleness_steps", "mean_lag_steps", "bytes_vs_fp16_ratio"):
        assert values[key] == pytest.approx(TOLD[key])
    assert values["shortfalls"] == [], "its log does not say who was to teach whom"


def test_its_state_is_known():
    stream = io.StringIO()
    assert show_status(STORED_RUN, as_json=False, stream=stream) == 0
    assert "finished (its node is not running)" in stream.getvalue()
    assert "600 of 600" in stream.getvalue()


def test_a_script_that_logs_only_its_training_loss_gets_a_report_and_so_do_its_crashes(tmp_path: Path):
    config = json.loads((STORED_RUN / "config.json").read_text())
    config["group"]["script"] = "train.py"
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(RunFolderError, match="has told of no step"):
        read_site_run(tmp_path, "berlin")
    records = [of for of in EventTail(STORED_RUN / "events.jsonl").read() if of["event"] != "evaluated"]
    records.insert(2, to_record(GroupExited(1, restart_in_s=1.0)))
    (tmp_path / "events.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))

    report_site(read_site_run(tmp_path, "berlin"), tmp_path, io.StringIO())

    page = (tmp_path / "report.html").read_text()
    assert "berlin has finished, after step 600." in page
    assert "Training loss" in page and "Validation loss" not in page
    assert page == Naming("berlin", "workers again")
    with pytest.raises(RunFolderError, match="no held-out loss"):
        compare_runs([read_site_run(STORED_RUN, "a"), read_site_run(tmp_path, "b")])


def test_a_read_only_folder_gets_its_report_elsewhere(tmp_path, monkeypatch):
    folder, stream, may = shutil.copytree(STORED_RUN, tmp_path / "run"), io.StringIO(), os.access
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    # A mode would not stop root.
    monkeypatch.setattr(os, "access", lambda path, mode, **how: path != folder and may(path, mode, **how))
    assert report_runs([str(folder)], stream=stream) == 0
    (report,) = tmp_path.glob("*/report.html")
    assert report.parent != folder and str(report) in stream.getvalue()
