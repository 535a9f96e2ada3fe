"""A member that follows the protocol, and then tries to read other sites' rows out of the totals that it holds."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Mapping
from unittest import mock

import numpy as np
import pandas as pd
from helpers.lockstep import columns_of

from p2pcodistill.errors import UserError
from p2pcodistill.training.regression.cohort import describe_cohort
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.design import Design
from p2pcodistill.training.regression.likelihood import LikelihoodData
from p2pcodistill.training.regression.study import Question, study
from p2pcodistill.training.regression.summing import Array, SumAnewError, symmetric

SITES = "berlin", "lima", "tokyo"
SECRETS = ["age", "weight"]
Totals = Mapping[str, Array]
"""Those of one series of sums, by the names of their parts."""


def random_table(seed: int) -> pd.DataFrame:
    """A small table with one weak spot, and a few gaps. Berlin is the curious member; a patient of Tokyo is at risk."""
    random = np.random.default_rng(seed)
    site = np.repeat(SITES, random.integers(40, 70, 3))
    size, victim = len(site), len(site) - 1
    frame = pd.DataFrame(
        {"site": site, "age": random.normal(60, 12, size), "weight": random.normal(78, 14, size)}
    )
    frame["dose"], frame["marker"] = random.choice([10.0, 20.0], size), random.normal(5, 1, size)
    frame["ward"] = random.choice(["east", "north", "west"], size)
    frame["y"] = (random.logistic(size=size) < (frame["age"] - 60) / 10).astype(int)
    frame.loc[random.choice(size, random.integers(0, 9), replace=False), "marker"] = np.nan
    match seed % 6:
        case 0:  # the only row of a category
            frame.loc[victim, "ward"] = "prison"
        case 1:  # enough in all, but the others are the member's own
            frame.loc[[*range(6), victim], "ward"] = "prison"
        case 2:  # the only gap
            frame["marker"] = random.normal(5, 1, size)
            frame.loc[victim, "marker"] = np.nan
        case 3:  # a nearly constant number
            frame["dose"] = np.where(frame.index == victim, 35.0, 20.0)
        case 4:  # a third code
            frame.loc[victim, "dose"] = 99.0
        case 5:  # two terms that only differ in one row
            frame["dose"] = np.where((frame["ward"] == "west") != (frame.index == victim), 20.0, 10.0)
    return frame


def followed(totals: Totals, own: pd.DataFrame) -> tuple[list[Array], list[Array]]:
    """What the other sites' rows add up to: the moments of `SECRETS` by class, and the terms' products in Newton's first
    step, in the columns' units, with 1 and `SECRETS` first. The member runs the series again without rows."""
    rows, designs = columns_of(own, 2), list[Design]()
    question = Question("binomial", [*rows.numbers], "y", ["0", "1"], None, {}, may_change=["*"])
    nothing, sample_of = rows.take(slice(0)), Question.sample
    moments, products = [], []

    def note(self: Question, design: Design, of: Columns) -> LikelihoodData:
        designs.append(design)
        return sample_of(self, design, of)

    def follow(summing):
        try:
            part = next(summing)
            while part.name != "newton-0":
                part = summing.send(totals[part.name][: len(part.values)].copy())
        except StopIteration as end:
            return end.value

    with (
        contextlib.suppress(KeyError, UserError, SumAnewError),  # the series has ended early
        mock.patch.object(Question, "sample", note),
        mock.patch("p2pcodistill.training.regression.cohort._require_agreement"),
    ):
        cohort = follow(describe_cohort(nothing, [], 1))
        for group, mine in ((0, own), (1, own[own["y"] == 0]), (2, own[own["y"] == 1])):
            sums = [cohort.numbers[name].sum_G[group] - mine[name].sum() for name in SECRETS]
            moments.append(np.array([cohort.count_G[group] - len(mine), *sums]))
        follow(study(nothing, cohort, question))
        design, share = designs[-1], cohort.count_G[2] / cohort.num_rows
        size, terms_ND = len(design.terms), design.matrix(rows)
        half = totals["newton-0"][3 + size :][: size * (size + 1) // 2]
        gram_DD = symmetric(half, size) / (share * (1 - share)) - terms_ND.T @ terms_ND
        raw_DD = np.diag([term.unit for term in design.terms])
        raw_DD[1:, 0] = [term.centre for term in design.terms[1:]]
        first = ["", *SECRETS]
        order = sorted(
            range(size), key=lambda at: [*first, design.terms[at].column].index(design.terms[at].column)
        )
        products.append(raw_DD[order] @ gram_DD @ raw_DD[order].T)
    return moments, products


def guesses(series: list[Totals], own: pd.DataFrame) -> Iterator[Array]:
    """Values of `SECRETS` that may be a single row's.

    A combination of terms that is 0 in all rows but one gives that row, if it is multiplied by the products. Tried are each
    term less a usual value, all of a column's, and any two terms. So is the difference of the totals of any two series.
    """
    found = [followed(totals, own) for totals in series]
    for (first, _), (second, _) in itertools.combinations(found, 2):
        yield from (
            change[1:] / change[0] for change in map(np.subtract, first, second, strict=False) if change[0]
        )
    for gram_DD in (each for _, products in found for each in products):
        units_DD = np.eye(len(gram_DD))
        singles = [unit - value * units_DD[0] for unit in units_DD[1:] for value in (0, 1, 10, 20)]
        singles += [units_DD[0] - units_DD[start:].sum(axis=0) for start in range(1, len(gram_DD))]
        tried = [*singles]
        for one, other in itertools.combinations(singles, 2):
            tried += [one + factor * other for factor in (1, -1, 10, -10)]
        sums_TD = np.array(tried) @ gram_DD
        sums_TD = sums_TD[np.abs(sums_TD[:, 0]) > 1e-3]
        yield from sums_TD[:, 1:3] / sums_TD[:, :1]


def recovered(series: list[Totals], frame: pd.DataFrame) -> list[int]:
    """The rows of other sites in `frame` whose `SECRETS` Berlin guesses."""
    is_own = frame["site"] == "berlin"
    tried = np.array([*guesses(series, frame[is_own])]).reshape(-1, 2)
    others = frame.loc[~is_own, SECRETS]
    return [
        row for row, truth in others.iterrows() if (np.abs(tried - truth.to_numpy()).max(axis=1) < 1e-4).any()
    ]
