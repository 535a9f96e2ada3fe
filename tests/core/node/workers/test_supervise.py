"""When the node gives up on its workers."""

import asyncio
import io
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest import mock

import psutil
import pytest

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.config.site import GroupConfig
from p2pcodistill.core.group import orphans
from p2pcodistill.core.node.workers import group_process, supervise
from p2pcodistill.core.node.workers.exits import GroupEnd
from p2pcodistill.core.node.workers.group_process import Group, command_of, restart_delay_s, shorten_log
from p2pcodistill.core.node.workers.supervise import StopSwitch, Supervisor
from p2pcodistill.core.telemetry.log import EventLog, EventTail
from p2pcodistill.core.telemetry.node_events import MembersChanged
from p2pcodistill.errors import CrashLoopError, GroupError, MachineError
from p2pcodistill.report.terminal.plain import PlainView


class Spec:
    error_path = machine_error_path = begin_again_path = Path("there-is-none")
    terminated_path = unfinished_path = warnings_path = Path("there-is-none")


@pytest.fixture
def events(tmp_path: Path) -> Iterator[EventLog]:
    log = EventLog(tmp_path / "events.jsonl")
    yield log
    log.close()


def crashing(monkeypatch: pytest.MonkeyPatch, events: EventLog, *, num_crashes: int) -> Supervisor:
    """Supervise workers that crash this many times before they finish, and may be restarted twice."""
    statuses = iter([1] * num_crashes + [0])

    async def run_once(*_: object) -> GroupEnd:
        return GroupEnd(next(statuses), "the last words")

    monkeypatch.setattr(Supervisor, "_run_once", run_once)
    config = GroupConfig(max_restarts=2, restart_delay_s=1e-6)
    return Supervisor(config, events, Path(), Path("group.log"), StopSwitch(events))


async def prepare() -> Spec:
    return Spec()


async def test_workers_that_crash_in_a_row_are_given_up(monkeypatch, events):
    assert await crashing(monkeypatch, events, num_crashes=2).run(prepare, prepare)
    with pytest.raises(CrashLoopError, match=r"3 times.*\(status 1\); .*\sthe last words"):
        await crashing(monkeypatch, events, num_crashes=3).run(prepare, prepare)


async def test_workers_that_fail_for_the_machines_sake_are_worth_another_start(monkeypatch, events, tmp_path):
    spec = Spec()
    spec.machine_error_path = tmp_path / "machine"
    spec.machine_error_path.write_text("the data hub did not answer\n")

    async def prepare_this() -> Spec:
        return spec

    with pytest.raises(MachineError, match="the data hub did not answer"):
        await crashing(monkeypatch, events, num_crashes=3).run(prepare_this, prepare)
    exits = [
        record for record in EventTail(tmp_path / "events.jsonl").read() if record["event"] == "group-exited"
    ]
    assert [record["last_line"] for record in exits] == ["the last words", "the last words", ""]


async def test_workers_that_make_no_step_are_reported_with_what_they_said_last(monkeypatch, events, tmp_path):
    monkeypatch.setattr(supervise, "HANG_CHECK_INTERVAL_S", 1 / 64)
    monkeypatch.setattr(supervise, "STALL_TOLD_S", 2 / 64)
    log = tmp_path / "group.log"
    log.write_text("step 5\nrank 0 has waited\n")
    config = GroupConfig(hang_timeout_s=10 / 64)
    supervisor = Supervisor(config, events, Path(), log, StopSwitch(events))
    supervisor.note_step()
    await supervisor._wait_until_hung(
        Group(None, log, 0), supervise._RankWarnings(Spec.warnings_path, events)
    )
    records = [*EventTail(tmp_path / "events.jsonl").read()]
    assert [(r["event"], r["silent_s"] * 64) for r in records] == [
        *(("group-stalled", silence) for silence in (2, 4, 8)),
        ("group-hung", 11),
    ]
    assert records[0]["last_line"] == "rank 0 has waited"


def test_a_long_log_of_the_workers_is_shortened_while_they_write_to_it(monkeypatch, tmp_path):
    monkeypatch.setattr(group_process, "MAX_LOG_BYTES", 12)
    path = tmp_path / "group.log"
    with path.open("ab", buffering=0) as log:
        for line in (b"first\n", b"second\n", b"third\n"):
            log.write(line)
            shorten_log(path)
    assert path.read_text() == "third\n"
    assert (tmp_path / "group.earlier.log").read_text() == "first\nsecond\n"


@pytest.mark.parametrize(
    ("status", "log", "signal_name"),
    [
        (137, "", "SIGKILL"),
        (1, "Traceback\nValueError", None),
        (
            1,
            "x\nE1222 torch/distributed/elastic/x.py:9] failed (exitcode: -9) local_rank: 1 (pid: 7)",
            "SIGKILL",
        ),
        (1, "failed (exitcode: 1) local_rank: 1 (pid: 7)", None),
        (0, "", None),
        (255, "", None),
    ],
)
def test_a_killed_worker_is_told_from_one_that_failed(tmp_path, status, log, signal_name):
    path = tmp_path / "group.log"
    earlier = "failed (exitcode: -11) local_rank: 0 (pid: 1), an earlier launch\n"
    path.write_text(earlier + log)
    assert Group(None, path, len(earlier)).fatal_signal(status) == signal_name


async def test_workers_that_are_killed_again_and_again_are_named_as_killed(monkeypatch, events, tmp_path):
    supervisor = crashing(monkeypatch, events, num_crashes=0)

    async def run_once(*_: object) -> GroupEnd:
        return GroupEnd(137, "step 5", "SIGKILL")

    monkeypatch.setattr(Supervisor, "_run_once", run_once)
    with pytest.raises(CrashLoopError, match=r"SIGKILL .* memory"):
        await supervisor.run(prepare, prepare)
    exits = [r for r in EventTail(tmp_path / "events.jsonl").read() if r["event"] == "group-exited"]
    assert exits[0]["signal"] == "SIGKILL"


@pytest.mark.parametrize(
    ("have_joined", "told"),
    [
        (False, "still starting"),
        (True, "were killed"),
    ],
)
async def test_only_workers_that_were_waited_for_are_said_to_be_late(
    monkeypatch, events, tmp_path, have_joined, told
):
    switch = StopSwitch(events)

    async def start(*_: object) -> Group:
        """Workers that never stop by themselves, and a revocation right after their launch."""
        process = await asyncio.create_subprocess_exec("sleep", "600")
        group = Group(process, tmp_path / "group.log", 0)
        (tmp_path / "group.log").touch()

        async def kill() -> int:
            if process.returncode is None:
                process.kill()
            return await group.wait()

        monkeypatch.setattr(group, "kill", kill)
        asyncio.get_running_loop().call_soon(events.write, MembersChanged(3, [], ["lima"], restarts=True))
        asyncio.get_running_loop().call_soon(switch.requested.set)
        return group

    async def prepare_one() -> Spec:
        spec = Spec()
        spec.group = GroupConfig()
        return spec

    monkeypatch.setattr(Group, "start", start)
    monkeypatch.setattr(supervise, "kill_descendants", lambda: None)
    supervisor = Supervisor(GroupConfig(stop_grace_s=1e-3), events, Path(), Path(), switch)
    assert not await supervisor.run(prepare_one, mock.AsyncMock(return_value=have_joined))

    view = PlainView("title", stream := io.StringIO())
    for record in EventTail(tmp_path / "events.jsonl").read():
        view.update("trial", "berlin", record)
    (line,) = (line for line in stream.getvalue().splitlines() if "its workers" in line)
    assert told in line


@pytest.mark.parametrize("is_ignored", [False, True])
async def test_a_hang_up_that_was_ignored_does_not_stop_the_node(monkeypatch, events, is_ignored):
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN if is_ignored else signal.SIG_DFL)
    has_terminal = iter([True, False])
    monkeypatch.setattr(supervise, "_has_terminal", lambda: next(has_terminal))
    switch, reloaded = StopSwitch(events), asyncio.Event()
    try:
        with switch.on_signals(reloaded.set):
            os.kill(os.getpid(), signal.SIGHUP)
            await supervise.first_of(switch.requested, reloaded)
    finally:
        signal.signal(signal.SIGHUP, before)
    assert (switch.requested.is_set(), reloaded.is_set()) == (not is_ignored, is_ignored)


async def test_why_the_last_checkpoint_could_not_be_written_is_told_although_the_node_stops(
    monkeypatch, events, tmp_path
):
    supervisor = crashing(monkeypatch, events, num_crashes=1)
    supervisor._stop.press(signal.SIGTERM)
    spec = Spec()
    spec.error_path = tmp_path / "error"
    spec.error_path.write_text("the disk is full\n")

    async def prepare_this() -> Spec:
        return spec

    with pytest.raises(GroupError, match="the disk is full"):
        await supervisor.run(prepare_this, prepare)


def test_a_signal_that_comes_twice_is_one_but_a_user_may_be_impatient(monkeypatch, events):
    now_s = 100.0
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    switch = StopSwitch(events)
    for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGHUP, signal.SIGHUP):
        switch.press(number)
    assert switch.requested.is_set() and not switch.at_once.is_set()
    now_s += 5.0
    switch.press(signal.SIGTERM)
    assert switch.at_once.is_set()
    impatient = StopSwitch(events)
    impatient.press(signal.SIGINT)
    impatient.press(signal.SIGINT)
    assert impatient.at_once.is_set()


async def test_a_script_that_is_gone_is_the_machines_fault_if_it_has_run_before(tmp_path):
    spec = SimpleNamespace(group=GroupConfig(script=tmp_path / "train.py"))
    last = tmp_path / "group.json"
    for before in (None, '{"script": null}'):
        if before is not None:
            last.write_text(before)
        with pytest.raises(GroupError, match=r"train\.py does not exist: correct group\.script"):
            await Group.start(spec, last, tmp_path / "group.log")
    last.write_text(spec.group.model_dump_json(indent=2))
    with pytest.raises(MachineError, match="is its disk mounted"):
        await Group.start(spec, last, tmp_path / "group.log")


async def test_the_port_of_a_single_rank_is_none_that_the_kernel_gives_to_others_meanwhile(tmp_path):
    from helpers.lone_sites import spec_of

    script, log = tmp_path / "train.py", tmp_path / "group.log"
    script.write_text(
        "import os, socket; print(port := int(os.environ['MASTER_PORT'])); socket.create_server(('', port))"
    )
    spec = spec_of({}, tmp_path).model_copy(update={"group": GroupConfig(script=script)})
    assert await (await Group.start(spec, tmp_path / "group.json", log)).wait() == 0
    assert int(log.read_text().splitlines()[-1]) < 32_768, "where Linux begins by default"


@pytest.mark.parametrize(
    ("exported", "keys", "variable", "num_threads"),
    [("3", {}, "3", 3), ("4,2", {}, "4,2", 4), ("3", {"num_threads": 1}, "1", 1), ("", {}, "1", 1)],
)
async def test_ranks_keep_exported_threads_unless_the_file_has_its_own(
    tmp_path, monkeypatch, exported, keys, variable, num_threads
):
    from helpers.lone_sites import spec_of

    script, log, file = tmp_path / "train.py", tmp_path / "group.log", tmp_path / "group.json"
    script.write_text("import os; print(os.environ['OMP_NUM_THREADS'])")
    monkeypatch.setenv("OMP_NUM_THREADS", exported)
    spec = spec_of({}, tmp_path).model_copy(update={"group": GroupConfig(script=script, **keys)})
    assert await (await Group.start(spec, file, log)).wait() == 0
    assert log.read_text().splitlines()[-1] == variable
    assert type(spec).model_validate_json(file.read_text()).group.num_threads == num_threads


@pytest.mark.parametrize(("exported", "expected"), [(None, "0"), ("", "0"), ("7", "7")])
async def test_ranks_have_one_hash_seed_unless_the_user_has_chosen_another(
    tmp_path, monkeypatch, exported, expected
):
    from helpers.lone_sites import spec_of

    script, log = tmp_path / "train.py", tmp_path / "group.log"
    script.write_text("print(hash('cat'))")
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    if exported is not None:
        monkeypatch.setenv("PYTHONHASHSEED", exported)
    spec = spec_of({}, tmp_path).model_copy(update={"group": GroupConfig(script=script)})
    assert await (await Group.start(spec, tmp_path / "group.json", log)).wait() == 0
    plain = await asyncio.create_subprocess_exec(
        sys.executable, script, env=os.environ | {"PYTHONHASHSEED": expected}, stdout=asyncio.subprocess.PIPE
    )
    assert log.read_bytes().splitlines()[-1] == (await plain.communicate())[0].strip()


async def test_accelerate_takes_a_model_on_several_devices_from_a_single_rank(tmp_path):
    """It sees `LOCAL_RANK`, and refuses `device_map="auto"` in what it then takes for distributed training."""
    import torch
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState
    from helpers.lone_sites import spec_of

    script, log = tmp_path / "train.py", tmp_path / "group.log"
    script.write_text("import json, os; print(json.dumps(dict(os.environ)))")
    spec = spec_of({}, tmp_path).model_copy(update={"group": GroupConfig(script=script, device="cpu")})
    group = await Group.start(spec, tmp_path / "group.json", log)
    assert await group.wait() == 0
    told = json.loads(log.read_text().splitlines()[-1]) | {"MASTER_PORT": "0"}
    model = torch.nn.Linear(2, 2)
    model.hf_device_map = {"weight": 0, "bias": 1}
    AcceleratorState._reset_state(reset_partial_state=True)
    try:
        with mock.patch.dict(os.environ, told):
            accelerator = Accelerator()
            accelerator.prepare(model)
            del os.environ["ACCELERATE_BYPASS_DEVICE_MAP"]
            with pytest.raises(ValueError, match="device_map"):  # so its check does apply here
                accelerator.prepare(model)
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)
        if torch.distributed.is_initialized():
            torch.distributed.destroy_process_group()


def test_restarts_are_delayed_longer_and_longer_up_to_a_minute():
    assert [restart_delay_s(1.0, num_restarts) for num_restarts in (0, 1, 5, 6, 100_000)] == [
        1,
        2,
        32,
        60,
        60,
    ]


async def test_workers_that_ran_for_long_get_all_their_restarts_again(monkeypatch, events):
    monkeypatch.setattr(supervise, "STEADY_S", 0.0)
    assert await crashing(monkeypatch, events, num_crashes=10).run(prepare, prepare)


def test_nobody_waits_for_ever_for_a_process_that_outlives_kill_9(monkeypatch):
    monkeypatch.setattr(orphans, "UNDYING_S", 0.0)
    monkeypatch.setattr(psutil.Process, "kill", lambda _: None)
    with subprocess.Popen(["sleep", "600"]) as stuck:
        with pytest.raises(MachineError, match="reboot this machine"):
            orphans.kill_descendants()
        stuck.kill()


def test_torchrun_leaves_nothing_in_the_temporary_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from torch.distributed import run

    spec = SimpleNamespace(
        group=GroupConfig(num_ranks=2, script=Path("train.py")),
        link_address=f"ipc://{tmp_path}/link",
        link_token="token",
    )
    command = command_of(cast(GroupSpec, spec))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    config, *_ = run.config_from_args(
        run.parse_args(command[command.index("p2pcodistill.core.group.torchrun") + 1 :])
    )

    assert config.logs_specs.reify({0: {}, 1: {}}).error_files == {0: os.devnull, 1: os.devnull}
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("reasons", [("recovered", "revoked", "stage"), ("revoked", "revoked")])
async def test_workers_that_begin_again_have_not_crashed_unless_they_come_back_with_the_same_checkpoint(
    reasons, monkeypatch, events, tmp_path
):
    spec, told, begun = Spec(), iter(reasons), []
    spec.begin_again_path = tmp_path / "again"

    async def prepare_this() -> Spec:
        spec.begin_again_path.write_text(next(told, ""))
        return spec

    supervisor = crashing(monkeypatch, events, num_crashes=len(reasons))
    running = supervisor.run(prepare_this, prepare, lambda: begun.append(True))
    if len({*reasons}) == len(reasons):
        assert await running
    else:
        with pytest.raises(GroupError, match="revoked"):
            await running
    assert len(begun) == len(reasons)


async def test_workers_share_the_session_of_their_node_but_not_its_interrupts(tmp_path: Path) -> None:
    from helpers.lone_sites import spec_of

    script, log = tmp_path / "train.py", tmp_path / "group.log"
    script.write_text("import os; print(os.getsid(0), os.getpgid(0))")
    spec = spec_of({}, tmp_path).model_copy(update={"group": GroupConfig(script=script)})
    assert await (await Group.start(spec, tmp_path / "group.json", log)).wait() == 0
    session, group = map(int, log.read_text().splitlines()[-1].split())
    assert session == os.getsid(0)
    assert group != os.getpgid(0)
