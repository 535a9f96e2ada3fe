"""`evaluate` and `predict` use a trained model on new files."""

from __future__ import annotations

import csv
import json
import shutil
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import openpyxl
import pandas as pd
import pytest
from helpers.lone_sites import train_alone
from sklearn.datasets import load_breast_cancer

from p2pcodistill.cli import main
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.writing import write_table

HOSTILE = ['=HYPERLINK("x")', "+1+cmd", "-2+3", "@SUM(A1)", "\t=1", "a;=1+1", "-1.5", 'two\nlines, "quoted"']


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a model of the example that comes with the task `table`."""
    folder = tmp_path_factory.mktemp("run")
    train_alone({"name": "table", "classes": ["benign", "malignant"]}, folder, num_steps=100)
    return folder / "model"


@pytest.fixture
def tumours() -> pd.DataFrame:
    found = load_breast_cancer(as_frame=True)
    return found.data.assign(label=found.target_names[found.target])


def run(*arguments: Any) -> int:
    return main([*map(str, arguments)])


def test_evaluate_agrees_with_predict(
    model: Path, tumours: pd.DataFrame, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tumours.loc[0, "label"] = None
    tumours.rename(columns={"label": "biopsy"}).to_csv(data := tmp_path / "new.csv", index=False)
    assert run("evaluate", model, data, "--json", "--set", "task.label_column=biopsy") == 0
    scores = json.loads(capsys.readouterr().out)
    assert run("predict", model, data, "--out", tmp_path / "out.csv") == 0

    given, written = (pd.read_csv(path, dtype=str) for path in (data, tmp_path / "out.csv"))
    assert [*written.columns[-3:]] == ["prediction", "probability_benign", "probability_malignant"]
    assert written.iloc[:, :-3].equals(given)
    assert scores["accuracy"] == (written["prediction"] == written["biopsy"])[1:].mean() > 0.95
    assert scores["num_rows"] == 568 and "1 of 569 rows have no value" in scores["notes"][-1]
    assert all(
        scores["metrics"][name]["low"] < scores[name] for name in ("auc", "f1", "sensitivity", "specificity")
    )


def test_the_folder_of_a_simulated_site_names_its_model(
    model: Path, tumours: pd.DataFrame, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(model, tmp_path / "site0" / "model")
    tumours[::50].to_csv(data := tmp_path / "few.csv", index=False)
    told = [
        (run("evaluate", named, data, "--json"), capsys.readouterr().out)
        for named in (model, tmp_path / "site0")
    ]
    assert [status for status, _ in told] == [0, 0]
    assert json.loads(told[0][1])["metrics"] == json.loads(told[1][1])["metrics"]


def test_a_handful_of_rows_say_so(
    model: Path, tumours: pd.DataFrame, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tumours[::50].to_csv(tmp_path / "few.csv", index=False)
    assert run("evaluate", model, tmp_path / "few.csv") == 0
    lines = capsys.readouterr().out.splitlines()
    assert "too few" in lines[0] and lines[2].startswith("accuracy") and "only 12 examples" in lines[2]
    assert any(line.startswith("true \\ predicted") for line in lines)


def test_text_stays_text_in_every_format(model: Path, tumours: pd.DataFrame, tmp_path: Path) -> None:
    tumours[: len(HOSTILE)].assign(**{"=note": HOSTILE}).to_parquet(data := tmp_path / "new.parquet")
    for suffix in ("csv", "xlsx", "jsonl", "parquet"):
        assert run("predict", model, data, "--out", tmp_path / f"out.{suffix}") == 0

    with (tmp_path / "out.csv").open(newline="") as file:
        notes = [row["'=note"] for row in csv.DictReader(file)]
    assert notes == [*(f"'{text}" for text in HOSTILE[:4]), "'\t'=1", "a;'=1+1", *HOSTILE[6:]]
    column = [row[-4] for row in openpyxl.load_workbook(tmp_path / "out.xlsx").active]
    assert [(cell.value, cell.data_type) for cell in column] == [(text, "s") for text in ["=note", *HOSTILE]]
    assert pd.read_json(tmp_path / "out.jsonl", lines=True, dtype=False)["=note"].tolist() == HOSTILE
    assert pd.read_parquet(tmp_path / "out.parquet").iloc[:, :-3].equals(pd.read_parquet(data))


def test_later_rows_may_lack_columns_but_add_none(tmp_path: Path) -> None:
    write_table(tmp_path / "out.csv", [{"a": [1], "b": [2]}, {"B": [3]}])
    with pytest.raises(DataError, match="'c'"):
        write_table(tmp_path / "out.csv", [{"a": [1]}, {"a": [1], "c": [3]}])
    assert [path.read_text() for path in tmp_path.iterdir()] == ["a,b\n1,2\n,3\n"]


def test_memory_does_not_grow_with_the_rows(tmp_path: Path) -> None:
    def write(num_rows: int) -> Path:
        numbers = np.random.default_rng(0).random((num_rows, 2))
        np.savetxt(tmp_path / "a.csv", numbers, "%.4f", ",", header="x,label", comments="")
        return tmp_path / "a.csv"

    def peak_bytes(data: Path) -> int:
        tracemalloc.start()
        try:
            assert run("predict", tmp_path / "model", data, "--out", tmp_path / "out.csv") == 0
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    train_alone({"name": "table", "data": [str(write(50))]}, tmp_path, num_steps=1)
    few = peak_bytes(write(3000))
    many = peak_bytes(data := write(30_000))
    assert (
        many < few + 3 * data.stat().st_size
    )  # the reader takes pieces of a megabyte; rows would take 20 times the file


def test_mistakes_get_one_line_and_lose_nothing(
    model: Path, tumours: pd.DataFrame, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tumours.to_csv(good := tmp_path / "good.csv", index=False)
    tumours.assign(prediction=1).to_csv(tmp_path / "again.csv", index=False)
    tumours[:0].to_csv(tmp_path / "empty.csv", index=False)
    tumours.assign(**{"mean area": 568 * [1] + ["large"]}).to_csv(tmp_path / "late.csv", index=False)
    (shutil.copytree(model, tmp_path / "broken") / "model.safetensors").write_bytes(b"cut")
    (out := tmp_path / "out.csv").write_text("earlier")
    before = sorted(tmp_path.iterdir())
    for told, *arguments in (
        ("row 570", model, tmp_path / "late.csv"),
        ("already has a column 'prediction'", model, tmp_path / "again.csv"),
        ("no rows", model, tmp_path / "empty.csv"),
        ("no such file", model, tmp_path / "none.csv"),
        ("among the data", model, out),
        ("is no model", good, model),
        ("neither", tmp_path, good),
        ("corrupted", tmp_path / "broken", good),
        ("cannot change", model, good, "--set", 'task.classes=["malignant", "benign"]'),
    ):
        assert run("predict", *arguments, "--out", out) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert told in line
    assert out.read_text() == "earlier" and sorted(tmp_path.iterdir()) == before


def test_clicks_with_and_without_labels(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rows = [f"{row % 2}\t{row + 2}" + 12 * "\t" + f"\tad{row % 2}" + 25 * "\tx" for row in range(80)]
    (data := tmp_path / "clicks.tsv").write_text("\n".join(rows))
    (tmp_path / "new.tsv").write_text("\n".join([*(row[2:] for row in rows), "broken"]))
    task = {"name": "clicks", "data": [str(data)], "num_buckets": 16, "hidden_sizes": [8]}
    train_alone(task, folder := tmp_path / "run", num_steps=60, learning_rate=0.03)

    assert run("evaluate", folder, data, "--json") == 0
    assert json.loads(capsys.readouterr().out)["accuracy"] == 1
    assert run("predict", folder, tmp_path / "new.tsv", "--out", tmp_path / "out.csv") == 2
    assert (
        run(
            "predict",
            folder,
            tmp_path / "new.tsv",
            "--out",
            tmp_path / "out.csv",
            "--set",
            "task.malformed_rows=skip",
        )
        == 0
    )
    written = pd.read_csv(tmp_path / "out.csv", dtype=str, keep_default_na=False)
    assert written["prediction"].tolist() == 40 * ["0", "1"] + [""] and written["i1"].iloc[-1] == "broken"
