"""Categories with too few people are taken together in a way that a paper can print."""

from __future__ import annotations

import itertools

import numpy as np
import pandas as pd
import pytest
from helpers.lockstep import columns_of, studies_of, together
from training.regression.curious import random_table, recovered

from p2pcodistill.training.regression.cohort import JOINER, describe_cohort, describe_site
from p2pcodistill.training.regression.labels import Labels
from p2pcodistill.training.regression.scales import Declared, steps_of
from p2pcodistill.training.regression.summing import Part
from p2pcodistill.training.regression.table_one import table_one, without

SCALES = {
    "roman": (["stage 0", "stage i", "stage ii", "stage iii", "stage iv"], False),
    "codes": (["2", "3", "9", "10", "11"], False),
    "words": (["none", "mild", "moderate", "severe", "critical"], False),
    "listed": (["keine", "leicht", "mittel", "schwer", "extrem"], True),
}


def table(counts: dict[str, int]) -> pd.DataFrame:
    """The rows of each category of `x` go to the sites and the classes in turn."""
    values = np.repeat([*counts], [*counts.values()])
    place = np.arange(len(values))
    age = np.random.default_rng(0).normal(60, 10, len(values))
    return pd.DataFrame({"site": place % 3, "x": values, "age": age, "y": place // 3 % 2})


def levels_of(frame: pd.DataFrame, **options: object) -> set[str]:
    first, *others = (each.design for each in studies_of(frame, "binomial", **options).values())
    assert others == [first] * len(others)
    return {level for level, _ in first.categories["x"]}


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("kind", SCALES)
def test_ordered_categories_only_join_neighbours_and_no_cell_is_few(kind: str, seed: int) -> None:
    (names, is_listed), random = SCALES[kind], np.random.default_rng(seed)
    frame = table(dict(zip(names, random.permutation([2, 9, 30, 200, 300]).tolist(), strict=True)))
    frame["ward"] = random.choice(["east", "north"], len(frame), p=[0.25, 0.75])
    declared = {"x": Declared(names, is_listed=True)} if is_listed else None

    design = studies_of(frame, "binomial", declared=declared)["0"].design

    runs = sorted([*map(names.index, level.split(JOINER))] for level, _ in design.categories["x"])
    assert 1 < len(runs) < len(names) and [*itertools.chain(*runs)] == [*range(len(names))]
    frame = frame.assign(**design.places(columns_of(frame, 2)))
    assert (frame["x"] >= 0).all()
    for site in range(3):
        assert frame[frame["site"] != site].groupby(["x", "ward"]).size().min() >= 5
    assert frame.groupby(["x", "y"]).size().min() >= 5


@pytest.mark.parametrize(
    "names",
    [
        ["<18", "18-39", "40-59", "60", ">60"],
        ["(0,5]", "(5,10]", "(10,20]"],
        ["t1a", "t1b", "t2", "t10"],
        ["i", "iia", "iib", "iv", "v"],
        ["low", "medium", "high"],
        ["well", "moderate", "poor"],
    ],
)
def test_the_names_of_a_scale_go_before_a_list_with_its_reference_in_front(names: list[str]) -> None:
    listed = Declared([names[1], names[0], *names[2:]], is_listed=True)
    for declared in (listed, Declared()):
        ranks = steps_of(names, names, declared).ranks
        assert all(ranks[low] < ranks[high] for low, high in itertools.pairwise(names))


def test_a_rare_name_from_the_rows_is_not_public_and_an_alphabet_is_no_order() -> None:
    factor = ["flu", "covid", "hiv"]
    assert steps_of(factor, factor[:2], Declared(factor)).public == ()
    assert "iiic" not in steps_of(["i", "ii", "iiic"], ["i", "ii"], Declared()).public
    assert not steps_of(factor, factor, Declared(sorted(factor), is_listed=True)).ranks


def test_sites_that_declare_other_orders_fit_without_any() -> None:
    frame, orders = table({"b": 90, "a": 90, "c": 2}), (["b", "a", "c"], ["b", "c", "a"], ["b", "a", "c"])
    cohorts = together(
        [
            describe_cohort(columns_of(rows, 2), [], 5, None, {"x": Declared(order, is_listed=True)})
            for (_, rows), order in zip(frame.groupby("site"), orders, strict=True)
        ]
    )
    assert all(not each.ranks and each.hosts == cohorts[0].hosts != {} for each in cohorts)


def test_gaps_join_the_rare_categories_or_else_the_most_frequent_and_no_category_joins_them() -> None:
    def with_one_death(counts: dict[str, int], name: str) -> pd.DataFrame:
        frame = table(counts)
        frame.loc[frame["x"] == name, "y"] = [1] + [0] * (counts[name] - 1)
        return frame

    counts = {"1": 60, "2": 200, "3": 90, "": 24}
    assert levels_of(with_one_death(counts, "")) == {"1", "2 OR (Missing)", "3"}
    assert levels_of(with_one_death(counts, "1")) == {"1 OR 2", "3", ""}
    wards = {"east": 60, "north": 200, "": 24} | {f"ward {letter}": 2 for letter in "abcdefghijklmnopqr"}
    assert levels_of(with_one_death(wards, "")) == {"east", "north", "(Other) OR (Missing)"}
    assert len(levels_of(with_one_death({"false": 200, "true": 30, "": 60}, "true"))) == 1


def test_table_one_prints_a_joint_category_in_its_place() -> None:
    frame = table({"i": 3, "ii": 120, "iii": 60, "iv": 30})
    sites = [columns_of(rows, 2) for _, rows in frame.groupby("site")]
    cohort = together([describe_cohort(rows, [], 5) for rows in sites])[0]
    own, labels = describe_site(sites[0], cohort), Labels(categories={"x": {"ii": "II", "iii": "III"}})
    rows = table_one(cohort, sites[0], without(cohort, own), "y", ["0", "1"], labels)
    assert [(row[1].partition(":")[0], row[2].split()[0]) for row in rows if row[0] == "x"] == [
        ("I or II", "123"),
        ("III", "60"),
        ("IV", "30"),
    ]
    assert labels.category("x", "ii OR iii OR (Missing)") == "II or III (incl. missing)"


@pytest.mark.parametrize("seed", [0, 1, 6, 7])
def test_a_curious_member_recovers_no_row_of_a_rare_step(seed: int) -> None:
    frame, log = random_table(seed), list[Part]()
    frame["ward"] = frame["ward"].map({"east": "i", "north": "ii", "west": "iii", "prison": "iv"})
    design = studies_of(frame, "binomial", log=log)["berlin"].design
    assert "iv" in design.merged["ward"]
    assert recovered([{part.name: part.values for part in log}], frame) == []
