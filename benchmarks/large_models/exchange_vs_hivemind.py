"""`exchange_vs_hivemind`: seconds that hivemind takes to exchange 100 M parameters / seconds of this package, in one run.

Both send fp32 weights as fp16 between two processes on loopback, encrypted: this package as in `exchange_100m` (a keyframe),
hivemind with `load_state_from_peers` (see `hivemind_peer`). `make bench-peers` creates the separate venv for hivemind.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
from pathlib import Path
from typing import Any

from benchmarks.figure import print_figure
from benchmarks.large_models.exchange_100m import measure

PEERS_PYTHON = Path(__file__).parents[2] / ".venv-peers" / "bin" / "python"
_TIMEOUT_S = 600


def main() -> None:
    """Measure both, and print the ratio."""
    unit = "seconds of hivemind / ours"
    if not PEERS_PYTHON.exists():
        why = "hivemind is not installed: run make bench-peers, which gives it its own venv"
        print_figure("exchange_vs_hivemind", None, unit, why=why, on="nothing")
        return
    theirs = measure_hivemind()
    ours = measure()
    assert theirs["num_parameters"] == ours["num_parameters"]
    theirs_s, ours_s = statistics.median(theirs["seconds"]), statistics.median(ours["exchanges_s"])
    value = theirs_s / ours_s
    print_figure(
        "exchange_vs_hivemind",
        round(value, 2),
        unit,
        on=f"{ours['num_parameters']} fp32 parameters as fp16, two processes on loopback, medians of "
        f"{len(theirs['seconds'])} and {len(ours['exchanges_s'])}; hivemind {theirs['version']}, torch {theirs['torch']}",
        hivemind_s=[round(seconds, 3) for seconds in theirs["seconds"]],
        ours_s=[round(seconds, 3) for seconds in ours["exchanges_s"]],
    )


def measure_hivemind() -> dict[str, Any]:
    """Run `hivemind_peer` with the other venv's Python, and return what it prints."""
    root = Path(__file__).parents[2]
    command = [str(PEERS_PYTHON), "-m", "benchmarks.large_models.hivemind_peer", "fetch"]
    run = subprocess.run(
        command, cwd=root, env=os.environ | {"PYTHONPATH": str(root)}, capture_output=True, text=True,
        timeout=_TIMEOUT_S,
    )  # fmt: skip
    if run.returncode:
        raise RuntimeError(f"the hivemind process failed:\n{run.stderr}")
    return json.loads(run.stdout.splitlines()[-1])


if __name__ == "__main__":
    main()
