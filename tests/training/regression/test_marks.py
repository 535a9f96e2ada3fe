"""No value marks its row in the totals, and the fit is that of statsmodels on the rows as they were summed."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
from helpers.lockstep import columns_of, studies_of, together

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.cohort import describe_cohort
from p2pcodistill.training.regression.grids import Grid
from p2pcodistill.training.regression.study import RegressionStudy
from p2pcodistill.training.regression.summing import Part, symmetric

VICTIM = 250


def table(step: float = 1.0, origin: float = 0.0) -> pd.DataFrame:
    """The column x lies on this grid. The `VICTIM` is at Tokyo, and has HIV."""
    random = np.random.default_rng(3)
    frame = pd.DataFrame({"site": np.repeat(["berlin", "lima", "tokyo"], 100)})
    frame["x"] = origin + step * random.integers(1, 15, 300).astype(float)
    frame["hiv"], frame["y"] = random.integers(0, 2, (2, 300))
    frame.loc[VICTIM, "hiv"] = 1
    return frame


def fitted(frame: pd.DataFrame, family: str = "binomial", **options: Any) -> RegressionStudy:
    return studies_of(frame, family, **{"rule": "terms", "penalty": 0.0, "may_change": (), **options})[
        "berlin"
    ]


def fitted_and_read(frame: pd.DataFrame, **options: Any) -> tuple[RegressionStudy, float]:
    """Also the total of x over the other sites' patients with HIV, as Berlin reads it from the first Hessian."""
    log = list[Part]()
    found = fitted(frame, log=log, **options)
    hessian = symmetric(next(part.values[6:] for part in log if part.name == "newton-0"), 3)
    units = np.linalg.inv(found.design.to_own_units())
    products = units.T @ hessian @ units * len(frame) / hessian[0, 0]
    return found, products[1, 2] - frame[:100].eval("x * hiv").sum()


def assert_like(found: RegressionStudy, expected: Any) -> None:
    coefficients = found.design.coefficients(found.fit.parameters_P[None])[0]
    assert coefficients == pytest.approx(expected.fit(disp=0).params.to_numpy(), rel=1e-6)


def is_on_grid(total: float, frame: pd.DataFrame, step: float, origin: float) -> bool:
    steps = (total - origin * frame["hiv"][100:].sum()) / step
    return abs(steps - round(steps)) < 1e-4


GRIDS = [(1, 0), (0.1, 0), (0.25, 0), (5, 0), (7, 0), (10, 5), (1000, 0), (1 / 12, 0)]


@pytest.mark.parametrize("rule", ["terms", "pairs", None])
@pytest.mark.parametrize(
    ("step", "origin"), [*GRIDS, (0.45359237, 0), (0.2471839, -1.8312345), (1, 20240100)]
)
def test_a_gap_is_filled_on_the_grid_of_its_column(step: float, origin: float, rule: str | None) -> None:
    frame = table(step, origin)
    frame.loc[VICTIM, "x"] = np.nan
    found, total = fitted_and_read(frame, rule=rule)
    fill = found.design.numbers["x"].fill
    assert is_on_grid(total, frame, step, origin) and abs(fill - frame["x"].mean()) < 0.6 * step
    slopes = smf.logit("y ~ I(x - origin) + hiv", frame.fillna(fill)).fit(disp=0).params[1:]
    assert found.design.coefficients(found.fit.parameters_P[None])[0, 1:] == pytest.approx(
        [*slopes], rel=1e-6
    )


@pytest.mark.parametrize("value", [np.nan, 7.3])
def test_the_decimals_of_the_curious_member_hide_nobody(value: float) -> None:
    frame = table()
    frame.loc[:99, "x"] += np.linspace(0, 0.3, 100)
    frame.loc[VICTIM, "x"] = value
    assert is_on_grid(fitted_and_read(frame, may_change=["x"])[1], frame, 1, 0)


def test_a_mean_of_mixed_units_fills_no_gap() -> None:
    frame = table()
    frame.loc[:99, "x"] *= 1000
    frame.loc[VICTIM, "x"] = np.nan
    with pytest.raises(DataError, match=r"'x' is left out.* units"):
        fitted(frame)


@pytest.mark.each_value_once
@pytest.mark.parametrize("excess", [0.2, 0.37])
@pytest.mark.parametrize(("step", "origin"), GRIDS)
def test_a_more_precise_value_stops_the_fit_or_is_rounded(step: float, origin: float, excess: float) -> None:
    frame = table(step, origin)
    frame.loc[VICTIM, "x"] += excess * step
    assert not is_on_grid(fitted_and_read(frame, min_rows=1)[1], frame, step, origin)
    with pytest.raises(DataError, match="'x' has a few values rounded"):
        fitted(frame)
    found, total = fitted_and_read(frame, may_change=["x"])
    assert is_on_grid(total, frame, step, origin)
    assert_like(found, smf.logit("y ~ x + hiv", table(step, origin)))


@pytest.mark.parametrize("tells_precision", [True, False])
def test_slight_rounding_needs_no_consent(tells_precision: bool) -> None:
    frame = table()
    frame["x"] = np.random.default_rng(0).integers(1, 9999, len(frame)).astype(float)
    expected = smf.logit("y ~ x + hiv", frame.copy())
    frame.loc[VICTIM, "x"] += 0.3
    found, total = fitted_and_read(frame, tells_precision=tells_precision)
    assert is_on_grid(total, frame, 1, 0)
    assert_like(found, expected)
    assert ("x" in found.changes) == tells_precision


@pytest.mark.parametrize(("dtype", "excess"), [("float32", 0.03), ("float64", 1e-8)])
def test_table_one_has_the_rounded_value(dtype: str, excess: float) -> None:
    frame = table(0.1)
    frame.loc[VICTIM, "x"] += excess
    sites = frame.astype({"x": dtype}).groupby("site")
    cohort = together([describe_cohort(columns_of(rows, 2), [], 5) for _, rows in sites])[0]
    assert cohort.numbers["x"].sum_G[0] == pytest.approx(table(0.1)["x"].sum(), abs=excess / 100)


def test_precise_values_of_enough_people_stay_and_the_visits_of_one_do_not() -> None:
    frame = table()
    frame.loc[[*range(5), *range(295, 300)], "x"] += 0.5
    assert_like(fitted(frame), smf.logit("y ~ x + hiv", frame))
    with pytest.raises(DataError, match="rounded"):
        fitted(frame.assign(person=np.minimum(frame.index, 295)))


def test_a_label_is_rounded_but_not_the_times_of_cox_nor_an_exposure_to_zero() -> None:
    frame = table().assign(y=lambda f: f["x"] + 0.3 * (f.index == VICTIM)).drop(columns="x")
    with pytest.raises(DataError, match="'y' has a few values rounded"):
        fitted(frame, "gaussian")
    assert_like(fitted(frame, "gaussian", may_change=["y"]), smf.ols("x ~ hiv", table()))
    frame = frame.assign(time=frame["y"], y=table()["y"])
    assert fitted(frame, "cox").fit.parameters_P == fitted(frame, "cox", min_rows=1).fit.parameters_P
    assert Grid(1.0).rounded(np.array([0.2, 3.0])).tolist() == [1, 3]


@pytest.mark.parametrize("value", [999, -999, 1e9])
@pytest.mark.parametrize("rows", [[VICTIM], [150, VICTIM], [*range(9), VICTIM]])
def test_nothing_is_summed_of_a_column_with_a_few_extreme_values(value: float, rows: list[int]) -> None:
    frame = table()
    frame.loc[rows, "x"] = value
    cohort = together([describe_cohort(columns_of(of, 2), [], 5) for _, of in frame.groupby("site")])[0]
    assert np.isnan(cohort.numbers["x"].sum_G).all()
    with pytest.raises(DataError, match=r"'x' is left out.* extreme"):
        fitted(frame)
    with pytest.raises(DataError, match=r"label.* extreme"):
        fitted(frame.assign(y=frame["x"]).drop(columns="x"), "gaussian")


def test_the_other_of_two_sites_does_not_learn_how_extreme_a_value_is() -> None:
    seen = []
    for value in (1000, 4000):
        frame = table()
        frame.loc[VICTIM, "x"] = value
        log = list[Part]()
        sites = frame[100:].groupby("site")
        together([describe_cohort(columns_of(rows, 2), [], 5, name.encode()) for name, rows in sites], log)
        seen.append([part.values.tolist() for part in log])
    assert seen[0] == seen[1]


def test_the_only_other_exposure_is_in_no_total() -> None:
    frame = table().assign(time=1.0)
    assert_like(fitted(frame, "poisson"), smf.poisson("y ~ x + hiv", frame))
    frame.loc[VICTIM, "time"] = 0.5
    with pytest.raises(DataError, match="exposure"):
        fitted(frame, "poisson")


def test_skewed_and_sparse_columns_are_fitted_as_they_are() -> None:
    random = np.random.default_rng(0)
    frame = table().assign(crp=random.lognormal(1, 1, 300).round(1), stays=random.poisson(0.2, 300))
    assert_like(fitted(frame), smf.logit("y ~ x + hiv + crp + stays", frame))
