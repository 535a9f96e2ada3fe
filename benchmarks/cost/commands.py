"""The processor time of the commands and public functions, on a small input and on one ten times as large.

    python -m benchmarks commands [PART ...]

The parts are members, plans, table, job, comparison, notebook, script, pair, examples, private, trainers and own_model.
By default, all are run.

A figure is the time on the large input, and its field `small` that on the small one. The unit is a start of Python
that only imports torch. A command counts with its start and with all processes that it starts, and a function without.
The functions `run_site` and `compare` count with the command that they start.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import random
import resource
import shlex
import socket
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pandas as pd
import torch

import p2pcodistill
from benchmarks.cost.commands_site import NUM_STEPS, SIZE_VARIABLE, WAY_VARIABLE, WIDTH, model_of
from benchmarks.figure import print_figure
from benchmarks.sites.processes import ROOT
from benchmarks.sites.site_pair import SITES, run_nodes, running_nodes, write_node_files
from p2pcodistill import cli

_TASK = {"name": "table", "label_column": "died", "classes": [0, 1], "ignored_columns": ["patient"]}
_TABLE_FILE = """
[task]
name = "table"
data = ["patients.csv"]
held_out = ["others.csv"]
label_column = "died"
classes = [0, 1]
ignored_columns = ["patient"]

[global_model]
"""
_EXCHANGES = {"exchange_interval_steps": 10}
_CODISTILLED = {"codistillation": _EXCHANGES | {"burn_in_steps": 0, "wait_s": 600}}


class Clock:
    """Collects the processor seconds of this process and of its children, by the name of what they were spent on."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}

    @contextlib.contextmanager
    def timing(self, name: str) -> Iterator[None]:
        """Count what happens within this context."""
        began_s = _used_s()
        yield
        self.seconds[name] = _used_s() - began_s

    def run(self, line: str, name: str = "") -> str:
        """Run a command as a user does, and return its output. Raises RuntimeError if it fails."""
        words = shlex.split(line)
        with self.timing(name or words[0]):
            done = subprocess.run(
                [sys.executable, "-m", "p2pcodistill", *words], capture_output=True, text=True, check=False
            )
        if done.returncode:
            raise RuntimeError(f"{line} has failed:\n{done.stdout[-1000:]}{done.stderr}")
        return done.stdout


def _used_s() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def _untimed(line: str) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(io.StringIO()):
        if cli.main(shlex.split(line)):
            raise RuntimeError(f"{line} has failed")
    return output.getvalue()


def _free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return f"127.0.0.1:{free.getsockname()[1]}"


def _patients(num_rows: int) -> pd.DataFrame:
    draw = random.Random(num_rows)
    columns = {f"lab{index}": [round(draw.gauss(0, 1), 3) for _ in range(num_rows)] for index in range(16)}
    return pd.DataFrame(
        {
            "patient": range(num_rows),
            **columns,
            "ward": draw.choices(["north", "south", "east", "west"], k=num_rows),
            "died": [int(value + draw.gauss(0, 1) > 0.5) for value in columns["lab0"]],
        }
    )


def members(clock: Clock, size: int) -> None:
    """a study of 6 or 60 members and 10 or 100 runs"""
    Path("train.py").write_text("import p2pcodistill\n")
    script = "--script train.py --arguments '--fold {fold}'"
    clock.run("keygen spare")
    clock.run(
        f"new trial --lead lead --address {_free_address()} --global-model --max-runs 100 --parameter fold=0..99 {script}"
    )
    lines = [f"accept trial/trial.run.toml --name site{number} {script}" for number in range(6 * size - 1)]
    Path("answers.txt").write_text("".join(map(_untimed, lines[:-1])) + clock.run(lines[-1]))
    clock.run("admit trial/lead.toml answers.txt")
    clock.run("members trial/lead.toml")
    clock.run("invite trial/lead.toml")
    clock.run(f"submit trial/lead.toml fold={','.join(map(str, range(10 * size)))}")
    clock.run("revoke trial/lead.toml site0 --keep --yes")
    clock.run("hand-over trial/lead.toml --new-key next.key")


def plans(clock: Clock, size: int) -> None:
    """a graph of 30 or 300 sites, and 0.3 or 3 MB of Python's source"""
    clock.run(f"topology ring:{30 * size}")
    clock.run(f"topology full:{30 * size} --global-model --draw graph.png", "topology --draw")
    sources = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    Path("text.txt").write_text("".join(path.read_text() for path in sources)[: 300_000 * size])
    clock.run("vocabulary train text.txt --size 2000")


def table(clock: Clock, size: int) -> None:
    """a table of 5,000 or 50,000 rows and 19 columns"""
    _patients(5000 * size).to_csv("patients.csv", index=False)
    _patients(500 * size).to_csv("others.csv", index=False)
    Path("site.toml").write_text(f'name = "site"\nlisten = "tcp://{_free_address()}"\n{_TABLE_FILE}')
    _untimed("keygen site")
    clock.run("node site.toml --check", "node --check")
    clock.run("node site.toml")
    clock.run("evaluate runs/run-site patients.csv")
    clock.run("predict runs/run-site patients.csv --out predicted.csv")
    clock.run("own-model runs/run-site")
    clock.run("checkpoints runs/run-site")
    clock.run("continue site.toml")
    keys = ["run=private", "privacy.epsilon=3", "privacy.unit=row", f"privacy.num_units={5000 * size}"]
    keys += ['task.features=["lab0"]', "task.ignored_columns=[]", "task.scales={lab0 = [0, 1]}"]
    clock.run(f"privacy site.toml {' '.join(f'--set {shlex.quote(key)}' for key in keys)}")


def job(clock: Clock, size: int) -> None:
    """a table of 5,000 or 50,000 rows and 19 columns, for one rank without torchrun"""
    _patients(5000 * size).to_csv("patients.csv", index=False)
    _patients(500 * size).to_csv("others.csv", index=False)
    address = f"tcp://{_free_address()}"
    Path("site.toml").write_text(
        f'name = "site"\nlisten = "tcp://{_free_address()}"\njob.listen = "{address}"\n{_TABLE_FILE}'
    )
    _untimed("keygen site")
    _untimed("node site.toml --job-key site.job")
    variables = {"P2PCODISTILL_NODE": address, "P2PCODISTILL_JOB_KEY": "site.job"}
    with running_nodes(Path.cwd(), ["site"]), mock.patch.dict(os.environ, variables):
        clock.run("job site.toml")


def comparison(clock: Clock, size: int) -> None:
    """a table of 5,000 or 50,000 rows and 19 columns, dealt to two sites, for 100 steps"""
    _patients(5000 * size).to_csv("patients.csv", index=False)
    Path("task.toml").write_text(_TABLE_FILE.replace('held_out = ["others.csv"]\n', ""))
    clock.run("compare task.toml --sites 2 --dirichlet 1 --set training.num_steps=100")
    patients, compare = _patients(5000 * size), p2pcodistill.compare
    with clock.timing("compare()"):
        found = compare(
            patients, sites=2, dirichlet=1, task=_TASK, training={"num_steps": 100}, verbose=False
        )
    with clock.timing("Comparison.load() and to_frame()"):
        found.load(found.folder).to_frame()


def notebook(clock: Clock, size: int) -> None:
    """a data frame of 5,000 or 50,000 rows and 19 columns"""
    patients = _patients(5000 * size)
    _untimed("keygen site")
    with clock.timing("run_site()"):
        run = p2pcodistill.run_site(
            patients, name="site", listen=f"tcp://{_free_address()}", task=_TASK, verbose=False
        )
    with clock.timing("SiteRun.load() and to_frame()"):
        run.load(run.folder).to_frame()
    run.model().evaluate(patients[:100])  # the first call imports libraries
    with clock.timing("load_model()"):
        model = p2pcodistill.load_model("runs/run-site")
    with clock.timing("Model.predict()"):
        model.predict(patients)
    with clock.timing("Model.evaluate()"):
        model.evaluate(patients)
    with clock.timing("load_table_model()"):
        estimator = p2pcodistill.load_table_model("runs/run-site")
    with clock.timing("TableModel.predict()"):
        estimator.predict(patients)


def script(clock: Clock, size: int) -> None:
    """the README's script at two sites, for 100 or 1000 steps that it logs"""
    source = (ROOT / "examples" / "minimal.py").read_text().replace("1000", str(100 * size))
    Path("train.py").write_text(source.replace("  # 3", "; codistiller.log(loss=loss)"))
    with clock.timing("the script by itself"):  # the simulation runs it five times, once briefly
        subprocess.run([sys.executable, "train.py"], capture_output=True, check=True)
    clock.run("simulate train.py --average")
    clock.run("status runs/latest", "status of a simulation")
    clock.run("report runs/latest", "report of a simulation")


def _two_sites(clock: Clock, size: int, way: str, settings: dict[str, Any]) -> Path:
    """Train in that way of `commands_site`, take the first site's figures, and return its run folder."""
    (folder := Path(way).absolute()).mkdir()
    write_node_files(folder, "benchmarks.cost.commands_site", settings)
    for site in SITES if "privacy" in settings else ():
        _untimed(shlex.join(["privacy", str(folder / f"{site}.toml")]))
    variables = {WAY_VARIABLE: way, SIZE_VARIABLE: str(size)}
    with mock.patch.dict(os.environ, variables), clock.timing(f"two nodes, {way}"):
        run_nodes(folder, timeout_s=600)
    timed = json.loads((folder / f"{SITES[0]}.json").read_text())
    clock.seconds |= {f"{name}, {way}": seconds for name, seconds in timed.items()}
    return folder / SITES[0]


def pair(clock: Clock, size: int) -> None:
    """two sites with 0.2 or 2 million weights, for 60 steps and 6 exchanges"""
    settings = {"global_model": {}, "codistillation": _EXCHANGES, "sums": {"min_members": 2}}
    _two_sites(clock, size, "global", settings)
    run = _two_sites(clock, size, "codistilled", _CODISTILLED)
    clock.run(shlex.join(["status", str(run)]))
    clock.run(shlex.join(["report", str(run)]))
    clock.run(
        shlex.join(["frame", "decode", str(run), "--origin", SITES[0], "--out", "out.safetensors"]),
        "frame decode",
    )
    largest = max((path for path in (run / "store").rglob("*") if path.is_file()), key=os.path.getsize)
    clock.run(shlex.join(["frame", "inspect", str(largest)]), "frame inspect")
    model, load_weights = model_of(3 * size), p2pcodistill.load_weights
    with clock.timing("load_weights()"):
        load_weights(model, run)


def examples(clock: Clock, size: int) -> None:
    """two sites with 1,000 or 10,000 shared examples and 0.2 million weights, for 60 steps and 6 exchanges"""
    _two_sites(clock, size, "shared", _CODISTILLED)
    run = _two_sites(clock, size, "evaluated", {"codistillation": _EXCHANGES})
    if "frame-published" not in (run / "events.jsonl").read_text():
        raise RuntimeError("the evaluator has published nothing")


def private(clock: Clock, size: int) -> None:
    """two sites with 1,000 or 10,000 private rows and 0.2 or 2 million weights, for 60 steps"""
    settings = {
        "global_model": {},
        "codistillation": _EXCHANGES,
        "privacy": {"epsilon": 3, "unit": "row", "num_units": 1000 * size},
        "training": {"num_steps": NUM_STEPS, "batch_size": 32},
    }
    _two_sites(clock, size, "private", settings)


def trainers(clock: Clock, size: int) -> None:
    """two sites with 500 or 5,000 rows, and BERTs of 1 or 10 layers or 0.2 or 2 million weights, for 60 steps"""
    _two_sites(clock, size, "Trainer", _CODISTILLED)
    _two_sites(clock, size, "Lightning", _CODISTILLED)


def own_model(clock: Clock, size: int) -> None:
    """60 steps with 0.2 or 2 million weights"""
    model, inputs, own_of = model_of(3 * size), torch.randn(32, WIDTH), p2pcodistill.OwnModel
    own_of(model_of(1)).loss(model_of(1)(inputs), inputs)  # the first call imports libraries
    with clock.timing("OwnModel()"):
        own = own_of(model)
    logits = model(inputs)
    with clock.timing("OwnModel.loss()"):
        for _ in range(NUM_STEPS):
            own.loss(logits, inputs)
    with clock.timing("OwnModel.finish()"):
        own.finish()


PARTS: dict[str, Callable[[Clock, int], None]] = {
    part.__name__: part
    for part in (
        members,
        plans,
        table,
        job,
        comparison,
        notebook,
        script,
        pair,
        examples,
        private,
        trainers,
        own_model,
    )
}


def _measure(part: Callable[[Clock, int], None], size: int) -> dict[str, float]:
    clock = Clock()
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        part(clock, size)
    return clock.seconds


def main(names: list[str]) -> None:
    """Print the figures of these parts, or of all."""
    if unknown := set(names) - set(PARTS):
        raise SystemExit(f"no part {min(unknown)!r}: choose from {', '.join(PARTS)}")
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    clock = Clock()
    with clock.timing("torch"):
        subprocess.run([sys.executable, "-c", "import torch"], check=True)
    unit_s = clock.seconds["torch"]
    for part in map(PARTS.__getitem__, names or PARTS):
        small, large = _measure(part, 1), _measure(part, 10)
        for name, large_s in large.items():
            print_figure(
                "command_time",
                round(large_s / unit_s, 4),
                "imports of torch",
                on=str(part.__doc__),
                case=name.replace(".", " "),
                small=round(small[name] / unit_s, 4),
                unit_s=round(unit_s, 2),
            )


if __name__ == "__main__":
    main(sys.argv[1:])
