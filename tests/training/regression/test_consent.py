"""A file without `sums.thresholds`, as all of 0.3.0 are, adds nothing that 0.3.0 had not asked it for. The same
holds for `sums.tells_precision` and 0.4.0."""

from __future__ import annotations

import re

import numpy as np
import pytest
from helpers.lockstep import columns_of, studies_of, together
from helpers.wording import Naming
from training.regression.test_combinations import boxes
from training.regression.test_marks import VICTIM, fitted, table

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.cohort import describe_cohort
from p2pcodistill.training.regression.estimates import cautions_of, coefficients_of
from p2pcodistill.training.regression.summing import Part

AGREED = re.compile(
    r"(counts|values|cells|classes|columns|copies|pairs)\b.*|(newton|ridge)(-intercept)?-\d+|parameters"
    r"|combinations-pooled-\d+-table"
)
"""The sums of 0.3.0, whose `spread` had the parameters. `test_combinations` derives the last from its first Hessian."""


@pytest.mark.parametrize("is_adjusted", [False, True])
def test_the_fit_is_the_same_and_all_further_sums_are_of_zeros(is_adjusted: bool) -> None:
    frame = boxes().assign(age=lambda f: f["age"] + 27 * f["y"])
    further = {}
    found = []
    for rule in (None, "pairs"):
        log = list[Part]()
        studies = studies_of(
            frame, "binomial", rule=rule, log=log, has_site_intercepts=is_adjusted, may_change=()
        )
        found.append(coefficients_of(studies["0"]))
        # The first number counts the sites, and no part is negative.
        further[rule] = [
            part.name for part in log if not AGREED.fullmatch(part.name) and part.values[1:].any()
        ]
    assert found[0] == found[1] and any(each.error for each in found[0])
    assert not further[None]
    assert " ".join(further["pairs"]) == Naming("combinations", "border")


def test_a_thin_border_at_one_site_costs_the_estimates_until_all_have_the_key() -> None:
    frame = boxes()[["site", "age", "y"]]
    frame = frame.assign(age=frame["age"] + (frame["y"] - 0.5) * frame["site"].map({0: 25, 1: 25, 2: 120}))
    found = studies_of(frame, "binomial", rule=None)["0"]
    assert [*cautions_of(found)] == [Naming("no estimates", 'thresholds = "pairs"')]
    assert found.fit.parameters_P[1] > 1
    with pytest.raises(DataError, match='thresholds = "pairs"'):
        studies_of(frame, "binomial", rule=None, penalty=0.0)
    assert studies_of(frame, "binomial")["0"].errors


@pytest.mark.parametrize(("step", "origin"), [(1, 0), (0.1, 0), (1, 20240100)])
def test_a_gap_is_filled_alike_without_telling_the_precision(step: float, origin: float) -> None:
    frame = table(step, origin)
    frame.loc[VICTIM, "x"] = np.nan
    log = list[Part]()
    assert fitted(frame, rule=None, tells_precision=False, log=log).design == fitted(frame).design
    further = {part.name for part in log if not AGREED.fullmatch(part.name) and part.values[1:].any()}
    assert further <= {"centred"}


@pytest.mark.parametrize("value", [np.nan, 35.5, 7000])
def test_a_mark_stops_all_with_nothing_but_a_refusal(value: float) -> None:
    frame = table(7)
    frame.loc[VICTIM, "x"] = value
    log = list[Part]()
    with pytest.raises(DataError, match=r"another site.* tells_precision = true"):
        fitted(frame, rule=None, tells_precision=False, may_change=["x"], log=log)
    (further,) = [part for part in log if not AGREED.fullmatch(part.name) and part.values[1:].any()]
    assert further.name.startswith("refusal") and len(further.values) == 2


def test_one_site_that_does_not_tell_its_precision_decides() -> None:
    rows = columns_of(table(), 2)
    cohorts = together([describe_cohort(rows, [], 5, tells_precision=each) for each in (True, False, True)])
    assert not any(cohort.thresholds.tells_precision for cohort in cohorts)
