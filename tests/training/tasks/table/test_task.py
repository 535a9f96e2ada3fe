"""The task `table`: what it reads, what it learns, and what sites must agree on."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from helpers.lone_sites import spec_of, train_alone
from helpers.wording import Naming

from p2pcodistill import load_table_model
from p2pcodistill.core.checkpoint.snapshot import schema_of
from p2pcodistill.errors import ConfigError, DataError, SchemaMismatchError
from p2pcodistill.training.tasks.base import load_task
from p2pcodistill.training.tasks.table.data import load_site_rows
from p2pcodistill.training.tasks.table.features import find_features
from p2pcodistill.training.tasks.table.statistics import mean_and_deviation

CLASSES = {"classes": ["well", "ill"]}


def patients(num_rows: int = 400, seed: int = 0) -> pd.DataFrame:
    """The label depends on a number of a tiny spread, on a category, and on whether a value is missing."""
    random = np.random.default_rng(seed)
    frame = pd.DataFrame(
        {
            "ph": random.normal(7.4, 0.05, num_rows).round(3),
            "platelets": random.normal(250_000, 50_000, num_rows).round(),
            "ward": random.choice(["Süd", "north", "east"], num_rows),
            "smokes": random.random(num_rows) < 0.5,
        }
    )
    frame.loc[random.random(num_rows) < 0.3, "platelets"] = np.nan
    risk = (frame["ph"] - 7.4) / 0.05 + 2 * (frame["ward"] == "Süd") - 2 * frame["platelets"].isna()
    return frame.assign(label=np.where(risk > 0, "ill", "well"))


def saved(frame: pd.DataFrame, path: Path) -> dict[str, Any]:
    frame.to_csv(path, index=False)
    return {"name": "table", "data": [str(path)]}


def task_of(table: dict[str, Any]) -> Any:
    return load_task(spec_of(table), rank=0, num_ranks=1, device=torch.device("cpu"))


@pytest.mark.parametrize("hidden_sizes", [[], [16]])
def test_it_learns_from_numbers_categories_and_gaps(
    hidden_sizes: list[int], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    train_alone(
        saved(patients(), tmp_path / "a.csv") | CLASSES | {"hidden_sizes": hidden_sizes},
        tmp_path,
        num_steps=300,
        learning_rate=0.03,
    )
    model, new = load_table_model(tmp_path / "model"), patients(seed=1)

    assert (model.predict(new) == new["label"]).mean() > 0.93
    other_form = new.drop(columns="label").rename(columns=str.upper).iloc[:, ::-1].convert_dtypes()
    assert np.array_equal(model.predict_proba(other_form), model.predict_proba(new))
    assert "not trained on" not in caplog.text
    model.predict(new.replace({"north": "nord"}))
    assert caplog.text == Naming(f"{(new['ward'] == 'north').sum()} row(s)", "category", "'ward'")
    with pytest.raises(DataError, match=r"\('ph', 'ward'"):
        model.predict(new.drop(columns=["ph", "ward"]))


@pytest.mark.parametrize("unit", [1e-7, 1e6])
def test_a_number_is_learnt_in_any_unit(unit: float, tmp_path: Path) -> None:
    frame = patients()
    frame["label"] = (10 + (frame["ph"] - 7.4) * 20 + frame["smokes"]) * unit
    train_alone(saved(frame, tmp_path / "a.csv"), tmp_path, num_steps=200)
    assert np.abs(load_table_model(tmp_path / "model").predict(frame) - frame["label"]).mean() < 0.05 * unit


def test_every_form_of_a_table_gives_the_same_rows(tmp_path: Path) -> None:
    frame = patients(60)
    turned = frame.rename(columns=lambda name: f" {name.title()}").iloc[:, ::-1]
    frame.to_csv(tmp_path / "plain.csv", index=False)
    turned.to_csv(
        tmp_path / "german.csv", sep=";", decimal=",", encoding="utf-16", na_rep="NA", lineterminator="\r\n"
    )
    frame.to_parquet(tmp_path / "a.parquet")
    turned.to_excel(tmp_path / "a.xlsx", index=False)
    frame.to_json(tmp_path / "a.jsonl", orient="records", lines=True)

    def read(path: Path) -> list[Any]:
        config = spec_of({"name": "table", "data": [str(path)]} | CLASSES).task
        site = load_site_rows(config, features := find_features(config))
        return [
            features,
            *(
                part.tobytes()
                for part in (site.rows.numbers_ND, site.rows.codes_NC, site.rows.labels_N, site.train)
            ),
        ]

    expected = read(tmp_path / "plain.csv")
    assert (expected[0].numbers, expected[0].categories) == (("ph", "platelets"), {"smokes": (), "ward": ()})
    assert [path.name for path in tmp_path.iterdir() if read(path) != expected] == []


@pytest.mark.parametrize(
    ("column", "cells", "keys", "told"),
    [
        ("ph", ["<7.0"] + 59 * [7.4], CLASSES, "row 2: .*'ph' is no number"),
        ("ph", ["1e999"] + 59 * [7.4], CLASSES, r"row 2: the number in 'ph' is beyond"),
        ("Patient ID", [7 * (row // 2) for row in range(60)], CLASSES, r"most rows differ in 'patient id'"),
        ("nr", range(60), CLASSES, r"most rows differ in 'nr'"),
        ("name", [f"Smith {row}" for row in range(60)], CLASSES, r"most rows differ in 'name'"),
        ("label", 30 * [0, 1], {}, r"only one or two values.*task\.classes"),
        ("label", 30 * ["well", "ill"], {}, r"row 2: .* no number.*task\.classes"),
        (
            "ward",
            59 * ["east"] + ["Smith"],
            CLASSES | {"categories": {"ward": ["east"]}},
            r"row 61: .*'ward' is not one",
        ),
        (
            "ward",
            60 * ["east"],
            CLASSES | {"scales": {"age": [50, 10]}},
            r"lacks columns of the model \('age'",
        ),
    ],
)
def test_what_would_be_misread_is_refused(
    column: str, cells: Any, keys: dict[str, Any], told: str, tmp_path: Path
) -> None:
    with pytest.raises(DataError, match=told) as raised:
        task_of(saved(patients(60).assign(**{column: list(cells)}), tmp_path / "a.csv") | keys)
    assert "Smith" not in str(raised.value)


@pytest.mark.parametrize(
    "keys",
    [
        {"classes": [1]},
        {"features": ["Label"]},
        {"features": ["a"], "scales": {"b": [0, 1]}},
        {"categories": {"a": []}, "scales": {"A": [0, 1]}},
        {"ignored_columns": ["a"], "categories": {"a": [1, 2]}},
    ],
)
def test_keys_that_contradict_each_other_are_refused(keys: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        spec_of({"name": "table"} | keys)


def test_a_column_that_begins_empty_has_the_type_of_its_later_values(tmp_path: Path) -> None:
    frame = patients(1100).assign(late=1050 * [None] + 25 * ["yes", "no"])
    assert "late" in find_features(spec_of(saved(frame, tmp_path / "a.csv") | CLASSES).task).categories


@pytest.mark.parametrize("max_held_out", [10, 20_000])
def test_neither_copies_nor_patients_are_on_both_sides(max_held_out: int, tmp_path: Path) -> None:
    frame = patients(200).assign(ph=np.arange(200) / 8, patient=np.arange(200) // 4)
    for keys, rows_of_one in (({"ignored_columns": ["patient"]}, 1), ({"group_column": "patient"}, 4)):
        keys |= CLASSES | {"max_held_out_examples": max_held_out}
        config = spec_of(saved(pd.concat([frame, frame]), tmp_path / "a.csv") | keys).task
        site = load_site_rows(config, find_features(config))
        trained, held_out = (
            {*(rows.numbers_ND[:, 0] * 8 // rows_of_one)}
            for rows in (site.rows.take(site.train), site.held_out)
        )
        assert held_out and not trained & held_out
        assert len(site.train) + len(site.held_out) == 400 and len(site.held_out) <= min(64, 2 * max_held_out)


def test_held_out_rows_are_not_trained_on(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    frame = patients(100).dropna()
    held_out = saved(frame[-20:], tmp_path / "test.csv")["data"]
    task = task_of(saved(frame[:-15], tmp_path / "a.csv") | CLASSES | {"held_out": held_out})
    assert task.num_examples == len(frame) - 20 and f"5 of the {len(frame) - 15} rows" in caplog.text


@pytest.mark.parametrize(("num_columns", "num_left"), [(1, 400), (8, 100)])
def test_repeated_rows_are_only_taken_for_copies_if_they_cannot_agree_by_chance(
    tmp_path: Path, num_columns: int, num_left: int
) -> None:
    random = np.random.default_rng(0)
    frame = (
        pd.DataFrame(random.normal(size=(200, num_columns))).add_prefix("x").assign(label=np.arange(200) % 2)
    )
    held_out = saved(frame[:150], tmp_path / "test.csv")["data"]
    data = saved(pd.concat([frame, frame]), tmp_path / "a.csv")["data"]
    task = task_of({"name": "table", "data": data, "held_out": held_out, "classes": [0, 1]})
    assert task.num_examples == num_left


@pytest.mark.parametrize(("num_people", "is_told"), [(4, False), (40, True)])
def test_the_statistics_count_people(tmp_path: Path, num_people: int, is_told: bool) -> None:
    person = np.arange(600) // 10
    frame = pd.DataFrame({"person": person, "age": person + 20, "label": np.arange(600) % 2})
    frame = frame.assign(load=np.where(person < num_people, 7.5 + person, np.nan))
    frame = frame.assign(ward=np.where(person < num_people, "isolation", ""))
    keys = {"name": "table", "classes": [0, 1], "group_column": "person"}
    model = task_of(keys | {"data": saved(frame, tmp_path / "a.csv")["data"]}).make_model()
    assert (
        model.own_moments[0].bool().tolist() == [True, is_told] and bool(model.own_frequent.any()) == is_told
    )


def test_a_site_with_fewer_rows_than_a_batch_and_one_class_trains(tmp_path: Path) -> None:
    task = task_of(saved(patients(12).assign(label="ill"), tmp_path / "a.csv") | CLASSES)
    assert task.class_counts == [0, task.num_examples] and len(task.next_batch()[1]) == task.num_examples


def test_sites_are_told_which_column_differs(tmp_path: Path) -> None:
    def schema(frame: pd.DataFrame) -> Any:
        return schema_of(task_of(saved(frame, tmp_path / "a.csv") | CLASSES).make_model())

    own, frame = schema(patients()), patients(50, seed=1)
    own.check(schema(frame.rename(columns=str.upper).iloc[:, ::-1].replace({"east": "west"})))
    with pytest.raises(SchemaMismatchError, match=r"'smokes' .* numbers .* categories"):
        own.check(schema(frame.astype({"smokes": int})))
    with pytest.raises(SchemaMismatchError, match=r"'b\.m\.i' .* numbers .* not used"):
        own.check(schema(frame.assign(**{"B.M.I": 20.5})))


def test_sites_scale_as_on_pooled_data_and_notice_other_units(tmp_path: Path) -> None:
    frames = {"a": patients(300), "b": patients(60, seed=1).replace({"Süd": "S", "north": "N", "east": "E"})}
    frames["b"]["platelets"] /= 4
    held_out = {"held_out": saved(patients(9, seed=2), tmp_path / "test.csv")["data"]}
    models = {
        name: task_of(saved(frame, tmp_path / "a.csv") | CLASSES | held_out).make_model()
        for name, frame in frames.items()
    }
    members = {name: (len(frames[name]), dict(model.named_buffers())) for name, model in models.items()}

    other_unit, other_spelling = models["a"].pool_buffers(members)

    pooled = pd.concat(frames.values())[["ph", "platelets"]]
    mean, deviation = mean_and_deviation(models["a"].moments)
    assert [*mean, *deviation] == pytest.approx([*pooled.mean(), *pooled.std(ddof=0)], rel=1e-5)
    assert "'platelets'" in other_unit and "at b" in other_unit and "'ward'" in other_spelling


def test_with_all_columns_described_nothing_of_the_data_is_in_a_new_model(tmp_path: Path) -> None:
    keys = CLASSES | {
        "features": ["ph", "ward"],
        "scales": {"pH": [7.4, 0.1]},
        "categories": {"ward": ["süd", "north", "east"]},
    }
    states = []
    for seed in (0, 1):
        task = task_of(saved(patients(100 + seed, seed), tmp_path / "a.csv") | keys)
        torch.manual_seed(0)
        states.append(task.make_model().state_dict())
    torch.testing.assert_close(*states, rtol=0, atol=0)
    assert spec_of({"name": "table"} | keys).task.measured_columns == ()
    assert spec_of({"name": "table"} | keys | {"scales": {}}).task.measured_columns == ("ph",)


def test_a_stored_model_predicts_what_it_did() -> None:
    rows = {
        "ph": [7.38, 7.38, 7.45],
        "platelets": [200000.0, 200000.0, None],
        "ward": ["Süd", "north", "east"],
        "smokes": [True, False, False],
    }
    model = load_table_model(Path(__file__).with_name("stored-model"))
    assert model.predict_proba(rows)[:, 1] == pytest.approx([0.8599, 0.173, 0.094], abs=1e-4)


def test_a_table_of_categories_alone_is_learnt(tmp_path: Path) -> None:
    frame = patients()[["ward"]].assign(label=lambda frame: np.where(frame["ward"] == "east", "ill", "well"))
    train_alone(saved(frame, tmp_path / "a.csv") | CLASSES, tmp_path, num_steps=60)
    assert (load_table_model(tmp_path / "model").predict(frame) == frame["label"]).all()
