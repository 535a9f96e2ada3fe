"""The pooled cohort: what the sums tell, what they keep back, and Table 1."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
from helpers.lockstep import columns_of, together
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pcodistill.errors import ConfigError
from p2pcodistill.training.regression.cohort import OTHER, Cohort, describe_cohort, describe_site
from p2pcodistill.training.regression.design import DesignTerms, design_of
from p2pcodistill.training.regression.labels import Labels
from p2pcodistill.training.regression.summing import Part, alone
from p2pcodistill.training.regression.table_one import table_one, without
from p2pcodistill.training.regression.tally import MAX_IN_KEY, tally


def patients() -> pd.DataFrame:
    random, site = np.random.default_rng(0), np.repeat([0, 1, 2], [120, 60, 20])
    frame = pd.DataFrame(
        {
            "site": site,
            "y": np.arange(200) % 2,
            "age": random.normal(60 + 10 * (site == 1), 10),
            "smokes": (np.arange(200) % 5 == 0).astype(float),
            "ward": np.where(site == 2, "süd 🏥", np.where(np.arange(200) % 3, "north", "east")),
        }
    )
    frame.loc[:19, "age"] = np.nan
    return frame


def cohort_of(
    frame: pd.DataFrame, log: list[Part] | None = None, min_rows: tuple[int, ...] = (5, 5, 5), at: int = 0
) -> Cohort:
    sites = zip(frame.groupby("site"), min_rows, strict=True)
    summings = [
        describe_cohort(columns_of(rows, 2), [], least, bytes([site])) for (site, rows), least in sites
    ]
    return together(summings, log)[at]


def table_at(site: int, frame: pd.DataFrame) -> dict[tuple[str, str], list[str]]:
    cohort = cohort_of(frame, at=site)
    own = columns_of(frame[frame["site"] == site], 2)
    rows = table_one(cohort, own, without(cohort, describe_site(own, cohort)), "y", ["0", "1"], Labels())
    return {(row[0], row[1]): row[2:] for row in rows}


@settings(max_examples=20, derandomize=True, deadline=None)
@given(st.lists(st.lists(st.tuples(*[st.sampled_from([0, 1, MAX_IN_KEY])] * 4)), min_size=1, max_size=4))
def test_a_tally_has_the_keys_of_all_sites(sites: list[list]) -> None:
    expected = {key: sum(key in each for each in sites) for site in sites for key in site}
    assert together([tally("counts", each) for each in sites]) == [expected] * len(sites)


def test_a_tally_grows_with_its_keys() -> None:
    keys, log = [(index, 0, 0, 0) for index in range(3000)], list[Part]()
    assert together([tally("counts", keys)], log)[0] == dict.fromkeys(keys, 1)
    assert len(log) == 2


@pytest.mark.parametrize("unit", [1e-9, 1, 1e15])
def test_means_and_deviations_are_those_of_the_pooled_rows_in_any_unit(unit: float) -> None:
    frame, log = patients().assign(age=lambda f: f["age"] * unit), list[Part]()
    mean_G, deviation_G = cohort_of(frame, log).numbers["age"].mean_and_deviation(1)

    assert mean_G == pytest.approx([frame["age"].mean(), *frame.groupby("y")["age"].mean()], rel=1e-12, abs=0)
    assert deviation_G == pytest.approx(
        [frame["age"].std(), *frame.groupby("y")["age"].std()], rel=1e-10, abs=0
    )
    assert all(np.abs(part.values).max() < 1e15 for part in log)


def test_table_one() -> None:
    frame = patients()
    table, here, there = (
        table_at(1, frame),
        frame["age"][frame["site"] == 1],
        frame["age"][frame["site"] != 1],
    )
    distance = (here.mean() - there.mean()) / np.sqrt((here.var() + there.var()) / 2)

    assert table["column", "figure"] == ["all", "y = 0", "y = 1", "this site", "SMD"]
    assert table["rows", "n"] == ["200", "100", "100", "60", ""]
    assert table["age", "mean (SD)"][0] == f"{frame['age'].mean():.1f} ({frame['age'].std():.1f})"
    assert table["age", "mean (SD)"][-1] == f"{distance:.2f}"
    assert table["age", "(Missing): n (%)"][:4] == ["20 (10.0)", "10 (10.0)", "10 (10.0)", "0 (0.0)"]
    assert table["smokes", "1: n (%)"] == ["40 (20.0)", "20 (20.0)", "20 (20.0)", "12 (20.0)", "0.00"]
    assert table["ward", "süd 🏥: n (%)"][:4] == ["20 (10.0)", "10 (10.0)", "10 (10.0)", "0 (0.0)"]


def test_a_small_cell_is_withheld_and_does_not_follow_from_the_others() -> None:
    frame = patients()
    frame.loc[182:, "y"] = 0  # leaves one row of the class 1 in the south
    table = table_at(0, frame)
    assert table["ward", "süd 🏥: n (%)"][:3] == ["20 (10.0)", "*", "*"]
    assert table["ward", "east: n (%)"][:3] == ["60 (30.0)", "*", "*"]
    assert "*" not in table["ward", "north: n (%)"]


def test_what_few_rows_have_is_never_summed() -> None:
    frame = patients().assign(dose=0.0, rare=np.nan, marker=np.nan)
    frame.loc[[0, 130], "ward"], frame.loc[:2, "dose"], frame.loc[:3, "rare"] = "prison", 17.0, 23.0
    frame.loc[[1, *range(0, 40, 2)], "marker"] = np.arange(21.0) + 3  # of the class 1, only one row has it
    other = frame.copy()
    other.loc[:2, "dose"], other.loc[:3, "rare"], other["ward"] = (
        99.0,
        5.0,
        frame["ward"].replace("prison", "palace"),
    )
    other.loc[[0, 1], "marker"] = frame.loc[[1, 0], "marker"].to_numpy()
    logs = list[Part](), list[Part]()
    cohort = cohort_of(frame, logs[0])
    cohort_of(other, logs[1])

    differing = {one.name for one, another in zip(*logs, strict=True) if (one.values != another.values).any()}
    assert all(name.endswith(("-padded", "-terms")) for name in differing)  # which are under pads
    assert [*cohort.categories["ward"]] == ["east", "north", "süd 🏥", OTHER]
    design, changes = design_of(
        cohort,
        "binomial",
        ["dose", "rare"],
        "y",
        {},
        DesignTerms.of(cohort, ["dose", "rare"], by_class=False),
    )
    assert [term.name for term in design.terms if term.unit] == ["(Intercept)", "ward=east", "ward=süd 🏥"]
    assert [*changes] == ["dose", "rare", "ward"]


def test_the_strictest_site_sets_the_threshold() -> None:
    cohort = cohort_of(patients(), min_rows=(5, 25, 5))
    # The south has 20 rows, and so has the east without those of the first site.
    assert cohort.min_rows == 25 and cohort.categories["ward"][OTHER][0] == 20 + 60


@pytest.mark.parametrize(
    ("first", "told"),
    [(0, "members have b,"), (1, "this site lacks")],
)
def test_sites_that_mean_different_models_are_told(first: int, told: str) -> None:
    rows = columns_of(patients(), 2)
    sites = [describe_cohort(rows, ["a", "b"], 5), describe_cohort(rows, ["a"], 5)]
    with pytest.raises(ConfigError, match=told):
        together([sites[first], sites[1 - first]])
    assert alone(describe_cohort(rows, ["a", "b"], 5)).num_rows == 200


def test_a_few_gaps_hide_no_large_category_and_do_not_follow_from_the_table() -> None:
    frame = patients()
    frame.loc[[0, 130], "ward"], frame.loc[[1, 131], "smokes"] = "", np.nan
    table = table_at(0, frame)
    wards = {figure: cells[0] for (column, figure), cells in table.items() if column == "ward"}
    assert wards == {
        "east: n (%)": "59 (29.5)",
        "north or (Other): n (%)†": "121 (60.5)",
        "süd 🏥: n (%)": "20 (10.0)",
    }
    assert table["smokes", "1: n (%)"][:3] == ["40 (20.0)", "20 (20.0)", "20 (20.0)"]


def test_the_codes_one_and_two_are_counted() -> None:
    table = table_at(0, patients().assign(smokes=lambda f: f["smokes"] + 1))
    assert [(figure, cells[0]) for (column, figure), cells in table.items() if column == "smokes"] == [
        ("1: n (%)", "160 (80.0)"),
        ("2: n (%)", "40 (20.0)"),
    ]


def test_no_small_count_of_this_site_follows_by_difference_or_from_its_distance() -> None:
    frame = patients().assign(arm=lambda f: np.where(f.index % 7 < 3, "a", "b"))
    frame.loc[120:179, ["arm", "smokes"]] = "a", 1.0
    frame.loc[120, "arm"] = "b"
    frame.loc[121, "smokes"] = 0.0
    table = table_at(1, frame)
    for row in (("arm", "a: n (%)"), ("arm", "b: n (%)"), ("smokes", "1: n (%)")):
        assert table[row][0] != "*" and table[row][-2:] == ["*", ""]


def test_no_cell_of_table_one_is_the_visits_of_one_patient() -> None:
    frame = patients().assign(
        person=lambda f: f.index, age=lambda f: f["age"].fillna(60 + f.index.to_series())
    )
    frame.loc[::4, "age"] = np.nan
    visits = frame.loc[[199] * 7].assign(person=200, age=np.nan, ward="east")
    table = table_at(2, pd.concat([frame, visits]))
    assert table["age", "(Missing): n (%)"][:3] == ["57 (27.5)", "*", "*"]
    assert table["ward", "east: n (%)"][3] == table["ward", "süd 🏥: n (%)"][3] == "*"


def test_a_row_of_means_has_one_number_of_decimals() -> None:
    frame = patients().assign(age=lambda f: f["age"] * (0.1 + f["y"]))
    assert {
        len(cell.split()[0].partition(".")[2]) for cell in table_at(0, frame)["age", "mean (SD)"][:4]
    } == {1}


def test_table_one_does_not_count_the_treated_as_untreated() -> None:
    table = table_at(
        0, patients().assign(arm=lambda f: np.where((f.index > 60) & (f.index < 122), "drug", "usual"))
    )
    assert [cells for (column, _), cells in table.items() if column == "arm"] == [[*"****", ""]]
