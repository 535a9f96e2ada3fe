"""All runs of a simulation have the code as it was at its start, and `--resume` never mixes two versions."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pcodistill.assembly.mirror.originals import mirrored
from p2pcodistill.cli import main
from p2pcodistill.errors import GroupError
from p2pcodistill.simulation.files import SNAPSHOT_FOLDER, node_files
from p2pcodistill.simulation.finished import FinishedJobs
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.processes import run as processes
from p2pcodistill.simulation.run_record import read_shared_files
from p2pcodistill.simulation.scripts.job import ScriptJob

SCRIPT = "import settings, installed; print('a', settings.RATE, installed.RATE, open('config.yaml').read())"
FILES = {
    "train.py": SCRIPT,
    "settings.py": "RATE = 1",
    "../lab/installed.py": "RATE = 1",
    "config.yaml": "1",
    "plot.py": "",
}
pytestmark = pytest.mark.slow
RUN = Path("runs/latest")


class Simulations:
    """Runs the script of each job's first site in its mirror, without a node."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys
        self.printed: list[str] = []
        self.after_job: Callable[[], object] = lambda: None

    def __call__(self, *arguments: str, status: int = 0) -> str:
        self.printed.clear()
        assert main(["simulate", *arguments]) == status
        return self._capsys.readouterr().out

    def start(self, script: str = "train.py", *arguments: str, status: int = 0) -> str:
        return self(script, "--real-nodes", "--average", *arguments, status=status)

    def play(self, nodes: processes.NodeProcesses, job: Job) -> None:
        scenario, folder, place = nodes._scenario, nodes._folder, node_files(job, nodes._folder)[0]
        place.node_file.parent.mkdir(parents=True, exist_ok=True)
        place.node_file.touch()
        scripts = ScriptJob(
            job, scenario, folder, gpus={}, originals=nodes._originals, run_root=nodes._run_root
        )
        try:
            done = subprocess.run(
                [
                    sys.executable,
                    mirrored(place.run_folder.absolute(), scenario.group.script),
                    *scenario.group.script_arguments,
                ],
                cwd=scripts.working_folder(place),
                env=os.environ | scripts.environment(place.site, {}),
                capture_output=True,
                text=True,
            )
        finally:
            scripts.close()
        if done.returncode:
            raise GroupError(done.stderr)
        self.printed.append(done.stdout.strip())
        FinishedJobs(scenario, folder).add(job, 1.0)
        self.after_job()


@pytest.fixture
def simulate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Simulations:
    async def pretend(nodes: processes.NodeProcesses, jobs: list[Job], **_: object) -> None:
        for job in jobs:
            simulations.play(nodes, job)

    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    write(FILES)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "lab"))
    monkeypatch.setattr(processes.NodeProcesses, "run", pretend)
    monkeypatch.setattr(processes, "report", lambda *_: None)
    simulations = Simulations(capsys)
    return simulations


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def edit(*names: str) -> None:
    write({name: Path(name).read_text().replace("1", "22").replace("'a'", "'bb'") for name in names})


@pytest.mark.parametrize("place", ["inside", "outside", "linked"])
def test_edits_during_a_simulation_reach_none_of_its_runs(simulate: Simulations, place: str) -> None:
    folder = "." if place == "inside" else "../../" + Path.cwd().parent.name + "/far/away"
    write(code := {f"{folder}/{name}": FILES[name] for name in ("train.py", "settings.py")})
    if place == "linked":
        Path("train.py").unlink()
        Path("train.py").symlink_to(f"{folder}/train.py")
    simulate.after_job = lambda: edit(*code, "../lab/installed.py", "config.yaml")
    simulate.start(str(Path(folder, "train.py").resolve()) if place == "outside" else "train.py")
    assert simulate.printed == ["a 1 1 1"] * 3 and not read_shared_files(RUN)


@pytest.mark.parametrize(
    ("name", "expected"),
    [("train.py", "bb 1 1 1"), ("settings.py", "a 22 1 1"), ("../lab/installed.py", "a 1 22 1")],
)
def test_changed_code_is_named_and_all_runs_begin_anew(
    simulate: Simulations, name: str, expected: str
) -> None:
    simulate.start()
    edit(name)
    assert f"{Path(name).name} has changed" in simulate("--resume", "latest")
    assert simulate.printed == [expected] * 3
    kept = {path.name for path in (RUN / "replaced").iterdir()}
    assert kept == {"averaged-seed0-1", "alone-seed0-1", f"{SNAPSHOT_FOLDER}-1"}
    assert "changed" not in simulate("--resume", "latest") and not simulate.printed


def test_other_changes_cost_no_finished_run(simulate: Simulations) -> None:
    simulate.start()
    write({"plot.py": "print()", "settings.py": FILES["settings.py"], "config.yaml": "2"})
    told = simulate("--resume", "latest", "--seeds", "0", "1")
    assert "config.yaml has changed" in told and "anew" not in told and simulate.printed == ["a 1 1 1"] * 3
    Path("train.py").unlink()
    assert "is complete" in simulate("--resume", "latest")


def test_a_correction_finds_the_new_files_that_it_names(simulate: Simulations) -> None:
    write({"train.py": "import os; print(*sorted(os.listdir()))"})
    simulate.start()
    write({"new.yaml": "", "checkpoint.pt": ""})
    (file := RUN / "scenario.toml").write_text(
        file.read_text().replace(
            'name = "averaged"', 'name = "averaged"\nscript_arguments = ["--config=new.yaml"]'
        )
    )
    simulate("--resume", "latest")
    assert simulate.printed == ["config.yaml new.yaml plot.py settings.py train.py"]


def test_any_file_may_be_corrected_while_no_run_has_finished(simulate: Simulations) -> None:
    Path("config.yaml").unlink()
    simulate.start(status=2)
    write({"config.yaml": "2"})
    assert "changed" not in simulate("--resume", "latest") and simulate.printed == ["a 1 1 2"] * 3


def test_a_folder_without_a_snapshot_keeps_its_runs_and_warns(simulate: Simulations) -> None:
    simulate.start()
    shutil.rmtree(RUN / SNAPSHOT_FOLDER)
    edit("train.py")
    os.utime("train.py", (0, Path("train.py").stat().st_mtime + 3600))
    assert "train.py has changed, but" in simulate("--resume", "latest", "--seeds", "0", "1")
    assert simulate.printed == ["bb 1 1 1"] * 3 and not (RUN / SNAPSHOT_FOLDER).exists()
