"""`job.sbatch` under a real Slurm, whose two machines are this one. Needs root, and Debian's slurm-wlm and munge.

The cluster has namespaces of its own: nothing can reach its daemons, and they end with the first of its processes.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
from helpers.patience import GENEROUS_S
from integration.conftest import ENDLESS

SCRIPT = Path(__file__).parents[2] / "nodes" / "services" / "job.sbatch"
CONFIGURATION = """\
ClusterName=trial
SlurmctldHost=gpu1
SlurmUser=root
AuthInfo=socket={folder}/munge,cred_expire=10
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=2
StateSaveLocation={folder}
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/%n.pid
NodeName=gpu1 Port=7001 CPUs=1 RealMemory=1000
NodeName=gpu2 Port=7002 CPUs=1 RealMemory=1000
PartitionName=low Nodes=ALL Default=YES PriorityTier=1
PartitionName=high Nodes=ALL PriorityTier=2
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
"""
BOOT = """\
ip link set lo up && ip address add 192.0.2.1/32 dev lo && hostname gpu1 || exit
printf '127.0.0.1 localhost gpu1\\n127.0.0.2 gpu2\\n' > hosts && mount --bind hosts /etc/hosts || exit
mungekey --keyfile=key
munged --force --key-file=key --socket=$PWD/munge --pid-file=pid --log-file=log --seed-file=seed || exit
slurmctld -D & slurmd -D -N gpu1 & slurmd -D -N gpu2 &
echo up
wait
"""
RANK = """\
import os, runpy, time
from p2pcodistill.core.codistill.codistiller import CoreCodistiller
from p2pcodistill.core.telemetry.training_events import TrainingEnded
from p2pcodistill.training.trainer.loop import Training

def advance(self, advance=Training.advance):
    advance(self)
    time.sleep(0.3)

def report(self, event, report=CoreCodistiller.report):
    if os.environ["RANK"] == "0" and isinstance(event, TrainingEnded):
        time.sleep(4)  # the other machine is done long before
    report(self, event)

Training.advance, CoreCodistiller.report = advance, report
runpy.run_module("p2pcodistill", run_name="__main__")
"""

pytestmark = [
    pytest.mark.soak,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("slurmctld"), reason="needs root and Slurm"),
]
Command = Callable[..., str]


@pytest.fixture
def slurm(tmp_path: Path) -> Iterator[Command]:
    """Runs a command on the cluster, in `tmp_path`, and returns its output."""
    (folder := tmp_path / "slurm").mkdir()
    (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder))
    environment = os.environ | {
        "SLURM_CONF": str(folder / "slurm.conf"),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PET_NPROC_PER_NODE": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "P2PCODISTILL_STOP_S": "20",
    }
    # Slurm only resolves names on a machine that has an address besides that of loopback.
    spaces = ["--net", "--uts", "--mount", "--pid"]
    boot = ["unshare", *spaces, "--kill-child", "--mount-proc", "bash", "-c", BOOT]
    with (
        (folder / "output").open("w") as log,
        subprocess.Popen(boot, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=log) as cluster,
    ):
        try:
            assert cluster.stdout.readline() == b"up\n", (folder / "output").read_text()
            (first,) = psutil.Process(cluster.pid).children()
            enter = ["nsenter", f"--target={first.pid}", *spaces, f"--wd={tmp_path}"]
            yield lambda *command: subprocess.check_output([*enter, *command], env=environment, text=True)
        finally:
            cluster.kill()


def wait_until(is_so: Callable[[], object], folder: Path) -> None:
    deadline_s = time.monotonic() + GENEROUS_S
    while not is_so():
        assert time.monotonic() < deadline_s, [
            path.read_text()[-3000:] for path in folder.glob("slurm-*.out")
        ]
        time.sleep(0.5)


async def test_a_job_loses_no_step_when_slurm_ends_it_and_is_requeued_if_stopping_overruns(
    sites, slurm, tmp_path
):
    training = {"checkpoint_interval_steps": 10_000_000, "num_steps": ENDLESS}
    (site,) = sites.make("berlin", peers=[], training=training, job={"listen": "tcp://0.0.0.0:5610"})
    script = tmp_path / "job.sbatch"
    script.write_text(SCRIPT.read_text().replace("#SBATCH --gpus-per-node=8\n", ""))
    (tmp_path / "rank.py").write_text(RANK)
    command = (str(site.file), "rank.py", "job", str(site.file))
    job = slurm("sbatch", "--parsable", "--cpus-per-task=1", str(script), *command).strip()

    def wait_for(state: str) -> None:
        wait_until(lambda: state in slurm("squeue", "--states=all", f"--job={job}", "--format=%T"), tmp_path)

    def train(num_launches: int) -> int:
        """The step from which this launch has begun, once it has made some."""
        wait_until(lambda: len(site.all("training-started")) == num_launches, tmp_path)
        started = site.all("training-started")[-1]
        wait_until(lambda: site.all("step-measured", step=(started["start_step"] // 10 + 1) * 10), tmp_path)
        return int(started["start_step"])

    def saved_step(num_stops: int) -> int:
        *earlier, ended = site.all("training-ended")
        assert len(earlier) + 1 == num_stops, (tmp_path / f"slurm-{job}.out").read_text()
        assert not ended["finished"] and site.all("training-checkpointed")[-1]["step"] == ended["step"]
        return int(ended["step"])

    def run_out_of_time() -> None:
        slurm("scontrol", "update", f"job={job}", "TimeLimit=5")
        wait_for("PENDING")
        slurm("scontrol", "update", f"job={job}", "TimeLimit=60")

    assert train(1) == 0
    run_out_of_time()
    assert train(2) == saved_step(1)

    slurm("sbatch", "--partition=high", "--nodes=2", "--wait", "--wrap=true")  # preempts the job
    assert train(3) == saved_step(2)

    children = psutil.Process().children(recursive=True)
    living = (
        child for child in children if child.status() != psutil.STATUS_ZOMBIE
    )  # earlier tests leave some
    next(child for child in living if child.cmdline()[1:3] == ["-u", "rank.py"]).suspend()
    run_out_of_time()
    assert train(4) >= saved_step(len(site.all("training-ended")))

    num_stops = len(site.all("training-ended"))
    slurm("scancel", job)
    wait_for("CANCELLED")
    assert saved_step(num_stops + 1) >= site.all("step-measured")[-1]["step"]
