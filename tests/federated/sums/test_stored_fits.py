"""Exact regressions that earlier releases have stored go on. `stored-fits.tar.xz` has the rows of three sites, and their run
folders: of 0.3.0 after a fit; of 0.2.0 after one, and after a kill in Newton's second step, whose total only lima had."""

from __future__ import annotations

import tarfile
from pathlib import Path

import pandas as pd
import pytest
from training.tasks.table.test_exact import LOGISTIC, Sites, assert_pooled, further_warnings
from wording import Naming

from p2pcodistill.assembly.config import FormerMembers
from p2pcodistill.federated.own_model.recommendation import digest_in
from p2pcodistill.federated.sums.store import FirstSums, FolderSumStore, Kept
from p2pcodistill.training.trainer.exact.home import read_other_sites

NAMES = ("berlin", "lima", "tokyo")


def results_in(folder: Path) -> dict[Path, bytes]:
    paths = [path.relative_to(folder) for path in folder.rglob("*") if path.is_file()]
    return {
        path: (folder / path).read_bytes()
        for path in paths
        if path.parts[0] not in ("store", "training", "config.json")
    }


@pytest.mark.parametrize("state", ["half-way", "finished", "0.3.0"])
def test_a_stored_fit_opens_and_its_members_fit_anew_under_the_thresholds(state: str, tmp_path: Path) -> None:
    with tarfile.open(Path(__file__).with_name("stored-fits.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    folder, frame = tmp_path / state, pd.read_csv(tmp_path / "patients.csv")
    if state == "0.3.0":
        assert read_other_sites(folder / "lima/training", digest_in(folder / "lima/model"))
    if state != "half-way":
        assert_pooled(folder, NAMES, frame)
    results = results_in(folder / "lima")
    sites = Sites(folder, frame, LOGISTIC)
    for name, site in sites.copies.network.sites.items():
        for held in FolderSumStore(folder / name / "store/sums").values():
            if not isinstance(held, FirstSums):  # which only says whom to wait for
                site._sum_store[(held.total if isinstance(held, Kept) else held.entry).sum] = held
        assert len(site._sum_store) > 3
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
    with tarfile.open(Path(__file__).with_name("stored-fits.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    failures = dict[str, Exception]()
    sites = Sites(
        tmp_path / "0.3.0", pd.read_csv(tmp_path / "patients.csv"), LOGISTIC, on_failure=failures.__setitem__
    )
    results = results_in(sites.folder / "lima")
    sites.tables["former"] = FormerMembers(retired=("tokyo",))
    sites.copies.run()
    assert str(failures["lima"]) == Naming("tokyo", "continue")
    assert results_in(sites.folder / "lima") == results and not sites.events["part-published"]
