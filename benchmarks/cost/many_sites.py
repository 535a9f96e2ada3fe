"""`many_sites`: what `simulate` costs for a user's script, against Flower's simulation and against real nodes, in one run.

    python -m benchmarks many_sites [PART ...] [--steps N] [--arms ARM ...]

The parts 4, 16, 64 and 256 run Flower's FedAvg on Ray, which `make bench-peers` installs, with that many sites and a round
every 30 steps. They compare it with `--arms fedavg`, and with one arm that averages on a ring; `--arms` chooses one of the
two. The part `command` is the whole of `simulate --average` at 16 sites, with its local-only baselines and its report, and
`trainer` is the same for a `Trainer` script at four sites. Both are compared with `--real-nodes`. A figure of these parts is
the ratio of the two wall times. Each side counts with its start, and with all processes that it starts.

The part `same-weights` runs a deterministic job in `--arms fedavg` and in Flower, and fails unless every site ends with
Flower's weights. By default, all parts run. `--steps` shortens them for a trial.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np
import tomli_w
from safetensors.numpy import load_file

from benchmarks.figure import print_figure
from benchmarks.sites.process_tree import measure
from benchmarks.sites.processes import ROOT, flower_environment
from p2pcodistill.core.runfolder import KEPT_MODEL_FILE

FLOWER_PYTHON = (
    Path(os.environ.get("FLOWER_SIMULATION_FOLDER", ROOT / ".venv-peers/simulation")) / "bin/python"
)
_INTERVAL_STEPS = 30
_ALIKE = {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", "PYTHONDONTWRITEBYTECODE": ""}
"""For both sides. Without cached bytecode, the side with more processes would mostly be compiling."""
_MAX_DIFFERENCE_RATIO = 1e-3
"""Flower sums in float32 and in the order of arrival, and training amplifies the rounding."""
_SIMULATE = (sys.executable, "-m", "p2pcodistill", "simulate")

type Reader = Callable[[Path], object]


class Part(NamedTuple):
    """One comparison. `script` is a file beside this one."""

    num_sites: int
    num_steps: int = 600
    script: str = "many_sites_site.py"
    arguments: tuple[str, ...] = ()
    """For the script and for Flower's side, after the numbers."""


PARTS = {
    "4": Part(4),
    "16": Part(16),
    "64": Part(64),
    "256": Part(256, 150),
    "same-weights": Part(4, 90, arguments=("deterministic",)),
    "command": Part(16),
    "trainer": Part(4, 200, "many_sites_trainer_site.py"),
}


def _measure(
    part: Part,
    *command: str,
    files: Mapping[str, str] = {},
    is_flower: bool = False,
    read: Reader | None = None,
) -> dict[str, float]:
    """Run `command` in a new folder with the part's script as `train.py`, and with these further `files`. `read` gets
    that folder afterwards."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        shutil.copy(Path(__file__).with_name(part.script), folder / "train.py")
        for file, text in files.items():
            (folder / file).write_text(text, encoding="utf-8")
        environment = os.environ | _ALIKE
        costs = measure(command, folder, environment | (_offline_ray(folder) if is_flower else {}))
        if read is not None:
            read(folder)
        return costs


def _offline_ray(folder: Path) -> dict[str, str]:
    """The environment in which Flower and Ray stay on loopback, with `folder` as their home."""
    # Without this file, Ray asks the metadata services of three clouds where it runs, even if its statistics are off.
    (folder / "ray_bootstrap_config.yaml").write_text("{}")
    return flower_environment(folder) | {
        "HOME": str(folder),
        "PYTHONPATH": str(ROOT),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # on any system, this makes loopback the node's address
    }


def averaged(part: Part) -> dict[str, float]:
    """The cost of averaging on a ring in virtual time, without a baseline."""
    averaging = {"averaging_share": "auto", "wait_s": 600, "exchange_interval_steps": _INTERVAL_STEPS}
    scenario = {
        "name": "many",
        "num_sites": part.num_sites,
        "topology": "ring",
        "group": {"script": "train.py", "script_arguments": [str(part.num_steps)]},
        "arms": [{"name": "averaged", "kind": "codistilled", "codistillation": averaging}],
    }
    return _measure(part, *_SIMULATE, "many.toml", files={"many.toml": tomli_w.dumps(scenario)})


def fedavg(part: Part, read: Reader | None = None) -> dict[str, float]:
    """The cost of Flower's job in `simulate --arms fedavg`."""
    flags = (
        f"--sites={part.num_sites}",
        "--arms=fedavg",
        f"--set=codistillation.exchange_interval_steps={_INTERVAL_STEPS}",
    )
    return _measure(
        part, *_SIMULATE, "train.py", *flags, "--", str(part.num_steps), *part.arguments, read=read
    )


def flower(part: Part, read: Reader | None = None) -> dict[str, float]:
    """The cost of as many steps and rounds in Flower's simulation."""
    sizes = map(str, (part.num_sites, part.num_steps // _INTERVAL_STEPS, _INTERVAL_STEPS))
    peer = str(FLOWER_PYTHON), "-m", "benchmarks.cost.flower_simulation_peer"
    return _measure(part, *peer, *sizes, *part.arguments, is_flower=True, read=read)


def difference_from_flower(part: Part) -> float:
    """The largest distance of a site's final weights from Flower's, relative to how far Flower's have moved in training."""
    ours: list[dict[str, np.ndarray]] = []
    theirs: list[dict[str, np.ndarray]] = []
    fedavg(
        part, lambda folder: ours.extend(map(load_file, folder.glob(f"runs/latest/*/*/{KEPT_MODEL_FILE}")))
    )
    flower(
        part,
        lambda folder: theirs.extend(dict(np.load(folder / f"{name}.npz")) for name in ("initial", "final")),
    )
    if len(ours) != part.num_sites:
        raise RuntimeError(f"{len(ours)} of {part.num_sites} sites have saved a model")
    initial, final = theirs

    def distance(weights: Mapping[str, np.ndarray]) -> float:
        return float(
            np.linalg.norm(np.concatenate([(weights[name] - final[name]).ravel() for name in final]))
        )

    return max(map(distance, ours)) / distance(initial)


def whole_command(part: Part, *flags: str) -> dict[str, float]:
    """The cost of the command that a user types, with these further `flags`."""
    flags = f"--sites={part.num_sites}", "--topology=ring", "--average", *flags
    return _measure(part, *_SIMULATE, "train.py", *flags, "--", str(part.num_steps))


def main(arguments: list[str]) -> None:
    """Print a figure for each of the named parts, or for all."""
    parser = argparse.ArgumentParser("python -m benchmarks many_sites")
    parser.add_argument("parts", nargs="*", choices=PARTS)
    parser.add_argument("--steps", type=int)
    parser.add_argument("--arms", nargs="+", choices=("fedavg", "averaged"), default=("fedavg", "averaged"))
    options = parser.parse_args(arguments)
    for name in options.parts or PARTS:
        part = PARTS[name]._replace(num_steps=options.steps or PARTS[name].num_steps)
        on = f"{part.script} at {part.num_sites} sites, for {part.num_steps} steps"
        if name in ("command", "trainer"):
            _print_ratio(
                name, part, on, whole_command(part), whole_command(part, "--real-nodes"), "real nodes"
            )
        elif not FLOWER_PYTHON.exists():
            print_figure(
                "many_sites", None, "", on=on, case=name, why="it needs Flower: run make bench-peers"
            )
        elif name == "same-weights":
            ratio = difference_from_flower(part)
            print_figure(
                "many_sites", ratio, "of the distance that Flower's weights have moved", on=on, case=name
            )
            if not ratio < _MAX_DIFFERENCE_RATIO:
                raise RuntimeError("fedavg has not ended with Flower's weights")
        else:
            other = flower(part)
            if "fedavg" in options.arms:
                _print_ratio(f"fedavg-{name}", part, on, fedavg(part), other, "Flower")
            if "averaged" in options.arms:
                _print_ratio(name, part, on, averaged(part), other, "Flower")


def _print_ratio(
    case: str, part: Part, on: str, ours: Mapping[str, float], other: Mapping[str, float], of: str
) -> None:
    ratio, unit = round(ours["wall_s"] / other["wall_s"], 3), f"of the wall time of {of}"
    print_figure("many_sites", ratio, unit, on=on, case=case, steps=part.num_steps, ours=ours, other=other)


if __name__ == "__main__":
    main(sys.argv[1:])
