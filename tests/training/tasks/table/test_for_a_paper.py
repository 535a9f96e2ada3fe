"""What surrounds the coefficients of an exact fit: digits, gaps, offsets, clusters, each site's intercept, and the checks
before a start. The reference is statsmodels on the pooled rows."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as smf
import torch
from training.tasks.table.test_exact import FORMULA, LOGISTIC, fit, patients

from p2pcodistill import load_model, load_table_model
from p2pcodistill.cli.commands import main
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.federated.sums.added_rows import AddedRows
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.regression.labels import Labels
from p2pcodistill.training.tasks.table.changes import PURPOSE, views_of
from p2pcodistill.training.tasks.table.exact_rows import ExactRows
from p2pcodistill.training.tasks.table.features import find_features

SIZES = {"berlin": 300, "lima": 80, "tokyo": 120}
NAMES = {"age": "age", "ward=east": "C(ward, Treatment('north'))[T.east]"}


@pytest.fixture(autouse=True)
def draws_no_plot(monkeypatch: pytest.MonkeyPatch) -> None:
    """A plot takes longer than its fit."""
    monkeypatch.setattr("p2pcodistill.training.regression.forest.draw_forest", lambda *_arguments: None)


def assert_like(model: Path, expected: Any, names: dict[str, str] = NAMES) -> None:
    table = pd.read_csv(model / "coefficients.csv", index_col="term")
    for term, name in names.items():
        error, found = expected.bse[name], table.loc[term, ["coefficient", "std_error", "ci_low"]].tolist()
        wanted = [expected.params[name], error, expected.conf_int().loc[name, 0]]
        assert found == pytest.approx(wanted, abs=1e-4 * error, rel=0), term


def described(model: Path) -> dict[str, Any]:
    return dict(json.loads((model / "regression.json").read_text()))


def rows_of(path: Path, frame: pd.DataFrame, **keys: Any) -> ExactRows:
    frame.to_csv(path, index=False)
    config = TableConfig.model_validate_json(json.dumps({"name": "table", "data": [str(path)], **keys}))
    return ExactRows.of(config, find_features(config))


def test_cells_keep_all_their_digits(tmp_path: Path) -> None:
    frame, random = patients(SIZES), np.random.default_rng(0)
    frame["day"] = random.integers(1, 6, len(frame))
    frame["cost"] = 1e9 + 3 * frame["day"] + random.normal(size=len(frame)).round(3)
    frame["code"] = 20240100 + frame["day"]
    events = fit(tmp_path, frame, {"label_column": "cost", "features": ["age", "code"], "penalty": 0})
    expected = smf.ols("I(cost - 1e9) ~ age + day", frame).fit()

    assert_like(tmp_path / "lima/model", expected, {"age": "age", "code": "day"})
    predicted = load_table_model(tmp_path / "lima").predict(frame)
    assert predicted - 1e9 == pytest.approx(expected.predict(), abs=1e-5)
    assert f"({frame['code'].std():.2f})" in (tmp_path / "lima/table1.csv").read_text()
    assert not events["worker-warned"]


def test_the_digest_of_rows_notices_a_last_digit_and_is_otherwise_that_of_stored_runs(tmp_path: Path) -> None:
    frame = patients({"lima": 30}).assign(age=lambda f: f["age"] + 0.1)
    assert (
        rows_of(tmp_path / "a.csv", frame, **LOGISTIC).digest == "0c061cd891daab0b7e89d0789550b687"
    )  # as 0.2.0 has it
    frame["age"] = 20240100 + frame.index % 20
    before = rows_of(tmp_path / "a.csv", frame, **LOGISTIC).digest
    frame.loc[0, "age"] += 1
    assert rows_of(tmp_path / "a.csv", frame, **LOGISTIC).digest != before


def test_each_site_predicts_with_its_own_intercept(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    frame = patients(SIZES)
    events = fit(tmp_path, frame, LOGISTIC | {"site_intercepts": True})
    expected = smf.logit(f"died ~ {FORMULA} + site", frame).fit(disp=0)
    for site, rows in frame.groupby("site"):
        for load in (load_model, load_table_model):
            risks = load(tmp_path / str(site)).predict_proba(rows)[:, 1]
            assert risks == pytest.approx(expected.predict(rows), abs=1e-6)
    lima = frame[frame["site"] == "lima"]
    load_table_model(tmp_path / "lima/own-model").predict(lima)
    assert "intercept" not in caplog.text
    losses = dict(events["models-compared"])["lima"].losses
    assert losses["global"] < 1.02 * losses["own"]

    # The folder that is passed on has nothing of one site, and says what it lacks.
    for file in (tmp_path / "lima/model").glob("*.[jsc][sa][ofv]*"):
        assert file.read_bytes() == (tmp_path / "tokyo/model" / file.name).read_bytes()
    copy = shutil.copytree(tmp_path / "lima/model", tmp_path / "received")
    for use in (load_table_model(copy).predict_proba, load_model(copy).evaluate):
        with pytest.raises(ConfigError, match=r"intercept of its own.*own-model"):
            use(lima)
    assert load_table_model(copy).coef_.size


def test_stored_site_intercepts_are_used(tmp_path: Path) -> None:
    folder = shutil.copytree(Path(__file__).with_name("stored-regression"), tmp_path / "model")
    card, row = folder / "p2pcodistill.json", {"age": [70], "ward": ["East"]}
    before = load_table_model(folder).predict_proba(row)[0]
    card.write_text(card.read_text().replace('"site_intercepts": false', '"site_intercepts": true'))
    (folder / "global-model.json").write_text("{}")
    stored = '{"version": 1, "model": "c9868d331f3371d6", "intercepts": [0.48516384]}'  # 1 above the model's
    (tmp_path / "site-intercepts.json").write_text(stored)
    after = load_table_model(folder).predict_proba(row)[0]
    assert after[1] / after[0] == pytest.approx(np.e * before[1] / before[0])


def with_gaps(frame: pd.DataFrame) -> pd.DataFrame:
    """60 rows lack an age, a ward or both, and 3 more their label."""
    frame = frame.astype({"died": "Int64"})
    frame.loc[0:399:10, "age"], frame.loc[200:490:10, "ward"] = np.nan, None
    frame.loc[1:91:10, "ward"], frame.loc[[2, 302, 402], "died"] = None, None
    return frame


def test_complete_cases_are_those_of_statsmodels(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    frame = with_gaps(patients(SIZES))
    fit(tmp_path, frame, LOGISTIC | {"complete_cases": True})
    complete = frame.dropna().astype({"died": int})

    assert_like(tmp_path / "tokyo/model", smf.logit(f"died ~ {FORMULA}", complete).fit(disp=0))
    summary = described(tmp_path / "tokyo/model")["summary"]
    assert len(complete) == 437 and "437 rows" in summary and "63 " in summary
    model = load_model(tmp_path / "tokyo")
    assert model.evaluate(frame).scores.num_rows == 437
    caplog.clear()
    assert np.isfinite(model.predict_proba(frame)).all() and "60 row(s) have gaps" in caplog.text


def test_counts_have_an_offset(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    frame, random = patients(SIZES), np.random.default_rng(0)
    frame["years"] = random.lognormal(10, 1, len(frame))
    frame["visits"] = random.poisson(frame["years"] * np.exp(0.03 * frame["age"] - 11))
    task = {"label_column": "visits", "features": ["age", "ward"], "exposure_column": "years", "penalty": 0}
    events = fit(tmp_path, frame, task | {"site_intercepts": True})
    expected = smf.poisson(f"visits ~ {FORMULA} + site", frame, exposure=frame["years"]).fit(disp=0)

    assert_like(tmp_path / "lima/model", expected)
    lima, out = frame[frame["site"] == "lima"], tmp_path / "out.csv"
    model = load_model(tmp_path / "lima")
    assert model.predict(lima) == pytest.approx(expected.predict()[lima.index], rel=1e-6)
    assert 0.6 < model.evaluate(lima)["poisson_deviance"].value < 1.5
    assert all(0.6 < loss < 1.6 for loss in dict(events["models-compared"])["lima"].losses.values())
    with pytest.raises(DataError, match="'years'"):
        model.predict(lima.drop(columns="years"))
    lima.assign(years=[None, *lima["years"][1:]]).to_csv(tmp_path / "new.csv", index=False)
    assert main(["predict", str(tmp_path / "lima"), str(tmp_path / "new.csv"), "--out", str(out)]) == 0
    assert pd.read_csv(out)["prediction"].isna().tolist() == [True] + [False] * 79
    assert "1 row(s) have no exposure" in capsys.readouterr().err


@pytest.mark.parametrize("keys", [{"classes": ["0", "1"]}, {"family": "gaussian"}, {"label_column": "Years"}])
def test_an_exposure_is_only_for_counts(keys: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="exposure_column"):
        TableConfig.model_validate_json(json.dumps({"name": "table", "exposure_column": "years", **keys}))


NEW = "new t --lead a --listen tcp://127.0.0.1:0 --task table --data a.csv --set task.features=['age','ward']"
COX = "--label-column died --classes 0 1 --set task.time_column=days"
COUNTS = "--label-column visits --set task.exposure_column=days"


@pytest.mark.parametrize(
    ("flags", "column", "cell"),
    [
        (COX, "days", -3),
        (COX, "days", None),
        (f"{COX} --set task.penalty=0", "days", -3),
        (COUNTS, "days", 0),
        (COUNTS, "visits", 1.5),
        ("--label-column visits --set task.hidden_sizes=[4]", "age", "old"),
    ],
)
def test_what_the_node_would_refuse_is_refused_before_with_its_rows(
    flags: str,
    column: str,
    cell: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The rows lie beyond those that the overview of the columns looks at."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("p2pcodistill.training.tasks.table.overview._MAX_ROWS", 20)
    monkeypatch.setattr("p2pcodistill.training.tasks.table.features.SAMPLE_ROWS", 20)
    good = patients({"a": 60})
    bad = good.astype(object)
    bad.loc[[40, 50], column] = cell

    def assert_refused(command: str) -> None:
        assert main(command.split()) == 2
        refusal = capsys.readouterr().err.splitlines()[-1]
        assert repr(column) in refusal and "row 42" in refusal and ("row 52" in refusal or cell == "old")

    bad.to_csv("a.csv", index=False)
    assert_refused(f"{NEW} {flags}")
    assert not Path("t").exists()
    good.to_csv("a.csv", index=False)
    assert main(f"{NEW} {flags}".split()) == 0
    bad.to_csv("a.csv", index=False)
    assert_refused("accept t/t.run.toml --name b --data a.csv")
    assert_refused("node t/a.toml --check")


@pytest.mark.parametrize(
    ("flags", "is_complete"),
    [
        ("task.penalty=0", True),
        ("task.penalty=0 --set task.complete_cases=false", False),
        ("task.penalty=1", False),
    ],
)
def test_new_asks_for_complete_cases_without_a_penalty_and_all_describe_the_fit(
    flags: str,
    is_complete: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    with_gaps(patients(SIZES)).to_csv("a.csv", index=False)
    for command in (
        f"{NEW} {COX} --set {flags}",
        "accept t/t.run.toml --name b --data a.csv",
        "node t/a.toml --check",
    ):
        assert main(command.split()) == 0
        told = "".join(capsys.readouterr())
        assert "Cox regression" in told and f"{437 if is_complete else 497} rows to fit" in told
        assert "steps read" not in told and "held out" not in told
    assert ("complete_cases = true" in Path("t/t.run.toml").read_text()) == is_complete


def test_the_check_refuses_rows_of_which_only_a_few_have_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    frame, training = patients({"a": 60}), Path("t/runs/t-a/training")
    added = rows_of(tmp_path / "a.csv", frame, **LOGISTIC)
    assert main(f"{NEW} --label-column died --classes 0 1".split()) == 0
    training.mkdir(parents=True)
    AddedRows(training, PURPOSE).note(views_of(added.rows))
    for num_rows, status in ((60, 0), (40, 0), (58, 2)):
        frame[:num_rows].to_csv("a.csv", index=False)
        assert main(["node", "t/a.toml", "--check"]) == status
    assert "sums.min_rows" in capsys.readouterr().err


def test_a_site_without_a_complete_case_is_told_the_column(tmp_path: Path) -> None:
    frame = patients({"a": 30}).assign(age=None)
    with pytest.raises(DataError, match="'age' 30"):
        rows_of(tmp_path / "a.csv", frame, **LOGISTIC, complete_cases=True)


@pytest.mark.parametrize(
    ("ages", "wards", "told"),
    [
        ([], [], "no missing"),
        ([0, 310, 400], [], "fewer than 5"),
        (range(0, 500, 25), range(0, 500, 31), "about 37 rows"),  # 36 would tell that one row has both
        (range(0, 500, 10), range(0, 500, 15), "for 67 rows"),
        (range(20), [*range(20, 30), 310, 311], "about 30 rows"),  # 32 would tell Berlin of two other rows
    ],
)
def test_the_result_says_how_many_rows_had_gaps(ages: Any, wards: Any, told: str, tmp_path: Path) -> None:
    frame = patients(SIZES)
    frame.loc[ages, "age"], frame.loc[wards, "ward"] = np.nan, None
    fit(tmp_path, frame, LOGISTIC, may_change=("*",))
    assert told in described(tmp_path / "tokyo/model")["summary"]


def test_every_member_stops_at_columns_that_sites_code_differently(tmp_path: Path) -> None:
    """Two sites are like two others, so none stands out against the rest. Only Oslo has the weight in grams."""
    frame, random = (
        patients(dict.fromkeys(("berlin", "lima", "oslo", "tokyo"), 200)),
        np.random.default_rng(0),
    )
    is_odd = frame["site"].isin(["lima", "tokyo"])

    def draw(count: int) -> Any:
        return random.integers(0, count, len(frame))

    mixed = {
        "female": draw(2) + is_odd,
        "stage": draw(3) + is_odd,
        "smoker": draw(2) * (1 + 8 * is_odd),
        "side": np.array(["l", "r", "left", "right"])[draw(2) + 2 * is_odd],
        "weight": random.normal(80, 10, len(frame)) * np.where(frame["site"] == "oslo", 1000, 1),
    }
    alike = {"diabetes": draw(2), "grade": 1 + draw(3), "arm": np.array(["a", "b"])[draw(2)]}
    task = {"label_column": "died", "classes": [0, 1], "features": ["age", *mixed, *alike]}
    failures: dict[str, Exception] = {}
    fit(tmp_path, frame.assign(**mixed, **alike), task, (), failures.__setitem__)

    (why,) = {*map(str, failures.values())}
    assert len(failures) == 4 and not any(site in why for site in failures)
    assert {*json.loads(why.partition("task.may_differ = ")[2].removesuffix(" at all sites"))} == {*mixed}


def visits_of_patients() -> pd.DataFrame:
    """Each has one to four rows, with one age and one frailty. The sites number their patients alike."""
    random, people = np.random.default_rng(1), patients({"berlin": 150, "lima": 50, "tokyo": 70})
    people = people.assign(
        key=people.index, id=people.groupby("site").cumcount(), frailty=random.normal(0, 1.5, 270)
    )
    frame = people.loc[people.index.repeat(random.integers(1, 5, 270))].reset_index(drop=True)
    risk = 0.04 * (frame["age"] - 60) + frame["frailty"] + (frame["site"] == "lima")
    return frame.assign(
        dose=random.normal(size=len(frame)),
        died=(random.logistic(size=len(frame)) < risk).astype(int),
        grade=np.digitize(risk + random.logistic(size=len(frame)), [-0.7, 0.7]),
        visits=random.poisson(np.exp(risk / 2)),
        days=random.exponential(np.exp(-risk)),
    )


CLUSTERED = {"features": ["age", "dose"], "group_column": "id"}


@pytest.mark.parametrize(
    ("task", "model"),
    [
        ({"label_column": "died", "classes": [0, 1]}, smf.logit),
        ({"label_column": "died", "classes": [0, 1], "site_intercepts": True}, smf.logit),
        ({"label_column": "visits", "family": "poisson"}, smf.poisson),
        ({"label_column": "visits", "site_intercepts": True}, smf.ols),
    ],
)
def test_standard_errors_allow_for_clusters(task: dict[str, Any], model: Any, tmp_path: Path) -> None:
    frame = visits_of_patients()
    fit(tmp_path, frame, CLUSTERED | task)
    pooled = model(
        f"{task['label_column']} ~ age + dose{' + site' if 'site_intercepts' in task else ''}", frame
    )
    options = {"use_t": True} if model == smf.ols else {"disp": 0}
    expected = pooled.fit(cov_type="cluster", cov_kwds={"groups": frame["key"]}, **options)

    assert expected.bse["age"] > 1.05 * pooled.fit(**options).bse["age"]
    assert_like(tmp_path / "lima/model", expected, {"age": "age", "dose": "dose"})
    assert "270 people" in (tmp_path / "lima/table1.html").read_text()
    assert "270 clusters" in described(tmp_path / "lima/model")["summary"]


def test_a_multinomial_regression_allows_for_clusters(tmp_path: Path) -> None:
    frame = visits_of_patients()
    fit(tmp_path, frame, CLUSTERED | {"label_column": "grade", "classes": [0, 1, 2]})
    expected = smf.mnlogit("grade ~ age + dose", frame).fit(
        cov_type="cluster", cov_kwds={"groups": frame["key"]}, disp=0
    )
    found = pd.read_csv(tmp_path / "lima/model/coefficients.csv")["std_error"]
    assert found.tolist() == pytest.approx(expected.bse.T.to_numpy().ravel(), rel=1e-4)


def test_the_sandwich_of_cox_is_that_of_each_patients_influence(tmp_path: Path) -> None:
    """With ties and strata. A patient's gradient is the derivative of the score by the patient's weight, here from a plain
    statement of Efron's weighted likelihood."""
    frame = visits_of_patients().assign(days=lambda f: np.ceil(3 * f["days"]).clip(upper=8))
    fit(tmp_path, frame, CLUSTERED | {"label_column": "died", "classes": [0, 1], "time_column": "days"})
    terms = frame[["age", "dose"]].to_numpy()
    pooled = sm.PHReg(frame["days"], terms, status=frame["died"], strata=frame["site"], ties="efron").fit()
    weights = torch.ones(270, dtype=torch.float64, requires_grad=True)
    slopes = torch.tensor(pooled.params, requires_grad=True)
    weight, linear, likelihood = weights[frame["key"].tolist()], torch.tensor(terms) @ slopes, 0
    for (site, day), tied in frame[frame["died"] == 1].groupby(["site", "days"]).groups.items():
        hazard, at_risk = weight * linear.exp(), frame.index[(frame["site"] == site) & (frame["days"] >= day)]
        totals = hazard[[*at_risk]].sum() - torch.arange(len(tied)) / len(tied) * hazard[[*tied]].sum()
        likelihood += (weight * linear)[[*tied]].sum() - weight[[*tied]].mean() * totals.log().sum()
    (score,) = torch.autograd.grad(likelihood, slopes, create_graph=True)
    gradients = np.array([torch.autograd.grad(each, weights, retain_graph=True)[0].numpy() for each in score])
    expected = np.linalg.norm(pooled.cov_params() @ gradients, axis=1)

    found = pd.read_csv(tmp_path / "lima/model/coefficients.csv")["std_error"]
    assert found.tolist() == pytest.approx(expected, rel=1e-4)


def test_joint_categories_keep_the_declared_order_and_truths_are_words() -> None:
    stages = {"i": "I", "ii": "II", "iii": "III", "iv": "IV"}
    labels = Labels(categories={"stage": stages}, orders={"stage": dict(zip(stages, range(4), strict=True))})
    ordered = labels.ordered_categories("stage", ["iv", "iii OR (Missing)", "ii OR i"])
    assert [labels.category("stage", name) for name in ordered] == ["I or II", "III (incl. missing)", "IV"]
    assert [labels.category("smokes", name) for name in ("false", "true")] == ["No", "Yes"]
