"""The site files that users copy: they are valid and agree about the run, and all neighbours can connect."""

import os
import shlex
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.topology.build import build_topology

NODES = Path(__file__).parent.parent / "nodes"


@pytest.mark.parametrize("path", sorted(NODES.glob("*/*.toml")), ids=lambda p: f"{p.parent.name}-{p.stem}")
def test_the_node_files_that_users_copy_are_valid(path):
    config = read_node_file(path)
    assert config.name == path.stem
    assert config.run == path.parent.name
    assert config.ordered_members == tuple(sorted(other.stem for other in path.parent.glob("*.toml")))


def read_node_file(path: Path) -> NodeConfig:
    """The file after identities have been pasted into it."""
    table = tomllib.loads(path.read_text())
    for peer in table["peers"]:
        assert peer["public_identity"] == f"PASTE WHAT 'p2pcodistill keygen {peer['name']}' PRINTED"
        peer["public_identity"] = str(Identity.generate().public)
    return parse_model(NodeConfig, table, source=path.name)


@pytest.mark.parametrize("folder", sorted(NODES.glob("*-sites")), ids=lambda p: p.name)
def test_every_two_neighbours_of_the_node_files_can_connect_and_mean_the_same_graph(folder):
    configs = {path.stem: read_node_file(path) for path in folder.glob("*.toml")}
    addresses = {(name, peer.name): peer.address for name, config in configs.items() for peer in config.peers}
    topologies = [build_topology(config.topology, config.ordered_members) for config in configs.values()]
    assert len({topology.digest for topology in topologies}) == 1
    reachable = {peer for (_, peer), address in addresses.items() if address is not None}
    for name in configs:
        for neighbour in topologies[0].neighbours_of(name):
            assert addresses[name, neighbour] or addresses[neighbour, name]
        for peer in reachable - {name}:
            port = port_of(configs[peer].listen)
            assert addresses[name, peer] == f"tcp://{peer}.example:{port}"


def port_of(listen: str) -> str:
    return listen.rpartition(":")[2]


def test_of_the_four_sites_one_is_behind_nat_and_can_be_helped_where_a_neighbour_is_too():
    configs = {path.stem: read_node_file(path) for path in (NODES / "four-sites").glob("*.toml")}
    (hidden,) = [
        name
        for name in configs
        if all(peer.address is None for c in configs.values() for peer in c.peers if peer.name == name)
    ]
    (relay,) = configs[hidden].relays
    topology = build_topology(configs[hidden].topology, configs[hidden].ordered_members)
    assert configs[relay].is_relay and relay not in topology.neighbours_of(hidden)
    for neighbour in topology.neighbours_of(hidden):
        assert relay in topology.neighbours_of(neighbour), "so that it is connected with both"


FAKE_NODE = """#!/bin/sh
exec {python} -c '
import signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit({status}))
print(*sys.argv[1:], flush=True)
signal.pause()
' "$@"
"""


@pytest.mark.parametrize(
    ("signal_number", "status", "is_queued_again"),
    [
        (signal.SIGUSR1, 143, True),
        (signal.SIGUSR1, 0, False),  # it finished
        (signal.SIGTERM, 143, False),
        (signal.SIGTERM, 1, True),  # the machine failed
        (signal.SIGTERM, 2, False),  # the user has to fix something
        (signal.SIGTERM, 3, False),  # the workers crash right away
    ],
)
def test_a_slurm_job_is_queued_again_when_its_time_is_up_or_it_failed(
    tmp_path, signal_number, status, is_queued_again
):
    commands = {"p2pcodistill": FAKE_NODE.format(python=shlex.quote(sys.executable), status=status)}
    commands["scontrol"] = "#!/bin/sh\necho scontrol $*\n"
    for name, text in commands.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o700)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_JOB_ID": "77"}
    script = ["bash", str(NODES / "services" / "site.sbatch"), "berlin.toml"]
    with subprocess.Popen(script, env=environment, stdout=subprocess.PIPE, text=True) as job:
        assert job.stdout.readline() == "node berlin.toml\n"
        job.send_signal(signal_number)
        assert job.stdout.read() == ("scontrol requeue 77\n" if is_queued_again else "")
    assert job.returncode == (0 if is_queued_again else status)


FAKE_NODE_FOR_JOBS = """#!/bin/bash
[[ $3 == --job-key ]] && exit
trap 'touch stopped; exit 143' TERM
echo node >> log
mkdir crashed 2> /dev/null && exit 1
while :; do sleep 0.05; done
"""
FAKE_SRUN = """#!/bin/bash
echo "srun $P2PCODISTILL_NODE $PET_MASTER_ADDR ${@: -2}" >> log
until [[ $(grep -c node log) == 2 ]]; do sleep 0.05; done
mkdir ranks-crashed 2> /dev/null && exit 1
echo training
until [[ -e stopped ]]; do sleep 0.05; done
"""


def test_a_slurm_job_of_several_machines_restarts_node_and_ranks_and_stops_the_ranks_through_the_node(
    tmp_path,
):
    scontrol = '#!/bin/sh\n[ "$1" = show ] && printf "gpu1\\ngpu2\\n" || echo scontrol "$@"\n'
    commands = {"p2pcodistill": FAKE_NODE_FOR_JOBS, "srun": FAKE_SRUN, "scontrol": scontrol}
    for name, text in (commands | {"sleep": "#!/bin/sh\nexec /bin/sleep 0.05\n"}).items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o700)
    slurm = {"SLURM_JOB_ID": "77", "SLURM_JOB_NUM_NODES": "2", "SLURMD_NODENAME": "gpu2"}
    environment = os.environ | slurm | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    script = ["bash", str(NODES / "services" / "job.sbatch"), "berlin.toml", "train.py", "--fast"]
    with subprocess.Popen(script, env=environment, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as job:
        assert job.stdout.readline() == "training\n"
        job.send_signal(signal.SIGUSR1)
        assert job.stdout.read() == "scontrol requeue 77\n"
    told = sorted((tmp_path / "log").read_text().splitlines())
    assert told == ["node"] * 2 + ["srun tcp://gpu2:5610 gpu1 train.py --fast"] * 2


def test_a_slurm_job_of_several_machines_is_requeued_if_its_ranks_do_not_stop_in_time(tmp_path):
    commands = {
        "p2pcodistill": '#!/bin/bash\n[[ $3 == --job-key ]] && exit\ntrap "" TERM\nexec /bin/sleep 1000\n',
        "srun": "#!/bin/sh\necho training\nexec /bin/sleep 1000\n",
        "scontrol": '#!/bin/sh\n[ "$1" = show ] && echo gpu1 || echo scontrol "$@"\n',
        "sleep": "#!/bin/sh\nexec /bin/sleep 0.05\n",
    }
    for name, text in commands.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o700)
    variables = {"SLURM_JOB_ID": "77", "P2PCODISTILL_STOP_S": "1", "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    script = ["bash", str(NODES / "services" / "job.sbatch"), "berlin.toml", "train.py"]
    with subprocess.Popen(
        script, env=os.environ | variables, cwd=tmp_path, stdout=subprocess.PIPE, text=True, process_group=0
    ) as job:
        try:
            assert job.stdout.readline() == "training\n"
            job.send_signal(signal.SIGUSR1)
            assert job.stdout.readline() == "scontrol requeue 77\n"
        finally:
            os.killpg(job.pid, signal.SIGKILL)  # as Slurm would
