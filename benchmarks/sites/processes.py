"""Runs the processes of nodes, or those of Flower, side by side."""

from __future__ import annotations

import os
import resource
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from p2pcodistill.core.telemetry.log import EventTail

ROOT = Path(__file__).parents[2]
FLOWER = Path(os.environ.get("FLOWER_FOLDER", ROOT / ".venv-peers" / "flower"))
_TIMEOUT_S = 3 * 3600


def flower_surroundings(folder: Path) -> tuple[str, dict[str, str]]:
    """A free address for its server, and the environment of its processes."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    return address, flower_environment(folder) | {"PYTHONPATH": os.pathsep.join([str(FLOWER), str(ROOT)])}


def flower_environment(folder: Path) -> dict[str, str]:
    """The variables with which Flower calls no server of its makers, and keeps its files in `folder`."""
    return {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1", "FLWR_HOME": str(folder)}


def run_modules(modules: Sequence[Sequence[str]], folder: Path, environment: Mapping[str, str]) -> float:
    """Run these modules side by side. Returns their processor seconds; raises RuntimeError if one fails."""
    before, log = resource.getrusage(resource.RUSAGE_CHILDREN), folder / "output.log"
    variables = os.environ | {"OMP_NUM_THREADS": "1", **environment}
    with log.open("wb") as output:
        # Linux shares the processor by session, and the workers of each node have one of their own.
        processes = [
            subprocess.Popen(
                [sys.executable, "-m", *module],
                env=variables,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            for module in modules
        ]
    deadline_s = time.monotonic() + _TIMEOUT_S
    try:
        while statuses := {process.poll() for process in processes} - {0}:
            if statuses != {None} or time.monotonic() > deadline_s:
                raise RuntimeError(f"a process failed or hung:\n{log.read_text()[-3000:]}")
            time.sleep(0.5)
    finally:
        for process in processes:
            process.kill()
            process.wait()
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return round(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, 1)


def run_flower(folder: Path, client_module: str, results: Sequence[Path]) -> None:
    """Run its server on the node files in `folder`, and a client for each of the `results`, which is its first argument."""
    address, environment = flower_surroundings(folder)
    server = ["benchmarks.learning.flower_peer", "server", str(folder), address]
    run_modules([server, *([client_module, str(result), address] for result in results)], folder, environment)


def traffic_of(run_folder: Path) -> dict[str, float]:
    """What a node has uploaded, and by how many steps it was usually past a checkpoint when that came into use."""
    if not run_folder.exists():
        return {}
    events = [*EventTail(run_folder / "events.jsonl").read()]
    lags = [each["step"] - each["teacher_step"] for each in events if each["event"] == "teacher-swapped"]
    sent = [each["num_bytes_sent"] for each in events if each["event"] == "traffic-measured"]
    return {"bytes": sent[-1]} | ({"lag_steps": statistics.median(lags)} if lags else {})
