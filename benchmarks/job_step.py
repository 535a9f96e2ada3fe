"""What a step costs in a job of two machines, against the same four ranks that a node launches on one. Needs root.

The machines are network namespaces. The two sites teach each other, and take turns of one exchange interval each, so that
both see the same state of this machine. Only steps after a turn's swap and before its snapshot count.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path

import tomli_w

from benchmarks.figure import print_figure
from benchmarks.site_pair import SITES, write_node_files
from p2pcodistill.errors import NamespaceError
from p2pcodistill.simulation.processes.namespaces import SiteNetwork, require_namespaces

UNIT = "step of a job on two machines / launched on one, without an exchange"
NUM_RANKS, NUM_TURNS, TURN_STEPS = 4, 24, 30
WIDTH, BATCH_SIZE = 256, 256
TIMEOUT_S = 1500
JOB, LAUNCHED = SITES


def worker() -> None:
    """One rank of either site. Writes the duration of each step, and the teacher's version after it."""
    import torch
    import torch.distributed as dist
    from torch import nn

    import p2pcodistill

    torch.set_num_threads(1)
    results = Path(sys.argv[1])
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    layers = [nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 64)]
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    codistiller = p2pcodistill.join(model)
    own, other = (os.open(results.with_name(f"{site}.turn"), os.O_RDWR) for site in _own_first(results.stem))
    steps = []
    for _ in range(NUM_TURNS):
        if rank == 0:
            os.read(own, 1)
        dist.barrier()
        for _ in range(TURN_STEPS):
            start_s = time.perf_counter()
            inputs = torch.randn(BATCH_SIZE, WIDTH)
            logits = model(inputs)
            loss = nn.functional.cross_entropy(logits, inputs[:, :64].argmax(dim=1))
            optimizer.zero_grad()
            (loss + codistiller.loss(logits, inputs)).backward()
            optimizer.step()
            codistiller.step()
            steps.append((time.perf_counter() - start_s, list(codistiller.teacher_versions.values())))
        if rank == 0:
            os.write(other, b".")
    results.with_suffix(f".{rank}.json").write_text(json.dumps(steps))
    codistiller.close()
    dist.barrier()
    os._exit(0)


def _own_first(site: str) -> list[str]:
    return sorted(SITES, key=lambda name: name != site)


def run_sites(folder: Path, network: SiteNetwork) -> None:
    """Both nodes are on one machine, and the job on two others. Raises RuntimeError with the log if anything fails."""
    hosts = {
        name: address.removeprefix("tcp://").partition(":")[0] for name, address in network.addresses.items()
    }
    settings = {"codistillation": {"burn_in_steps": 0, "exchange_interval_steps": TURN_STEPS}}
    write_node_files(folder, "benchmarks.job_step", settings)
    files = {site: folder / f"{site}.toml" for site in SITES}
    tables = {site: tomllib.loads(file.read_text()) for site, file in files.items()}
    address = f"tcp://{hosts['nodes']}:5610"
    tables[LAUNCHED]["group"]["num_ranks"] = NUM_RANKS
    tables[JOB] |= {"group": {}, "job": {"listen": address}}
    for site, file in files.items():
        file.write_text(tomli_w.dumps(tables[site]))
        os.mkfifo(folder / f"{site}.turn")
    node, key = (sys.executable, "-m", "p2pcodistill", "node"), str(folder / "job.key")
    subprocess.run([*node, str(files[JOB]), "--job-key", key], check=True, stdout=subprocess.DEVNULL)
    commands = [[*network.command_prefix("nodes"), *node, str(file)] for file in files.values()]
    for index, (machine, device) in enumerate((("first", "to-2"), ("second", "to-1"))):
        prefix = network.command_prefix(machine)
        subprocess.run([*prefix, "ip", "addr", "add", f"{hosts[machine]}/32", "dev", device], check=True)
        variables = [
            f"GLOO_SOCKET_IFNAME={device}",
            f"P2PCODISTILL_NODE={address}",
            f"P2PCODISTILL_JOB_KEY={key}",
        ]
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes", "2", "--node-rank", str(index)]
        torchrun += ["--master-addr", hosts["first"], "--nproc-per-node", str(NUM_RANKS // 2)]
        commands.append(
            [*prefix, "env", *variables, *torchrun, str(folder / "worker.py"), str(folder / f"{JOB}.json")]
        )
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parent.parent), "TMPDIR": str(folder)}
    with (folder / "log").open("ab") as log, (folder / f"{JOB}.turn").open("r+b", buffering=0) as turn:
        turn.write(b".")
        processes = [
            subprocess.Popen(command, env=environment, stdout=log, stderr=log) for command in commands
        ]
        try:
            has_failed = any(process.wait(TIMEOUT_S) for process in reversed(processes))
        finally:
            for process in processes:
                process.terminate()
            for process in processes:
                process.wait()
    if has_failed:
        raise RuntimeError((folder / "log").read_text()[-4000:])


def quiet_step_s(steps: list[list[tuple[float, object]]], turn: int) -> float:
    """The median, on rank 0, of the steps in the second half of a turn that neither swap nor publish."""
    own, end = steps[0], (turn + 1) * TURN_STEPS - 1
    return statistics.median(
        own[i][0] for i in range(end - TURN_STEPS // 2, end) if own[i][1] == own[i - 1][1]
    )


def main() -> None:
    """Print the ratio, and whether all ranks had the same teachers at all steps."""
    on = f"{NUM_RANKS} gloo ranks, a perceptron of width {WIDTH}, batches of {BATCH_SIZE}, one teacher"
    try:
        require_namespaces()
    except NamespaceError:
        print_figure("job_step", None, UNIT, on=on, why="not run: it needs root and iproute2")
        return
    network = SiteNetwork(["nodes", "first", "second"])
    with tempfile.TemporaryDirectory() as name:
        try:
            network.open(dict.fromkeys([("nodes", "first"), ("first", "second")], (None, None)))
            run_sites(Path(name), network)
        finally:
            network.close()
        steps = {
            site: [json.loads(Path(name, f"{site}.{rank}.json").read_text()) for rank in range(NUM_RANKS)]
            for site in SITES
        }
    step_s = {site: [quiet_step_s(steps[site], turn) for turn in range(2, NUM_TURNS)] for site in SITES}
    ratios = [job_s / launched_s for job_s, launched_s in zip(step_s[JOB], step_s[LAUNCHED], strict=True)]
    lower, ratio, upper = statistics.quantiles(ratios)
    print_figure(
        "job_step",
        round(ratio, 3),
        UNIT,
        on=on,
        quartiles=[round(lower, 3), round(upper, 3)],
        step_ms={site: round(1000 * statistics.median(step_s[site]), 2) for site in SITES},
    )
    versions = [[str(version) for _, version in of_rank] for of_rank in steps[JOB]]
    num_differing = sum(len(set(at_step)) > 1 for at_step in zip(*versions, strict=True))
    num_swaps = len(set(versions[0])) - 1
    print_figure(
        "job_differing_steps",
        num_differing,
        "steps at which the job's ranks have different teachers",
        on=on,
        num_steps=len(versions[0]),
        num_swaps=num_swaps,
    )


if __name__ == "__main__":
    main()
