"""Which category or code a few rows are counted with, and that no later stage counts only these differently."""

from __future__ import annotations

from collections import defaultdict
from functools import partial

import numpy as np
import pandas as pd
import pytest
from training.regression.test_marks import VICTIM, fitted, table

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.codings import DIFFERS, History
from p2pcodistill.training.regression.cohort import OTHER
from p2pcodistill.training.regression.summing import Part


@pytest.fixture
def stage() -> partial:
    return partial(fitted, histories=defaultdict(History), may_change=["*"])


def wards(*, has_prisoner: bool = True) -> pd.DataFrame:
    """Four patients of each site are in the south, and as many in the west."""
    frame = table().assign(ward=(["south", "west"] * 4 + ["east"] * 30 + ["north"] * 62) * 3)
    if has_prisoner:
        frame.loc[VICTIM, "ward"] = "prison"
    return frame


@pytest.mark.each_value_once
@pytest.mark.parametrize("thresholds", [(5, 10), (10, 5)])
@pytest.mark.parametrize("num_new", [0, 12])
def test_no_stage_moves_one_patient_to_another_category(
    thresholds: tuple[int, int], num_new: int, stage: partial
) -> None:
    first, second = thresholds
    before = stage(wards(), min_rows=first)
    frame = pd.concat([wards(), wards().tail(num_new)])
    log = list[Part]()
    with pytest.raises(DataError, match="'ward' is left out, since an earlier sum"):
        stage(frame, min_rows=second, may_change=(), log=log)
    assert not [part for part in log if part.name.startswith(("newton", "combinations-pooled"))]
    assert len(stage(frame, min_rows=second).design.categories["ward"]) == 1
    assert stage(wards(), min_rows=first).design == before.design


@pytest.mark.parametrize("thresholds", [(5, 10), (10, 5)])
def test_whole_categories_and_gaps_may_lose_or_gain_their_terms(
    thresholds: tuple[int, int], stage: partial
) -> None:
    frame = wards(has_prisoner=False)
    frame.loc[20::25, "x"] = np.nan
    designs = [stage(frame, min_rows=each).design for each in thresholds]
    assert designs == [fitted(frame, min_rows=each, may_change=["*"]).design for each in thresholds]
    assert designs[0] != designs[1]


@pytest.mark.parametrize("rules", [("terms", "pairs"), ("pairs", "terms")])
def test_no_stage_recodes_one_patient(rules: tuple[str, str], stage: partial) -> None:
    frame = table().assign(ecog=lambda f: np.where(f.index == VICTIM, 3, f.index % 2))
    with pytest.raises(DataError, match="nearer"):  # which sums no products, and so binds nobody
        stage(frame, rule="pairs", may_change=())
    assert stage(frame, rule=rules[0]).design.numbers["ecog"].deviation
    assert stage(frame, rule=rules[1]).changes["ecog"].why == DIFFERS


def test_no_stage_rounds_a_few_values_that_were_summed(stage: partial) -> None:
    frame = table()
    frame.loc[[VICTIM, VICTIM + 1], "x"] += 0.3
    assert not stage(frame, min_rows=2).changes
    assert stage(frame).changes["x"].why == DIFFERS


def test_new_rows_at_another_site_change_nothing_for_a_few_rows(stage: partial) -> None:
    frame = wards().assign(smoker=lambda f: 1.0 * (f.index % 3 == 0))
    frame.loc[VICTIM, ["x", "smoker"]] = np.nan
    more = frame[:100].assign(x=lambda f: f["x"] + 5, smoker=1.0, ward="east")
    grown = pd.concat([frame, more, more])
    before, after, afresh = (
        np.array([design.numbers["x"].fill, design.numbers["smoker"].fill, design.merged["ward"][OTHER]])
        for design in (stage(frame).design, stage(grown).design, fitted(grown, may_change=["*"]).design)
    )
    assert (before == after).all() and (before != afresh).all()


@pytest.mark.parametrize("num_sites", [1, 2, 3])
@pytest.mark.parametrize("sizes", [(234, 126, 30), (130, 131, 129), (30, 126, 234), (9000, 9100, 50)])
def test_a_few_rows_join_the_most_frequent_category_or_code(sizes: tuple[int, ...], num_sites: int) -> None:
    random = np.random.default_rng(0)
    frame = pd.DataFrame({"arm": [*np.repeat([*"abc"], sizes), "surgery"]})
    frame["site"] = np.resize(["berlin", "lima", "tokyo"][:num_sites], len(frame))
    frame["code"] = random.permutation([*np.repeat([0, 1, 2], sizes), np.nan])
    frame["y"] = random.normal(size=len(frame))
    design = fitted(frame, "gaussian", may_change=["*"]).design
    assert design.merged["arm"] == {OTHER: "abc"[np.argmax(sizes)]}
    assert design.numbers["code"].fill == np.argmax(sizes)


@pytest.mark.parametrize("names", ["ab", "ba"])
def test_gaps_that_are_few_in_a_class_join_the_most_frequent_category(names: str) -> None:
    frame = table().assign(arm=np.tile(np.repeat(["", *names], [4, 52, 44]), 3))
    frame["y"] = np.where(frame["arm"] == "", frame.index == 0, frame.index % 2)
    assert {*fitted(frame, rule="pairs", may_change=["*"]).design.merged["arm"]} == {"", names[0]}
