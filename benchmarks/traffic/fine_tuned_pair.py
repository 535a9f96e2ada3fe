"""`first_checkpoint`, `unused_steps`, `estimated_bytes`, `estimated_step`: what fine-tuning costs at two sites.

Two nodes on loopback fine-tune distilgpt2 (82 million parameters) with adapters, and then all of it. The first steps run
without a teacher, so each run has its own baseline. The last two figures are what `p2pcodistill topology` estimates
beforehand, divided by what the run took.
"""

from __future__ import annotations

import itertools
import json
import statistics
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path
from typing import Any

from safetensors import safe_open

from benchmarks.figure import print_figure
from benchmarks.sites.site_pair import SITES, run_nodes, write_node_files

MODEL = "distilbert/distilgpt2"
NUM_STEPS, BURN_IN_STEPS, INTERVAL_STEPS = 120, 40, 20
_TIMEOUT_S = 1500.0


def main() -> None:
    """Run both pairs and print their figures."""
    for name, adapter_rank in (("adapters", 8), ("all weights", 0)):
        with tempfile.TemporaryDirectory() as folder:
            _run(Path(folder), adapter_rank)
            _report(name, Path(folder) / SITES[0])


def _run(folder: Path, adapter_rank: int) -> None:
    text = folder / "text.txt"
    text.write_text(Path(textwrap.__file__).read_text())
    task = {"name": "language-model", "pretrained": MODEL, "adapter_rank": adapter_rank, "window_tokens": 32}
    settings = {
        "group": {"max_restarts": 0},
        "task": task | {"data": [str(text)], "max_held_out_bytes": 2_000},
        "training": {
            "num_steps": NUM_STEPS,
            "batch_size": 4,
            "evaluation_interval_steps": NUM_STEPS,
            "checkpoint_interval_steps": NUM_STEPS,
            "report_interval_steps": 1,
        },
        "codistillation": {"exchange_interval_steps": INTERVAL_STEPS, "burn_in_steps": BURN_IN_STEPS},
    }
    write_node_files(folder, "no_script", settings)
    run_nodes(folder, timeout_s=_TIMEOUT_S)


def _report(name: str, run_folder: Path) -> None:
    events: dict[str, list[dict[str, Any]]] = {}
    for record in map(json.loads, (run_folder / "events.jsonl").read_text().splitlines()):
        events.setdefault(record["event"], []).append(record)
    num_parameters = events["training-started"][0]["num_parameters"]
    num_trained = _num_adapter_weights(run_folder) or num_parameters
    frames = [event["num_bytes"] for event in events["frame-published"]]
    steps = events["step-measured"]
    seconds = {
        taught: statistics.median(
            later["time_unix_s"] - earlier["time_unix_s"]
            for earlier, later in itertools.pairwise(steps)
            if (later["distillation_loss"] is not None) == taught and later["step"] > 5
        )
        for taught in (False, True)
    }
    unused = [
        _num_steps_between(steps, fetched, events["teacher-swapped"]) for fetched in events["frame-fetched"]
    ]
    estimate = _estimate(num_parameters, num_trained, len(frames), seconds[False])
    on = f"two nodes on loopback, {MODEL}, {name}: {num_trained:,} trained parameters, {len(frames)} checkpoints"
    waits = [wait for wait in unused if wait is not None]
    step_s = (1 + estimate["teacher_compute_ratio"]["mean"]) * seconds[False]
    print_figure(
        "unused_steps",
        statistics.median(waits),
        "steps from arrival to first use",
        on=on,
        case=name,
        each=waits,
    )
    for figure, value, unit in (
        ("first_checkpoint", frames[0] / (2 * num_trained), "of the trained weights in fp16"),
        (
            "estimated_bytes",
            estimate["upload_bytes"]["mean"] / statistics.mean(frames),
            "estimated / measured",
        ),
        ("estimated_step", step_s / seconds[True], "estimated / measured"),
    ):
        print_figure(figure, round(value, 3), unit, on=on, case=name)


def _num_adapter_weights(run_folder: Path) -> int:
    """How many weights the saved adapters have; 0 without adapters."""
    total = 0
    for path in run_folder.rglob("adapter_model.safetensors"):
        with safe_open(path, "pt") as tensors:
            total += sum(tensors.get_tensor(key).numel() for key in tensors.keys())  # noqa: SIM118 (not a mapping)
    return total


def _num_steps_between(
    steps: list[dict[str, Any]], fetched: dict[str, Any], swaps: list[dict[str, Any]]
) -> int | None:
    """Steps that ended after this checkpoint had arrived and before it was used; None if a newer one was taken instead."""
    version = fetched["step"]
    used = next((swap for swap in swaps if swap["teacher_step"] == version), None)
    if used is None:
        return None
    return sum(
        fetched["time_unix_s"] < step["time_unix_s"] and step["step"] <= used["step"] for step in steps
    )


def _estimate(num_parameters: int, num_trained: int, num_exchanges: int, step_s: float) -> dict[str, Any]:
    options = {
        "--parameters": num_parameters,
        "--trained": num_trained,
        "--exchanges": num_exchanges,
        "--step-s": step_s,
        "--exchange-interval-steps": INTERVAL_STEPS,
    }
    command = [sys.executable, "-m", "p2pcodistill", "topology", "pair", "--json"]
    command += [str(part) for option in options.items() for part in option]
    return json.loads(subprocess.run(command, check=True, capture_output=True, text=True).stdout)


if __name__ == "__main__":
    main()
