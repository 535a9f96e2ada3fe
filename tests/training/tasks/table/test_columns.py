"""What is said of columns: before training, between sites, after a correction, and when a model is used."""

from __future__ import annotations

import itertools
import json
import shutil
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyreadstat
import pytest
import torch
from helpers.lone_sites import spec_of, train_alone
from helpers.wording import Naming

from p2pcodistill import load_table_model
from p2pcodistill.cli import main
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import DataError, GroupError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.virtual.training_job import ReferenceStudent
from p2pcodistill.training.tasks.base import load_task
from p2pcodistill.training.tasks.data_summary import overview_of
from p2pcodistill.training.tasks.table.data import load_site_rows
from p2pcodistill.training.tasks.table.drift import ColumnMoments, has_other_unit
from p2pcodistill.training.tasks.table.features import find_features
from p2pcodistill.training.trainer.loop import Training

Change = Callable[[pd.DataFrame], Any]
STORED = Path(__file__).parent


def patients(num_rows: int = 300, seed: int = 0) -> pd.DataFrame:
    random = np.random.default_rng(seed)
    frame = pd.DataFrame(
        {
            "ef": random.normal(55, 9, num_rows).round(),
            "crp": random.lognormal(0, 1, num_rows).round(2),
            "angina": random.integers(0, 2, num_rows),
            "smokes": random.choice(["yes", "no"], num_rows),
            "procedure": random.choice(["0117", "117", "0331"], num_rows),
        }
    )
    risk = (
        4 * (frame["procedure"] == "0117") + 2 * (frame["smokes"] == "yes") + random.normal(-2.5, 1, num_rows)
    )
    return frame.assign(label=(risk > 0).astype(int))


def table(frame: pd.DataFrame, folder: Path, **keys: Any) -> dict[str, Any]:
    frame.to_csv(folder / "a.csv", index=False)
    task = {
        "name": "table",
        "data": [str(folder / "a.csv")],
        "classes": [0, 1],
        "categories": {"procedure": []},
    }
    return task | keys


def every_tenth(cells: pd.Series, value: Any) -> pd.Series:
    return cells.where(cells.index % 10 > 0, value)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("run")
    train_alone(table(patients(), folder), folder, num_steps=100, learning_rate=0.1)
    return folder / "model"


@pytest.mark.parametrize(
    ("cells", "doubt"),
    [
        (lambda f: (f["ef"] // 4).astype(str) + " mmHg", 'task.format.units = { x = "mmHg" }'),
        (
            lambda f: (f["ef"] // 4).astype(str) + every_tenth(f["ef"].map(lambda _: " kg"), " lb"),
            "several units",
        ),
        (lambda f: f["crp"].where(f["crp"] > 2, "<2"), 'task.format.values = { x = { "<2" = NUMBER } }'),
        (lambda f: f["crp"].where(f["crp"] > 2, "negative"), "numbers among texts"),
        (lambda f: [f"{1 + row % 28}.03.2024 08:15" for row in f.index], "has dates"),
        (lambda f: 20240301 + f.index % 28, "seems to have dates"),
        (lambda f: 45000 + f.index % 28, "seems to have dates"),
        (lambda f: [f"{1 + row % 28:02}JAN2020" for row in f.index], "has dates"),
        (lambda f: [f"({row % 28})" for row in f.index], "numbers with marks"),
        (lambda f: np.resize(["yes ", "no "], len(f)), None),
        (lambda f: np.resize(["<40", "40-49", "50-59", "60-69", "70+"], len(f)), None),
        (lambda f: f["procedure"], "leading zeros"),
        (lambda f: np.resize([10115, 80331, 50667], len(f)), "seems to have codes"),
        (lambda f: every_tenth(f["ef"], 999), "is 999 in 30 row(s)"),
        (lambda f: every_tenth(f["ef"], 0), "is 0 in 30 row(s)"),
        (lambda f: every_tenth(f["crp"] + 0.5, 0), None),  # 0 is within the spread of the others
        (lambda f: every_tenth(f["crp"], -9), "is -9 in 30 row(s)"),
        (lambda f: every_tenth(f["ef"], f["ef"] / 100), "the same unit"),
        (lambda f: np.resize(["m", "male", "female"], len(f)), "are kept apart"),
        (lambda f: None, "has no values"),
        (lambda f: f["label"].map({0: "home", 1: "ward"}), "alone tells 'label'"),
        (lambda f: f["ef"].where(f["label"] == 1), "alone tells 'label'"),
        (lambda f: f["ef"] + 100 * f["label"], "alone tells 'label'"),
        (lambda f: np.resize(["1a", "2b", "3a", "4c", "5a"], len(f)), None),
        (lambda f: np.resize(["A+", "A-", "0+", "AB-"], len(f)), None),
        (lambda f: 1990 + f.index % 30, None),
        (lambda f: f.index % 11, None),
        (lambda f: (f["crp"] * 3).round(), None),
    ],
)
def test_what_is_doubtful_is_named(tmp_path: Path, cells: Change, doubt: str | None) -> None:
    frame = patients().assign(x=cells)
    overview = overview_of(spec_of(table(frame.drop(columns="procedure"), tmp_path, categories={})).task)
    assert [each.startswith("'x' ") and doubt in each for each in overview.doubts] == (
        [True] if doubt else []
    )
    assert [line[2:].split()[0] for line in overview.lines[1:]] == [
        "ef",
        "crp",
        "angina",
        "smokes",
        "label",
        "x",
    ]


def test_numbers_with_a_unit_are_not_taken_for_ids(tmp_path: Path) -> None:
    frame = patients().assign(crp=lambda f: f["crp"].astype(str) + " mg/l")
    with pytest.raises(DataError, match=r"'crp' .* 'mg/l'"):
        find_features(spec_of(table(frame, tmp_path)).task)
    assert (
        "crp"
        in find_features(spec_of(table(frame, tmp_path, format={"units": {"crp": "mg/l"}})).task).numbers
    )


def test_codes_with_labels_are_categories_but_a_scale_is_not(tmp_path: Path) -> None:
    frame = patients()[["angina", "label"]].assign(pain=lambda f: f.index % 11)
    labels = {
        "angina": {0: "never", 1: "often"},
        "pain": {0: "none", 10: "worst"},
        "label": {0: "well", 1: "ill"},
    }
    pyreadstat.write_sav(frame, tmp_path / "a.sav", variable_value_labels=labels)
    config = spec_of({"name": "table", "data": [str(tmp_path / "a.sav")], "classes": [0, 1]}).task
    site = load_site_rows(config, find_features(config))
    assert {*site.categories["angina"].values()} == {"never", "often"}
    assert site.rows.numbers_ND[:, 0].tolist() == frame["pain"].tolist()


def test_new_accept_and_check_show_the_columns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("a.csv").write_text(patients().to_csv(index=False) + "Total,1,1,,,1\n")
    for command in (
        "new trial --lead berlin --data a.csv --task table --classes 0 1 --listen tcp://127.0.0.1:0",
        "accept trial/trial.run.toml --name lima --data a.csv",
        "node trial/berlin.toml --check",
    ):
        assert main(command.split()) == 0
        said = "".join(capsys.readouterr())
        assert "smokes     2 categories: " in said and said == Naming("warning: 'procedure'", "leading")
    assert "data are in order" not in said


@pytest.mark.parametrize(
    ("column", "cells", "warning"),
    [
        ("ef", lambda f: f["ef"] + 22, "check its unit"),
        ("smokes", lambda f: every_tenth(f["smokes"], "unknown"), "6 row(s) have a category or gap"),
        ("procedure", lambda f: f.index + 1000, "60 row(s) have a category or gap"),
        ("ef", lambda f: every_tenth(f["ef"], 99), "is 99 in 6 row(s)"),
        ("ef", lambda f: every_tenth(f["ef"], 0), "is 0 in 6 row(s)"),
        ("crp", lambda f: every_tenth(f["crp"], -1), "is -1 in 6 row(s)"),
        ("crp", lambda f: None, "no value in any"),
        ("smokes", lambda f: None, "60 row(s) have a category or gap"),
        ("procedure", lambda f: f["procedure"].replace("0331", "331"), "other leading zeros"),
    ],
)
def test_a_file_is_held_against_training(
    model: Path, column: str, cells: Change, warning: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    [path] = table(patients(60, seed=1).assign(**{column: cells}), tmp_path)["data"]
    for command in (["predict", "--out", str(tmp_path / "out.csv")], ["evaluate"]):
        assert main([*command, str(model), path]) == 0
        [said] = [line for line in "".join(capsys.readouterr()).splitlines() if f"'{column}'" in line]
        assert warning in said


CLEARLY_OTHER = [
    ("angina", lambda f: f["angina"] + 1),
    ("ef", lambda f: f["ef"] / 100),
    ("crp", lambda f: f["crp"] * 100),
    ("smokes", lambda f: every_tenth(f["smokes"].map({"yes": "smoker", "no": "never"}), None)),
]


NOT_POOLED = [
    ("ef", lambda f: f["ef"] * 2.2),
    ("ef", lambda f: every_tenth(f["ef"], 999)),
    ("crp", lambda f: f["crp"] * 5),
    ("crp", lambda f: f["crp"] / 5),
    ("angina", lambda f: 2 * f["angina"] - 1),
    ("smokes", lambda f: f["smokes"].replace("yes", "smoker")),
    ("smokes", lambda f: "unknown"),
]
"""These also stop an exact fit."""


@pytest.mark.parametrize(("column", "cells"), CLEARLY_OTHER + NOT_POOLED)
def test_a_file_with_other_values_gets_no_figures_unless_they_are_called_right(
    model: Path, column: str, cells: Change, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    frame = patients(60, seed=1).assign(**{column: cells})
    [path] = table(frame, tmp_path)["data"]
    for command in (["evaluate"], ["predict", "--out", str(tmp_path / "out.csv")]):
        assert main([*command, str(model), path]) == 2 and not (tmp_path / "out.csv").exists()
        assert capsys.readouterr().err == Naming(repr(column), "task.may_differ")
        assert main([*command, str(model), path, "--set", f'task.may_differ=["{column.title()}"]']) == 0
        capsys.readouterr()
    with pytest.raises(DataError, match="may_differ"):
        load_table_model(model).predict(frame)
    assert len(load_table_model(model, may_differ=[column]).predict(frame)) == 60


def test_a_handful_of_rows_stop_in_another_unit_and_never_by_chance(model: Path) -> None:
    loaded = load_table_model(model)
    with pytest.raises(DataError, match=r"'ef'.*another unit"):
        loaded.predict(patients(6).assign(ef=lambda f: f["ef"] * 2.2))
    assert len(loaded.predict(patients(1).assign(ef=130))) == 1, "one patient may be extreme"
    for seed, num_rows in itertools.product(range(15), (5, 20, 40)):
        assert len(loaded.predict(patients(num_rows, seed))) == num_rows


@pytest.mark.parametrize(
    ("one", "other", "is_clear"),
    [
        ((37, 0.7), (98.9, 1.2), True),  # Celsius and Fahrenheit
        ((1.7, 0.1), (168, 11), True),  # metres and centimetres
        ((5.8, 1.9), (104, 35), True),  # glucose in mmol/l and mg/dl
        ((29, 5), (84, 5), False),  # the ages in maternity and geriatric wards
        ((6, 7), (90, 80), False),  # CRP in a practice and in intensive care
        ((1.5, 1), (14, 12), False),  # days in a day clinic and in rehabilitation
        ((5, 4), (62, 15), False),  # the ages of children and adults
        ((1.46, 0.17), (5.55, 0.55), False),  # petals of two species
        ((0.02, 0.16), (0.3, 1.5), False),  # counts of a rare event
        ((2011, 1), (2024, 0.5), False),  # years
        ((40, 0), (900, 0), False),  # the beds of a hospital
    ],
)
def test_other_rows_are_no_other_unit(
    one: tuple[float, float], other: tuple[float, float], is_clear: bool
) -> None:
    both = ColumnMoments(1, *one), ColumnMoments(1, *other)
    assert has_other_unit(*both) == has_other_unit(*both[::-1]) == is_clear


@pytest.mark.each_value_once
@pytest.mark.parametrize("may_differ", [[], ["*"]])
@pytest.mark.parametrize(("column", "cells"), CLEARLY_OTHER)
def test_sites_that_train_by_steps_stop_at_other_numbers(
    tmp_path: Path, column: str, cells: Change, may_differ: list[str]
) -> None:
    specs = {}
    for name, frame in (("a", patients()), ("b", patients(seed=1).assign(**{column: cells}))):
        (folder := tmp_path / name / "training").mkdir(parents=True)
        task = table(frame, folder.parent)
        spec = spec_of(task | {"may_differ": may_differ}, folder.parent, num_steps=30)
        specs[name] = spec.model_copy(
            update={"site": name, "global_model": GlobalModelConfig(own_model_share=0)}
        )
    copies = Copies(
        build_topology("full", list(specs)),
        lambda name, join: ReferenceStudent(specs[name], join, clock=lambda: 0.0),
        global_model=specs["a"].global_model,
    )
    goes_on = may_differ or column == "smokes"  # two other categories may as well be two other wards
    with nullcontext() if goes_on else pytest.raises(DataError, match=f"'{column}'.*may_differ"):
        copies.run()


def test_evaluate_allows_for_groups_if_the_file_has_them(
    model: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    people, widths = patients(60, seed=1).assign(person=range(60)), []
    [path] = table(pd.concat([people] * 9), tmp_path)["data"]
    for column in ("person", "absent"):
        assert main(["evaluate", str(model), path, "--json", "--set", f"task.group_column={column}"]) == 0
        scores = json.loads(capsys.readouterr().out)
        assert any(repr(column) in note for note in scores["notes"])
        widths.append(scores["metrics"]["log_loss"]["high"] - scores["metrics"]["log_loss"]["low"])
    assert widths[0] > 2 * widths[1]


def test_ordinary_files_of_any_size_get_no_warning(model: Path, caplog: pytest.LogCaptureFixture) -> None:
    loaded = load_table_model(model)
    for seed in range(60):
        loaded.predict(
            patients([1, 5, 30, 200][seed % 4], seed).assign(crp=lambda f: f["crp"].clip(upper=12))
        )
    assert not caplog.messages


def test_spellings_of_yes_are_equal_and_leading_zeros_are_not(
    model: Path, caplog: pytest.LogCaptureFixture
) -> None:
    loaded, frame = load_table_model(model), patients(200, seed=1)
    expected = loaded.predict_proba(frame)
    for yes, no in (("Ja", "NEIN"), (True, False), (1.0, 0.0), ("yes.", "no\u200b")):
        other = frame.assign(smokes=frame["smokes"].map({"yes": yes, "no": no}), angina=frame["angina"] == 1)
        assert np.array_equal(loaded.predict_proba(other), expected)
    risks = pd.Series(expected[:, 1]).groupby(frame["procedure"]).mean()
    assert risks["0117"] > 0.8 and risks["117"] < 0.3 and not caplog.messages


def test_listed_categories_are_found_in_other_spellings(tmp_path: Path) -> None:
    def read(frame: pd.DataFrame, **categories: Any) -> Any:
        config = spec_of(table(frame, tmp_path, categories=categories)).task
        return load_site_rows(config, find_features(config)).rows.codes_NC

    frame, procedures = patients(), ["117", "0117", "331"]
    codes_NC = read(frame, procedure=procedures, smokes=["no", "yes"])
    assert len({*codes_NC[:, 0]}) == 3
    as_flags = frame.assign(smokes=(frame["smokes"] == "yes").astype(int))
    assert np.array_equal(read(as_flags, procedure=procedures, smokes=["no", "yes"]), codes_NC)


def test_rows_of_other_forms_get_no_prediction(
    model: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    frame = patients(20).reindex(range(80)).assign(redcap_repeat_instrument="medication")
    task = table(frame, tmp_path)
    assert main(["predict", str(model), *task["data"], "--out", str(tmp_path / "out.csv")]) == 0
    assert pd.read_csv(tmp_path / "out.csv")["prediction"].notna().tolist() == 20 * [True] + 60 * [False]
    assert capsys.readouterr().err.splitlines() == [Naming("60 row(s)", "no prediction")]
    config = spec_of(task).task
    assert len(load_site_rows(config, find_features(config)).rows) == 20


@pytest.mark.parametrize(
    ("column", "cells", "warning"),
    [
        ("crp", lambda f: f["crp"] * 5, "the same unit"),
        ("ef", lambda f: every_tenth(f["ef"], 999), "missing value"),
        ("procedure", lambda f: f["procedure"].str.lstrip("0"), "other categories"),
        ("smokes", lambda f: f["smokes"] == "yes", None),
        ("angina", lambda f: (f.index % 50 == 0).astype(int), None),
    ],
)
def test_sites_hold_their_columns_against_each_other(
    tmp_path: Path, column: str, cells: Change, warning: str | None
) -> None:
    a, b = (
        load_task(
            spec_of(table(frame, tmp_path)), rank=0, num_ranks=1, device=torch.device("cpu")
        ).make_model()
        for frame in (patients(), patients(seed=1).assign(**{column: cells}))
    )
    said = a.pool_buffers({"a": (1, dict(a.named_buffers())), "b": (1, dict(b.named_buffers()))})
    assert [f"'{column}'" in each and warning in each for each in said] == ([True] if warning else [])


def test_a_site_starts_after_it_has_corrected_its_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def start(frame: pd.DataFrame) -> Training:
        return Training(spec_of(table(frame, tmp_path), tmp_path, num_steps=5), torch.device("cpu"), None)

    frame = patients()
    train_alone(table(frame.assign(smokes=frame.index % 2), tmp_path), tmp_path, num_steps=5)
    training = start(frame)
    assert training.num_steps == 0 and "other columns or types" in caplog.text
    training.run()
    assert len([*tmp_path.glob("training/set-aside/columns_*/step-*")]) == 1
    caplog.clear()
    with pytest.raises(GroupError, match="has changed since"):
        start(frame.assign(ef=frame["ef"] / 100))
    assert "when training began" in caplog.text


def test_a_stored_run_keeps_the_spelling_that_it_was_trained_with(tmp_path: Path) -> None:
    """The checkpoint and the probabilities are from 3f65695, where 0117 was 117, and yes was not true."""
    shutil.copytree(STORED / "stored-training", tmp_path / "training")
    frame = patients()
    resumed = Training(
        spec_of(table(frame, tmp_path, num_buckets=32), tmp_path, num_steps=40), torch.device("cpu"), None
    )
    resumed.run()
    loaded = load_table_model(tmp_path / "model")
    assert loaded.predict_proba(frame[:4])[:, 1] == pytest.approx([0.7054, 0.6833, 0.4375, 0.3951], abs=1e-4)
    in_german = frame.replace({"yes": "ja", "no": "nein"})
    assert np.array_equal(loaded.predict_proba(in_german), loaded.predict_proba(frame))

    data, ours = table(frame, tmp_path)["data"][0], tmp_path / "ours"
    assert main(["own-model", str(tmp_path / "model"), data, "--out", str(ours), "--steps", "1"]) == 0
    own = load_table_model(ours / "own-model").predict_proba(frame)
    assert np.abs(own - loaded.predict_proba(frame)).max() < 0.05
    told = json.loads((ours / "recommendation.json").read_text())["losses"]["global"]
    assert told == pytest.approx(resumed.learner.evaluate(resumed.model).loss, rel=1e-5)


def test_scales_that_were_given_stop_no_prediction(tmp_path: Path) -> None:
    train_alone(table(patients(), tmp_path, scales={"EF": [550, 90]}), tmp_path, num_steps=5)
    assert len(load_table_model(tmp_path).predict(patients())) == 300
