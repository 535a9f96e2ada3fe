"""Run the scenarios of RESULTS.md, one after the other: `make reproduce`, or `make reproduce ARGS="two_phase private_data"`.

Each scenario has a run folder in runs/reproduced. Complete runs are not repeated, and interrupted ones resume, unless the
scenario file has changed since. To repeat a run, delete its folder. At the end, runs/reproduced/RESULTS.md has all tables.

A complete run also replaces the scenario's summary in simulations/measured/claims. `make docs` writes the tables of
simulations/RESULTS.md from these summaries. With `--arms`, only those arms run, and the others keep their stored figures.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import tomli_w

from benchmarks.origin import current_commit, processor
from p2pcodistill.report.results import RESULT_FILE, SUMMARY_FILE
from p2pcodistill.simulation.run_record import is_run_of, read_run_record
from p2pcodistill.simulation.scenario.file import load_scenario_table, scenario_digest
from p2pcodistill.simulation.scenario.groups import base_folder, listed_scenarios

FOLDER = Path(__file__).parent
RUNS = Path("runs", "reproduced")
SUMMARIES = FOLDER / "measured/claims"
ORIGINS_FILE = "origins.json"
"""In a run folder: the commit and the processor of each start that had something left to train."""
FILES = listed_scenarios(FOLDER)
WITH_OWN_DATA = (
    "fig3_photos",
    "table1_fine_tuning",
    "table1_banking77",
    "table1_ratings",
    "fig3_cifar100",
)
"""Scenarios with claims that only run if they are named: their first lines say which data to download for them."""
CLAIMS = tuple(
    name
    for name, file in FILES.items()
    if load_scenario_table(file).get("claims") and name not in WITH_OWN_DATA
)
"""The other scenarios with claims, in the order in which they run."""


def main(arguments: Sequence[str]) -> int:
    """Run the scenarios. Returns exit status 0, or that of the first one that failed."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    known = dict.fromkeys((*CLAIMS, *WITH_OWN_DATA))
    about = f"of {', '.join(known)}; default: those with a summary that need no data of yours"
    parser.add_argument("names", nargs="*", metavar="NAME", help=about)
    parser.add_argument(
        "--arms", nargs="+", default=(), metavar="ARM", help="only these; name their baselines, too"
    )
    options = parser.parse_args(arguments)
    on_the_page = [name for name in CLAIMS if (SUMMARIES / f"{name}.json").exists()]
    names, arms = options.names or on_the_page, options.arms
    for name in names:
        if name not in known:
            parser.error(f"no such scenario: {name}")
        if unknown := [arm for arm in arms if arm not in _arms_of(name)]:
            parser.error(f"{name} has no arm {unknown[0]!r}: choose from {', '.join(_arms_of(name))}")
        if not load_scenario_table(_file_of(name, arms))["claims"]:
            parser.error(f"{name} claims nothing about these arms alone: name their baselines, too")
    folders = []
    for number, name in enumerate(names, start=1):
        print(f"\n[{number}/{len(names)}] {name}", flush=True)
        status = run(name, arms)
        folder = latest_run(name, arms)
        if status != 0 or folder is None:
            print(f"{name} ended with status {status}; the same command resumes it", file=sys.stderr)
            return status or 1
        folders.append(folder)
        store_summary(name, folder, arms)
    all_results = RUNS / "RESULTS.md"
    all_results.write_text("\n".join((folder / RESULT_FILE).read_text() for folder in folders))
    print(f"\nall tables: {all_results}")
    return 0


def run(name: str, arms: Sequence[str] = ()) -> int:
    """Run a scenario, or resume its latest run. If that is complete, only the report is written again."""
    folder = latest_run(name, arms)
    # Read first: the checkout may change while the scenario runs. Of a run that others began, nothing is known.
    origins = [] if folder is None else _read_origins(folder)
    if origins is not None and (folder is None or not (folder / RESULT_FILE).exists()):
        origins.append({"commit": current_commit(), "processor": processor()})
    if folder is None:
        if any(_runs_of(name)):
            print(f"no run in {RUNS} matches the current {name}.toml: starting a new one", flush=True)
        what = [str(_file_of(name, arms)), "--runs", str(RUNS)]
    else:
        what = ["--resume", str(folder)]
    # Ctrl-C reaches the simulation, too, which stops its jobs and tells how to resume: wait for that.
    before = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        return subprocess.call([sys.executable, "-m", "p2pcodistill", "simulate", *what])
    finally:
        signal.signal(signal.SIGINT, before)
        if origins and (folder := latest_run(name, arms)) is not None:
            (folder / ORIGINS_FILE).write_text(json.dumps(origins), encoding="utf-8")


def latest_run(name: str, arms: Sequence[str] = ()) -> Path | None:
    """The newest run folder, complete or not, that matches the scenario file as it is now. Names end with date and time."""
    digest = scenario_digest(_file_of(name, arms))
    return max((folder for folder in _runs_of(name) if is_run_of(folder, digest)), default=None)


def _arms_of(name: str) -> list[str]:
    return [arm["name"] for arm in load_scenario_table(FILES[name])["arms"]]


def _file_of(name: str, arms: Sequence[str]) -> Path:
    """The scenario's file. With `arms`, a variant that has only these is written beside the runs."""
    whole = FILES[name]
    if not arms:
        return whole
    left_out = [arm for arm in _arms_of(name) if arm not in arms]
    data = {
        key: [str(base_folder(whole) / path) for path in paths]
        for key, paths in load_scenario_table(whole).get("data", {}).items()
        if key in ("paths", "held_out")
    }
    RUNS.mkdir(parents=True, exist_ok=True)
    variant = {"extends": str(whole), "without_arms": left_out, "data": data}
    (RUNS / whole.name).write_text(tomli_w.dumps(variant), encoding="utf-8")
    return RUNS / whole.name


def _runs_of(name: str) -> list[Path]:
    """All run folders of a scenario, except those stopped before the scenario was written: these cannot be resumed."""
    return [file.parent for file in RUNS.glob(f"{name}-[0-9]*/scenario.toml")]


# --- summaries ----------------------------------------------------------------------------------------------------


def store_summary(name: str, folder: Path, arms: Sequence[str] = ()) -> None:
    """Store the summary of the complete run in `folder`, if it is known which code made that. Of the scenario's earlier
    summaries, only those stay that have an arm which this run has left out."""
    origins = _read_origins(folder)
    if not origins:
        print(
            f"no summary of {name}: the commit of {folder} is unknown; delete it to run again",
            file=sys.stderr,
        )
        return
    claims, versions = load_scenario_table(_file_of(name, arms))["claims"], read_run_record(folder)
    comparison = json.loads((folder / SUMMARY_FILE).read_text(encoding="utf-8"))["comparison"]
    processors = ", then ".join(dict.fromkeys(origin["processor"] for origin in origins))
    cores = "1 core" if versions["cores"] == "1" else f"{versions['cores']} cores"
    words = f'"{name} --arms {" ".join(arms)}"' if arms else name
    summary = {
        "command": f"make reproduce ARGS={words}",
        "version": versions["p2pcodistill"],
        "commit": ", then ".join(dict.fromkeys(origin["commit"] for origin in origins)),
        "hardware": f"{cores} of {processors}, torch {versions['torch']}",
        "settings": settings_digest(load_scenario_table(FILES[name])),
        "claims": {
            claim_key(claim): _outcome(settled)
            for claim, settled in zip(claims, comparison["claims"], strict=True)
        },
        "arms": {
            arm["name"]: {"loss": _mean(arm["final_loss"]), "accuracy": _mean(arm["accuracy"])}
            for arm in comparison["arms"]
        },
    }
    file = SUMMARIES / f"{name}.json"
    left_out = {*_arms_of(name)} - {*arms} if arms else set()
    earlier = json.loads(file.read_text(encoding="utf-8")) if file.exists() else []
    if summary in earlier:  # an old run folder must not displace arms that were repeated since
        return
    kept = [each for each in earlier if left_out & each["arms"].keys()]
    file.write_text(json.dumps([summary, *kept], indent=2) + "\n", encoding="utf-8")
    print(f"wrote {file}")


def settings_digest(scenario: dict[str, Any]) -> str:
    """Of the keys in a scenario's table that decide its figures and verdicts. Its wording and order of arms do not."""
    settings = {key: value for key, value in scenario.items() if key not in ("description", "report")}
    settings["arms"] = {arm["name"]: arm for arm in scenario["arms"]}
    settings["claims"] = [
        {key: value for key, value in claim.items() if key not in ("text", "source")}
        for claim in scenario["claims"]
    ]
    return hashlib.sha256(json.dumps(settings, sort_keys=True, default=str).encode()).hexdigest()


def claim_key(claim: dict[str, Any]) -> str:
    """The name of a claim in summaries: its arm, what is measured, and the first arm that it is compared with."""
    others = [claim["towards"]] if "towards" in claim else claim.get("against", [])
    return " ".join([claim["arm"], claim.get("metric", claim["measure"]), *others[:1]])


def _outcome(settled: dict[str, Any]) -> dict[str, Any]:
    figure = settled["figure"]
    if figure is None:
        return {"verdict": f"cannot be determined: {settled['why']}"}
    outcome = {
        "mean": _mean(figure),
        "half_range": round(figure["half_range"], 6),
        "verdict": settled["verdict"] or "measured",
    }
    return outcome | ({"never": settled["never"]} if settled["never"] else {})


def _mean(figure: dict[str, float] | None) -> float | None:
    return None if figure is None else round(figure["mean"], 6)


def _read_origins(folder: Path) -> list[dict[str, str]] | None:
    file = folder / ORIGINS_FILE
    return json.loads(file.read_text(encoding="utf-8")) if file.exists() else None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
