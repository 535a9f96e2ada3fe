"""Exact regressions that earlier releases have stored go on. `stored-fits.tar.xz` has the rows of three sites, and their run
folders: of 0.3.0 after a fit; of 0.2.0 after one, and after a kill in Newton's second step, whose total only lima had.
`stored-fit-0.4.0.tar.xz` has the same of a finished fit, in which a fraction filled the one gap among whole numbers."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
from helpers.archives import unpack
from helpers.lockstep import columns_of
from helpers.lone_sites import spec_of
from helpers.wording import Naming
from training.tasks.table.test_exact import LOGISTIC, Sites, assert_pooled, further_warnings

from p2pcodistill import load_table_model
from p2pcodistill.assembly.config import FormerMembers
from p2pcodistill.errors import DataError
from p2pcodistill.federated.sums.store import FirstSums, FolderSumStore, Kept
from p2pcodistill.own_model.recommendation import digest_in
from p2pcodistill.training.regression.codings import id_of
from p2pcodistill.training.regression.tally import hashed
from p2pcodistill.training.trainer.exact.history import CODINGS_FILE, open_history
from p2pcodistill.training.trainer.exact.home import read_other_sites

pytestmark = pytest.mark.usefixtures("shared_plots")

NAMES = ("berlin", "lima", "tokyo")


def results_in(folder: Path) -> dict[Path, bytes]:
    paths = [path.relative_to(folder) for path in folder.rglob("*") if path.is_file()]
    return {
        path: (folder / path).read_bytes()
        for path in paths
        if path.parts[0] not in ("store", "training", "config.json")
    }


def load_sums(sites: Sites) -> None:
    for name, site in sites.copies.network.sites.items():
        for held in FolderSumStore(sites.folder / name / "store/sums").values():
            if not isinstance(held, FirstSums):  # which only says whom to wait for
                site._sum_store[(held.total if isinstance(held, Kept) else held.entry).sum] = held
        assert site._sum_store


def test_an_update_does_not_sum_a_few_people_differently_than_the_stored_fit(tmp_path: Path) -> None:
    unpack(Path(__file__).with_name("stored-fit-0.4.0.tar.xz"), tmp_path)
    frame = pd.read_csv(tmp_path / "patients.csv")
    failures = dict[str, Exception]()
    task = LOGISTIC | {"features": ["age", "arm", "nights"]}
    results = results_in(tmp_path / "lima")
    sites = Sites(
        tmp_path, frame, task, on_failure=failures.__setitem__, thresholds="terms", may_change=("arm",)
    )
    load_sums(sites)
    sites.copies.run()

    assert str(failures["lima"]) == Naming("'nights' is left out", "earlier sum")
    assert "drug or (Other)" in (tmp_path / "lima/table1.csv").read_text()  # the smaller arm, as before
    assert results_in(tmp_path / "lima/training/set-aside/release-0.4.0") == results
    summed = frame.replace("surgery", "drug").fillna(round(frame["nights"].mean(), 1))
    expected = smf.logit("died ~ age + arm + nights", summed).fit(disp=0).predict()
    assert load_table_model(tmp_path / "lima/model").predict_proba(frame)[:, 1] == pytest.approx(expected)


def test_stored_codings_are_read_and_damaged_ones_are_refused(tmp_path: Path) -> None:
    stored = (Path(__file__).with_name("stored") / CODINGS_FILE).read_bytes()
    spec = spec_of({"name": "table"}, tmp_path)
    spec.training_folder.mkdir(exist_ok=True)
    rows = columns_of(pd.DataFrame({"site": 0, "x": [np.nan] * 100}))
    (spec.training_folder / CODINGS_FILE).write_bytes(stored)
    history = open_history(spec, rows, 5, writes=False)
    assert history.fills(rows) == {"x": 8} and history.hosts(rows) == {"ward": {id_of(hashed("north"))}}
    (spec.training_folder / CODINGS_FILE).write_bytes(stored[:-9])
    with pytest.raises(DataError, match=CODINGS_FILE):
        open_history(spec, rows, 5, writes=False)


@pytest.mark.parametrize("state", ["half-way", "finished", "0.3.0"])
def test_a_stored_fit_opens_and_its_members_fit_anew_under_the_thresholds(state: str, tmp_path: Path) -> None:
    unpack(Path(__file__).with_name("stored-fits.tar.xz"), tmp_path)
    folder, frame = tmp_path / state, pd.read_csv(tmp_path / "patients.csv")
    if state == "0.3.0":
        assert read_other_sites(folder / "lima/training", digest_in(folder / "lima/model"))
    if state != "half-way":
        assert_pooled(folder, NAMES, frame)
    results = results_in(folder / "lima")
    sites = Sites(folder, frame, LOGISTIC)
    load_sums(sites)
    sites.copies.run()

    assert_pooled(folder, NAMES, frame)
    assert {event.number for _, event in sites.events["part-published"]} == {1}, (
        "nothing is added to the old sums"
    )
    assert len(sites.events["global-model-finished"]) == len(NAMES)
    assert len(further_warnings(sites)) == (0 if state == "half-way" else len(NAMES))
    if state != "half-way":
        assert results_in(folder / "lima/training/set-aside/earlier-release") == results


def test_an_update_does_not_fit_anew_without_a_retired_member(tmp_path: Path) -> None:
    unpack(Path(__file__).with_name("stored-fits.tar.xz"), tmp_path)
    failures = dict[str, Exception]()
    sites = Sites(
        tmp_path / "0.3.0", pd.read_csv(tmp_path / "patients.csv"), LOGISTIC, on_failure=failures.__setitem__
    )
    results = results_in(sites.folder / "lima")
    sites.tables["former"] = FormerMembers(retired=("tokyo",))
    sites.copies.run()
    assert str(failures["lima"]) == Naming("tokyo", "continue")
    assert results_in(sites.folder / "lima") == results and not sites.events["part-published"]
