"""Sites that describe or fit a table again, through their nodes' masked sums in virtual time."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from helpers.lockstep import columns_of
from training.regression.curious import SITES, Totals, random_table, recovered
from training.tasks.table.test_exact import LOGISTIC, Sites, patients

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.state.ending import ending_of
from p2pcodistill.errors import DataError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.sums import numbers
from p2pcodistill.federated.sums.added_rows import AddedRows, keys_of
from p2pcodistill.federated.sums.events import RowsLacking
from p2pcodistill.federated.sums.party import Party
from p2pcodistill.federated.sums.status import SumsStatus
from p2pcodistill.training.tasks.table.changes import differs_in_few, views_of
from p2pcodistill.training.trainer.exact.fit import ExactFit

pytestmark = pytest.mark.usefixtures("shared_plots")


def run_again(sites: Sites) -> None:
    for site in sites.copies.network.sites.values():
        if site.is_up:
            site.kill()
        site.start()
    sites.copies.run()


@pytest.mark.parametrize(("seed", "min_rows"), [(0, 5), (1, 5), (5, 5), (0, 1)])
def test_a_curious_member_recovers_no_row_from_its_totals_after_kills_and_repeats(
    seed: int, min_rows: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    series: dict[Any, dict[str, Any]] = defaultdict(dict)
    keep = Party._keep

    def keep_and_copy(party: Party, closed: Any, own_numbers: bytes) -> None:
        keep(party, closed, own_numbers)
        if party._name == "berlin" and closed.total.members:
            assert closed.total.members == SITES
            sum_id, data = closed.record.sum, party._store.get(closed.record.sum).numbers
            total = numbers.decode(data, len(SITES), torch.zeros(len(data) // 16, dtype=torch.float64))
            series[sum_id.scope, sum_id.number][sum_id.name.split("-", 2)[2]] = total.numpy()

    monkeypatch.setattr(Party, "_keep", keep_and_copy)
    frame, random = random_table(seed), np.random.default_rng(seed)
    victim, at_s = str(random.choice(SITES)), float(random.uniform(0.2, 1.2))
    faults = [
        {"kind": "kill", "sites": [victim], "at_s": at_s},
        {"kind": "restart", "sites": [victim], "at_s": 3.0},
    ]
    task = {"label_column": "y", "classes": [0, 1], "features": ["age", "weight", "dose", "marker", "ward"]}
    sites = Sites(
        tmp_path,
        frame,
        task,
        faults,
        lambda *_: None,
        min_rows=min_rows,
        thresholds="pairs",
        may_change=("*",),
    )
    sites.copies.run()
    assert (tmp_path / "berlin/model").is_dir()
    sites.frame = pd.concat([frame, frame[-2:-1].assign(age=47.0, weight=93.4)], ignore_index=True)
    sites.tables["global_model"] = GlobalModelConfig(wait_s=60, stage=2)
    sites.copies.go_on()
    sites.copies.run()

    held: list[Totals] = [*series.values()]
    # The product has the columns of numbers in the order of their names.
    known = sites.frame[["site", *sorted(["age", "weight", "dose", "marker"]), "ward", "y"]]
    assert recovered(held, known) == ([] if min_rows > 1 else [len(frame) - 1, len(frame)])


def test_all_stop_if_only_a_few_rows_of_a_site_have_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ExactFit, "fit", ExactFit.describe)
    frame, failures = patients({"berlin": 60, "lima": 70}), dict[str, Exception]()
    sites = Sites(tmp_path, frame[:120], LOGISTIC, on_failure=failures.__setitem__)
    sites.copies.run()
    sites.frame = frame[:121]
    run_again(sites)
    assert "lima" in str(failures.pop("berlin")) and "sums.min_rows" in str(failures.pop("lima"))
    assert {event.title[-10:] for _, event in sites.events["sum-taken"] if event.number} == {"counts-512"}
    sites.frame = frame
    run_again(sites)
    assert not failures and pd.read_csv(tmp_path / "berlin/table1.csv")["all"][0] == "130"


def test_a_few_changes_are_found_behind_other_columns_and_in_any_earlier_version(tmp_path: Path) -> None:
    frame = random_table(0).assign(person=lambda f: f.index)
    for version in (frame[:100], frame):
        AddedRows(tmp_path, "table").note(views_of(columns_of(version, 2)))

    def is_refused(changed: pd.DataFrame) -> bool:
        rows = columns_of(changed, 2)
        return differs_in_few(rows, AddedRows(tmp_path, "table").changes(views_of(rows)), 5)

    def with_new(num_alive: int, num_dead: int) -> pd.DataFrame:
        new = frame[100:].groupby("y")
        return pd.concat([frame[:100], new.get_group(0)[:num_alive], new.get_group(1)[:num_dead]])

    assert is_refused(with_new(9, 1)) and is_refused(with_new(9, 1).assign(age=lambda f: 12 * f["age"]))
    assert not any(
        map(
            is_refused,
            [frame[::-1], with_new(5, 0), with_new(5, 5), frame.drop(columns="age"), frame.assign(age=1.0)],
        )
    )
    assert is_refused(frame[:104]) and is_refused(frame[:101].assign(age=lambda f: 12 * f["age"]))
    assert is_refused(frame.assign(y=frame["y"].where(frame.index > 0, 1 - frame["y"])))
    assert is_refused(frame[:110].assign(person=lambda f: np.minimum(f.index, 100)))


@pytest.mark.parametrize("recoded", ["age", "weight", "dose"])
def test_one_corrected_category_is_found_beside_a_column_in_another_unit(
    recoded: str, tmp_path: Path
) -> None:
    frame = random_table(0)
    AddedRows(tmp_path, "table").note(views_of(columns_of(frame, 2)))
    frame[recoded] *= 12
    for changed, is_refused in ((frame, False), (frame.replace("prison", "east"), True)):
        rows = columns_of(changed, 2)
        assert differs_in_few(rows, AddedRows(tmp_path, "table").changes(views_of(rows)), 5) == is_refused


def test_a_site_with_few_deaths_may_correct_a_column(tmp_path: Path) -> None:
    frame = random_table(0).assign(y=lambda f: (f.index < 2).astype(int))
    AddedRows(tmp_path, "table").note(views_of(columns_of(frame, 2)))
    rows = columns_of(frame.assign(ward=frame["ward"] + " wing"), 2)
    assert not differs_in_few(rows, AddedRows(tmp_path, "table").changes(views_of(rows)), 5)


def test_a_stored_record_of_added_rows_is_read_and_a_damaged_one_is_refused(tmp_path: Path) -> None:
    stored = Path(__file__).with_name("stored") / "added-table.rows"
    assert AddedRows(stored.parent, "table").changes({"rows": keys_of("abde")}) == [{"rows": 2}]
    (tmp_path / stored.name).write_bytes(stored.read_bytes()[:-1])
    with pytest.raises(DataError, match=stored.name):
        AddedRows(tmp_path, "table")


def test_a_member_that_has_missed_a_description_joins_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ExactFit, "fit", ExactFit.describe)
    late = [{"kind": "kill", "sites": ["tokyo"], "at_s": 0.0}]
    sites = Sites(tmp_path, patients({"berlin": 60, "lima": 60, "tokyo": 60}), LOGISTIC, late, min_members=2)
    sites.copies.run()
    lacking = dict(sites.events.pop("rows-lacking"))["berlin"]
    assert [*lacking.members] == ["tokyo"]
    assert ending_of(
        SiteState(has_finished=True, parts={"federated.sums": SumsStatus(rows_lacking=lacking)})
    ).is_fault
    retired = SumsStatus(rows_lacking=RowsLacking({}, ["tokyo"]))
    assert not ending_of(SiteState(has_finished=True, parts={"federated.sums": retired})).is_fault
    run_again(sites)
    assert not sites.events["rows-lacking"]
    assert pd.read_csv(tmp_path / "berlin/table1.csv")["all"][0] == "180"
