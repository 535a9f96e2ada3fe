"""The processes of torchft in `versus_torchft`, which puts the folder with torchft on their path.

python -m benchmarks.learning.torchft_peer lighthouse FOLDER PORT    # runs until its input is closed
python -m benchmarks.learning.torchft_peer SITE FOLDER PORT
"""

from __future__ import annotations

import json
import socket
import struct
import sys
from datetime import timedelta
from pathlib import Path

import psutil
import torch
from torch.distributed import TCPStore

from benchmarks.learning.pretraining_job import INTERVAL_STEPS, SITES, Job, Trainee

_HOST = "127.0.0.1"
_PATIENCE = timedelta(minutes=10)
_BYTES_RECEIVED = struct.Struct("128xQ")
"""The field `tcpi_bytes_received` of Linux's `struct tcp_info`."""


def run_lighthouse(port: int) -> None:
    """Coordinate the sites, and form no quorum without all of them."""
    from torchft.coordination import LighthouseServer

    lighthouse = LighthouseServer(
        bind=f"{_HOST}:{port}", min_replicas=len(SITES), heartbeat_timeout_ms=60_000
    )
    print("listening", flush=True)
    sys.stdin.read()
    lighthouse.shutdown()


def run_site(site: str, folder: Path, port: int) -> None:
    """Train with DiLoCo, and leave the outcome in `folder`. Raises RuntimeError if torchft has dropped an exchange."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    job = Job.read(folder)
    trainee = Trainee(job, [site])
    model, (inner,), (rate, momentum) = trainee.model, trainee.optimizers, job.outer
    store = TCPStore(_HOST, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=_PATIENCE),
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=len(SITES),
        use_async_quorum=False,
        timeout=_PATIENCE,
        quorum_timeout=_PATIENCE,
        rank=0,
        world_size=1,
        store_addr=_HOST,
        store_port=store.port,
        lighthouse_addr=f"http://{_HOST}:{port}",
        replica_id=site,
        hostname=_HOST,
        heartbeat_interval=timedelta(seconds=1),
        init_sync=False,  # the sites start alike, as the nodes do
    )
    outer = torch.optim.SGD(model.parameters(), rate, momentum, nesterov=True)
    with DiLoCo(manager, [model], inner, outer, INTERVAL_STEPS, use_bucketization=True, bucket_cap_mb=1):
        trainee.train()
    if manager.current_step() != job.num_steps // INTERVAL_STEPS:
        raise RuntimeError(f"torchft has only committed {manager.current_step()} exchanges")
    num_bytes = bytes_from_other_processes()
    # No site closes its connections before all have read their counters.
    manager.allreduce(torch.zeros(1)).wait()
    (folder / f"{site}.json").write_text(json.dumps(trainee.outcome() | {"bytes": num_bytes}))
    manager.shutdown()


def bytes_from_other_processes() -> int:
    """The payload that this process's open TCP connections have received, by the kernel's count."""
    connections = [each for each in psutil.Process().net_connections("tcp") if each.raddr]
    ends = {(each.laddr.port, each.raddr.port) for each in connections}
    num_bytes = 0
    for each in connections:
        if (each.raddr.port, each.laddr.port) not in ends:
            with socket.fromfd(each.fd, each.family, each.type) as copy:
                info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RECEIVED.size)
            num_bytes += _BYTES_RECEIVED.unpack(info)[0]
    return num_bytes


if __name__ == "__main__":
    if sys.argv[1] == "lighthouse":
        run_lighthouse(int(sys.argv[3]))
    else:
        run_site(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
