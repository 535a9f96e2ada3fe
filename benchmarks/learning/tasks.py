"""`tasks`: the global model of the built-in tasks against lone sites, FedAvg and pooled data, by `p2pcodistill compare`.

    python -m benchmarks tasks CASE DATA [SEED ...]

A case is a file in simulations/comparisons, whose first lines say how to get DATA. For banking77, that is a folder with
train.csv and test.csv. The figure is the task's metric on the test rows of all sites. `at_home` is its mean on each site's
own rows, and `home_loss` the same of the log loss. `worst` is the largest rise of a site's loss against training alone.
The default seeds are 0, 1 and 2. The same command with the same code resumes.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.figure import print_figure
from benchmarks.kept_runs import KeptRuns
from benchmarks.sites.processes import ROOT, run_modules

_NATURAL = "{data} --site-column site --split-column split"
_DEALT = "{data}/train.csv --test {data}/test.csv --sample 4000 --dirichlet"
CASES = {
    "heart": "{data} --site-column hospital --split-column split",
    "crossner": _NATURAL,
    "medquad": _NATURAL,
    "office_caltech": _NATURAL,
    "banking77": f"{_DEALT} 0.1",
    "banking77_iid_random": f"{_DEALT} 100",
}
"""The arguments of `compare`."""
_ALL = "all sites"


def compare(case: str, data: Path, seed: int) -> dict[str, Any]:
    """The comparison.json of one seed."""
    words = [word.format(data=data) for word in CASES[case].split()]
    scenario = ROOT / f"simulations/comparisons/{case}.toml"
    with tempfile.TemporaryDirectory() as name:
        command = ["p2pcodistill", "compare", str(scenario), *words, "--seeds", str(seed), "--runs", name]
        run_modules([command], Path(name), {})
        return dict(json.loads(next(Path(name).glob("*/comparison.json")).read_text(encoding="utf-8")))


def figures_in(comparison: Mapping[str, Any]) -> Iterator[tuple[str, int, dict[str, float]]]:
    """For each arm and seed, the `value` on all rows, and the means at home if the sites have test rows of their own."""
    values = comparison["values"]
    losses = comparison.get("log_losses") or values  # which it lacks if the metric is the loss
    sites = [site for site in values if site != _ALL]
    for arm in values[_ALL]:
        for place, seed in enumerate(comparison["seeds"]):
            figures = {"value": values[_ALL][arm][place]}
            if sites:
                figures["at_home"] = fmean(values[site][arm][place] for site in sites)
                figures["home_loss"] = fmean(losses[site][arm][place] for site in sites)
                figures["worst"] = max(
                    losses[site][arm][place] / losses[site]["alone"][place] - 1 for site in sites
                )
            yield arm, seed, {field: round(value, 4) for field, value in figures.items()}


def main(arguments: list[str]) -> None:
    """Compare the arms of one case with each seed."""
    if len(arguments) < 2 or arguments[0] not in CASES or not all(map(str.isdecimal, arguments[2:])):
        raise SystemExit(f"{__doc__}\nThe cases: {', '.join(CASES)}")
    case, data = arguments[0], Path(arguments[1]).resolve()
    if not data.exists():
        raise SystemExit(f"there is no {data}: simulations/comparisons/{case}.toml says how to get the data")
    kept = KeptRuns("tasks", f"{case} {data}")
    for seed in map(int, arguments[2:] or "012"):
        comparison = kept.result(f"{case} seed {seed}", compare, case, data, seed)
        for arm, _, figures in figures_in(comparison):
            name = f"{case}-{arm} seed {seed}"
            print_figure("tasks", unit=comparison["metric"], on="virtual time", case=name, **figures)


if __name__ == "__main__":
    main(sys.argv[1:])
