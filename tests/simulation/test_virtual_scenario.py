"""Scenario files in virtual time, from the command to the report."""

from __future__ import annotations

import io
import json
import os
import signal
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
import tomli_w
import torch
from helpers.jobs_here import in_process
from helpers.played_jobs import play_jobs

from p2pcodistill.core.runfolder import SCENARIO_FILE
from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.errors import GroupError
from p2pcodistill.simulation.data import prepare_data
from p2pcodistill.simulation.files import write_scenario
from p2pcodistill.simulation.jobs import make_jobs
from p2pcodistill.simulation.processes import run as processes
from p2pcodistill.simulation.processes.run import simulate
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.virtual.job import run_job

REPOSITORY = Path(__file__).parents[2]


def scenario(**changes: Any) -> dict[str, Any]:
    """A small scenario with two sites, and one arm of each kind."""
    return {
        "name": "small",
        "mode": "virtual",
        "topology": "pair",
        "sites": [{"name": "berlin"}, {"name": "tokyo"}],
        "data": {"max_bytes_per_site": 20_000, "max_held_out_bytes": 2_048},
        "arms": [{"name": kind, "kind": kind} for kind in ("codistilled", "alone", "pooled")],
        "group": {"num_threads": 1},
        "virtual": {"teacher_time_ratio": 0.0},
        "task": {"embedding_size": 8, "hidden_size": 16, "num_layers": 1, "window_tokens": 16},
        "training": {
            "num_steps": 60,
            "batch_size": 4,
            "learning_rate": 1e-2,
            "precision": "float32",
            "evaluation_interval_steps": 20,
            "checkpoint_interval_steps": 20,
        },
        "codistillation": {"burn_in_steps": 10, "exchange_interval_steps": 10},
        "links": [
            {"between": ["berlin", "tokyo"], "bandwidth_mbit": 0.2, "latency_ms": 100, "loss_ratio": 0.2}
        ],
        "faults": [
            {"kind": "kill", "sites": ["tokyo"], "at_step": 25},
            {"kind": "restart", "sites": ["tokyo"], "at_step": 40},
        ],
    } | changes


def run(folder: Path, table: dict[str, Any], simulate: Callable[..., int] = simulate) -> tuple[Path, str]:
    """The run folder, and the output."""
    folder.mkdir(exist_ok=True)
    file = folder / "scenario.toml"
    file.write_text(tomli_w.dumps(table))
    stream = io.StringIO()
    assert simulate(file, run_root=folder / "runs", stream=stream) == 0
    return (folder / "runs" / "latest").resolve(), stream.getvalue()


def run_here(folder: Path, table: dict[str, Any]) -> Path:
    """The run folder of a scenario with one job, which runs in this process to save the time for imports."""
    folder.mkdir(exist_ok=True)
    file = folder / "scenario.toml"
    file.write_text(tomli_w.dumps(table))
    scenario = load_scenario(file)
    write_scenario(scenario, prepare_data(scenario), folder)
    scenario = load_scenario(folder / SCENARIO_FILE)
    (job,) = make_jobs(scenario)
    num_threads = torch.get_num_threads()
    try:
        torch.set_num_threads(job.num_threads)
        run_job(job, scenario, folder)
    finally:
        torch.set_num_threads(num_threads)
    return folder


def events(run_folder: Path) -> dict[str, str]:
    """All event logs of a run."""
    return {
        str(path.relative_to(run_folder)): path.read_text()
        for path in sorted(run_folder.glob("*/**/*.jsonl"))
    }


@pytest.mark.usefixtures("rendered")
def test_a_scenario_runs_in_virtual_time_alike_each_time(
    tmp_path: Path,
) -> None:
    first, shown = run(tmp_path / "first", scenario(), partial(in_process, simulate))
    logs = events(first)
    assert set(logs) == {
        "codistilled-seed0/berlin/events.jsonl",
        "codistilled-seed0/tokyo/events.jsonl",
        "codistilled-seed0/simulator.jsonl",
        "alone-seed0/berlin/events.jsonl",
        "alone-seed0/tokyo/events.jsonl",
        "pooled-seed0/pooled/events.jsonl",
    }
    told = [json.loads(line) for line in logs["codistilled-seed0/tokyo/events.jsonl"].splitlines()]
    counts = Counter(record["event"] for record in told)
    assert counts["node-started"] == counts["training-started"] == 2
    assert counts["teacher-swapped"] >= 2 and counts["training-ended"] == 1
    assert [r["start_step"] for r in told if r["event"] == "training-started"] == [0, 20]
    faults = [json.loads(line) for line in logs["codistilled-seed0/simulator.jsonl"].splitlines()]
    assert [r["kind"] for r in faults if r["event"] == "fault-injected"] == ["kill", "restart"]
    (link,) = [r for r in faults if r["event"] == "link-carried"]
    assert link["sites"] == ["berlin", "tokyo"] and link["num_bytes"] > 10_000
    assert link["num_packets_lost"] > 0

    summary = json.loads((first / "summary.json").read_text())
    losses = summary["final_val_loss"]
    assert all(2 < losses[kind] < 5 for kind in ("codistilled", "alone", "pooled"))
    berlin = summary["arms"][0]["sites"]["berlin"]
    assert berlin["steps_per_s"] == pytest.approx(10.0)
    assert berlin["peers"]["tokyo"]["num_packets_lost"] == link["num_packets_lost"]
    assert "How far students were behind" in (first / "report.html").read_text()
    assert "small: 60 steps" in shown

    # In another process, where sets have another order.
    again, _ = run(tmp_path / "again", scenario(arms=[{"name": "codistilled", "kind": "codistilled"}]))
    assert events(again) == {name: log for name, log in logs.items() if name.startswith("codistilled")}


def test_the_steps_take_the_time_that_the_scenario_gives_them(tmp_path: Path) -> None:
    virtual = {"step_time_s": 2.0, "teacher_time_ratio": 0.0}
    changes = {"virtual": virtual, "faults": [], "arms": [{"name": "x", "kind": "codistilled"}]}
    folder = run_here(tmp_path, scenario(**changes))
    told = [json.loads(line) for line in (folder / "x-seed0/berlin/events.jsonl").read_text().splitlines()]
    (ended,) = [record for record in told if record["event"] == "training-ended"]
    assert ended["time_unix_s"] == ended["duration_s"] == pytest.approx(120.0)


def test_how_far_a_student_is_from_its_teachers_is_measured_over_time_and_changes_nothing(
    tmp_path: Path,
) -> None:
    def evaluations(name: str, **codistillation: Any) -> list[dict[str, Any]]:
        table = scenario(links=[], faults=[], arms=[{"name": "codistilled", "kind": "codistilled"}])
        table["codistillation"] |= codistillation
        folder = run_here(tmp_path / name, table)
        log = (folder / "codistilled-seed0" / "berlin" / "events.jsonl").read_text()
        return [r for r in map(json.loads, log.splitlines()) if r["event"] == "evaluated"]

    plain, measured = evaluations("plain"), evaluations("measured", measures_diversity=True)
    assert [r["val_loss"] for r in measured] == [r["val_loss"] for r in plain]
    assert not [r for r in plain if "teacher_distance" in r["metrics"]]
    distances = [r["metrics"]["teacher_distance"] for r in measured if "teacher_distance" in r["metrics"]]
    assert len(distances) == 3 and all(0.0 < distance < 1.0 for distance in distances)


COUNTING_TASK = """
import gc
import sys
from pathlib import Path
import torch
from torch.nn import functional
from p2pcodistill.training.tasks.base import Evaluation, Predictions

assert gc.isenabled() and gc.get_freeze_count()
num_made = 0

class Task:
    def __init__(self, *_, **__):
        global num_made
        num_made += 1
        with Path(__file__).with_name("made").open("a+") as made:
            job = made.write("x") and made.tell()
        print(f"job {job}: task {num_made}, threads {torch.get_num_threads()}, read {sys.stdin.read()!r}")
        if job == 3:
            sys.exit("no room")

    def make_model(self):
        return torch.nn.Linear(2, 2)

    def next_batch(self):
        return torch.zeros(1, 2), torch.zeros(1, dtype=torch.int64)

    def forward(self, model, inputs, state):
        return model(inputs), None

    def loss(self, logits, targets):
        return functional.cross_entropy(logits, targets)

    def evaluate(self, model):
        return Evaluation(0.5, {})

    def predict(self, model):
        return Predictions(torch.tensor([[0.5, 0.5]]), torch.tensor([0]))

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass
"""


def test_jobs_of_one_process_know_nothing_of_each_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "counting.py").write_text(COUNTING_TASK)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    monkeypatch.setattr(processes, "available_cores", lambda: 1)
    table = scenario(
        seeds=[0, 1, 2],
        arms=[{"name": "pooled", "kind": "pooled"}],
        task={"name": "custom", "task": "counting:Task"},
        data={},
        links=[],
        faults=[],
    )
    with pytest.raises(GroupError) as failure:
        run(tmp_path, table)
    for seed in (0, 1):
        (log,) = (tmp_path / "runs" / "latest").glob(f"pooled-seed{seed}/virtual-*.log")
        assert log.read_text() == f"job {seed + 1}: task 1, threads 1, read ''\n"
    told = str(failure.value)
    assert "(seed 2) ended with status 1" in told and "no room" in told and "job 2" not in told


@pytest.mark.parametrize("is_forked", [True, False])
def test_a_job_that_fails_is_named_with_the_end_of_its_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_forked: bool
) -> None:
    play_jobs(monkeypatch, tmp_path / "job.py", "raise SystemExit('no room')", is_forked=is_forked)
    with pytest.raises(GroupError, match=r" \(seed 0\) .* status 1.*\nno room"):
        run(tmp_path, scenario())


def test_numexpr_does_not_complain_if_the_user_has_set_a_number_of_threads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    play_jobs(monkeypatch, tmp_path / "job.py", "import blosc2; raise SystemExit('imported')")
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    with pytest.raises(GroupError, match=r"\.log:\nimported$"):
        run(tmp_path, scenario(arms=[{"name": "codistilled", "kind": "codistilled"}]))


@pytest.mark.parametrize(
    ("signum", "is_forked"), [(signal.SIGINT, True), (signal.SIGTERM, True), (signal.SIGINT, False)]
)
def test_a_signal_ends_every_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, signum: signal.Signals, is_forked: bool
) -> None:
    program = (
        f"import os, signal, sys; print(os.getpid(), file=sys.stderr); os.kill({os.getpid()}, {signum:d})"
    )
    play_jobs(monkeypatch, tmp_path / "job.py", f"{program}; signal.pause()", is_forked=is_forked)
    file = tmp_path / "scenario.toml"
    file.write_text(tomli_w.dumps(scenario(arms=[{"name": "codistilled", "kind": "codistilled"}])))
    handlers = [signal.getsignal(s) for s in (signal.SIGINT, signal.SIGTERM)]
    stream = io.StringIO()
    assert simulate(file, run_root=tmp_path / "runs", stream=stream) == 128 + signum
    assert f"stopped by {signum.name}" in stream.getvalue()
    (log,) = (tmp_path / "runs" / "latest").glob("codistilled-seed0/virtual-*.log")
    assert not psutil.pid_exists(int(log.read_text()))
    assert [signal.getsignal(s) for s in (signal.SIGINT, signal.SIGTERM)] == handlers


@pytest.mark.soak
def test_the_ring_of_eight(
    tmp_path: Path,
) -> None:
    stream = io.StringIO()
    file = REPOSITORY / "simulations" / "ring-of-eight-virtual.toml"
    soon = ["training.num_steps=140"]  # after the last of its faults
    assert in_process(simulate, file, overrides=soon, run_root=tmp_path, stream=stream) == 0
    folder = (tmp_path / "latest").resolve()
    summary = json.loads((folder / "summary.json").read_text())
    sites = summary["arms"][0]["sites"]
    assert len(sites) == 8 and all(site["finished"] for site in sites.values())
    # Half of 5 steps/s in burn-in, and three fifths of that with two teachers.
    assert 1.5 < sites["mumbai"]["steps_per_s"] < 2.0
    events = EventTail(folder / "codistilled-seed0" / "berlin" / "events.jsonl").read()
    first = {each["origin"]: each for each in reversed([*events]) if each["event"] == "frame-fetched"}
    delay_s = first["lagos"]["time_unix_s"] - first["boston"]["time_unix_s"]
    assert delay_s == pytest.approx(8 * first["lagos"]["num_bytes"] / 20_000, rel=0.1), "at 0.02 Mbit/s"
    faults = (folder / "codistilled-seed0" / "simulator.jsonl").read_text()
    assert Counter(json.loads(line)["event"] for line in faults.splitlines()) == {
        "fault-injected": 5,
        "link-carried": 8,
    }
