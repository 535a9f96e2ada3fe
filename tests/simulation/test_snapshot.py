"""All runs of a simulation have the code as it was at its start, and `--resume` never mixes two versions."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pcodistill.assembly.mirror.folders import own_folder
from p2pcodistill.assembly.mirror.originals import mirrored
from p2pcodistill.assembly.mirror.start_files import StartFiles
from p2pcodistill.assembly.mirror.temporary import own_temporary_folder
from p2pcodistill.cli import main
from p2pcodistill.core.group.link import NodeLink
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import GroupError
from p2pcodistill.simulation.files import SNAPSHOT_FOLDER, node_files
from p2pcodistill.simulation.finished import FinishedJobs
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.processes import run as processes
from p2pcodistill.simulation.run_record import read_shared_files
from p2pcodistill.simulation.scripts.job import ScriptJob
from p2pcodistill.simulation.search import SEARCH_FILE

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
    assert simulate.printed == ["a 1 1 1"] * 3
    assert read_shared_files(RUN) == [str(Path("config.yaml").resolve())]


def test_an_overwritten_original_is_named_with_a_copy_that_lasts(simulate: Simulations) -> None:
    write({"mask.png": "original"})
    native = f"ctypes.CDLL(None).creat({bytes(Path('mask.png').resolve())!r}, 0o644)"
    write({"train.py": f"import ctypes; {native}; raise SystemExit(1)"})
    for arguments in (["train.py", "--real-nodes", "--average"], ["--resume", "latest"]):
        found = re.search(r"mask.png \(its earlier copy is (.*?)\)", simulate(*arguments, status=2))
        assert found and Path(found[1]).read_text() == "original" and not Path("mask.png").read_text()


def test_an_identity_file_of_any_name_is_never_copied(simulate: Simulations, tmp_path: Path) -> None:
    Identity.generate().save(key := Path("berlin.secret").absolute())
    Path("wide").write_text(key.read_text(), encoding="utf-16")
    write({"train.py": "import os; print(*map(os.path.islink, ['berlin.secret', 'wide', 'config.yaml']))"})
    simulate.start()
    assert simulate.printed == ["True True False"] * 3
    with own_folder(tmp_path / "site", Path.cwd(), Path("runs").absolute(), []) as own:
        assert (own / key.name).is_symlink()
    StartFiles(tmp_path / "node").keep([key])
    assert [*tmp_path.rglob(key.name)] == [key]


def test_changed_code_keeps_no_choice_of_a_search(
    simulate: Simulations, capsys: pytest.CaptureFixture[str]
) -> None:
    simulate.start()
    (RUN / SEARCH_FILE).write_text("{}")
    edit("settings.py")
    assert main(["simulate", "--resume", "latest"]) == 2
    assert re.search("settings.py has changed.*start a new simulation", capsys.readouterr().err)
    assert not (RUN / "replaced").exists()


@pytest.mark.parametrize(
    ("name", "reading"),
    [("teacher.pt", "open('teacher.pt')"), ("vocab.json", "assert os.path.exists('vocab.json')")],
)
def test_a_failed_run_gets_the_file_that_it_lacked_and_no_later_output(
    simulate: Simulations, name: str, reading: str
) -> None:
    listing = "print(*sorted({*os.listdir()} - {'config.yaml', 'plot.py', 'settings.py', 'train.py'}))"
    write(
        {
            "train.py": f"import os\nif 'alone-seed' in os.getcwd(): {reading}\n{listing}\nopen('state.json', 'w')"
        }
    )
    simulate.start(status=2)
    assert simulate.printed == [""]
    write(
        dict.fromkeys([name, "last.pt", "state.json", "step-5/config.json", "step-5/model.safetensors"], "")
    )
    told = simulate("--resume", "latest")
    assert simulate.printed == [name] * 2
    assert f"also get {name}, which" in told and "no run gets last.pt, state.json, step-5," in told


async def test_a_sites_temporary_folder_does_not_lengthen_its_nodes_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usual = tempfile.gettempdir()
    (deep := tmp_path / ("t" * 100)).mkdir()
    with own_temporary_folder(str(deep)) as variables, monkeypatch.context() as node:
        for name, value in variables.items():
            node.setenv(name, value)
        node.setattr(tempfile, "tempdir", None)
        with contextlib.closing(NodeLink(tmp_path / "link")) as link:
            assert Path(link.open().removeprefix("ipc://")).parent.parent == Path(usual)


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
