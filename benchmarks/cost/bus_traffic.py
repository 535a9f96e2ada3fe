"""`bus_traffic`: what an exchange asks of the host, of the bus and of the training thread. It needs no GPU.

    python -m benchmarks bus_traffic [WAY ...] [--millions 96]      # teacher, average, global, nesterov; by default, all

Two real nodes train on the pretended GPU of tests/gpu. Nearly all weights are ballast, which takes a random step in each
interval. After each update, both sites pause until all their processes are idle, as if a GPU were at work. The figures are
the first site's, for one exchange: the mean of three, after two that allocate memory.
They are counts, and only signs of time. `host_at` and `waits_at` name the lines that cause most.

For each weight: the figure itself is the numbers that PyTorch's operators write on the host. `numpy` is the bytes of tensors
that are handed to NumPy, and `other_ns` the rank's processor time outside of PyTorch, so that of NumPy, entropy coding and
hashes. `down` and `up` are the bytes on the bus. Of these, the training thread waits for the `blocking` ones, and those
`in_line` are queued on training's own stream, where they hold up the next update. `gpu` and `pinned` are peaks of memory,
beyond that of the script.

In all: how often the training thread `waits` for the device, and its `thread_waits` for other threads; the `launches` of
kernels and copies by those, and the `step_launches` of the codistiller's `step`. The `validation_waits` count apart: they
follow a budget of time, which the pauses make large.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.figure import print_figure
from benchmarks.origin import ROOT, environment_of_children
from benchmarks.sites.typed_nodes import typed_nodes
from p2pcodistill.core.telemetry.log import EventTail

INTERVAL_STEPS, NUM_COUNTED = 20, 3
_FIRST_COUNTED = 3 * INTERVAL_STEPS - 2
"""Just before the third exchange."""
COUNTED_STEPS = range(_FIRST_COUNTED, _FIRST_COUNTED + NUM_COUNTED * INTERVAL_STEPS)
WAYS = {
    "teacher": ("--set", "codistillation.burn_in_steps=0"),
    "average": ("--average",),
    "global": ("--global-model",),
    "nesterov": ("--outer-optimizer", "nesterov"),
}
_SITES, _LIMIT_S = ("berlin", "lagos"), 1800.0


def measure(way: str, num_weights: int) -> dict[str, Any]:
    """Raises RuntimeError if a site fails, or if the counted steps have not had their exchanges."""
    flags = [
        *("--wait", "600", "--set", f"codistillation.exchange_interval_steps={INTERVAL_STEPS}", *WAYS[way]),
        *("-m", "benchmarks.cost.bus_traffic_site", "--", str(num_weights), str(os.getpid())),
    ]
    paths = {"PYTHONPATH": os.pathsep.join([environment_of_children()["PYTHONPATH"], str(ROOT / "tests")])}
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        typed_nodes(Path(folder), dict.fromkeys(_SITES, flags), paths) as nodes,
    ):
        result = nodes.folder / _SITES[0] / "counts"
        nodes.await_that(result.exists, _LIMIT_S)
        events = [*EventTail(result.with_name("events.jsonl")).read()]
        for name in ("frame-published", "teacher-swapped"):
            steps = {each["step"] for each in events if each["event"] == name}
            if (
                len({(step - _FIRST_COUNTED) // INTERVAL_STEPS for step in steps if step in COUNTED_STEPS})
                != NUM_COUNTED
            ):
                raise RuntimeError(
                    f"not each counted interval has an event {name}: they are at {sorted(steps)}"
                )
        return dict(json.loads(result.read_text()))


def main(arguments: Sequence[str]) -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks bus_traffic")
    parser.add_argument("ways", nargs="*", choices=WAYS)
    parser.add_argument("--millions", type=float, default=96)
    options = parser.parse_args(arguments)
    for way in options.ways or WAYS:
        counts = measure(way, round(1e6 * options.millions)) | {"millions": options.millions}
        on = f"{options.millions:g} million weights on the pretended GPU"
        print_figure("bus_traffic", counts.pop("host"), "numbers a weight", on=on, case=way, **counts)


if __name__ == "__main__":
    main(sys.argv[1:])
