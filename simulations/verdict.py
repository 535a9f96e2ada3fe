"""Measures how often a site is told that it has gained, in simulated consortia whose truth is known.

    python -m simulations.verdict

Three sites fit an exact regression with the package's own code. The first is judged in three ways: by cross-validation over
its rows, on the eighth of them that a task holds out, and on further rows. The figures go to
simulations/measured/own_models/verdict.json, from which `make docs` writes the manual's table.
"""

from __future__ import annotations

import argparse
import json
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from scipy.optimize import brentq
from scipy.special import expit

from p2pcodistill import __version__
from p2pcodistill.federated.own_model.choice import GLOBAL, LONE, OWN, compare_models
from p2pcodistill.training.regression.at_home import OtherSites, fit_alone
from p2pcodistill.training.regression.design import Design, Scale
from p2pcodistill.training.regression.likelihood import Sample
from p2pcodistill.training.regression.newton import Problem, fit_regression
from p2pcodistill.training.regression.pooling import pool
from p2pcodistill.training.regression.summing import Array, Summing
from p2pcodistill.training.regression.validation import NUM_FOLDS, cross_validate, folds_of, losses_of

NUM_OTHER_ROWS, NUM_FURTHER_ROWS, NUM_TRUE_ROWS = 1000, 400, 5000
WAYS = ("cross-validated", "eighth", "further")
Fitters = Mapping[str, Callable[[Sample], Array]]


@dataclass(frozen=True)
class Case:
    """The `others` are `alike` or `unrelated`. In a `tie`, they are so many that they decide the global model, which is
    off by just as much as makes it as good as the lone one: on average for cross-validation, and in each consortium for
    rows that are held out. There is no own model then, which would beat both."""

    name: str
    others: str
    num_rows: int
    num_columns: int
    intercept: float = 0.0
    signal: float = 1.5
    """The standard deviation of the true log odds, or of a number's true mean."""
    family: str = "binomial"


CASES = (
    Case("the other sites are unrelated", "unrelated", 400, 10),
    Case("no gain", "tie", 400, 10),
    Case("no gain, with an outcome in 6% of rows", "tie", 800, 10, intercept=-3.6),
    Case("no gain, with few columns", "tie", 400, 2),
    Case("no gain, in a linear regression", "tie", 400, 10, family="gaussian"),
    Case("a clear gain", "alike", 400, 60, signal=3.0),
    Case("a smaller gain", "alike", 400, 20),
    Case("a gain at a small site", "alike", 120, 30),
)


class World:
    """The truth of the judged site, from which all consortia of a `case` are drawn."""

    def __init__(self, case: Case) -> None:
        self.case, self.random = case, np.random.default_rng(0)
        scales = {f"x{column}": Scale(deviation=1.0) for column in range(case.num_columns)}
        self.design = Design.model_validate({"family": case.family, "numbers": scales, "categories": {}})
        self.truth_P = self.parameters()
        self._many = self.draw(self.truth_P, NUM_TRUE_ROWS)

    def parameters(self) -> Array:
        slopes = self.random.normal(size=self.case.num_columns)
        return np.append(self.case.intercept, self.case.signal * slopes / np.linalg.norm(slopes))

    def draw(self, parameters_P: Array, num_rows: int) -> Sample:
        terms_ND = np.c_[np.ones(num_rows), self.random.normal(size=(num_rows, self.case.num_columns))]
        if self.case.family == "gaussian":
            return Sample("gaussian", terms_ND, self.random.normal(terms_ND @ parameters_P))
        return Sample(
            "binomial", terms_ND, 1.0 * (self.random.logistic(size=num_rows) < terms_ND @ parameters_P)
        )

    def true_loss(self, parameters_P: Array) -> float:
        """The expected one on new rows."""
        linear_N, true_N = self._many.terms_ND @ parameters_P, self._many.terms_ND @ self.truth_P
        if self.case.family == "gaussian":
            return 1 + float(np.mean((linear_N - true_N) ** 2))
        return float(np.mean(np.logaddexp(0, linear_N) - expit(true_N) * linear_N))

    def as_bad_as(self, loss: float) -> Array:
        """Parameters with this `true_loss`, in a random direction from the truth."""
        away_P = self.random.normal(size=len(self.truth_P))
        far: float = brentq(lambda far: self.true_loss(self.truth_P + far * away_P) - loss, 0, 10)
        return self.truth_P + far * away_P

    def other_sites(self, sample: Sample) -> OtherSites:
        """What the site with these rows learns from a run with two others."""
        truths = [self.truth_P if self.case.others == "alike" else self.parameters() for _ in range(2)]
        samples = [sample, *(self.draw(truth_P, NUM_OTHER_ROWS) for truth_P in truths)]
        start_P = np.zeros_like(self.truth_P)
        problem = Problem(start_P, self.design.ridge(1), start_P == 0, sum(map(len, samples)), len(samples))

        def at(rows: Sample) -> Summing[OtherSites]:
            fit = yield from fit_regression(rows, problem)
            return OtherSites(fit.parameters_P, fit.others, pool(rows, problem, fit))

        return first_of([*map(at, samples)])


def first_of(sites: Sequence[Summing[OtherSites]]) -> OtherSites:
    """The result of the first of `sites`, which add up their parts."""
    parts = [next(site) for site in sites]
    while True:
        total = np.sum([part.values for part in parts], axis=0)
        try:
            parts = [site.send(total) for site in sites]
        except StopIteration as end:
            result: OtherSites = end.value
            return result


def verdict(sample: Sample, linear: Mapping[str, Array], num_folds: int = 0) -> tuple[str, str]:
    """What the site is told, and the model that this is about."""
    losses = {name: losses_of(sample, linear_NK, 1.0) for name, linear_NK in linear.items()}
    compared = compare_models(losses, loss_name="loss", num_folds=num_folds)
    _, *interval = compared.differences[f"{compared.joint}-{LONE}"]
    if not interval:
        return "cannot tell", compared.joint
    return "gained" if interval[1] < 0 else "lost" if interval[
        0
    ] > 0 else "no clear difference", compared.joint


def judge(world: World, sample: Sample, lone_P: Array, mean_lone_loss: float) -> tuple[list[str], float]:
    """The verdict of each of the `WAYS` in one consortium, and the true loss of the model that cross-validation prefers."""
    alone, is_tie = partial(fit_alone, world.design), world.case.others == "tie"
    if is_tie:
        global_P = world.as_bad_as(mean_lone_loss)
        fitters: Fitters = {GLOBAL: lambda _rows: global_P}
    else:
        others = world.other_sites(sample)
        fitters = {GLOBAL: others.fit_pooled, OWN: others.pooling.fit}

    def on_held_out(rows: Sample, fitted_to: Sample, lone_P: Array) -> str:
        models = {name: fit(fitted_to) for name, fit in fitters.items()} | {LONE: lone_P}
        if is_tie:
            models[GLOBAL] = world.as_bad_as(world.true_loss(lone_P))
        return verdict(rows, {name: rows.linear(each_P) for name, each_P in models.items()})[0]

    fold_N = folds_of(sample, None, has_classes=sample.family == "binomial")
    indices, linear = zip(*cross_validate(sample, fold_N, {**fitters, LONE: alone}, len(sample)), strict=True)
    crossed = {name: np.concatenate([each[name] for each in linear]) for name in linear[0]}
    told, joint = verdict(sample.take(np.concatenate(indices)), crossed, NUM_FOLDS)
    is_held_N = np.arange(len(sample)) % 8 == 0
    rest = sample.take(~is_held_N)
    return [
        told,
        on_held_out(sample.take(is_held_N), rest, alone(rest)),
        on_held_out(world.draw(world.truth_P, NUM_FURTHER_ROWS), sample, lone_P),
    ], world.true_loss(fitters[joint](sample))


def measure(case: Case, num_consortia: int) -> dict[str, Any]:
    """The mean true losses of the lone and the preferred model, and for each way, how often each verdict is given."""
    world, counts = World(case), {way: Counter[str]() for way in WAYS}
    samples = [world.draw(world.truth_P, case.num_rows) for _ in range(num_consortia)]
    lone_models = [fit_alone(world.design, sample) for sample in samples]
    lone_loss, joint_losses = float(np.mean([*map(world.true_loss, lone_models)])), []
    for sample, lone_P in zip(samples, lone_models, strict=True):
        verdicts, joint_loss = judge(world, sample, lone_P, lone_loss)
        joint_losses.append(joint_loss)
        for way, told in zip(WAYS, verdicts, strict=True):
            counts[way][told] += 1
    losses = {"lone_loss": round(lone_loss, 5), "joint_loss": round(float(np.mean(joint_losses)), 5)}
    return {"version": __version__} | asdict(case) | losses | counts


def main() -> None:
    """Print a line for each case, and store them."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--consortia", type=int, default=200)
    parser.add_argument(
        "--out",
        type=Path,
        default=Path(__file__).parent / "measured/own_models",
        help="the folder for the figures",
    )
    options, lines = parser.parse_args(), []
    for case in CASES:
        lines.append(json.dumps(measure(case, options.consortia)))
        print(lines[-1], flush=True)
    (options.out / "verdict.json").write_text("[\n" + ",\n".join(lines) + "\n]\n")


if __name__ == "__main__":
    main()
