"""Measures how often a site is told that it has gained, in simulated consortia whose truth is known.

    python simulations/verdict.py

The sites fit logistic regressions. One is judged: on the eighth of its rows that it holds out, as a task does, and by
cross-validation over all of them. Its lone model has the best of four penalties on those rows.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pcodistill.metrics.choice import Choice, RowLosses, compare_models

NUM_OTHER_ROWS, NUM_FOLDS = 2000, 10
PENALTIES = (0.3, 3.0, 30.0, 300.0)
Rows = tuple[Any, Any]


@dataclass(frozen=True)
class Case:
    """`others` are `alike`, `unrelated`, or a `tie`: the joint models are then as far from the truth as the lone one."""

    others: str
    num_rows: int
    num_columns: int
    intercept: float = 0.0
    signal: float = 1.5
    """The standard deviation of the true log odds."""


CASES = {
    "nothing to gain: the other sites are unrelated": Case("unrelated", 400, 10),
    "nothing to gain: the models are equally good": Case("tie", 400, 10),
    "the same, with an outcome of 6 %": Case("tie", 800, 10, intercept=-3.6),
    "a gain: alike sites, 30 columns": Case("alike", 120, 30),
    "a gain: alike sites, 60 columns": Case("alike", 400, 60),
    "the same, with a stronger signal": Case("alike", 400, 60, signal=3.0),
}


def risk(inputs: Any, coefficients: Any) -> Any:
    return 1 / (1 + np.exp(-inputs @ coefficients))


def draw(random: np.random.Generator, coefficients: Any, num_rows: int) -> Rows:
    inputs = np.c_[np.ones(num_rows), random.normal(size=(num_rows, len(coefficients) - 1))]
    return inputs, (random.random(num_rows) < risk(inputs, coefficients)).astype(int)


def fit(rows: Rows, penalty: Any, centre: Any) -> tuple[Any, Any]:
    """By Newton's method, with a normal prior around `centre` whose precision is `penalty`. Also returns the Hessian."""
    inputs, labels = rows
    prior = penalty if np.ndim(penalty) else np.diag(np.r_[0.1, np.full(len(centre) - 1, penalty)])
    coefficients = centre.copy()
    for _ in range(25):
        risks = risk(inputs, coefficients)
        hessian = (inputs.T * (risks * (1 - risks))) @ inputs + prior
        step = np.linalg.solve(hessian, inputs.T @ (risks - labels) + prior @ (coefficients - centre))
        coefficients -= step / max(1.0, np.abs(step).max())
        if np.abs(step).max() < 1e-2:
            break
    return coefficients, hessian


def judge(case: Case, rows: Rows, truth: Any, of_others: tuple[Any, Any], folds: list[Any]) -> Choice:
    """Compare the three models on the rows of the `folds`, each of which is left out of all of them."""
    inputs, labels = rows
    parts = [(np.delete(inputs, fold, 0), np.delete(labels, fold)) for fold in folds]

    def losses(models: list[Any]) -> RowLosses:
        risks = np.concatenate([risk(inputs[fold], model) for fold, model in zip(folds, models, strict=True)])
        return RowLosses.of_classes(np.c_[1 - risks, risks], labels[np.concatenate(folds)])

    lone = min(
        ([fit(part, penalty, 0 * truth)[0] for part in parts] for penalty in PENALTIES),
        key=lambda of: losses(of).mean,
    )
    if case.others == "tie":
        pooled = own = [2 * truth - model for model in lone]
    else:
        pooled = [fit(part, of_others[1], of_others[0])[0] for part in parts]
        own = [
            fit(part, 3.0 if case.others == "unrelated" else 100.0, at)[0]
            for part, at in zip(parts, pooled, strict=True)
        ]
    return compare_models(
        {"global": losses(pooled), "own": losses(own), "lone": losses(lone)},
        loss_name="log loss",
        num_folds=len(folds) if len(folds) > 1 else 0,
    )


def verdict_of(interval: list[float]) -> str:
    if not interval:
        return "cannot tell"
    return "gained" if interval[1] < 0 else "lost" if interval[0] > 0 else "no clear difference"


def verdicts(case: Case, num_consortia: int) -> dict[str, dict[str, float]]:
    """How often each verdict is given, by each way of measuring; and the sum of the shares of the loss `saved`."""
    random = np.random.default_rng(0)
    counts: dict[str, dict[str, float]] = {
        "held out": defaultdict(float),
        "cross-validated": defaultdict(float),
    }
    for _ in range(num_consortia):
        truth, other = (
            np.r_[case.intercept, random.normal(size=case.num_columns) * case.signal / case.num_columns**0.5]
            for _ in range(2)
        )
        of_others = fit(
            draw(random, other if case.others == "unrelated" else truth, NUM_OTHER_ROWS), 1.0, 0 * truth
        )
        rows, indices = draw(random, truth, case.num_rows), np.arange(case.num_rows)
        for way, folds in zip(counts, ([indices[::8]], np.array_split(indices, NUM_FOLDS)), strict=True):
            choice = judge(case, rows, truth, of_others, folds)
            _, *interval = choice.differences[f"{choice.joint}-lone"]
            counts[way]["saved"] += 1 - choice.losses[choice.joint] / choice.losses["lone"]
            counts[way][verdict_of(interval)] += 1
    return counts


def main() -> None:
    """Print a line for each case and way of measuring."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--consortia", type=int, default=200)
    num_consortia = parser.parse_args().consortia
    for name, case in CASES.items():
        for way, counts in verdicts(case, num_consortia).items():
            saved = counts.pop("saved") / num_consortia
            shares = ", ".join(
                f"{verdict} {count / num_consortia:.1%}" for verdict, count in sorted(counts.items())
            )
            print(f"{name} ({case.num_rows} rows), {way}: loss {-saved:+.0%}; {shares}", flush=True)


if __name__ == "__main__":
    main()
