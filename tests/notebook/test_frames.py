"""Data frames and keywords become what the commands read, without a process."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import p2pcodistill
from p2pcodistill.core.config.strict import override, parse_model
from p2pcodistill.core.runfolder import lock_folder
from p2pcodistill.errors import UserError
from p2pcodistill.notebook.frames import Data
from p2pcodistill.notebook.grid import ResultTable
from p2pcodistill.notebook.settings import assignments_of
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.tasks.table.data import load_site_rows
from p2pcodistill.training.tasks.table.features import find_features

TASK = {"name": "table", "label_column": "ill", "classes": [False, True]}


def odd_frame(num_rows: int = 120) -> pd.DataFrame:
    random = np.random.default_rng(0)
    age, is_gap = random.integers(20, 90, num_rows), random.random(num_rows) < 0.1
    frame = pd.DataFrame(
        {
            "age": pd.Series(age, dtype="Int64").mask(is_gap),
            "band": pd.cut(age, [0, 40, 60, 100]),
            "ward": pd.Categorical(random.choice(["Nord", "Süd", "NA", None], num_rows)),
            "smokes": pd.Series(random.random(num_rows) < 0.3, dtype="boolean").mask(is_gap[::-1]),
            "day": pd.to_datetime(random.choice(["2024-01-01", "2024-02-01", None], num_rows)),
            "stay": pd.Series(random.choice(["a,b", 'say "x"'], num_rows), dtype="string"),
            7: random.normal(size=num_rows).astype(np.float32),
            "ill": random.random(num_rows) < age / 100,
        }
    )
    return frame.set_axis(pd.Index(["same"] * num_rows, name="patient"))


def read(path: Path, **keys: object):
    table = override({}, assignments_of({"task": TASK | {"data": [path], **keys}}, {}))["task"]
    config = parse_model(TableConfig, table, source="task")
    features = find_features(config)
    return features, load_site_rows(config, features)


@pytest.mark.parametrize(
    ("cells", "dtype", "keys"),
    [
        ([0.1, 0.2, -99.9], "float32", {"format": {"missing": ["-99.9"]}}),
        ([0.1, 0.2, None], "Float32", {"categories": {"a": np.float32([0.1, 0.2])}}),
        ([0.1, 0.2, None], "category", {"categories": {"a": [0.1, 0.2]}}),
        (pd.to_timedelta([1, 20, None], unit="D"), "timedelta64[s]", {"format": {"units": {"a": "days"}}}),
    ],
)
def test_cells_are_what_pandas_shows(cells, dtype, keys, tmp_path: Path) -> None:
    frame = odd_frame().assign(a=pd.Series(cells).repeat(40).array)
    frame.to_csv(tmp_path / "table.csv", index=False)
    narrow = frame.astype({"a": "float32"}) if dtype == "category" else frame
    data = Data(narrow.astype({"a": dtype}), "data")
    data.write_into(tmp_path)
    (_, expected), (_, found) = read(tmp_path / "table.csv", **keys), read(data.paths[0], **keys)
    np.testing.assert_array_equal(found.rows.numbers_ND, expected.rows.numbers_ND)
    np.testing.assert_array_equal(found.rows.codes_NC, expected.rows.codes_NC)


def test_a_frame_is_read_like_the_same_table_in_a_file(tmp_path: Path) -> None:
    frame = odd_frame()
    frame.to_csv(tmp_path / "table.csv", index=False)
    data = Data(frame, "data")
    data.write_into(tmp_path)
    expected_features, expected = read(tmp_path / "table.csv")
    features, found = read(data.paths[0], format={"encoding": "utf-16", "separator": ";"})
    assert features == expected_features
    assert features.numbers == ("7", "age")
    np.testing.assert_array_equal(found.rows.numbers_ND, expected.rows.numbers_ND)
    np.testing.assert_array_equal(found.rows.codes_NC, expected.rows.codes_NC)
    np.testing.assert_array_equal(found.rows.labels_N, expected.rows.labels_N)
    np.testing.assert_array_equal(found.train, expected.train)


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, the file has a name")
def test_rows_that_are_lent_have_no_file_that_could_be_left(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with Data({"name": ["Ada"]}, "data").lent() as (path,):
        assert "Ada" in path.read_text(encoding="utf-8")
        assert [each for each in tmp_path.rglob("*") if each.is_file() and not each.is_symlink()] == []
    assert [*tmp_path.iterdir()] == []


@pytest.mark.parametrize("dropped", [[], ["band", "ward"]], ids=["categoricals", "none"])
def test_messages_speak_of_the_frame(dropped: list[str], tmp_path: Path) -> None:
    frame = odd_frame().drop(columns=dropped).astype({"ill": object})
    frame.iloc[2, -1] = "perhaps"
    data = Data(frame, "data")
    data.write_into(tmp_path)
    with pytest.raises(UserError) as refused:
        read(data.paths[0])
    assert data.reword(str(refused.value)).startswith("data.iloc[2]")
    assert "reset_index()" in data.reword(f"{data.paths[0]} has no column 'patient': add it")
    assert "reset_index()" in data.reword(f"{data.paths[0]} lacks columns of the model ('a', 'patient')")
    assert "reset_index" not in data.reword(f"{data.paths[0]} lacks columns of the model ('a')")


def test_keywords_are_laid_over_the_file() -> None:
    file = {"sums": {"min_rows": 10}, "task": {"name": "table", "features": ["a"]}}
    task = {
        "label_column": 7,
        "classes": np.array([0.0, 1.0]),
        "features": pd.Index([1, "a.b"]),
        "categories": {"a.b": ('"\n\x7f', "ü😀")},
        "penalty": None,
    }
    settings = {"sums": {}, "global_model": {}, "run_folder": Path("x"), "task": task}
    assert override(file, assignments_of(settings, file)) == {
        "sums": {"min_rows": 10},
        "global_model": {},
        "run_folder": "x",
        "task": {
            "name": "table",
            "label_column": "7",
            "classes": [0, 1],
            "features": ["1", "a.b"],
            "categories": {"a.b": ['"\n\x7f', "ü😀"]},
        },
    }


@pytest.mark.parametrize(
    ("data", "keywords", "said"),
    [
        (np.zeros((3, 2)), {}, "of the type ndarray"),
        (pd.Series([1, 2]), {}, "of the type Series"),
        (pd.DataFrame({"a": []}), {}, "no rows"),
        (pd.DataFrame([[1, 2]], columns=[1, "1"]), {}, "2 columns '1'"),
        (pd.DataFrame([[1, 2]], columns=["Age", "age "]), {}, "the columns 'Age' and 'age '"),
        (pd.DataFrame([[1, 2]], columns=["a", None]), {}, "a column without a name"),
        (pd.DataFrame({("a", "b"): [1]}), {}, "several levels"),
        ({"a": [1], "b": [1, 2]}, {}, "differ in length"),
        ({"a": 1}, {}, "is no list"),
        ({"a": [1]}, {"sizes": None}, "give one of site_column"),
        ({"a": [1]}, {"dirichlet": 0.1}, "give one of site_column"),
        ({"a": [1]}, {"sizes": "many"}, "sizes"),
        ({"a": [1]}, {"seeds": []}, "seeds is empty"),
        ({"a": [1]}, {"label_column": "a"}, "takes no 'label_column'"),
        ({"a": [1]}, {"task": {"classes": [0, np.nan]}}, "task.classes has None or NaN"),
        ({"a": [1]}, {"file": TASK}, "file is of the type dict"),
    ],
)
def test_bad_arguments_get_one_line_and_leave_nothing(data, keywords, said: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=said) as raised:
        p2pcodistill.compare(data, **{"task": TASK, "sizes": [20, 20], "runs": tmp_path} | keywords)
    assert "\n" not in str(raised.value)
    assert [*tmp_path.iterdir()] == []


def test_a_second_call_leaves_the_rows_of_a_running_site_alone(tmp_path: Path) -> None:
    (folder := tmp_path / "data-frames").mkdir()
    (folder / "data.jsonl").write_text("theirs")
    with lock_folder(folder, "site"), pytest.raises(UserError, match="another site is running"):
        p2pcodistill.run_site(odd_frame(), name="a", task=TASK, run_folder=tmp_path)
    assert (folder / "data.jsonl").read_text() == "theirs"


def test_names_stay_text() -> None:
    name = '<img src=x onerror="f()">\x1b[2J'
    grid = ResultTable(name, name, {name: {name: 0.5}}, [name])
    assert "<img" not in grid.to_html()
    assert grid.to_html().count("&lt;img") == 5
    assert "\x1b" not in str(grid)
    assert grid.to_frame().loc[name, name] == 0.5


def test_the_functions_load_neither_torch_nor_pandas() -> None:
    code = (
        "import sys, p2pcodistill; p2pcodistill.compare; print({'torch', 'pandas', 'numpy'} & {*sys.modules})"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"
