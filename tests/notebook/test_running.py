"""The manual's page on notebooks runs as printed, and a call that is cut short leaves neither rows nor processes."""

from __future__ import annotations

import json
import logging
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
from helpers.patience import GENEROUS_S
from helpers.ports import free_ports
from sklearn.datasets import load_breast_cancer
from sklearn.linear_model import LogisticRegression

import p2pcodistill
from p2pcodistill.cli.commands import main
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.notebook import Comparison, SiteRun

PAGE = Path(__file__).parents[2] / "docs/how-to/notebooks.md"
COMPARE, USE, RUN = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
FEATURES = ["mean radius", "mean texture"]
WAITING_SITE = """
import p2pcodistill
p2pcodistill.run_site(
    {"x": [0.5, 1.5, 2.5] * 20, "label": [0, 1] * 30},
    name="a",
    listen="tcp://127.0.0.1:0",
    task={"name": "table", "classes": [0, 1]},
    training={"num_steps": 10**8},
)
"""


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def files_with(text: str) -> list[Path]:
    return [path for path in Path("runs").rglob("*") if path.is_file() and text.encode() in path.read_bytes()]


def surroundings() -> list[Any]:
    loggers = logging.getLogger(), logging.getLogger("p2pcodistill")
    handlers = [signal.getsignal(signum) for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
    return [*handlers, *((each.level, [*each.handlers], [*each.filters]) for each in loggers)]


async def test_a_comparison_runs_as_printed_within_an_event_loop(capsys) -> None:
    before, names = surroundings(), dict[str, Any]()
    exec(COMPARE + USE, names)
    assert surroundings() == before
    assert "jobs done" in capsys.readouterr().out
    assert files_with('"worst area"') == [], "rows were kept"

    comparison, new = names["comparison"], names["new_patients"]
    assert [*names["losses"].index] == ["site0", "site1", "site2", "all sites"]
    assert [*names["losses"].columns] == ["alone", "fedavg", "global-model", "own-model", "pooled"]
    assert Comparison.load(comparison.folder).to_frame().equals(comparison.to_frame(seed=0))
    assert "own-model" in comparison._repr_html_()
    accuracy = (names["model"].predict(new) == new["target"]).mean()
    assert names["metrics"].loc["accuracy", "value"] == pytest.approx(accuracy)
    assert accuracy > 0.75
    assert not np.array_equal(comparison.model().predict_proba(new)[:, 1], names["risks"])
    with pytest.raises(ConfigError, match="choose a site"):
        comparison.model("alone")
    with pytest.raises(DataError, match=r"^data has no column 'target'"):
        names["model"].evaluate(new[FEATURES])


def test_a_site_in_a_notebook_fits_the_pooled_rows_with_one_that_runs_from_a_file(capsys) -> None:
    tumours = load_breast_cancer(as_frame=True).frame
    tumours.iloc[100:500].to_csv("berlin.csv", index=False)
    keys = ["--set", f"task.features={FEATURES}", "--set", "task.penalty=0"]
    lead = ["--lead", "berlin", "--address", f"127.0.0.1:{free_ports(1)[0]}", "--data", "berlin.csv"]
    assert (
        main(
            [
                "new",
                "trial",
                *lead,
                "--task",
                "table",
                "--label-column",
                "target",
                "--classes",
                "0",
                "1",
                *keys,
            ]
        )
        == 0
    )
    capsys.readouterr()
    assert main(["accept", "trial/trial.run.toml", "--name", "tokyo", "--data-frame"]) == 0
    assert main(["admit", "trial/berlin.toml", capsys.readouterr().out.strip()]) == 0

    with pytest.raises(DataError, match=r"give that frame to p2pcodistill\.run_site"):
        p2pcodistill.run_site(file="tokyo.toml")

    names = {"p2pcodistill": p2pcodistill, "patients": tumours.iloc[:100], "new_patients": tumours.iloc[500:]}
    command = [sys.executable, "-m", "p2pcodistill", "node", "trial/berlin.toml"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as berlin:
        try:
            exec(RUN, names)
            assert berlin.wait(GENEROUS_S) == 0
        finally:
            berlin.terminate()
    pooled = LogisticRegression(C=1e12, tol=1e-10, max_iter=1000).fit(
        tumours[FEATURES][:500], tumours["target"][:500]
    )
    np.testing.assert_allclose(names["odds_ratios"][FEATURES], np.exp(pooled.coef_[0]), rtol=1e-4)
    assert {*names["results"].index} == {"global", "own", "lone"}
    assert names["cohort"].loc[("rows", "n"), ["all", "this site"]].tolist() == ["500", "100"]
    assert files_with('"worst area"') == [], "rows were kept"
    assert (
        SiteRun.load("trial/runs/trial-berlin")
        .model()
        .coefficients()
        .equals(names["run"].model().coefficients())
    )


def test_what_the_command_refuses_is_raised_in_terms_of_the_frame() -> None:
    assert main(["keygen", "a"]) == 0
    with pytest.raises(DataError, match=r"^data .*'label'.*task\.label_column"):
        p2pcodistill.run_site({"x": [1, 2], "y": [0, 1]}, name="a", task={"name": "table"})
    assert [*Path("runs").iterdir()] == []


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a process of its parent's death")
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGKILL])
def test_a_site_stops_and_removes_its_rows_when_its_caller_is_interrupted_or_killed(signum: int) -> None:
    assert main(["keygen", "a"]) == 0
    code = f"import signal; signal.signal(signal.SIGINT, signal.default_int_handler){WAITING_SITE}"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as caller:
        assert caller.stdout.readline(), caller.stderr.read()
        children = psutil.Process(caller.pid).children()
        assert Path("runs/run-a/data-frames/data.jsonl").exists()
        caller.send_signal(signum)
        _, said = caller.communicate(timeout=GENEROUS_S)
    assert said.endswith(b"KeyboardInterrupt\n") == (signum == signal.SIGINT)
    _, alive = psutil.wait_procs(children, GENEROUS_S)
    assert children and not alive
    assert not Path("runs/run-a/data-frames").exists()


STOPPED_CHILD = """
import asyncio, signal, sys
from p2pcodistill.core.node.workers.supervise import StopSwitch
from p2pcodistill.notebook import child

class Finalized:
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)

async def in_a_finalizer():
    Finalized()
    await asyncio.sleep(float(sys.argv[2]))

async def after_the_node():
    with StopSwitch().on_signals():
        pass
    signal.raise_signal(signal.SIGTERM)

async def twice():
    try:
        signal.raise_signal(signal.SIGTERM)
    finally:
        signal.raise_signal(signal.SIGTERM)
        print("tidied")

child.run = lambda *_: asyncio.run(globals()[sys.argv[1]]())
sys.exit(child.main())
"""


@pytest.mark.parametrize("moment", ["in_a_finalizer", "after_the_node", "twice"])
def test_a_command_stops_and_removes_its_rows_whenever_the_signal_comes(moment: str) -> None:
    (rows := Path("rows.jsonl")).write_text("{}\n")
    request = {"parent": os.getpid(), "arguments": ["node"], "options": {}, "rows": [str(rows)]}
    command = [sys.executable, "-c", STOPPED_CHILD, moment, str(GENEROUS_S)]
    ended = subprocess.run(command, input=json.dumps(request), text=True, capture_output=True, check=False)
    assert (ended.returncode, ended.stderr, rows.exists()) == (128 + signal.SIGINT, "", False)
    assert ("tidied" in ended.stdout) == (moment == "twice")
