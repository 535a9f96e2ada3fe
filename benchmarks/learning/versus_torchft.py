"""`versus_torchft`: four sites pre-train a small transformer, as real nodes and as real processes of torchft with DiLoCo.

`make bench-peers TEXTS=FOLDER` installs torchft, and runs this on the `.txt` and `.txt.xz` files in the folder:

    python -m benchmarks versus_torchft FOLDER [ARM ...] [--seeds N ...] [--reuse-search]

The arms are `alone`, `adamw` and `muon` (both data-parallel), `torchft`, `nesterov` (nodes with torchft's outer optimizer),
`orthogonal` (nodes with ours, at 2 Mbit/s) and `sparseloco`; `pretraining_job.py` has what they train. Four more tell the
gain of an optimizer from that of the neighbours: `alone-orthogonal` is a node without any, and `alone-muon`,
`nesterov-muon` and `orthogonal-muon` have Muon at the sites.

Each of these arms searches its learning rate on validation text with the first of three seeds. The loss on test text counts.
`torchft`, `sparseloco` and those with Nesterov momentum also search their outer settings. With `--reuse-search`, an arm
takes what its stored search has chosen, if that was on the same text. Run the nodes on an idle machine: the slower a step
is, the fewer steps late a frame comes.

The arms with sparse steps search nothing. `sparse` and `sparse-often` take the rate that was best for `orthogonal`. So does
`sixteen`, whose sixteen sites have a quarter of the batch. `defaults-muon` has the default outer settings of `nesterov`, and
`means-muon` takes plain means; both take the rate that was best for `nesterov-muon`.

Bytes are TCP payload. For the nodes, relays between them count all of it, with encryption and control messages. For torchft,
the kernel counts what the sites receive from other processes, which leaves out what they send to the lighthouse.
Sixteen nodes have no relays and count for themselves, which leaves out the handshakes.
`published_bytes` are all frames of one site with their headers, as the mean over the sites.

All arms take several hours of one core. With `--store`, arms and seeds that are run one by one add up in the summary.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeAlias

import tomli_w

from benchmarks import summary
from benchmarks.figure import print_figure
from benchmarks.learning.pretraining_job import (
    DENSITY,
    INTERVAL_STEPS,
    SITES,
    SPARSE_INTERVAL_STEPS,
    Job,
    Trainee,
    num_weights,
    write_pieces,
)
from benchmarks.learning.sparseloco import run_sparseloco
from benchmarks.origin import ROOT
from benchmarks.sites.site_pair import running_nodes, write_node_files
from p2pcodistill import __version__
from p2pcodistill.core.telemetry.log import EventTail
from p2pcodistill.errors import UserError
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.processes.shaping import ShapedLink

TORCHFT = Path(os.environ.get("TORCHFT_FOLDER", ROOT / ".venv-peers" / "torchft"))
SEEDS = (0, 1, 2)
FIRST_RATE = 8e-3
OUTER_SETTINGS = ((1.0, 0.6), (0.7, 0.9), (0.7, 0.8))
"""The outer rates and momenta that `torchft` and `nesterov` try. The second pair is the DiLoCo paper's."""
_SEARCHED = {
    "torchft": OUTER_SETTINGS,
    "nesterov": OUTER_SETTINGS,
    "nesterov-muon": OUTER_SETTINGS,
    "sparseloco": ((1.0, 0.95), (2.0, 0.95), (0.5, 0.95)),
}
_SPARSE = {"learning_rate": 4e-3}
_FIXED: dict[str, dict[str, Any]] = {
    "sparse": _SPARSE,
    "sparse-often": _SPARSE,
    "sixteen": _SPARSE | {"num_sites": 16, "batch_size": 2},
    "defaults-muon": {},
    "means-muon": {"outer": (1.0, 0.0)},
}
"""The jobs of the arms that search nothing."""
_TABLES = {
    "topology": "full",
    "global_model": {"outer_optimizer": "orthogonal"},
    "codistillation": {"exchange_interval_steps": INTERVAL_STEPS},
}
WEAK_LINK_MBIT = 2
_MAX_RATES = 6
_TIMEOUT_S = 7200

Outcome: TypeAlias = dict[str, Any]
"""The losses on `validation` and `test` text, and for arms that send anything, the `bytes` of all sites."""
Arm: TypeAlias = Callable[[Job], Outcome]


def main(arguments: list[str]) -> None:
    """Measure the named arms, or all. Raises UserError for an unknown arm or too little text."""
    parser = argparse.ArgumentParser("versus_torchft")
    parser.add_argument("texts", nargs="?", type=Path)
    parser.add_argument("arms", nargs="*")
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=SEEDS)
    parser.add_argument("--reuse-search", action="store_true")
    options = parser.parse_args(arguments)
    names = options.arms or [*ARMS]
    if unknown := [name for name in names if name not in ARMS]:
        raise UserError(f"no arm {unknown[0]!r}: choose from {', '.join(ARMS)}")
    if options.texts is None or ("torchft" in names and not TORCHFT.exists()):
        why = "it needs torchft and a folder of texts: run make bench-peers TEXTS=FOLDER"
        print_figure("versus_torchft", None, "", why=why, on="nothing")
        return
    with tempfile.TemporaryDirectory() as temporary:
        pieces = Path(temporary, "pieces.npy")
        text = write_pieces(options.texts, pieces)
        measure = partial(measure_seeds, seeds=options.seeds, text=text)
        for name in names:
            first = Job(str(pieces), FIRST_RATE, SEEDS[0], uses_muon=name.endswith("muon"))
            arm = cache(ARMS[name])  # the search's best run is also that of the first seed
            if name in _FIXED:
                measure(name, arm, replace(first, **_FIXED[name]))
                continue
            stored = _as_searched(name, first, text) if options.reuse_search else None
            job, trials = stored or search(arm, first, _SEARCHED.get(name, [()]))
            measure(name, arm, job, trials=trials)


def _as_searched(name: str, first: Job, text: str) -> tuple[Job, list[Outcome]] | None:
    """What `search` has returned for the stored figure of this arm; None if that is of another text."""
    for run in summary.stored("versus_torchft"):
        if (line := run.figures.get(f"pretraining {name}")) and line["text"] == text:
            return replace(first, learning_rate=line["learning_rate"], outer=(*line["outer"],)), line[
                "trials"
            ]
    print(
        f"no search of {name} on this text is stored: searching takes up to five more runs", file=sys.stderr
    )
    return None


def search(arm: Arm, first: Job, outer_settings: Sequence[Sequence[float]]) -> tuple[Job, list[Outcome]]:
    """The job with the lowest validation loss, and all trials.

    The rate is halved or doubled until both neighbours of the best rate are worse. The other outer settings
    follow at the best rate.
    """
    losses: dict[Job, float] = {}

    def best_with(*jobs: Job) -> Job:
        for job in jobs:
            if job not in losses:
                losses[job] = arm(job)["validation"]
                print(f"rate {job.learning_rate:g} {job.outer or ''}: {losses[job]}", file=sys.stderr)
        return min(losses, key=losses.__getitem__)

    best = best_with(replace(first, outer=outer_settings[0]))
    for factor in (0.5, 2):
        while (neighbour := replace(best, learning_rate=factor * best.learning_rate)) not in losses:
            if len(losses) == _MAX_RATES:
                raise RuntimeError(f"the best learning rate is beyond {best.learning_rate:g}")
            best = best_with(neighbour)
    best = best_with(*(replace(best, outer=outer) for outer in outer_settings))
    trials = [
        {"learning_rate": job.learning_rate, "outer": job.outer, "validation": loss}
        for job, loss in losses.items()
    ]
    return best, trials


def measure_seeds(
    name: str, arm: Arm, job: Job, *, seeds: Sequence[int], text: str, **details: Any
) -> Outcome:
    """Run the job with these seeds, print the arm's figure, and return its fields. The figure includes other seeds that
    this version has stored for the same text and settings."""
    unit = "nats a byte of test text"
    settings = {"text": text, "learning_rate": job.learning_rate, "outer": [*job.outer]}
    by_seed = {}
    for seed in seeds:
        run = by_seed[seed] = {
            key: value for key, value in arm(replace(job, seed=seed)).items() if key != "digest"
        }
        case = f"{name} seed {seed}"
        print_figure(
            "pretraining_run",
            run["test"],
            unit,
            on=f"{job.num_steps} steps",
            case=case,
            settings=settings,
            run=run,
        )
    stored = [run for run in summary.stored("versus_torchft") if run.version == __version__]
    for (case, seed), line in summary.by_case_and_seed(stored, "pretraining_run").items():
        if case == name and line["settings"] == settings:
            by_seed.setdefault(seed, line["run"])
    runs = [by_seed[seed] for seed in sorted(by_seed)]
    losses = [run["test"] for run in runs]
    fields = {
        "value": round(statistics.fmean(losses), 3),
        "spread": round((max(losses) - min(losses)) / 2, 3),
        "bytes": round(statistics.fmean(run.get("bytes", 0) for run in runs)),
        "runs": runs,
    }
    if "bits" in runs[0]:
        fields["bits"] = max(run["bits"] for run in runs)
        fields["published_bytes"] = round(statistics.fmean(run["published_bytes"] for run in runs))
    on = f"{job.num_steps} steps, seeds {sorted(by_seed)}"
    print_figure("pretraining", unit=unit, on=on, case=name, **settings, **fields, **details)
    return fields


def run_in_one_place(job: Job, *, sites: Sequence[str]) -> Outcome:
    """One model steps on the batches of these sites together, which gives the gradient of data-parallel training."""
    trainee = Trainee(job, sites)
    trainee.train()
    return trainee.outcome()


def run_torchft(job: Job) -> Outcome:
    """Four sites with torchft's DiLoCo, and its lighthouse."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join([str(TORCHFT), str(ROOT)]),
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
    }
    with tempfile.TemporaryDirectory() as temporary, ExitStack() as stack:
        folder = Path(temporary)
        job.write(folder)

        def start(role: str, **pipes: int) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "benchmarks.learning.torchft_peer", role, temporary, str(port)]
            log = stack.enter_context((folder / f"{role}.log").open("wb"))
            streams = {"stdout": log, "stderr": log} | pipes
            process = stack.enter_context(subprocess.Popen(command, env=environment, **streams))
            stack.callback(process.kill)
            return process

        lighthouse = start("lighthouse", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        if not (lighthouse.stdout and lighthouse.stdout.readline()):
            raise RuntimeError(f"the lighthouse failed:\n{(folder / 'lighthouse.log').read_text()[-3000:]}")
        outcomes = _outcomes({site: start(site) for site in SITES}, folder)
    return outcomes[0] | {"bytes": sum(outcome["bytes"] for outcome in outcomes)}


def run_nodes(job: Job, *, settings: Mapping[str, Any]) -> Outcome:
    """Nodes with the outer optimizer `orthogonal`, and with these further keys in their files."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        job.write(folder)
        write_node_files(folder, Trainee.__module__, {**_TABLES, **settings}, sites=job.sites)
        if job.num_sites > len(SITES):  # a relay for each pair would take much of the machine
            return _run_directly(folder)
        return asyncio.run(_run_through_relays(folder))


def run_lone_node(job: Job) -> Outcome:
    """The first site as the only member of a global model with `orthogonal`."""
    with tempfile.TemporaryDirectory() as temporary:
        job.write(folder := Path(temporary))
        write_node_files(folder, Trainee.__module__, _TABLES, sites=SITES[:1])
        with running_nodes(folder, SITES[:1]) as nodes:
            return _outcomes(nodes, folder)[0]


def run_nesterov(job: Job) -> Outcome:
    """Four nodes with DiLoCo's outer optimizer, which tells the system's effect from that of `orthogonal`."""
    rate, momentum = job.outer
    table = {"outer_optimizer": "nesterov", "outer_rate": rate, "outer_momentum": momentum}
    return run_nodes(job, settings={"global_model": table})


def run_sparse(job: Job, *, interval_steps: int, upload_mbit: float) -> Outcome:
    """Nodes with sparse steps."""
    settings = {
        "global_model": {"outer_optimizer": "orthogonal", "density": DENSITY},
        "codistillation": {"exchange_interval_steps": interval_steps},
        "max_upload_mbit": upload_mbit,
    }
    return run_nodes(job, settings=settings)


def _run_directly(folder: Path) -> Outcome:
    sites = Job.read(folder).sites
    with running_nodes(folder, sites) as nodes:
        outcome = _outcomes(nodes, folder)[0]
    logs = (EventTail(folder / site / "events.jsonl").read() for site in sites)
    num_bytes = sum(max(event.get("num_bytes_sent", 0) for event in log) for log in logs)
    return outcome | {"bytes": num_bytes} | _frame_sizes(folder)


async def _run_through_relays(folder: Path) -> Outcome:
    links = []
    async with AsyncExitStack() as stack:
        for site in SITES:
            file = folder / f"{site}.toml"
            table = tomllib.loads(file.read_text())
            for peer in table["peers"]:
                links.append(link := ShapedLink(peer["address"], LinkShape()))
                peer["address"] = await link.open()
                stack.push_async_callback(link.close)
            file.write_text(tomli_w.dumps(table))
        with running_nodes(folder, SITES) as nodes:
            outcomes = await asyncio.to_thread(_outcomes, nodes, folder)
    return outcomes[0] | {"bytes": sum(link.num_bytes_forwarded for link in links)} | _frame_sizes(folder)


def _frame_sizes(folder: Path) -> Outcome:
    """The bytes of all frames of one site, keyframes included, and their bits for each weight and exchange."""
    job = Job.read(folder)
    events = [event for site in job.sites for event in EventTail(folder / site / "events.jsonl").read()]
    frames = [event for event in events if event["event"] == "frame-published"]
    num_bytes = sum(frame["num_bytes"] for frame in frames) // job.num_sites
    table = tomllib.loads((folder / f"{SITES[0]}.toml").read_text())
    num_exchanges = job.num_steps / table["codistillation"]["exchange_interval_steps"]
    return {"published_bytes": num_bytes, "bits": round(8 * num_bytes / num_weights() / num_exchanges, 2)}


def _outcomes(processes: Mapping[str, subprocess.Popen[bytes]], folder: Path) -> list[Outcome]:
    """Wait for the sites. Raises RuntimeError if a site fails or hangs, or if the sites end with different models."""
    deadline_s = time.monotonic() + _TIMEOUT_S
    while any(process.poll() != 0 for process in processes.values()):
        failed = [site for site, process in processes.items() if process.returncode]
        if failed or time.monotonic() > deadline_s:
            site = (failed or SITES)[0]
            raise RuntimeError(f"{site} failed or hung:\n{(folder / f'{site}.log').read_text()[-3000:]}")
        time.sleep(0.5)
    outcomes = [json.loads((folder / f"{site}.json").read_text()) for site in processes]
    if len({outcome["digest"] for outcome in outcomes}) != 1:
        raise RuntimeError("the sites have ended with different models")
    return outcomes


ARMS: dict[str, Arm] = {
    "alone": partial(run_in_one_place, sites=SITES[:1]),
    "alone-orthogonal": run_lone_node,
    "alone-muon": partial(run_in_one_place, sites=SITES[:1]),
    "adamw": partial(run_in_one_place, sites=SITES),
    "muon": partial(run_in_one_place, sites=SITES),
    "torchft": run_torchft,
    "nesterov": run_nesterov,
    "orthogonal": partial(run_nodes, settings={"max_upload_mbit": WEAK_LINK_MBIT}),
    "nesterov-muon": run_nesterov,
    "defaults-muon": partial(run_nodes, settings={"global_model": {"outer_optimizer": "nesterov"}}),
    "means-muon": run_nesterov,
    "orthogonal-muon": partial(run_nodes, settings={"max_upload_mbit": WEAK_LINK_MBIT}),
    "sparse": partial(run_sparse, interval_steps=SPARSE_INTERVAL_STEPS, upload_mbit=0.5),
    "sparse-often": partial(run_sparse, interval_steps=6, upload_mbit=WEAK_LINK_MBIT),
    "sixteen": partial(run_sparse, interval_steps=10, upload_mbit=WEAK_LINK_MBIT),
    "sparseloco": run_sparseloco,
}

if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except UserError as error:
        sys.exit(str(error))
