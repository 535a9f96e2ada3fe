"""`node --evaluate`: the ranks only score a saved model with the other members, and the command prints the table."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.words import aligned_lines
from p2pcodistill.errors import ConfigError, DataError, escaped
from p2pcodistill.federated.sums.config import EVALUATION_FILE
from p2pcodistill.metrics.scores import Estimate
from p2pcodistill.training.commands.evaluate import name_of


def require_evaluable(config: NodeConfig, paths: Sequence[Path]) -> None:
    """Raise UserError unless the site has agreed to sums, and `paths` are a model and data."""
    if not config.uses_task:
        raise ConfigError("--evaluate is for sites whose node runs a built-in task itself: leave it out here")
    if config.sums is None:
        raise ConfigError("--evaluate needs the table [sums]: add it to the files of all members")
    if len(paths) < 2:
        raise ConfigError("--evaluate takes a model's folder or a run folder, and then this site's data")
    if missing := [path for path in paths if not path.exists()]:
        raise DataError(f"no such file or folder: {missing[0]}")


def print_evaluation(run_folder: Path) -> None:
    """Print the table that the ranks have written. Raises OSError."""
    result = json.loads((run_folder / EVALUATION_FILE).read_bytes())
    pooled, own, within = result["all_sites"], result["this_site"], result["within_sites"]
    rows = [["", "all sites", "this site"], ["rows", f"{pooled['num_rows']:,}", f"{own['num_rows']:,}"]]
    rows += [
        [name_of(name) + ("*" if name in within else ""), _cell(each), _cell(own["metrics"].get(name))]
        for name, each in pooled["metrics"].items()
    ]
    if not result["has_classes"]:
        rows += [
            [name_of(name), "-", _cell(each)]
            for name, each in own["metrics"].items()
            if name not in pooled["metrics"]
        ]
    print(
        f"\nThe model {escaped(result['model'])} at {', '.join(result['members'])}, with 95 % confidence intervals:\n"
    )
    print("\n".join(aligned_lines(rows)))
    if within:
        print("* the mean of the sites' own figures, weighted by their rows")
    if not result["has_classes"]:
        withheld = "The figures of single classes" + ("" if result["has_accuracy"] else " and the accuracy")
        print(
            f"{withheld} are not summed, since fewer than {result['min_rows']} people (sums.min_rows) are behind one of "
            "their counts."
        )
    if result["has_earlier_part"]:
        print(
            "This site's part is from a run folder that is lost. For new totals, see `p2pcodistill continue --help`."
        )
    print(f"\nThe figures are in the run folder, as {EVALUATION_FILE}.")


def _cell(metric: dict[str, Any] | None) -> str:
    if metric is None or metric["value"] is None:
        return "-"
    return str(Estimate(metric["value"], metric["low"], metric["high"], metric["num_rows"]))
