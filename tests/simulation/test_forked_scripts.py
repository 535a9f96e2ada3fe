"""Scripts in virtual time. The simulator runs in this process, and the tests of one script share a template."""

import itertools
import os
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from multiprocessing import Pipe
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
from safetensors.numpy import load_file

from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.group.link_messages import FrameOffered, LinksKnown, VersionKnown
from p2pcodistill.core.node.workers import group_process
from p2pcodistill.core.runfolder import KEPT_MODEL_FILE
from p2pcodistill.core.telemetry.log import read_events
from p2pcodistill.errors import ConfigError, GroupError, MachineError, NeedsRealNodesError
from p2pcodistill.simulation.files import write_scenario
from p2pcodistill.simulation.forking.template import CAN_FORK
from p2pcodistill.simulation.jobs import make_jobs
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts import gpu_states
from p2pcodistill.simulation.scripts.job import originals_of
from p2pcodistill.simulation.scripts.memory import Footprint
from p2pcodistill.simulation.virtual.forked import cores, probe, run_ahead
from p2pcodistill.simulation.virtual.forked.barrier import (
    SliceNotice,
    TimeGrant,
    TimeSlice,
    receive_slice,
    send,
)
from p2pcodistill.simulation.virtual.forked.frame_files import JobFrameFiles
from p2pcodistill.simulation.virtual.forked.launches import Launches
from p2pcodistill.simulation.virtual.forked.rank import ForkTime
from p2pcodistill.simulation.virtual.forked.run_ahead import RunAhead
from p2pcodistill.simulation.virtual.forked.template import SCRIPTS_VARIABLE, ScriptTemplate
from p2pcodistill.simulation.virtual.job import run_job
from p2pcodistill.simulation.virtual.pool import MAX_DYING_S, Worker

pytestmark = pytest.mark.skipif(not CAN_FORK, reason="only Linux lets PyTorch outlive a fork")

NUM_STEPS = 80
PACE = {"exchange_interval_steps": 10, "burn_in_steps": 10}
CODISTILLED = {"kind": "codistilled", "codistillation": PACE | {"wait_s": 20, "weight": 1.0}}
AVERAGED = {"kind": "codistilled", "codistillation": PACE | {"wait_s": 20, "averaging_share": "auto"}}
GLOBAL = {"kind": "global-model", "codistillation": {"exchange_interval_steps": 10}}
SPARSE = GLOBAL | {"global_model": {"outer_optimizer": "nesterov", "density": 0.1}}
ALONE = {"kind": "alone"}


@dataclass
class Run:
    """The folder of an arm that has run."""

    folder: Path

    def events(self, site: str, name: str) -> list[dict[str, Any]]:
        return [each for each in read_events(self.folder / site / "events.jsonl") if each["event"] == name]

    def last(self, site: str, name: str) -> dict[str, Any]:
        return self.events(site, name)[-1]

    def models(self) -> list[dict[str, bytes]]:
        paths = sorted(self.folder.glob(f"*/{KEPT_MODEL_FILE}"))
        return [{name: each.tobytes() for name, each in load_file(path).items()} for path in paths]

    def loss(self, site: str) -> float:
        return float(self.last(site, "evaluated")["val_loss"])

    def duration_s(self, site: str) -> float:
        return float(
            self.last(site, "loop-ended")["time_unix_s"] - self.last(site, "group-joined")["time_unix_s"]
        )


class Project:
    """A user's folder with the script, and the template for it."""

    def __init__(self, folder: Path, script: str = "forked_script.py", first_lines: str = "") -> None:
        self.folder, self._numbers = folder, itertools.count()
        (folder / "train.py").write_text(first_lines + Path(__file__).with_name(script).read_text())
        (folder / "model.pt").write_text("the user's")
        scenario = self.scenario(ALONE)
        self.originals = originals_of(scenario, folder)
        self.template = ScriptTemplate(
            scenario, self.originals, run_root=folder / "runs", num_cores=2, gpus=()
        )

    def scenario(
        self, arm: dict[str, Any], does: Sequence[Sequence[str]] = ((), ()), **keys: Any
    ) -> ScenarioConfig:
        table = {
            "name": "test",
            "mode": "virtual",
            "sites": [{"name": str(n), "script_arguments": [*each]} for n, each in enumerate(does)],
            "arms": [{"name": "arm", **arm}],
        }
        group = {"script": "train.py", "device": "cpu", "num_threads": 1} | keys.pop("group", {})
        keys["virtual"] = {"probes_memory": False} | keys.get("virtual", {})
        return load_scenario(self.folder / "scenario.toml", table=table | keys | {"group": group})

    def run(self, *arguments: Any, num_cores: int = 2, **keys: Any) -> Run:
        folder = self.folder / "runs" / str(next(self._numbers))
        folder.mkdir(parents=True)
        scenario = write_scenario(self.scenario(*arguments, **keys), None, folder)
        setup = self.template.setup.model_copy(update={"num_cores": num_cores})
        Path(setup.template, "footprint.json").unlink(missing_ok=True)  # of an earlier test
        try:
            for job in make_jobs(scenario):
                with pytest.MonkeyPatch.context() as patch:
                    patch.setenv(SCRIPTS_VARIABLE, setup.model_dump_json())
                    patch.setenv("USERS_MODEL", str(self.folder / "model.pt"))
                    run_job(job, scenario, folder)
        finally:
            assert not psutil.Process(self.template.pid).children()
        return Run(folder / "arm-seed0")


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    project = Project(tmp_path_factory.mktemp("project"))
    with project.template:
        yield project
    project.originals.release()


@pytest.fixture(scope="module")
def alone(project: Project) -> Run:
    return project.run(ALONE, [["lists models"]] * 3)


@pytest.fixture(autouse=True)
def _check_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cores, "WATCHDOG_INTERVAL_S", 0.05)


@pytest.mark.in_ci("distils-unsteadily", "averages", "sparse")
@pytest.mark.parametrize(
    ("arm", "steps"),
    [(CODISTILLED, {}), (CODISTILLED, {"step_time_tail": "lognormal"})]
    + [(arm, {"site_step_times_s": {"2": 0.13}}) for arm in (AVERAGED, GLOBAL, SPARSE)],
    ids=["distils", "distils-unsteadily", "averages", "global", "sparse"],
)
def test_each_training_mode_gains_and_repeats_itself_whatever_the_cores_and_the_load(
    project: Project, alone: Run, arm: dict[str, Any], steps: dict[str, Any]
) -> None:
    keys = {"links": [{"between": "all", "latency_ms": 40}], "virtual": steps}
    first = project.run(arm, [(), (), ()], num_cores=1, **keys)
    second = project.run(arm, [["dawdles"], (), ["dawdles"]], num_cores=8, **keys)
    assert len(first.models()) == 3 and first.models() == second.models() != alone.models()
    assert first.events("1", "frame-fetched") == second.events("1", "frame-fetched") != []
    assert sum(map(first.loss, "012")) < sum(map(alone.loss, "012"))
    assert [path.read_text() for path in second.folder.glob("*/work/*/threads.txt")] == ["1"] * 3
    assert not [*first.folder.glob(".frames*")]


def test_a_site_only_runs_ahead_while_no_checkpoint_travels() -> None:
    ahead = RunAhead(has_peers=True)
    ahead.note_frame(30)
    assert [ahead.until_s(100.5, step, 1.0) for step in (31, 32)] == [100.5, 104.0]
    ahead.note_order(VersionKnown("lima", 1, 30))
    assert ahead.until_s(100.5, 40, 1.0) == 100.5
    ahead.note_order(FrameOffered(CheckpointOffer("lima", 1, 30, "", ())))
    assert ahead.until_s(100.5, 40, 1.0) == 104.0
    ahead.note_order(LinksKnown({}, ("lima",), lacking=("lima",), fetching=()))
    assert ahead.until_s(100.5, 40, 1.0) == 100.5


def test_running_ahead_saves_meetings_and_keeps_a_lone_site_as_it_is(
    project: Project, alone: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns: list[None] = []
    resume = cores.Cores.resume
    monkeypatch.setattr(cores.Cores, "resume", lambda *given: turns.append(resume(*given)))
    project.run(ALONE)
    assert len(turns) < NUM_STEPS / 2
    monkeypatch.setattr(run_ahead, "MAX_STEPS_WITHOUT_PEERS", 1)
    run = project.run(ALONE)
    assert len(turns) > 2 * NUM_STEPS and run.models() == alone.models()[:2]
    assert run.duration_s("0") == pytest.approx(alone.duration_s("0"))


def test_a_global_model_on_a_ring_knows_its_neighbours_and_its_bytes(project: Project) -> None:
    run = project.run(GLOBAL, [()] * 4, topology="ring")
    assert run.last("0", "node-started")["neighbours"] == ["1", "3"]
    printed = re.findall(r"sent (\d+)", (run.folder / "0/group.log").read_text())
    logged = run.last("0", "traffic-measured")["num_bytes_sent"]
    assert 0.8 * logged < int(printed[0]) <= logged


def test_sites_take_turns_under_a_schedule(project: Project) -> None:
    run = project.run(AVERAGED, [()] * 4, topology="one-peer-exponential")
    assert len({each["teacher"] for each in run.events("0", "weights-averaged")}) == 2


def test_ddp_with_one_rank_trains_as_the_plain_loop_does(project: Project, alone: Run) -> None:
    assert project.run(ALONE, [["ddp"]] * 3).models() == alone.models()


def test_ddp_with_one_rank_does_not_undo_the_mean_of_the_gradients(project: Project) -> None:
    first, second = project.run({"kind": "synchronous"}, [["ddp"], ["compiles"]]).models()
    assert first == second


def test_a_compiled_model_trains_and_is_charged_as_a_plain_one(project: Project, alone: Run) -> None:
    run = project.run(ALONE, [["compiles"], ()])
    assert run.models() == alone.models()[:2] and run.duration_s("0") == alone.duration_s("0")


def test_scripts_take_masked_sums(project: Project) -> None:
    run = project.run(AVERAGED, [["sums"]] * 3, sums={})
    assert all("total 6" in (run.folder / site / "group.log").read_text() for site in "012")


@pytest.mark.in_ci("averages")
@pytest.mark.parametrize("arm", [AVERAGED, GLOBAL], ids=["averages", "global"])
def test_a_model_in_fragments_repeats_itself(project: Project, alone: Run, arm: dict[str, Any]) -> None:
    first, second = (project.run(arm, [["is large", *more]] * 2) for more in ((), ["dawdles"]))
    assert first.models() == second.models() and first.loss("0") < alone.loss("0")


def test_an_unseeded_script_stays_unseeded(project: Project) -> None:
    run = project.run(ALONE, [["unseeded"]] * 2)
    first, second = (run.last(site, "start-fingerprinted") for site in "01")
    assert not first["is_seeded"] and first["joined_weights"] != second["joined_weights"]


def test_each_site_has_a_temporary_folder_of_its_own_while_it_runs(project: Project) -> None:
    folders = {
        file.read_text() for file in project.run(AVERAGED, [["caches"]] * 2).folder.glob("*/temporary")
    }
    assert len(folders) == 2 and not any(map(os.path.exists, folders))


@pytest.mark.slow
@pytest.mark.parametrize("value", ["'1'", "str(1)"])
def test_variables_before_torch_take_effect(tmp_path: Path, value: str) -> None:
    lines = f"import os\nos.environ.update(TORCH_COMPILE_DISABLE={value})\n"
    lines += "os.environ['OMP_NUM_THREADS'] = '2'\nimport torch._dynamo\n"
    lines += "assert torch._dynamo.config.disable and torch.get_num_threads() == 2\n"
    project = Project(tmp_path, first_lines=lines)
    with project.template:
        assert project.run(ALONE).duration_s("0") > 0
    project.originals.release()


def test_steps_teachers_and_links_take_the_time_that_the_scenario_says(project: Project) -> None:
    arm = {"kind": "codistilled", "codistillation": PACE | {"weight": 1.0, "gate_margin": 100.0}}
    links = [{"between": "all", "latency_ms": 700}]
    free, charged = (
        project.run(arm, virtual={"step_time_s": 2.0, "teacher_time_ratio": ratio}, links=links)
        for ratio in (0, 0.5)
    )
    assert free.duration_s("0") == pytest.approx(2.0 * NUM_STEPS, rel=0.1)
    assert charged.duration_s("0") - free.duration_s("0") == pytest.approx(
        0.5 * 2.0 * (NUM_STEPS - 15), rel=0.15
    )
    assert free.last("0", "frame-fetched")["duration_s"] == pytest.approx(1.4, abs=0.1)


@pytest.mark.soak
def test_the_budget_for_validation_binds_by_its_size(project: Project) -> None:
    run = project.run(ALONE, [(), ["validates much"]])
    assert len(run.events("1", "evaluated")) < len(run.events("0", "evaluated"))
    # A thousand batches, each a third of a step.
    assert (run.duration_s("1") - 0.1 * NUM_STEPS) / (1000 * 0.1 / 3) == pytest.approx(2, abs=1.1)


@pytest.mark.in_ci("global")
@pytest.mark.parametrize("arm", [AVERAGED, GLOBAL], ids=["averages", "global"])
def test_sites_that_are_killed_or_leave_resume_from_their_checkpoints(
    project: Project, arm: dict[str, Any]
) -> None:
    faults = [
        {"kind": "kill", "sites": ["0"], "at_step": 25},
        {"kind": "restart", "sites": ["0"], "at_s": 6.0},
        {"kind": "leave", "sites": ["1"], "at_step": 44},
        {"kind": "restart", "sites": ["1"], "at_s": 15.0},
    ]
    first, second = (project.run(arm, [["saves"]] * 3, faults=faults, num_cores=n) for n in (1, 8))
    assert [each["start_step"] for each in first.events("0", "training-started")] == [0, 20]
    assert 44 <= first.last("1", "training-started")["start_step"] <= 48
    assert len(first.models()) == 3 and first.models() == second.models()


def test_machines_are_replaced_doubled_slowed_and_corrupted(project: Project) -> None:
    faults = [
        {"kind": "replace", "sites": ["0"], "at_step": 25},
        {"kind": "slow-down", "sites": ["1"], "at_step": 1, "factor": 3},
        {"kind": "impostor", "sites": ["1"], "at_step": 70},
        {"kind": "corrupt", "sites": ["2"], "at_step": 15},
    ]
    arm = {"kind": "codistilled", "codistillation": PACE | {"averaging_share": "auto"}}
    run = project.run(arm, [["saves"]] * 3, faults=faults)
    assert [each["start_step"] for each in run.events("0", "training-started")] == [0, 0]
    assert run.duration_s("1") > 3 * 0.1 * (NUM_STEPS - 3)
    assert (run.folder / "1-impostor" / "checkpoint.pt").exists()
    assert "2" in {each["teacher"] for each in run.events("1", "weights-kept")}


def test_a_crash_is_followed_by_a_restart_if_the_scenario_allows_one(project: Project) -> None:
    run = project.run(AVERAGED, [["saves", "crashes once"], ()], group={"max_restarts": 1})
    crash, end = run.events("0", "group-exited")
    assert (crash["exception"], crash["restart_in_s"], end["exit_status"]) == ("KeyError", 1.0, 0)
    assert run.last("0", "training-started")["start_step"] == 30


@pytest.mark.parametrize(
    ("does", "message"),
    [
        ([["sleeps"], ["raises"]], r"(?s)site 1 \(arm, seed 0\) failed \(status 1\).*KeyError: 'label'"),
        ([(), ["is killed"]], r"site 1 .* failed \(SIGKILL\)"),
        ([(), ["quits"]], r"site 1 .* failed \(status 0, but without finish\(\)\)"),
        ([(), ["never joins"]], "site 1 .* never joined the other sites"),
        ([(), ["overwrites"]], r"(?s)site 1 .* failed .*model\.pt"),
    ],
    ids=lambda each: each[1][0] if isinstance(each, list) else "",
)
def test_a_script_that_fails_ends_the_job(project: Project, does: list[list[str]], message: str) -> None:
    with pytest.raises(GroupError, match=message):
        project.run(AVERAGED, does)
    assert (project.folder / "model.pt").read_text() == "the user's"


def test_a_script_that_hangs_is_ended_with_its_programs(project: Project) -> None:
    with pytest.raises(GroupError, match=r"site 1 .* has made no step for 3 s") as raised:
        project.run(AVERAGED, [(), ["hangs"]], group={"hang_timeout_s": 3})
    pids = [*map(int, re.findall(r"waits for (\d+) (\d+)", str(raised.value))[0])]
    left = [each for each in psutil.process_iter(["status"]) if each.pid in pids]
    assert all(each.info["status"] == psutil.STATUS_ZOMBIE for each in psutil.wait_procs(left, 1)[1])


def test_a_stopped_job_leaves_no_link_out_of_its_folder(project: Project) -> None:
    folder = project.folder / "runs" / "stopped"
    (folder / "arm-seed0").mkdir(parents=True)
    scenario = write_scenario(project.scenario(AVERAGED, [["sleeps"]] * 2), None, folder)

    def links_out() -> list[Path]:
        return [path for path in folder.rglob("*") if not path.resolve().is_relative_to(folder.resolve())]

    with (folder / "lock").open("ab") as lock:
        worker = Worker(scenario, folder, lock, project.template.environment)
        try:
            worker.begin(0, seat=0, num_threads=1, log=folder / "log")
            while not links_out():
                worker.wait()
                assert worker.poll(0) is None, (folder / "log").read_text()
        finally:
            worker.end(MAX_DYING_S)
    assert not links_out() and not [*folder.glob("*/.frames*")]
    while psutil.Process(project.template.pid).children():  # a fork that was just being started
        time.sleep(0.05)


def test_memory_is_measured_in_the_job_itself_before_a_second_site_starts(
    project: Project, alone: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    launches: list[None] = []
    fork = Launches.fork
    monkeypatch.setattr(Launches, "fork", lambda *given: launches.append(None) or fork(*given))
    with monkeypatch.context() as patch, pytest.raises(ConfigError, match="GB of host memory"):
        patch.setattr(probe, "spare_bytes", lambda: 10**6)
        project.run(AVERAGED, [()] * 3, virtual={"probes_memory": True})
    assert len(launches) == 1
    run = project.run(ALONE, virtual={"probes_memory": True})
    assert len(launches) == 3 and run.models() == alone.models()[:2]
    footprint = probe.read_footprint(project.template.folder)
    assert footprint is not None and footprint.num_trained == 292 and footprint.host_bytes > 10**6


def test_memory_of_the_first_step_is_measured_before_a_second_site_takes_it(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probe, "spare_bytes", lambda: 600 << 20)
    with pytest.raises(ConfigError, match="GB of host memory"):
        project.run(AVERAGED, [["grows"]] * 3, num_cores=8, virtual={"probes_memory": True})
    assert len([*project.folder.glob("runs/*/*/*/grown")]) == 1


def test_memory_that_a_site_shares_with_its_workers_counts_once_and_the_templates_does_not(
    project: Project,
) -> None:
    taken_mib = []
    for does in ([], ["has workers"]):
        project.run(ALONE, [does, []], virtual={"probes_memory": True})
        taken_mib.append(probe.read_footprint(project.template.folder).host_bytes >> 20)
    assert taken_mib[0] < 100 and 170 < taken_mib[1] - taken_mib[0] < 300, taken_mib


def test_a_context_is_what_the_gpus_lose_and_only_gpus_with_room_are_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_free(first_mib: int, second_mib: int) -> None:
        rows = enumerate([1, first_mib, second_mib, 100, 3900])
        (tmp_path / "gpus").write_text(
            "".join(f"{n}, GPU-{n}ab, {mib}, Exclusive_Process\n" for n, mib in rows)
        )

    monkeypatch.setattr(gpu_states, "_QUERY", ("cat", tmp_path / "gpus"))
    monkeypatch.setenv("CUDA_MPS_PIPE_DIRECTORY", str(tmp_path))
    set_free(9000, 4000)
    seen: list[Footprint] = []
    measure = probe.Probe(str(tmp_path), ["1", "2", "3", "GPU-4a"], 2, seen.append)
    # Two sites join with a context of 400 MiB each, and the first one's step loads 150 MiB of kernels.
    for pid, step, reserved_mib, free_mib in (
        (os.getpid(), 0, 100, (8500, 4000)),
        (os.getppid(), 0, 100, (8500, 3500)),
        (os.getpid(), 1, 750, (7700, 3500)),
    ):
        set_free(*free_mib)
        measure.note_slice(pid, TimeSlice([], 0.0, None, step, reserved_mib << 20))
    assert [each.gpu_bytes >> 20 for each in seen] == [500, 1300]
    assert (seen[1].gpus, seen[1].free_gpu_bytes >> 20, seen[1].is_exclusive) == (
        ("1", "2", "GPU-4a"),
        3900,
        True,
    )
    (tmp_path / "control").touch()
    assert not gpu_states.gpu_states(["1"])["1"].is_exclusive and not gpu_states.gpu_states(["1", "MIG-7"])


def test_a_sleep_is_real_and_leaves_its_core_to_other_sites(project: Project) -> None:
    plain, waiting = (
        project.run(AVERAGED, [does] * 3, num_cores=1, group={"hang_timeout_s": 30})
        for does in ((), ["waits for files"])
    )
    assert waiting.models() == plain.models() and waiting.duration_s("0") == plain.duration_s("0")


def test_a_loop_that_polls_its_node_passes_the_time_of_its_sleeps() -> None:
    ours, theirs = Pipe()
    with ours, theirs:
        for now_s in (1.0, 3.0):
            send(ours, TimeGrant([], now_s, 0.0, 0.1, 0.0, None))
        fork = ForkTime(theirs)
        fork._codistiller = SimpleNamespace(num_steps=0)
        for _ in range(4):
            assert fork.clock() == 1.0
            fork.note_real_sleep(2.0)
            fork.note_poll()
        assert [receive_slice(ours), receive_slice(ours)] == [
            SliceNotice.SLEEP,
            TimeSlice([], 1.0, 2.0, 0, 0),
        ]


def test_a_hang_is_followed_by_a_restart_if_the_scenario_allows_one(project: Project) -> None:
    run = project.run(ALONE, [["saves", "hangs once"], ()], group={"max_restarts": 1, "hang_timeout_s": 3})
    assert run.events("0", "group-hung") and run.last("0", "training-started")["start_step"] == 30


def test_a_lone_site_with_long_steps_is_not_taken_for_stuck(project: Project, alone: Run) -> None:
    assert project.run(ALONE, virtual={"step_time_s": 600}).models() == alone.models()[:2]


def test_a_full_disk_gets_one_line(tmp_path: Path) -> None:
    (tmp_path / "frame").symlink_to("/dev/full")
    frame: Any = SimpleNamespace(signed=SimpleNamespace(frame_id="frame"), chunks=[b"weights"])
    with pytest.raises(MachineError, match=r"No space left.*--resume"):
        JobFrameFiles(tmp_path).hold(frame)


def test_much_output_is_cut(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_process, "MAX_LOG_BYTES", 1 << 20)
    monkeypatch.setattr(cores, "WATCHDOG_INTERVAL_S", 0.0)
    run = project.run(ALONE, [["prints"], ()])
    assert 1 << 20 < sum(path.stat().st_size for path in run.folder.glob("0/group*.log")) < 3 << 20


def test_what_needs_real_nodes_says_so(project: Project) -> None:
    with pytest.raises(NeedsRealNodesError, match="ranks of its own"):
        project.run(AVERAGED, [["spawns"]] * 2)
    with pytest.raises(NeedsRealNodesError, match="cross_site"):
        scenario = project.scenario(AVERAGED, cross_site=True)
        ScriptTemplate(scenario, project.originals, run_root=project.folder, num_cores=1, gpus=())


def test_the_trainer_and_lightning_repeat_themselves(tmp_path: Path) -> None:
    project = Project(tmp_path, "forked_trainers.py")
    pace = {"exchange_interval_steps": 6, "burn_in_steps": 6, "wait_s": 20, "weight": 1.0}
    with project.template:
        for library, arm in (("trainer", CODISTILLED | {"codistillation": pace}), ("lightning", GLOBAL)):
            first, second = (project.run(arm, [[library]] * 2, num_cores=n) for n in (1, 8))
            assert len(first.models()) == 2 and first.models() == second.models()
            assert len(first.events("0", "frame-fetched")) > 1
            for baseline in ({"kind": "synchronous"}, {"kind": "fedavg", "interval_steps": 4}):
                run = project.run(baseline, [[library, "accumulates"]] * 2)
                assert run.models()[0] == run.models()[1] and not run.events("0", "worker-warned")
                steps = [each["step"] for each in run.events("0", "round-completed")]
                assert steps == ([4, 6] if "interval_steps" in baseline else [*range(1, 7)])
                assert run.last("0", "evaluated")["step"] == 6
    project.originals.release()
