"""Interrupted simulations resume: finished jobs are kept, and the results are the same."""

from __future__ import annotations

import io
import json
import os
import random
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import tomli_w
from helpers.jobs_here import in_process
from helpers.played_jobs import play_jobs

from p2pcodistill.cli.commands import main
from p2pcodistill.core.runfolder import SCENARIO_FILE, lock_folder
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, TrainingEnded, TrainingStarted
from p2pcodistill.errors import ConfigError, FolderInUseError, GroupError, RunFolderError
from p2pcodistill.report.terminal.run_progress import RunProgress
from p2pcodistill.report.terminal.view import make_view
from p2pcodistill.simulation.correction import is_edited
from p2pcodistill.simulation.files import find_run_folder, node_files
from p2pcodistill.simulation.finished import JOBS_FILE, FinishedJobs
from p2pcodistill.simulation.jobs import Job, make_jobs
from p2pcodistill.simulation.processes import run as processes
from p2pcodistill.simulation.processes import watch
from p2pcodistill.simulation.processes.run import resume, simulate
from p2pcodistill.simulation.processes.watch import JobWatch, stage_of
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual import pool

REPOSITORY = Path(__file__).parents[2]

SYNTHETIC: dict[str, Any] = {
    "name": "few",
    "mode": "virtual",
    "topology": "ring:6",
    "seeds": [0, 1, 2],
    "synthetic": {
        "num_parameters": 10_000_000,
        "num_steps": 200,
        "exchange_interval_steps": 25,
        "event_logs": True,
    },
    "links": [{"between": "all", "bandwidth_mbit": 100, "latency_ms": 50}],
    "faults": [
        {"kind": "kill", "sites": ["2"], "at_step": 60},
        {"kind": "restart", "sites": ["2"], "at_step": 120},
    ],
}
TRAINING: dict[str, Any] = {
    "name": "small",
    "mode": "virtual",
    "topology": "pair",
    "sites": [{"name": "berlin"}, {"name": "tokyo"}],
    "data": {"max_bytes_per_site": 20_000, "max_held_out_bytes": 2_048},
    "arms": [{"name": kind, "kind": kind} for kind in ("codistilled", "pooled")],
    "search": {"grid": [{"key": "training.learning_rate", "values": [1e-3, 1e-2], "arms": ["pooled"]}]},
    "group": {"num_threads": 1},
    "task": {"embedding_size": 8, "hidden_size": 16, "num_layers": 1, "window_tokens": 16},
    "training": {"num_steps": 60, "batch_size": 4, "precision": "float32", "evaluation_interval_steps": 10},
    "codistillation": {"burn_in_steps": 10, "exchange_interval_steps": 10},
}


def write(folder: Path, table: dict[str, Any]) -> Path:
    file = folder / "scenario.toml"
    file.write_text(tomli_w.dumps(table))
    return file


def newest(folder: Path) -> Path:
    return (folder / "runs" / "latest").resolve()


# --- virtual time: the same result -----------------------------------------------------------------------------------


def run_until(arguments: list[str], folder: Path, is_enough: Callable[[str], bool]) -> bool:
    """Simulate until `is_enough` accepts a printed line, then kill -9. Returns False if it finished before."""
    command = [sys.executable, "-m", "p2pcodistill", "simulate", *arguments, "--runs", str(folder / "runs")]
    environment = os.environ | {"PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as simulation:
        assert simulation.stdout is not None
        for line in simulation.stdout:
            if is_enough(line):
                simulation.kill()
                return True
    assert simulation.returncode == 0
    return False


def finished(run_folder: Path) -> dict[Path, int]:
    """The event logs of all jobs that are recorded as finished, and when each was last written."""
    return {
        run_folder / entry.parent.relative_to(run_folder) / path: (entry.parent / path).stat().st_mtime_ns
        for entry in run_folder.rglob(JOBS_FILE)
        for job in json.loads(entry.read_text())["finished"].values()
        for path in job["files"]
    }


def logs(run_folder: Path) -> dict[str, str]:
    return {
        str(path.relative_to(run_folder)): path.read_text() for path in sorted(run_folder.rglob("*.jsonl"))
    }


def without_wall_times(value: Any) -> Any:
    """`value` without anything that depends on the wall clock."""
    if isinstance(value, Mapping):
        return {key: without_wall_times(one) for key, one in value.items() if key != "processor_s"}
    return [without_wall_times(one) for one in value] if isinstance(value, list) else value


def read_json(path: Path) -> Any:
    return without_wall_times(json.loads(path.read_text()))


@pytest.mark.in_ci("training")
@pytest.mark.parametrize(
    ("table", "num_kills", "num_lines"), [(SYNTHETIC, 2, 10), (TRAINING, 1, 8)], ids=["synthetic", "training"]
)
def test_a_run_that_was_killed_comes_to_what_one_that_was_not_comes_to(
    tmp_path: Path, table: dict[str, Any], num_kills: int, num_lines: int
) -> None:
    seed = random.SystemRandom().randrange(2**32)
    print(f"moments of seed {seed}")  # shown if it fails
    moments = random.Random(seed)
    killed, whole = tmp_path / "killed", tmp_path / "whole"
    for folder in (killed, whole):
        folder.mkdir()
    arguments = [str(write(killed, table))]
    num_killed = 0
    for _ in range(num_kills):
        lines_left = [moments.randrange(2, num_lines)]  # the first are told before anything runs

        def is_enough(line: str, left: list[int] = lines_left) -> bool:
            left[0] -= 1
            return left[0] == 0

        before = finished(newest(killed)) if num_killed else {}
        num_killed += run_until(arguments, killed, is_enough)
        assert finished(newest(killed)).items() >= before.items(), "what had finished was run again"
        arguments = ["--resume", "latest"]
    assert num_killed >= 1
    stream = io.StringIO()
    assert in_process(resume, Path("latest"), run_root=killed / "runs", stream=stream) == 0
    assert in_process(simulate, write(whole, table), run_root=whole / "runs", stream=stream) == 0
    assert len(list((killed / "runs").glob("*-*"))) == 1, "all in one folder"

    one, other = newest(killed), newest(whole)
    assert len(logs(one)) >= 5 and logs(one) == logs(other)
    assert read_json(one / "summary.json") == read_json(other / "summary.json")
    if "search" in table:
        assert read_json(one / "search.json") == read_json(other / "search.json")
        assert (one / SCENARIO_FILE).read_text() == (other / SCENARIO_FILE).read_text()


# --- jobs that are played --------------------------------------------------------------------------------------------

PLAYED_JOBS = """
import fcntl, json, sys, time
from pathlib import Path

folder, index, seat, num_threads = sys.argv[1:]
pipes = Path(__file__).parent
assert seat in ("0", "1")
fcntl.flock(lock := (pipes / f"seat-{seat}").open("a"), fcntl.LOCK_EX | fcntl.LOCK_NB)  # or two jobs would share a GPU
name, logs = json.loads((pipes / "jobs").read_text())[int(index)]
if (pipes / "meet").exists():  # two at a time, or never
    def order():
        return [line.split()[0] for line in (pipes / "begun").read_text().splitlines()]
    while len(order()) < order().index(name) // 2 * 2 + 2:
        time.sleep(0.01)
if (pipes / "fail").exists() and name == (pipes / "fail").read_text():
    sys.exit("no room")
for log in logs:
    Path(folder, log).parent.mkdir(parents=True)
    Path(folder, log).write_text((pipes / "events").read_text())
"""


class PlayedJobs:
    """A scenario in virtual time whose jobs only pretend to have trained."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        events = EventLog(folder / "events")
        events.write(TrainingStarted(0, 60, 1000, 1, "cpu", "float32"))
        events.write(Evaluated(60, 2.0, 0.1))
        events.write(TrainingEnded(60, True, 0.1, 10.0))
        events.close()
        monkeypatch.setattr(pool, "make_jobs", self.list_jobs)
        play_jobs(monkeypatch, folder / "job.py", PLAYED_JOBS)
        begin = pool.Worker.begin

        def note_and_begin(worker: pool.Worker, index: int, **options: Any) -> None:
            with (folder / "begun").open("a") as begun:
                print(json.loads((folder / "jobs").read_text())[index][0], options["num_threads"], file=begun)
            begin(worker, index, **options)

        monkeypatch.setattr(pool.Worker, "begin", note_and_begin)
        monkeypatch.setattr(processes, "available_cores", lambda: 2)
        monkeypatch.setattr(processes, "report", lambda *_: None)

    def list_jobs(self, scenario: ScenarioConfig) -> list[Job]:
        """Calls `make_jobs`, and writes what the fake workers need to know, so that they need not import the package."""
        jobs = make_jobs(scenario)
        told = [(job.name, [str(place.events) for place in node_files(job, Path())]) for job in jobs]
        (self.folder / "jobs").write_text(json.dumps(told))
        return jobs

    def run(self, corrects: Path | None = None, **changes: Any) -> str:
        stream = io.StringIO()
        table = TRAINING | {"group": {}} | changes
        file = write(self.folder, {key: value for key, value in table.items() if value is not None})
        assert simulate(file, corrects=corrects, run_root=self.folder / "runs", stream=stream) == 0
        return stream.getvalue()

    def correct(self, **changes: Any) -> list[str]:
        """Resume with another file. Returns the jobs that have run."""
        (self.folder / "begun").write_text("")
        self.run(corrects=Path("latest"), **changes)
        return sorted(line.split()[0] for line in self.begun)

    def resume(self) -> str:
        stream = io.StringIO()
        assert resume(Path("latest"), run_root=self.folder / "runs", stream=stream) == 0
        return stream.getvalue()

    @property
    def begun(self) -> list[str]:
        """The jobs that were started, and their threads."""
        return (self.folder / "begun").read_text().splitlines()

    def fail(self, job: str | None) -> None:
        """Make that job fail."""
        (self.folder / "fail").write_text(job or "")


@pytest.fixture
def played(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> PlayedJobs:
    return PlayedJobs(tmp_path, monkeypatch)


def test_jobs_and_trials_run_side_by_side_with_one_thread_each_and_the_longest_first(
    played: PlayedJobs,
) -> None:
    (played.folder / "meet").touch()
    grid = [{"key": "training.learning_rate", "values": [1e-3, 1e-2]}]
    arms = [
        {"name": "short", "kind": "alone", "training": {"num_steps": 30}},
        {"name": "alone", "kind": "alone"},
        {"name": "together", "kind": "codistilled"},
        {"name": "pooled", "kind": "pooled"},
    ]
    shown = played.run(arms=arms, search={"grid": grid})
    trials, jobs = played.begun[:12], played.begun[12:]
    assert all(line.endswith(" 1") for line in played.begun)
    tried = [line.split("-")[1] for line in trials]
    assert tried[:2] == ["together"] * 2 and tried[-4:] == ["short"] * 4
    ran = [line.split("-")[0] for line in jobs]
    assert "together" in ran[:2] and ran[-2:] == ["short"] * 2 and len(ran) == 6
    assert "search: 11 of 12 trials done, 1 running; then 6 jobs" in shown and "6 of 6 jobs done" in shown


def test_fewer_jobs_than_cores_share_these(played: PlayedJobs) -> None:
    played.run(arms=[{"name": "pooled", "kind": "pooled"}], search=None)
    assert played.begun == ["pooled-seed0 2"]


def test_after_a_failure_only_what_has_not_finished_runs_again(played: PlayedJobs) -> None:
    played.fail("pooled-seed0")
    stream = io.StringIO()
    file = write(played.folder, TRAINING)
    with pytest.raises(GroupError, match="no room"):
        simulate(file, run_root=played.folder / "runs", stream=stream)
    folder = newest(played.folder)
    told = stream.getvalue().splitlines()[-1]
    assert told.startswith("finished jobs are kept; to resume: p2pcodistill simulate --resume ")
    assert told.endswith(folder.name)
    assert {line.split()[0] for line in played.begun} >= {
        "1.0-pooled-seed1000000",
        "1.1-pooled-seed1000000",
        "pooled-seed0",
    }
    chosen = (folder / SCENARIO_FILE).read_text()
    was_begun = set(played.begun)
    (played.folder / "begun").unlink()
    played.fail(None)
    played.resume()
    assert "pooled-seed0 1" in played.begun and not any("1000000" in line for line in played.begun)
    assert len(was_begun | set(played.begun)) == 4
    assert (folder / SCENARIO_FILE).read_text() == chosen, "the choice of the search is kept"
    (played.folder / "begun").write_text("")
    assert played.resume() == f"{find_run_folder(Path('latest'), played.folder / 'runs')} is complete\n"
    assert played.begun == []


def test_ctrl_c_tells_how_to_go_on(played: PlayedJobs, monkeypatch: pytest.MonkeyPatch) -> None:
    program = f"import os, signal; os.kill(os.getppid(), {signal.SIGINT:d}); signal.pause()"
    play_jobs(monkeypatch, played.folder / "job.py", program)
    stream = io.StringIO()
    root = played.folder / "my runs"
    assert simulate(write(played.folder, TRAINING), run_root=root, stream=stream) == 128 + signal.SIGINT
    run_folder = find_run_folder(Path("latest"), root)
    assert stream.getvalue().endswith(
        f"stopped by SIGINT; to resume: p2pcodistill simulate --resume '{run_folder}'\n"
    )


OUTLIVING_JOB = """
import os, sys
gate = os.open(os.path.join(os.path.dirname(__file__), "gate"), os.O_RDONLY)
if pid := os.fork():
    os.setpgid(pid, pid)  # so it is not killed with its job
    sys.exit(1)
os.read(gate, 1)
"""


def test_resuming_touches_nothing_until_the_jobs_of_the_last_launch_have_ended(
    played: PlayedJobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.mkfifo(gate := played.folder / "gate")
    with gate.open("r+b", buffering=0):  # the job ends when this is closed
        with monkeypatch.context() as patch, pytest.raises(GroupError):
            play_jobs(patch, played.folder / "outliving.py", OUTLIVING_JOB)
            played.run(search=None, arms=[{"name": "pooled", "kind": "pooled"}])
        (written := newest(played.folder) / "pooled-seed0" / "still-written").touch()
        with monkeypatch.context() as patch, pytest.raises(FolderInUseError, match="earlier simulation"):
            patch.setattr(pool, "MAX_DYING_S", 0.0)
            played.resume()
        assert written.exists()
    played.resume()
    assert len(played.begun) == 2 and not written.exists()


# --- corrections -----------------------------------------------------------------------------------------------------

TOGETHER, ALONE = {"name": "together", "kind": "codistilled"}, {"name": "alone", "kind": "alone"}
LONE_JOBS = ["alone-seed0/berlin", "alone-seed0/tokyo"]


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"codistillation": {"wait_s": 600}}, "the arm 'one': with .global_model., wait_s"),
        (
            {"search": {"grid": [{"key": "codistillation.wait_s", "values": [0, 5]}]}},
            "the arm '1.1-one': .*wait_s",
        ),
        (
            {"mode": "processes", "global_model": {"initial_weights_from": "lima"}},
            "the arm 'together': .*initial_w",
        ),
    ],
)
def test_all_arms_are_checked_before_the_first_runs(
    played: PlayedJobs, changes: dict[str, Any], named: str
) -> None:
    with pytest.raises(ConfigError, match=named):
        played.run(
            **{"arms": [TOGETHER, {"name": "one", "kind": "global-model"}, ALONE], "search": None} | changes
        )
    assert not (played.folder / "runs").exists()


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"report": {"title": "Another"}, "topology": "full"}, []),
        ({"codistillation": {"burn_in_steps": 20}}, ["together-seed0"]),
        (
            {
                "codistillation": {},
                "arms": [TOGETHER | {"codistillation": TRAINING["codistillation"]}, ALONE],
            },
            [],
        ),
        ({"arms": [TOGETHER, ALONE | {"training": {"learning_rate": 0.5}}]}, LONE_JOBS),
        ({"arms": [TOGETHER | {"initialisation": "same"}, ALONE]}, ["together-seed0"]),
        ({"arms": [TOGETHER], "seeds": [0, 1]}, ["together-seed1"]),
    ],
)
def test_a_corrected_scenario_only_runs_what_has_changed(
    played: PlayedJobs, changes: dict[str, Any], expected: list[str]
) -> None:
    played.run(arms=[TOGETHER, ALONE], search=None)
    assert played.correct(**{"arms": [TOGETHER, ALONE], "search": None} | changes) == expected
    assert len([*(played.folder / "runs").glob("small-*")]) == 1


def test_a_correction_that_would_keep_no_finished_arm_is_refused(played: PlayedJobs) -> None:
    played.run(arms=[TOGETHER, ALONE], search=None)
    with pytest.raises(RunFolderError, match="leave out --resume"):
        played.correct(arms=[TOGETHER, ALONE], search=None, training=TRAINING["training"] | {"num_steps": 61})
    assert "is complete" in played.resume()


def test_the_run_folders_own_scenario_can_be_edited_and_nothing_is_lost(played: PlayedJobs) -> None:
    played.run(arms=[TOGETHER, ALONE], search=None)
    file = newest(played.folder) / SCENARIO_FILE
    for number in (1, 2):
        (played.folder / "begun").write_text("")
        file.write_text(
            file.read_text().replace(f"burn_in_steps = {number}0", f"burn_in_steps = {number + 1}0")
        )
        file.write_text(edited := f"# Try {number}\n{file.read_text()}")
        assert "begin anew: together;" in played.resume() and file.read_text() == edited
        assert [line.split()[0] for line in played.begun] == ["together-seed0"]
        assert (file.parent / f"replaced/together-seed0-{number}/berlin/events.jsonl").exists()


def test_options_correct_the_run_folders_own_scenario_too(played: PlayedJobs) -> None:
    played.run(arms=[TOGETHER], search=None)
    folder = newest(played.folder)
    command = [str(folder / SCENARIO_FILE), "--seeds", "0", "1", "--resume", str(folder)]
    assert main(["simulate", *command, "--runs", str(folder.parent)]) == 0
    assert [line.split()[0] for line in played.begun] == ["together-seed0", "together-seed1"]


def test_the_run_of_another_scenario_is_not_corrected(played: PlayedJobs) -> None:
    played.run(search=None)
    with pytest.raises(RunFolderError, match="a run of 'small', and not of 'other'"):
        played.correct(search=None, name="other")
    assert load_scenario(newest(played.folder) / SCENARIO_FILE).name == "small"


def test_a_corrected_graph_file_changes_its_arm(played: PlayedJobs) -> None:
    settings: dict[str, Any] = {"arms": [TOGETHER, ALONE], "search": None, "topology": "ours.edgelist"}
    (played.folder / "ours.edgelist").write_text("berlin tokyo\n")
    played.run(**settings)
    (played.folder / "ours.edgelist").write_text("tokyo berlin\n")
    assert played.correct(**settings) == ["together-seed0"]


def test_a_corrected_search_keeps_its_trials(played: PlayedJobs) -> None:
    played.run()
    grid = [TRAINING["search"]["grid"][0] | {"values": [1e-3, 1e-2, 1e-1]}]
    assert played.correct(search={"grid": grid}) == ["1.2-pooled-seed1000000"]


def test_a_search_that_has_failed_goes_on_with_its_edited_grid(played: PlayedJobs) -> None:
    played.fail("1.1-pooled-seed1000000")
    with pytest.raises(GroupError, match="no room"):
        played.run()
    file = newest(played.folder) / SCENARIO_FILE
    assert not is_edited(file.parent)
    file.write_text(file.read_text().replace("    0.01,\n", "    0.02,\n"))
    played.fail(None)
    assert "begin anew: 1.1-pooled;" in played.resume()
    assert "0.02" in (file.parent / "search.json").read_text()


def test_a_correction_that_would_split_other_text_is_refused(played: PlayedJobs) -> None:
    played.run(search=None)
    file = newest(played.folder) / SCENARIO_FILE
    text = file.read_text()
    with pytest.raises(RunFolderError, match="other text"):
        played.correct(search=None, data=TRAINING["data"] | {"max_bytes_per_site": 10_000})
    assert file.read_text() == text
    file.write_text(text.replace("max_bytes_per_site = 20000", "max_bytes_per_site = 10000"))
    with pytest.raises(RunFolderError, match="other text"):
        played.resume()


def test_a_run_of_an_earlier_release_resumes_unchanged_and_can_then_be_corrected(played: PlayedJobs) -> None:
    played.run(search=None)
    file = newest(played.folder) / JOBS_FILE
    record = json.loads(file.read_text())
    file.write_text(json.dumps({key: record[key] for key in ("scenario", "finished")}))
    with pytest.raises(RunFolderError, match="earlier release"):
        played.correct(search=None, codistillation={})
    assert "is complete" in played.resume()
    assert played.correct(search=None, codistillation={}) == ["codistilled-seed0"]


# --- what has finished -----------------------------------------------------------------------------------------------


@pytest.fixture
def run_folder(tmp_path: Path) -> Path:
    table = {key: value for key, value in TRAINING.items() if key != "search"}
    arms = [{"name": kind, "kind": kind} for kind in ("codistilled", "alone", "pooled")]
    write(tmp_path, table | {"arms": arms})
    return tmp_path


def loaded(run_folder: Path) -> tuple[ScenarioConfig, dict[str, Job]]:
    scenario = load_scenario(run_folder / SCENARIO_FILE)
    return scenario, {job.name: job for job in make_jobs(scenario)}


def train(run_folder: Path, site: str, *, has_finished: bool = True) -> Path:
    path = run_folder / site / "events.jsonl"
    path.parent.mkdir(parents=True, exist_ok=True)
    events = EventLog(path)
    events.write(TrainingStarted(0, 60, 1000, 1, "cpu", "float32"))
    events.write(TrainingEnded(60 if has_finished else 30, has_finished, 0.1, 10.0))
    events.close()
    return path


def test_a_job_has_finished_if_it_is_recorded_and_its_files_exist(run_folder: Path) -> None:
    scenario, jobs = loaded(run_folder)
    assert list(jobs) == ["codistilled-seed0", "alone-seed0/berlin", "alone-seed0/tokyo", "pooled-seed0"]
    path = train(run_folder, "alone-seed0/berlin")
    (path.parent / "model.safetensors").write_bytes(b"weights")
    berlin = jobs["alone-seed0/berlin"]
    assert FinishedJobs(scenario, run_folder).duration_s(berlin) is None, "a folder alone means nothing"
    FinishedJobs(scenario, run_folder).add(berlin, 12.5)
    again = FinishedJobs(scenario, run_folder)
    assert [again.duration_s(job) for job in jobs.values()] == [None, 12.5, None, None]
    path.write_text(path.read_text() + "\n")
    assert again.duration_s(berlin) is None
    again.add(berlin, 13.0)
    assert again.duration_s(berlin) == 13.0
    (path.parent / "model.safetensors").unlink()
    assert FinishedJobs(scenario, run_folder).duration_s(berlin) == 13.0, (
        "models are large, and not read again"
    )
    path.unlink()
    assert FinishedJobs(scenario, run_folder).duration_s(berlin) is None


def test_the_recorded_duration_counts_from_the_last_start(
    run_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 1000.0
    monkeypatch.setattr(watch, "time", SimpleNamespace(monotonic=lambda: now_s))
    scenario, jobs = loaded(run_folder)
    stage = stage_of(list(jobs.values()), scenario, 64)
    progress = RunProgress([("", list(stage.values()))], 1, clock=lambda: now_s)
    finished = FinishedJobs(scenario, run_folder)
    job = jobs["pooled-seed0"]
    train(run_folder, "pooled-seed0/pooled")
    with make_view("small", io.StringIO()) as view:
        following = JobWatch(scenario, stage, progress=progress, finished=finished, view=view)
        following.begin(job)
        now_s += 0.5
        following.note(job, "pooled", to_record(TrainingStarted(30, 60, 1000, 1, "cpu", "float32")))
        now_s += 3.5
        following.end(job)
    assert finished.duration_s(job) == 4.0
    assert stage[job.name].duration_s == 8.0, (
        "the estimate uses the whole job, half of which had been done before"
    )


def test_a_job_whose_training_stopped_early_is_not_recorded(run_folder: Path) -> None:
    scenario, jobs = loaded(run_folder)
    train(run_folder, "codistilled-seed0/berlin")
    train(run_folder, "codistilled-seed0/tokyo", has_finished=False)
    with pytest.raises(GroupError, match=r"tokyo .* codistilled .* ended before"):
        FinishedJobs(scenario, run_folder).add(jobs["codistilled-seed0"], 1.0)
    assert not (run_folder / JOBS_FILE).exists()
    train(run_folder, "codistilled-seed0/tokyo")
    FinishedJobs(scenario, run_folder).add(jobs["codistilled-seed0"], 1.0)


def test_a_stored_record_keeps_its_jobs_while_its_scenario_is_the_same(tmp_path: Path) -> None:
    shutil.copytree(Path(__file__).with_name("stored-jobs"), tmp_path, dirs_exist_ok=True)
    scenario, jobs = loaded(tmp_path)
    finished = FinishedJobs(scenario, tmp_path)
    assert finished.follow_scenario() == []
    assert [finished.duration_s(job) for job in jobs.values()] == [2.5]


def test_a_damaged_file_of_finished_jobs_is_refused(run_folder: Path) -> None:
    scenario, jobs = loaded(run_folder)
    train(run_folder, "pooled-seed0/pooled")
    FinishedJobs(scenario, run_folder).add(jobs["pooled-seed0"], 1.0)
    whole = json.loads((run_folder / JOBS_FILE).read_text())
    entries = (
        None,
        [],
        {"duration_s": 1.0},
        {"duration_s": None, "files": {}},
        {"duration_s": 1.0, "files": []},
    )
    damaged = [json.dumps(whole | {"finished": {"pooled-seed0": entry}}) for entry in entries]
    for damage in ("{", "[]", '{"scenario": "x"}', *damaged):
        (run_folder / JOBS_FILE).write_text(damage)
        with pytest.raises(RunFolderError, match=r"jobs\.json is damaged"):
            FinishedJobs(scenario, run_folder)


# --- what cannot go on -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (["--resume", "RUN", "--set", "training.num_steps=3"], "leave out --set"),
        (["--resume", "RUN", "--data", "corpus"], "leave out --data"),
        (["--resume", "RUN", "--namespaces"], "leave out --namespaces"),
        ([], "pass FILE, or --resume RUN"),
        (["--resume", "nowhere"], "there is no run folder nowhere"),
        (["--resume", "latest", "--runs", "RUN"], "there is no run folder"),
        (["--resume", "RUN"], "no complete run.json"),
        (["--resume", "EMPTY"], "has no scenario.toml"),
    ],
)
def test_what_cannot_go_on_is_refused_in_one_line(
    run_folder: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], told: str
) -> None:
    (run_folder / "empty").mkdir()
    names = {"RUN": str(run_folder), "EMPTY": str(run_folder / "empty")}
    assert main(["simulate", *(names.get(argument, argument) for argument in arguments)]) == 2
    shown = capsys.readouterr().err
    assert told in shown and shown.count("\n") == 1


def test_a_run_in_use_is_left_alone(run_folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with lock_folder(run_folder, "simulation"):
        assert main(["simulate", "--resume", str(run_folder)]) == 1
    assert f"another simulation is running in {run_folder}: stop it first" in capsys.readouterr().err
