"""Run every claim's scenario, one after the other: `make reproduce`, or `make reproduce ARGS="two_phase topologies"`.

Each scenario has a run folder in runs/reproduced. Complete runs are not repeated, and interrupted ones resume, unless the
scenario file has changed since. To repeat a run, delete its folder. At the end, runs/reproduced/RESULTS.md has all tables.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from p2pcodistill.simulation.run_record import is_run_of
from p2pcodistill.simulation.scenario.file import scenario_digest

FOLDER = Path(__file__).parent
RUNS = Path("runs", "reproduced")
RESULT_FILE = "result.md"
CLAIMS = (
    "private_data",
    "private_data_alone",
    "private_data_shrunk",
    "private_data_unlike",
    "private_data_words",
    "versus_averaging",
    "versus_averaging_ring",
    "versus_averaging_unlike",
    "fig1_scaling",
    "fig2a_baselines",
    "fig2b_same_data",
    "fig3_images",
    "fig4_intervals",
    "table1_churn",
    "minor_changes",
    "two_phase",
    "overfit_teacher",
    "topologies",
    "topologies_four",
    "teacher_precision",
    "teacher_quality",
    "algorithm_variants",
    "regularisation",
    "unlabelled",
    "weak_links",
    "cheaper_teachers",
    "fine_tuning",
    "fine_tuning_all_weights",
    "fine_tuning_four",
    "fine_tuning_links",
    "fine_tuning_random_start",
    "fine_tuning_unlike",
    "shared_predictions",
    "shared_predictions_models",
    "shared_predictions_unlike",
)
"""The scenarios, in the order in which they run."""
WITH_OWN_DATA = ("fig3_photos", "table1_fine_tuning")
"""Scenarios with claims that do not run here: their first lines say which data to download for them."""


def main(arguments: Sequence[str]) -> int:
    """Run the scenarios. Returns exit status 0, or that of the first one that failed."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(CLAIMS)}; default: all")
    names = parser.parse_args(arguments).names or list(CLAIMS)
    for name in names:
        if name not in CLAIMS:
            parser.error(f"no such scenario: {name}")
    folders = []
    for number, name in enumerate(names, start=1):
        print(f"\n[{number}/{len(names)}] {name}", flush=True)
        status = run(name)
        folder = latest_run(name)
        if status != 0 or folder is None:
            print(f"{name} ended with status {status}; `make reproduce` resumes it", file=sys.stderr)
            return status or 1
        folders.append(folder)
    all_results = RUNS / "RESULTS.md"
    all_results.write_text("\n".join((folder / RESULT_FILE).read_text() for folder in folders))
    print(f"\nall tables: {all_results}")
    return 0


def run(name: str) -> int:
    """Run a scenario, or resume its latest run. If that is complete, only the report is written again."""
    folder = latest_run(name)
    if folder is None:
        if any(_runs_of(name)):
            print(f"no run in {RUNS} matches the current {name}.toml: starting a new one", flush=True)
        what = [str(FOLDER / f"{name}.toml"), "--runs", str(RUNS)]
    else:
        what = ["--resume", str(folder)]
    # Ctrl-C reaches the simulation, too, which stops its jobs and tells how to resume: wait for that.
    before = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        return subprocess.call([sys.executable, "-m", "p2pcodistill", "simulate", *what])
    finally:
        signal.signal(signal.SIGINT, before)


def latest_run(name: str) -> Path | None:
    """The newest run folder, complete or not, that matches the scenario file as it is now. Names end with date and time."""
    digest = scenario_digest(FOLDER / f"{name}.toml")
    return max((folder for folder in _runs_of(name) if is_run_of(folder, digest)), default=None)


def _runs_of(name: str) -> list[Path]:
    """All run folders of a scenario, except those stopped before the scenario was written: these cannot be resumed."""
    return [file.parent for file in RUNS.glob(f"{name}-[0-9]*/scenario.toml")]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
