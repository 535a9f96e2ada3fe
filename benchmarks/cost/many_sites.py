"""`many_sites`: what `simulate` costs for a user's script, against Flower's simulation and against real nodes, in one run.

    python -m benchmarks many_sites [PART ...] [--steps N]

The parts 4, 16, 64 and 256 run one arm with averaging on a ring of that many sites, with an exchange every 30 steps. They
are compared with Flower's FedAvg on Ray, which `make bench-peers` installs. The part `command` is the whole of `simulate
--average` at 16 sites, with its local-only baselines and its report, and `trainer` is the same for a `Trainer` script at
four sites. Both are compared with `--real-nodes`. By default, all parts run. `--steps` shortens them for a trial.

A figure is the ratio of the two wall times. Each side counts with its start, and with all processes that it starts.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import tomli_w

from benchmarks.figure import print_figure
from benchmarks.sites.process_tree import measure
from benchmarks.sites.processes import ROOT, flower_environment

FLOWER_PYTHON = (
    Path(os.environ.get("FLOWER_SIMULATION_FOLDER", ROOT / ".venv-peers/simulation")) / "bin/python"
)
_INTERVAL_STEPS = 30
_ALIKE = {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", "PYTHONDONTWRITEBYTECODE": ""}
"""For both sides. Without cached bytecode, the side with more processes would mostly be compiling."""
_SIMULATE = (sys.executable, "-m", "p2pcodistill", "simulate")


class Part(NamedTuple):
    """One comparison. `script` is a file beside this one."""

    num_sites: int
    num_steps: int = 600
    script: str = "many_sites_site.py"


PARTS = {
    "4": Part(4),
    "16": Part(16),
    "64": Part(64),
    "256": Part(256, 150),
    "command": Part(16),
    "trainer": Part(4, 200, "many_sites_trainer_site.py"),
}


def _measure(
    part: Part, *command: str, files: Mapping[str, str] = {}, is_flower: bool = False
) -> dict[str, float]:
    """Run `command` in a new folder with the part's script as `train.py`, and with these further `files`."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        shutil.copy(Path(__file__).with_name(part.script), folder / "train.py")
        for file, text in files.items():
            (folder / file).write_text(text, encoding="utf-8")
        environment = os.environ | _ALIKE
        return measure(command, folder, environment | (_offline_ray(folder) if is_flower else {}))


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


def one_arm(part: Part) -> dict[str, float]:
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


def flower(part: Part) -> dict[str, float]:
    """The cost of as many steps and rounds in Flower's simulation."""
    sizes = map(str, (part.num_sites, part.num_steps // _INTERVAL_STEPS, _INTERVAL_STEPS))
    return _measure(
        part, str(FLOWER_PYTHON), "-m", "benchmarks.cost.flower_simulation_peer", *sizes, is_flower=True
    )


def whole_command(part: Part, *flags: str) -> dict[str, float]:
    """The cost of the command that a user types, with these further `flags`."""
    flags = f"--sites={part.num_sites}", "--topology=ring", "--average", *flags
    return _measure(part, *_SIMULATE, "train.py", *flags, "--", str(part.num_steps))


def main(arguments: list[str]) -> None:
    """Print a figure for each of the named parts, or for all."""
    parser = argparse.ArgumentParser("python -m benchmarks many_sites")
    parser.add_argument("parts", nargs="*", choices=PARTS)
    parser.add_argument("--steps", type=int)
    options = parser.parse_args(arguments)
    for name in options.parts or PARTS:
        part = PARTS[name]._replace(num_steps=options.steps or PARTS[name].num_steps)
        on = f"{part.script} at {part.num_sites} sites, for {part.num_steps} steps"
        if not name.isdecimal():
            ours, other = whole_command(part), whole_command(part, "--real-nodes")
        elif FLOWER_PYTHON.exists():
            ours, other = one_arm(part), flower(part)
        else:
            print_figure(
                "many_sites", None, "", on=on, case=name, why="it needs Flower: run make bench-peers"
            )
            continue
        print_figure(
            "many_sites",
            round(ours["wall_s"] / other["wall_s"], 3),
            f"of the wall time of {'Flower' if name.isdecimal() else 'real nodes'}",
            on=on,
            case=name,
            steps=part.num_steps,
            ours=ours,
            other=other,
        )


if __name__ == "__main__":
    main(sys.argv[1:])
