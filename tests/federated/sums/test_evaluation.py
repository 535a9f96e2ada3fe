"""The scores of `node --evaluate` keep the thresholds of other totals."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from p2pcodistill.assembly.config import NodeConfig, Place
from p2pcodistill.errors import DataError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.sums import numbers
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.metrics.classification import score_classes
from p2pcodistill.simulation.lockstep_sums import sum_in_lockstep
from p2pcodistill.simulation.virtual.specs import spec_of
from p2pcodistill.training.trainer.evaluating.rows import Layout, read_rows
from p2pcodistill.training.trainer.evaluating.together import sum_with_members


def patients(num_ill: int = 30, num_well: int = 30, num_missed: int = 8, seed: int = 0) -> pd.DataFrame:
    """The model misses `num_missed` of the ill, and raises 8 false alarms."""
    ill = np.repeat([1, 0], [num_ill, num_well])
    is_flagged = np.concatenate([np.arange(num_ill) >= num_missed, np.arange(num_well) < 8])
    risk = (is_flagged + np.random.default_rng(seed).uniform(0.1, 0.9, len(ill))) / 2
    return pd.DataFrame({"person": np.arange(len(ill)), "risk": risk, "ill": ill})


def scores_of(frame: pd.DataFrame) -> Any:
    frame = frame.dropna()
    return score_classes(
        np.column_stack([1 - frame["risk"], frame["risk"]]), frame["ill"].to_numpy(int), "ny"
    )


def evaluated(
    folder: Path,
    *frames: pd.DataFrame,
    model: str = "m",
    stage: int = 1,
    min_rows: tuple[int, ...] = (5, 5, 5),
) -> Any:
    """What the first of three sites with these rows gets."""
    sites, names = {}, ("berlin", "lima", "tokyo")
    for name, frame, least in zip(names, frames, min_rows, strict=True):
        (folder / name / "training").mkdir(parents=True, exist_ok=True)
        frame.to_csv(path := folder / f"{name}.csv", index=False)
        scores, config = scores_of(frame), SumsConfig(min_rows=least)
        rows = read_rows([path], Layout(None, "ill", "person"), scores, lambda: None)
        tables = {
            "sums": config,
            "global_model": GlobalModelConfig(stage=stage),
            "place": Place(members=names),
        }
        spec = spec_of(NodeConfig(name=name), folder / name).model_copy(update={"site": name, **tables})
        sites[name] = config, lambda sums, own=(spec, model, scores, rows): sum_with_members(sums, *own)
    return sum_in_lockstep(sites)["berlin"]


def test_without_small_cells_the_scores_are_those_of_the_pooled_rows(tmp_path: Path) -> None:
    frames = [patients(seed=0), patients(seed=1), patients(2, 40, 1)]
    found, expected = evaluated(tmp_path, *frames).result.pooled, scores_of(pd.concat(frames))
    for name in ("accuracy", "sensitivity", "specificity", "precision", "log_loss"):
        assert found.metrics[name].value == pytest.approx(expected.metrics[name].value)
    assert found.metrics["auc"].num_rows == 120, "tokyo's AUC would be the ranks of two people"


@pytest.mark.parametrize(
    "others",
    [
        lambda few: (patients(few, num_missed=0), patients(0, num_missed=0)),
        lambda few: (patients(num_missed=few), patients(num_missed=0)),
    ],
    ids=["ill at the other sites", "missed at all sites"],
)
def test_a_count_of_a_few_people_is_in_no_total(
    others: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    totals, decode = [], numbers.decode
    monkeypatch.setattr(numbers, "decode", lambda *given: totals.append(decode(*given)) or totals[-1])
    found = evaluated(tmp_path / "few", patients(num_missed=0), *others(3)).result
    assert not found.have_classes and found.pooled.metrics.keys() == {"accuracy", "log_loss", "auc"}
    size = len(totals[-1])
    assert evaluated(tmp_path / "enough", patients(num_missed=0), *others(5)).result.have_classes
    assert len(totals[-1]) == size + 2 * 3, "only now does the sum have three counts of each class"


def test_the_visits_of_one_patient_count_once(tmp_path: Path) -> None:
    visits = patients().assign(person=lambda frame: frame["person"] * (frame["ill"] == 0))
    assert not evaluated(tmp_path / "class", patients(), visits, patients(0)).result.have_classes
    one_patient = patients().assign(person=1)
    assert evaluated(tmp_path / "site", patients(), patients(), one_patient).members == ("berlin", "lima")


def test_the_strictest_site_sets_the_threshold(tmp_path: Path) -> None:
    frames = patients(), patients(10, num_missed=0), patients(0)
    assert evaluated(tmp_path / "5", *frames).result.have_classes
    assert not evaluated(tmp_path / "12", *frames, min_rows=(12, 5, 5)).result.have_classes
    with pytest.raises(DataError, match=r"sums\.min_rows"):
        evaluated(tmp_path / "all", patients(), patients(3, 8), patients(0, 8), min_rows=(25, 5, 5))


@pytest.mark.parametrize("again", [{"stage": 2}, {"model": "another"}])
def test_no_second_evaluation_has_the_rows_of_a_site_of_which_only_a_few_have_changed(
    again: dict[str, Any], tmp_path: Path
) -> None:
    frame, other = patients(40), patients()
    evaluated(tmp_path, other, frame[10:], other)
    unlabelled = patients().assign(ill=None, person=lambda rows: rows["person"] + 100)
    relabelled = frame[10:].assign(ill=lambda rows: rows["ill"].where(rows.index > 10, 0))
    for changed in (frame[9:], pd.concat([frame[9:], unlabelled]).assign(exported="today"), relabelled):
        with pytest.raises(DataError, match="lima"):
            evaluated(tmp_path, other, changed, other, **again)
        for path in tmp_path.glob("*/training/attempts.json"):
            path.unlink()  # these sums have no nodes, which would tell all members of the failure
    assert evaluated(tmp_path, other, frame, other, **again).result.pooled.num_rows == 190
