"""A site through crashes and signals: it resumes completely, and no process outlives its node."""

import asyncio
import os
import signal
import sys
from datetime import timedelta
from unittest import mock

import psutil
import pytest
import torch
import torch.distributed
from helpers import forking
from helpers.patience import GENEROUS_S, while_working
from integration.conftest import ENDLESS, free_ports

# Guard, torchrun and ranks run each other: the depth of each below the node.
PARTS = {"rank": 3, "torchrun": 2, "guard": 1}


def process_of(site, part):
    """A process of that part of a group with several ranks."""
    process = site.tree()[0]
    for _ in range(PARTS[part]):
        process = process.children()[0]
    return process


def require_no_open_rendezvous(site):
    """Assert that the group only listens on loopback, and that torchrun's store has no rendezvous that it would unpickle."""
    torchrun = process_of(site, "torchrun")

    def addresses(process):
        return [each.laddr for each in process.net_connections("tcp") if each.status == psutil.CONN_LISTEN]

    assert {each.ip for process in (torchrun, *torchrun.children()) for each in addresses(process)} == {
        "127.0.0.1"
    }
    (address,) = addresses(torchrun)
    store = torch.distributed.TCPStore(*address, is_master=False, timeout=timedelta(seconds=GENEROUS_S))
    assert not [key for key in store.list_keys() if "torch.rendezvous" in key]


async def test_a_killed_rank_and_a_killed_node_resume_bit_identically_without_peers(sites, monkeypatch):
    training = {"num_steps": 100, "checkpoint_interval_steps": 10, "evaluation_interval_steps": 20}
    straight, killed = (
        folder.make("berlin", peers=[], training=training)[0] for folder in (sites, sites.elsewhere("killed"))
    )
    with mock.patch.dict(os.environ, forking.environment()):
        await straight.start()
    assert await straight.wait() == 0, straight.log()

    monkeypatch.setenv("STEPS_PER_LAUNCH", "25")  # or it might be at its end before it is killed
    await killed.start()
    await killed.until("training-checkpointed")
    killed.tree()[-1].kill()  # the rank, which the node starts again
    restarted = await killed.until("training-started", count=2)
    assert restarted["start_step"] >= 10
    await killed.until("training-checkpointed", lambda record: record["step"] > restarted["start_step"])
    tree = killed.tree()
    killed.kill()
    await killed.wait()
    _, alive = psutil.wait_procs(tree[1:], timeout=GENEROUS_S)
    assert alive == []
    monkeypatch.delenv("STEPS_PER_LAUNCH")
    await killed.start()
    assert await killed.wait() == 0, killed.log()

    first, _, last = killed.all("training-started")
    assert first["start_step"] == 0
    assert 20 <= last["start_step"] < 100
    assert [record["finished"] for record in killed.all("training-ended")] == [True]
    assert killed.model_bytes() == straight.model_bytes()
    evaluations = {record["step"]: record["val_loss"] for record in killed.all("evaluated")}
    assert evaluations == {record["step"]: record["val_loss"] for record in straight.all("evaluated")}

    assert "was already finished" not in killed.log()
    await killed.start()
    assert await killed.wait() == 0, killed.log()
    assert "already finished, at step 100" in killed.log() and "was already finished" in killed.log()


IDLE_RANK = """
import os, pathlib, signal
pathlib.Path(__file__).with_name(f"{os.getpid()}.up").touch()
signal.pause()
"""


@pytest.mark.soak
async def test_the_node_restarts_its_group_whoever_is_killed(sites):
    script = sites.folder / "idle.py"
    script.write_text(IDLE_RANK)
    (site,) = sites.make("berlin", peers=[], group={"num_ranks": 2, "script": str(script)})

    async def until_launched(num_launches):
        async with while_working():
            while len(list(sites.folder.glob("*.up"))) < 2 * num_launches:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    await kill_every_part_in_turn(site, until_launched)


@pytest.mark.soak
async def test_two_ranks_resume_training_whoever_is_killed(sites):
    (site,) = sites.make("berlin", peers=[], training={"num_steps": ENDLESS}, group={"num_ranks": 2})

    async def until_launched(num_launches):
        started = await site.until("training-started", count=num_launches)
        assert started["start_step"] >= 10 * (num_launches - 1)
        await site.until("training-checkpointed", lambda record: record["step"] > started["start_step"])

    await kill_every_part_in_turn(site, until_launched)


async def kill_every_part_in_turn(site, until_launched):
    """And the node in the end. Nothing is left of the group each time."""
    await site.start()
    await until_launched(1)
    require_no_open_rendezvous(site)
    for number, part in enumerate(PARTS):
        tree = site.tree()
        process_of(site, part).send_signal(signal.SIGKILL)
        exited = await site.until("group-exited", count=number + 1)
        assert exited["restart_in_s"] is not None, part
        _, alive = psutil.wait_procs(tree[1:], timeout=GENEROUS_S)
        assert alive == [], f"after kill -9 of the {part}"
        await until_launched(number + 2)
    tree = site.tree()
    site.kill()
    await site.wait()
    _, alive = psutil.wait_procs(tree, timeout=GENEROUS_S)
    assert alive == []


async def test_a_group_that_keeps_failing_ends_the_node_with_the_end_of_its_log(sites):
    script = sites.folder / "broken.py"
    script.write_text("raise SystemExit('the corpus is haunted')\n")
    (site,) = sites.make("berlin", peers=[], group={"script": str(script), "max_restarts": 1})
    await site.start()
    assert await site.wait() == 3
    assert [record["restart_in_s"] for record in site.all("group-exited")] == [0.1, None]
    said = (sites.folder / "berlin.log").read_text()
    assert "the corpus is haunted" in said and "torch/distributed" not in said
    assert "failed 2 times" in site.log() and "the corpus is haunted" in site.log()


OWN_RANKS = """
import os, sys, torch, p2pcodistill
from torch.distributed import destroy_process_group, init_process_group

def train(rank, port):
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
    init_process_group("gloo", rank=rank, world_size=2)
    codistiller = p2pcodistill.join(torch.nn.Linear(1, 1))
    for _ in range(20):
        codistiller.step()
    codistiller.log(val_loss=1.0)
    codistiller.close()
    destroy_process_group()

if __name__ == "__main__":
    torch.multiprocessing.spawn(train, args=(sys.argv[1],), nprocs=2)
"""


@pytest.mark.soak
async def test_a_script_may_start_its_own_ranks(sites):
    script = sites.folder / "own_ranks.py"
    script.write_text(OWN_RANKS)
    arguments = [str(free_ports(1)[0])]
    (site,) = sites.make("berlin", peers=[], group={"script": str(script), "script_arguments": arguments})
    await site.start()
    assert await site.wait() == 0, site.log()
    assert [record["step"] for record in site.all("evaluated")] == [20]


# Without PyTorch, whose import counts as silence, and may take half a minute on a busy machine.
HANGING = """
import os, pathlib, signal
has_hung = pathlib.Path(os.environ["P2PCODISTILL_RUN_FOLDER"], "has-hung")
if not has_hung.exists():
    has_hung.touch()
    signal.pause()
"""


async def test_workers_that_hang_are_ended_and_start_again(sites):
    script = sites.folder / "hanging.py"
    script.write_text(HANGING)
    (site,) = sites.make("berlin", peers=[], group={"script": str(script), "hang_timeout_s": 10.0})
    await site.start()
    assert await site.wait() == 0, site.log()
    hangs = site.all("group-hung")  # on a crowded machine, the start of Python may count as one more
    assert hangs[0]["silent_s"] > 10
    delays_s = [record["restart_in_s"] for record in site.all("group-exited")]
    assert len(delays_s) == len(hangs) + 1 and (delays_s[0], delays_s[-1]) == (0.1, None)
    assert "have made no step for 1" in (sites.folder / "berlin.log").read_text()


async def test_a_signal_stops_at_a_step_boundary_and_the_same_command_goes_on(sites):
    training = {"checkpoint_interval_steps": 10_000_000, "num_steps": ENDLESS}
    (site,) = sites.make("berlin", peers=[], training=training)
    await site.start()
    stopped_at_step = 0
    for number, unlike_before in (
        (signal.SIGINT, ["--set", "group.restart_delay_s=0.2"]),  # what does not touch training may change
        (
            signal.SIGTERM,
            ["--set", "frames.delta=off"],
        ),  # a chain of frames is not continued by another codec
    ):
        await site.until("training-started", lambda r, step=stopped_at_step: r["start_step"] == step)
        await site.until("step-measured", lambda r, step=stopped_at_step: r["step"] >= step + 5)
        # As Slurm ends a job: the workers are not to end before their checkpoint is written.
        if number is signal.SIGTERM:
            for process in reversed(site.tree()[1:]):
                process.send_signal(number)
        site.kill(number)
        assert await site.wait() == 128 + number, site.log()
        ended = site.all("training-ended")[-1]
        assert not ended["finished"] and ended["step"] > stopped_at_step
        stopped_at_step = ended["step"]
        assert site.all("training-checkpointed")[-1]["step"] == stopped_at_step
        assert site.all("node-stopped")[-1]["reason"] == "stopped"
        await site.start(*unlike_before)
    assert len(site.all("training-checkpointed")) == 2
    assert await site.wait() == 2
    assert "frames.delta was 'adaptive' and is now 'off'" in site.log()


async def test_workers_that_alone_get_sigterm_save_and_are_launched_again(sites):
    training = {"checkpoint_interval_steps": 10_000_000, "num_steps": ENDLESS}
    (site,) = sites.make("berlin", peers=[], training=training)
    await site.start()
    await site.until("step-measured")
    site.tree()[-1].terminate()
    again = await site.until("training-started", count=2)
    assert again["start_step"] == site.all("training-ended")[0]["step"] > 0
    assert [record["signal"] for record in site.all("group-exited")] == ["SIGTERM"]


STUBBORN = """
import signal, torch, p2pcodistill
from p2pcodistill.core.telemetry.node_events import PeerConnected
p2pcodistill.join(torch.nn.Linear(1, 1)).report(PeerConnected("the script itself"))
signal.pause()
"""


async def test_a_second_signal_stops_at_once(sites):
    script = sites.folder / "stubborn.py"
    script.write_text(STUBBORN)
    (site,) = sites.make("berlin", peers=[], group={"script": str(script), "stop_grace_s": 3600.0})
    await site.start()
    await site.until("peer-connected")
    tree = site.tree()
    site.kill(signal.SIGINT)
    await site.until("node-stopping")
    site.kill(signal.SIGINT)
    assert await site.wait() == 128 + signal.SIGINT
    _, alive = psutil.wait_procs(tree, timeout=GENEROUS_S)
    assert alive == []


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
async def test_what_only_the_user_can_mend_is_one_line_and_not_tried_again(sites):
    (site,) = sites.make("berlin", peers=[], group={"device": "cuda"})
    await site.start()
    assert await site.wait() == 2
    assert [record["restart_in_s"] for record in site.all("group-exited")] == [None]
    last_line = (sites.folder / "berlin.log").read_text().splitlines()[-1]
    assert last_line.startswith("p2pcodistill: ") and 'group.device to "cpu"' in last_line


async def test_a_full_disk_ends_the_node_with_one_line_and_keeps_what_was_complete(sites):
    script = sites.folder / "hoard.py"
    script.write_text(HOARD)
    (site,) = sites.make("berlin", peers=[], group={"script": str(script), "stop_grace_s": 1.0})
    # The largest file that the node may write stands in for the disk; SIGXFSZ is ignored, so that writing fails.
    limit = "import resource, signal, sys; signal.signal(signal.SIGXFSZ, signal.SIG_IGN); "
    limit += "resource.setrlimit(resource.RLIMIT_FSIZE, (60_000, 60_000)); "
    limit += "from p2pcodistill.cli import main; sys.exit(main(sys.argv[1:]))"
    await site.start(command=(sys.executable, "-c", limit, "node", str(site.file)))
    assert await site.wait() == 2
    lines = (sites.folder / "berlin.log").read_text().splitlines()
    assert "is full" in lines[-1] and not [line for line in lines if "Traceback" in line]
    assert all(record["event"] for record in site.events), "the log is readable up to its last whole line"


async def test_a_disk_that_fails_a_running_node_ends_it_with_one_line_and_is_worth_another_start(sites):
    script = sites.folder / "idle.py"
    script.write_text("import signal; signal.pause()\n")
    (site,) = sites.make("berlin", peers=[], group={"script": str(script)})
    fault = "import sys; from p2pcodistill.core.checkpoint.store.store import FrameStore\n"
    fault += "def prune(*_, **__): raise PermissionError(13, 'the disk is offended')\n"
    fault += "FrameStore.prune = prune; from p2pcodistill.cli import main; sys.exit(main(sys.argv[1:]))"
    await site.start(command=(sys.executable, "-c", fault, "node", str(site.file)))
    assert await site.wait() == 1
    lines = (sites.folder / "berlin.log").read_text().splitlines()
    assert str(site.run_folder) in lines[-1] and "the disk is offended" in lines[-1]
    assert not [line for line in lines if "Traceback" in line]


HOARD = """
import torch, p2pcodistill
from p2pcodistill.core.telemetry.training_events import SnapshotSkipped
codistiller = p2pcodistill.join(torch.nn.Linear(1, 1))
for step in range(10_000):
    codistiller.report(SnapshotSkipped(step, "busy", "x" * 100))
codistiller.close()
import signal
signal.pause()
"""
