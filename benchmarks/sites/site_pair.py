"""Real nodes on loopback, two by default, whose workers run a benchmark's own code."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import tomli_w

from benchmarks.origin import environment_of_children
from p2pcodistill.simulation.loopback import Ports, loopback, member_at

SITES = ("berlin", "tokyo")
_STOP_S = 30.0


def write_node_files(
    folder: Path, worker_module: str, settings: Mapping[str, Any], *, sites: Sequence[str] = SITES
) -> None:
    """Write a node file for each site. Its script runs `worker()` of that module, with the results file as argument."""
    with Ports() as ports:
        members = {
            site: member_at(site, folder / f"{site}.key", loopback(port))
            for site, port in zip(sites, ports.take(len(sites)), strict=True)
        }
    script = folder / "worker.py"
    script.write_text(f"from {worker_module} import worker\nworker()\n")
    for index, site in enumerate(sites):
        peers = [members[other].model_dump(exclude_defaults=True) for other in sites if other != site]
        group = {
            "script": str(script),
            "script_arguments": [str(folder / f"{site}.json")],
            "max_restarts": 0,
        }
        table = {
            "name": site,
            "listen": members[site].address,
            "peers": peers,
            "run_folder": site,
            "group": group,
            "training": {"seed": index},
            "linger_s": 120.0,
        }
        (folder / f"{site}.toml").write_text(tomli_w.dumps(table | dict(settings)))


@contextmanager
def running_nodes(
    folder: Path,
    sites: Sequence[str] = SITES,
    *,
    prefix_of: Callable[[str], Sequence[str]] = lambda _site: (),
) -> Iterator[dict[str, subprocess.Popen[bytes]]]:
    """Start the nodes of these sites, by name. At the end, stop those still running, and kill any that do not stop."""
    nodes = {site: start_node(folder, site, prefix_of(site)) for site in sites}
    try:
        yield nodes
    finally:
        for node in nodes.values():
            node.terminate()
        for node in nodes.values():
            try:
                node.wait(_STOP_S)
            except subprocess.TimeoutExpired:
                node.kill()
                node.wait()


def run_nodes(folder: Path, *, timeout_s: float) -> None:
    """Run both nodes to the end. Raises RuntimeError with the log if one fails, TimeoutExpired if one does not end."""
    nodes = [start_node(folder, site) for site in SITES]
    try:
        statuses = [node.wait(timeout=timeout_s) for node in nodes]
    finally:
        for node in nodes:
            node.kill()
            node.wait()
    for site, status in zip(SITES, statuses, strict=True):
        log = (folder / f"{site}.log").read_text()
        if status and f"{site} has finished" not in log:  # workers of benchmarks need not learn from anybody
            raise RuntimeError(f"the node {site} failed: {status}\n{log}")


def start_node(folder: Path, site: str, prefix: Sequence[str] = ()) -> subprocess.Popen[bytes]:
    """Start the node process of one site, with `prefix` before its command."""
    command = [*prefix, sys.executable, "-m", "p2pcodistill", "node", str(folder / f"{site}.toml")]
    with (folder / f"{site}.log").open("ab") as log:
        return subprocess.Popen(command, stdout=log, stderr=log, env=environment_of_children())
