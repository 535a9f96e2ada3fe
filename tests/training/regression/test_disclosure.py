"""No member reads a patient out of the totals of a table."""

from __future__ import annotations

import contextlib
import itertools

import numpy as np
import pandas as pd
import pytest
from helpers.lockstep import columns_of, studies_of, together
from helpers.seeds import seeds
from training.regression.curious import random_table, recovered

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.cohort import OTHER, Cohort, describe_cohort
from p2pcodistill.training.regression.design import Design, DesignTerms, design_of
from p2pcodistill.training.regression.likelihood import LikelihoodData, Quadratic
from p2pcodistill.training.regression.study import RegressionStudy
from p2pcodistill.training.regression.summing import Part
from p2pcodistill.training.regression.thresholds import Thresholds
from p2pcodistill.training.tasks.table.exact_model import moments_of


def cohort_of(frame: pd.DataFrame, log: list[Part] | None = None) -> Cohort:
    sites = frame.groupby("site")
    return together(
        [describe_cohort(columns_of(rows, 2), [], 5, site.encode()) for site, rows in sites], log
    )[0]


def study_of(frame: pd.DataFrame, family: str = "binomial", **options: object) -> RegressionStudy:
    return studies_of(frame, family, **options)["berlin"]


def plain_table(size: int = 300) -> pd.DataFrame:
    random = np.random.default_rng(0)
    site, ward = np.repeat(["berlin", "lima", "tokyo"], size // 3), random.choice(["east", "north"], size)
    age = random.normal(60, 12, size).round()
    return pd.DataFrame({"site": site, "age": age, "ward": ward, "y": np.arange(size) % 2})


@pytest.mark.parametrize("seed", seeds(18, in_ci=[*range(6), *range(12, 18)]))  # each weak spot, by each rule
def test_a_curious_member_recovers_no_row(seed: int) -> None:
    frame = random_table(seed)

    def attack(min_rows: int) -> list[int]:
        log = list[Part]()
        with contextlib.suppress(DataError):
            studies_of(frame, "binomial", min_rows=min_rows, rule="pairs" if seed < 12 else "terms", log=log)
        assert any(part.name == "newton-0" for part in log)
        return recovered([{part.name: part.values for part in log}], frame)

    assert attack(min_rows=5) == []
    if seed % 6 != 4:  # a third code only shows in the weights of later steps; see the next test
        assert len(frame) - 1 in attack(min_rows=1)


@pytest.mark.parametrize("seed", range(18))
def test_no_cell_of_the_fitted_terms_is_few(seed: int) -> None:
    frame = random_table(seed)
    found, rows = study_of(frame), columns_of(frame, 2)
    sets = [np.ones(len(frame), bool)]
    for term_N in found.design.matrix(rows).T:
        values, counts = np.unique(term_N, return_counts=True)
        sets += [term_N != value for value in values[counts > len(frame) / 5]]
    others = [(frame["site"] != site).to_numpy() for site in {*frame["site"]}]
    cells = [one & other & of for one, other in itertools.combinations(sets, 2) for of in others]
    cells += [one & (rows.class_N == index) for one in sets for index in (0, 1)]
    assert not [cell.sum() for cell in cells if 0 < cell.sum() < 5]
    assert found.changes and found.design.numbers["age"].deviation


@pytest.mark.parametrize("num_sites", [1, 2, 3, 5])
def test_cells_are_judged_by_what_is_left_after_any_member_subtracts_its_own(num_sites: int) -> None:
    random = np.random.default_rng(num_sites)
    counts, subtracts = random.choice([0, 0, 0, 1, 2, 4, 5, 90], (num_sites, 400)), random.random(400) < 0.5
    sites = [Thresholds(5, num_sites, place, bytes([place])) for place in range(num_sites)]
    sites, counts = [*sites, Thresholds(5, num_sites, None)], np.vstack([counts, 0 * counts[0]])
    left = counts.sum(axis=0) - counts * subtracts
    judged = [
        site.judge("cells", own, subtracts_C=subtracts) for site, own in zip(sites, counts, strict=True)
    ]
    for verdict in together(judged):
        assert np.array_equal(verdict.is_few_C, ((left > 0) & (left < 5)).any(axis=0))
        assert np.array_equal(verdict.is_empty_C, counts.sum(axis=0) == 0)


def test_the_totals_do_not_depend_on_how_few_are_in_a_cell() -> None:
    logs = []
    for name, num_rare, num_dead in (("hiv", 1, 2), ("leprosy", 3, 4)):
        frame = plain_table().assign(ward="north", unit="a")
        frame.loc[200 : 199 + num_rare, "ward"] = name
        frame.loc[[*range(101, 101 + 2 * num_dead, 2), *range(0, 2 * (28 - num_dead), 2)], "unit"] = "b"
        frame.loc[[*range(110, 126, 2), *range(210, 222, 2)], "unit"] = "b"
        logs.append(log := list[Part]())
        assert np.isnan(cohort_of(frame, log).categories["unit"]["b"][1:]).all()
    differing = {one.name for one, other in zip(*logs, strict=True) if (one.values != other.values).any()}
    assert differing and all(name.endswith(("-padded", "-terms")) for name in differing)
    padded = [part.values[1:] for part in logs[0] if part.name in differing]
    assert min(values.min() for values in padded) > 1e6


def test_the_visits_of_one_patient_count_once() -> None:
    frame = plain_table()
    frame.loc[290:, "ward"] = "prison"
    assert "ward=prison" in [term.name for term in study_of(frame).design.terms]
    found = study_of(frame.assign(person=np.minimum(frame.index, 290)))
    assert "prison" not in found.design.model_dump_json() and "ward" in found.changes


def test_the_model_has_no_count_that_table_one_withholds() -> None:
    frame = plain_table()
    frame.loc[250, "ward"], frame.loc[[105, 106], "age"] = "prison", np.nan
    cohort = cohort_of(frame)
    design, _ = design_of(
        cohort, "binomial", ["age"], "y", {}, DesignTerms.of(cohort, ["age"], by_class=False)
    )
    counts = {level: share * 300 for level, share in design.categories["ward"]}
    assert counts == pytest.approx(
        {level: cohort.categories["ward"][level][0] for level in ("east", "north")}
    )
    assert sum(counts.values()) == pytest.approx(300) and design.merged["ward"] == {
        OTHER: cohort.hosts["ward"]
    }
    assert moments_of(cohort, ["age"])[0, 0] == 1
    assert design.numbers["age"].mean == round(frame["age"].mean())  # whose denominator would be the count


@pytest.mark.parametrize("options", [{"family": "cox"}, {"has_site_intercepts": True}])
def test_rows_without_a_bearing_on_the_slopes_hide_nobody(options: dict[str, object]) -> None:
    frame = plain_table(400 - 4).assign(site=np.repeat(["berlin", "lima", "oslo", "tokyo"], 99))
    frame.loc[frame["site"].isin(["lima", "oslo"]), "y"] = 0
    frame.loc[[*range(100, 110), *range(200, 210), 300], "ward"] = "prison"
    assert "ward=prison" in [term.name for term in study_of(frame).design.terms]
    frame = frame.assign(time=1.0 + frame.index % 7) if "family" in options else frame
    assert "ward=prison" not in [term.name for term in study_of(frame, **options).design.terms]


@pytest.mark.each_value_once
@pytest.mark.parametrize("num_sites", [3, 4])
@pytest.mark.parametrize("family", ["gaussian", "binomial", "cox"])
def test_a_baseline_for_each_site_does_not_show_the_value_of_a_sites_only_smoker(
    family: str, num_sites: int
) -> None:
    site, row = np.divmod(np.arange(100 * num_sites), 100)
    frame = pd.DataFrame(
        {"site": site, "packs": row * (row > 70) * (site < 2), "y": 1 * (row < 10 + 10 * site)}
    )
    frame.loc[299, "packs"] = 37
    if family == "cox":  # all who survive are followed for equally long
        frame["time"] = np.where(frame["y"], 1 + row, 365)
    options = {"rule": "terms", "may_change": (), "has_site_intercepts": family != "cox"}
    log = list[Part]()
    scale = studies_of(frame, family, min_rows=1, log=log, **options)["0"].design.numbers["packs"]

    # The first site reads the third one's total, given the pooled moments, and the sites' sizes and events.
    first = next(part.values for part in log if part.name == "newton-0")
    own = frame["packs"][:100].sum()
    rest = scale.mean * len(frame) - own
    if family == "gaussian":
        squares = 100 * (len(frame) * (scale.mean**2 + scale.deviation**2) - first[-1] * scale.deviation**2)
        read = (rest - np.sqrt(2 * (squares - own**2) - rest**2)) / 2
    else:
        weights = [(1 / (100 - np.arange(n) * (family == "cox"))).sum() for n in (10, 20, 30)]
        gradient = first[3 if family == "cox" else 4] * scale.deviation
        read = (gradient - weights[0] * own - weights[1] * rest) / (weights[2] - weights[1])
    assert read == pytest.approx(37)

    with pytest.raises(DataError, match="'packs' is left out"):
        studies_of(frame, family, **options)
    frame.loc[295:298, "packs"] = 20
    assert not studies_of(frame, family, **options)["0"].changes


def test_a_column_that_copies_another_but_for_one_row_is_left_out() -> None:
    frame = plain_table().assign(later=lambda f: f["age"] + (f.index == 250))
    found = study_of(frame)
    assert not found.design.numbers["later"].deviation and "'age'" in found.changes["later"].why


def test_a_stored_design_with_joint_categories_and_a_fill_gives_the_same_terms() -> None:
    design = Design.model_validate_json(
        '{"family": "cox", "numbers": {"dose": {"mean": 1.0, "deviation": 2.0, "gap_share": 0.0, "fill": 5.0}}, '
        '"categories": {"ward": [["north", 0.75], ["east OR (Other)", 0.25]]}, '
        '"merged": {"ward": {"east": "east OR (Other)", "(Other)": "east OR (Other)"}}}'
    )
    rows = columns_of(pd.DataFrame({"site": 0, "dose": [np.nan, 1, 3], "ward": ["east", "new", "north"]}))
    assert design.matrix(rows).tolist() == [[2, 0.75], [0, 0.75], [1, -0.25]]


def test_a_stored_design_with_codes_gives_the_same_terms() -> None:
    design = Design.model_validate_json(
        '{"family": "cox", "numbers": {"ecog": {"mean": 0.5, "deviation": 0.5}}, "categories": {}, '
        '"codes": {"ecog": [1.0, 0.0]}}'
    )
    rows = columns_of(pd.DataFrame({"site": 0, "ecog": [0, 1, 3, np.nan]}))
    assert design.matrix(rows).ravel().tolist() == [-1, 1, 1, 0]


@pytest.mark.parametrize("rule", ["pairs", None])
@pytest.mark.parametrize("at_berlin", [[0, 1], [*range(12)]])
def test_near_separation_leaves_nobody_alone_in_a_hessian(
    at_berlin: list[int], rule: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    frame = plain_table().drop(columns="ward")
    frame["y"] = (frame["age"] > 60.5).astype(int)
    frame.loc[frame["age"] > 70, "age"] += 0.5  # or else the few halves would be rounded
    frame.loc[[*at_berlin, 250], "age"] = 60.5
    frame.loc[[0, 1], "y"] = 0, 1
    points = []
    expand = LikelihoodData.expand

    def note(sample: LikelihoodData, point_P: np.ndarray) -> Quadratic:
        points.append(point_P.copy())
        return expand(sample, point_P)

    monkeypatch.setattr(LikelihoodData, "expand", note)
    for min_rows in (5, 1):
        found = study_of(frame, min_rows=min_rows, rule=rule)
        odds = np.exp(-np.abs(found.design.matrix(columns_of(frame[100:], 2)) @ np.transpose(points)))
        weights = odds / (1 + odds) ** 2
        share = (weights / weights.sum(axis=0)).max()
        assert (share < 0.6 and "min_rows" in found.failure) if min_rows > 1 else share > 0.999
    with pytest.raises(DataError, match="hides nobody"):
        study_of(frame, rule=rule, penalty=1e-4)


def test_many_gaps_do_not_lose_their_term_unasked() -> None:
    frame = plain_table()
    frame.loc[[*range(0, 300, 4), 251], "age"] = np.nan  # only one of them has died
    with pytest.raises(DataError, match="'age' has its gaps counted as the mean"):
        study_of(frame, may_change=())
