"""A category that is spelt as several columns of 0 and 1 is held against the thresholds like any other."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
from helpers.lockstep import columns_of, studies_of
from training.regression.test_cohort import table_at

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.cohort import describe_cohort
from p2pcodistill.training.regression.summing import Part, alone, symmetric

BOXES = ["box0", "box1", "box2", "box3"]


def boxes(num_sites: int = 3, size: int = 150) -> pd.DataFrame:
    """Everybody ticks one."""
    random = np.random.default_rng(0)
    site = np.repeat(range(num_sites), size)
    frame = pd.DataFrame(np.eye(4)[random.integers(0, 4, len(site))], columns=BOXES)
    sex, y = random.integers(0, 2, (2, len(site)))
    return frame.assign(site=site, age=random.normal(60, 10, len(site)), sex=sex, y=y)


def largest_leverage(
    frame: pd.DataFrame, family: str = "binomial", rule: str | None = "terms", **options: object
) -> float:
    """Of any person, in the fitted terms and the outcome, once any site is subtracted. If a combination picks out k people,
    one of them has at least 1 / k."""
    design = studies_of(frame, family, rule=rule, **options)["0"].design
    assert design.numbers["age"].deviation and design.numbers["sex"].deviation
    largest = 0.0
    for site in {*frame["site"]}:
        rest = frame[frame["site"] != site]
        baselines = pd.get_dummies(rest["site"] * (family == "cox"))
        terms = np.column_stack([design.matrix(columns_of(rest, 2)), rest["y"], baselines])
        leverage = pd.Series((terms * np.linalg.pinv(terms, 1e-9).T).sum(axis=1), rest.index)
        largest = max(largest, leverage.groupby(rest.get("person", rest.index)).sum().max())
    return largest


def sums_before_refusal(frame: pd.DataFrame, family: str = "binomial") -> list[str]:
    """Among sites whose files lack `sums.thresholds`."""
    log = list[Part]()
    with pytest.raises(DataError, match='thresholds = "pairs"'):
        studies_of(frame, family, rule=None, log=log)
    names = [part.name for part in log]
    assert all(name.endswith("-table") for name in names if name.startswith(("combinations", "newton")))
    return names


@pytest.mark.parametrize(
    "kind",
    [
        "none",
        "four",
        "two boxes",
        "unknown",
        "others are own",
        "words",
        "1 and 2",
        "visits",
        "outcome",
        "gaps",
    ],
)
def test_no_combination_picks_out_a_few_people(kind: str) -> None:
    frame = boxes()
    rows = {"four": [200, 201, 448, 449], "others are own": [*range(30), 449], "visits": range(425, 450)}
    if kind == "outcome":
        frame["buried"] = (frame["y"] + (frame.index == 449)) % 2
    elif kind == "gaps":
        frame["systolic"] = (frame["age"] % 7).mask(frame.index % 3 == 0)
        frame["diastolic"] = (frame["systolic"] % 1).mask(frame.index == 449)
    else:
        frame.loc[rows.get(kind, [449]), BOXES] = {"two boxes": [1, 1, 0, 0], "unknown": 9}.get(kind, 0)
    if kind == "words":
        frame[BOXES] = np.where(frame[BOXES], "checked", "unchecked")
    elif kind == "1 and 2":
        frame[BOXES] += 1
    elif kind == "visits":
        frame["person"] = np.minimum(frame.index, 425)
    limit = 0.99 if kind in ("visits", "unknown") else 0.25
    assert largest_leverage(frame) < limit <= largest_leverage(frame, min_rows=1)
    if kind in ("outcome", "gaps"):  # two columns, which the rule on pairs covers
        assert largest_leverage(frame, rule=None) < limit
    else:
        assert "columns" not in sums_before_refusal(frame)


@pytest.mark.parametrize("num_visits", [1, 30])
def test_a_combination_that_no_site_can_see_by_itself_is_found(num_visits: int) -> None:
    frame = boxes(num_sites=20, size=9)
    frame.loc[179, BOXES] = 0
    frame = frame.loc[[*range(179), *[179] * num_visits]].reset_index(names="person")
    assert largest_leverage(frame) < (0.25 if num_visits == 1 else 0.99)
    assert sums_before_refusal(frame)


@pytest.mark.each_value_once
@pytest.mark.parametrize("family", ["binomial", "cox"])
@pytest.mark.parametrize("num_visits", [1, 5, 60])
def test_without_the_key_the_site_that_could_read_a_tiny_one_refuses(family: str, num_visits: int) -> None:
    frame = boxes(size=400)[:809].drop(columns="sex")
    frame = frame.assign(time=1.0 + frame.index % 7) if family == "cox" else frame
    frame.loc[:299, BOXES] = 0
    assert not studies_of(frame, family, rule=None)["0"].changes
    frame.loc[808, BOXES] = 0
    frame = frame.loc[[*range(808), *[808] * num_visits]].reset_index(names="person")
    assert sums_before_refusal(frame, family)


def test_with_strata_a_combination_may_have_another_constant_at_each_site() -> None:
    frame = boxes().assign(time=lambda f: 1.0 + f.index % 7)
    frame.loc[frame["site"] == 1, BOXES] = 1 - frame[BOXES]
    frame.loc[449, BOXES] = 0
    assert largest_leverage(frame, "cox") < 0.25 < largest_leverage(frame, "cox", min_rows=1)
    assert sums_before_refusal(frame, "cox")


@pytest.mark.parametrize("rows", [[], range(0, 450, 10)])
def test_boxes_are_kept_if_nobody_or_enough_people_tick_none(rows: list[int]) -> None:
    frame = boxes()
    frame.loc[rows, BOXES] = 0
    assert all(term.unit for term in studies_of(frame, "binomial")["0"].design.terms)


def test_no_total_tells_who_it_is_that_ticks_no_box() -> None:
    logs = list[Part](), list[Part]()
    for log, y in zip(logs, (0, 1), strict=True):
        frame = boxes()
        frame.loc[frame.query(f"box3 == 1 and y == {y} and sex == {y}").index[-1], "box3"] = 0
        studies_of(frame, "binomial", log=log)
    for one, other in zip(*logs, strict=True):
        assert (
            one.name.endswith(("counts-512", "-sizes", "-padded", "-terms"))
            or (one.values == other.values).all()
        )


def test_table_one_does_not_give_away_who_ticks_no_box() -> None:
    frame = boxes()
    frame.loc[449, [*BOXES, "y"]] = 0, 0, 0, 0, 1
    assert table_at(2, frame)["box3", "mean (SD)"] == [*"****", ""]
    frame.loc[:299:10, [*BOXES, "y"]] = 0  # enough in all, but not among the dead, or at this site
    pooled, *others = table_at(2, frame)["box3", "1: n (%)"]
    assert pooled != "*" and others == [*"***", ""]
    frame.loc[300::10, [*BOXES, "y"]] = 0
    assert [cell == "*" for cell in table_at(2, frame)["box3", "1: n (%)"][:4]] == [False, True, True, False]


@pytest.mark.parametrize(("num_sites", "is_kept"), [(3, False), (4, True)])
def test_with_intercepts_at_few_sites_no_site_has_a_term_of_one_person(num_sites: int, is_kept: bool) -> None:
    frame = boxes(num_sites).drop(columns=BOXES)
    frame.loc[:149, "sex"] = [1] + [0] * 149
    assert studies_of(frame, "binomial")["0"].design.numbers["sex"].deviation
    design = studies_of(frame, "binomial", has_site_intercepts=True)["0"].design
    assert bool(design.numbers["sex"].deviation) == is_kept


def test_a_column_gives_way_to_a_label_that_it_nearly_equals() -> None:
    frame = boxes()
    frame["(Label)"] = (frame["sex"] + (frame.index == 449)) % 2
    assert [*alone(describe_cohort(columns_of(frame), [], 5)).withheld] == ["sex"]


@pytest.mark.parametrize(("family", "is_adjusted"), [("binomial", False), ("binomial", True), ("cox", False)])
def test_the_search_sums_no_table_but_a_block_of_the_first_hessian(family: str, is_adjusted: bool) -> None:
    frame = boxes()[["site", "y", "box0", "sex"]].assign(person=lambda f: np.sqrt(f.index * 20).astype(int))
    frame = frame.assign(time=1.0 + frame.index % 7) if family == "cox" else frame
    log = list[Part]()
    terms = studies_of(frame, family, log=log, has_site_intercepts=is_adjusted)["0"].design.terms
    totals = {part.name: part.values for part in log}
    hessian = symmetric(totals["newton-0"][3 + len(terms) :], len(terms))
    hessian = np.pad(hessian, (3 - len(terms), 0))
    one, *units = np.eye(3)
    box, sex = (term.centre * one + term.unit * unit for term, unit in zip(terms[-2:], units, strict=True))
    sets = np.array([one, box, one - box, sex, one - sex])
    assert np.sort(symmetric(totals["combinations-pooled-0-table"], 5), None) == pytest.approx(
        np.sort(sets @ hessian @ sets.T, None), abs=1e-6
    )
