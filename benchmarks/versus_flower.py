"""`versus_flower`: real nodes with a global model against real processes of Flower with FedAvg, on loopback, in one run.

Four sites with label skew fine-tune a small BERT on banking77; `simulations/comparisons/banking77_task.toml` has the task,
and says where the data are. `make bench-peers BANKING77=FOLDER` installs Flower, and runs this:

    python -m benchmarks versus_flower FOLDER

Processor time is that of all processes from their start. Flower's bytes are those of its weights alone, without headers.
"""

from __future__ import annotations

import json
import os
import resource
import socket
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path

import tomli_w
import torch

from benchmarks.figure import print_figure
from benchmarks.site_pair import write_node_files
from p2pcodistill.config.table_format import TableFormat
from p2pcodistill.simulation.comparison.dealing import Dealing, deal
from p2pcodistill.simulation.comparison.units import Columns, read_units, write_rows
from p2pcodistill.tasks.model_folder import find_model
from p2pcodistill.tasks.text_classification.saved import load
from p2pcodistill.telemetry.log import EventTail

ROOT = Path(__file__).parent.parent
FLOWER = Path(os.environ.get("FLOWER_FOLDER", ROOT / ".venv-peers" / "flower"))
SITES = tuple(f"site{index}" for index in range(4))
NUM_STEPS = 300
SHORTER_RUNS_STEPS = (100, 150, 200)
_TIMEOUT_S = 3600


def main(arguments: list[str]) -> None:
    """Run both, and print the ratios."""
    if not arguments or not FLOWER.exists():
        why = "it needs Flower and banking77: run make bench-peers BANKING77=FOLDER"
        print_figure("versus_flower", None, "", why=why, on="nothing")
        return
    torch.set_num_threads(1)
    data = Path(arguments[0]).absolute()
    with tempfile.TemporaryDirectory() as temporary:
        flower = run_flower(_prepare(Path(temporary, "flower"), data, NUM_STEPS), data)
        runs = {}
        for num_steps in (NUM_STEPS, *SHORTER_RUNS_STEPS):
            runs[num_steps] = run_ours(_prepare(Path(temporary, str(num_steps)), data, num_steps), data)
            if num_steps < NUM_STEPS and runs[num_steps]["accuracy"] >= flower["accuracy"]:
                break
    on = "banking77 at four sites, Dirichlet 0.1, one seed; Flower 1.42 with long-lived clients"
    ratio = runs[NUM_STEPS]["bytes"] / flower["bytes"]
    print_figure("bytes_versus_flower", round(ratio, 3), "ours / Flower's", on=on)
    enough = [run["processor_s"] for run in runs.values() if run["accuracy"] >= flower["accuracy"]]
    ratio = round(min(enough) / flower["processor_s"], 3) if enough else None
    unit = "processor time of our shortest run that reaches Flower's final accuracy / Flower's"
    print_figure("time_versus_flower", ratio, unit, on=on, flower=flower, ours=runs)


def _prepare(folder: Path, data: Path, num_steps: int) -> Path:
    """Write the data and the file of each site."""
    folder.mkdir()
    units = read_units([data / "train.csv"], TableFormat(), Columns(label="category"))
    sites = deal(units, Dealing(len(SITES), alpha=0.1, max_units=4000), keeps_test=False)
    tables = tomllib.loads((ROOT / "simulations" / "comparisons" / "banking77_task.toml").read_text())
    training = tables["training"] | {"num_steps": num_steps, "evaluation_interval_steps": num_steps}
    settings = {"group": {}, "topology": "full", "training": training, "global_model": {}}
    write_node_files(folder, "", settings, sites=SITES)
    for site, rows in sites.items():
        file, table = (
            folder / f"{site}.toml",
            write_rows(folder / f"{site}.jsonl", rows.train + rows.validation),
        )
        file.write_text(file.read_text() + tomli_w.dumps({"task": tables["task"] | {"data": [str(table)]}}))
    return folder


def run_ours(folder: Path, data: Path) -> dict[str, float]:
    """The accuracy, bytes and processor time of four nodes."""
    processor_s = _run([["p2pcodistill", "node", str(folder / f"{site}.toml")] for site in SITES], folder, {})
    traffic = [
        [
            record
            for record in EventTail(folder / site / "events.jsonl").read()
            if record["event"] == "traffic-measured"
        ]
        for site in SITES
    ]
    num_bytes = sum(records[-1]["num_bytes_sent"] for records in traffic)
    return {"accuracy": _accuracy(folder / SITES[0], data), "bytes": num_bytes, "processor_s": processor_s}


def run_flower(folder: Path, data: Path) -> dict[str, float]:
    """The same of Flower's server and four clients."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    environment = {
        "PYTHONPATH": os.pathsep.join([str(FLOWER), str(ROOT)]),
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
        "FLWR_HOME": str(folder),
    }
    roles = [["benchmarks.flower_peer", role, str(folder), address] for role in ("server", *SITES)]
    processor_s = _run(roles, folder, environment)
    num_bytes = sum(json.loads((folder / f"flower-{site}" / "bytes.json").read_text()) for site in SITES)
    return {
        "accuracy": _accuracy(folder / f"flower-{SITES[0]}", data),
        "bytes": num_bytes,
        "processor_s": processor_s,
    }


def _run(modules: Sequence[Sequence[str]], folder: Path, environment: Mapping[str, str]) -> float:
    """Run these modules side by side. Returns their processor seconds; raises RuntimeError if one fails."""
    before, log = resource.getrusage(resource.RUSAGE_CHILDREN), folder / "output.log"
    variables = os.environ | {"OMP_NUM_THREADS": "1", **environment}
    with log.open("wb") as output:
        processes = [
            subprocess.Popen([sys.executable, "-m", *module], env=variables, stdout=output, stderr=output)
            for module in modules
        ]
    deadline_s = time.monotonic() + _TIMEOUT_S
    try:
        while None in (statuses := [process.poll() for process in processes]) or any(statuses):
            if any(statuses) or time.monotonic() > deadline_s:
                raise RuntimeError(f"a process failed or hung:\n{log.read_text()[-3000:]}")
            time.sleep(0.5)
    finally:
        for process in processes:
            process.kill()
            process.wait()
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return round(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, 1)


def _accuracy(run_folder: Path, data: Path) -> float:
    model = load(*find_model(run_folder / "model"), torch.device("cpu"))
    return round(model.evaluate([data / "test.csv"], lambda _num_rows: None).metrics["accuracy"].value, 4)


if __name__ == "__main__":
    main(sys.argv[1:])
