"""The fit is the model that was asked for, or all sites stop before it; and it only makes the sums that the manual lists."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
from federated.sums.test_repeats import run_again
from helpers.lockstep import columns_of, studies_of, together
from helpers.wording import Naming
from training.regression.test_codings import wards
from training.tasks.table.test_exact import LOGISTIC, Sites, fit, patients
from training.tasks.table.test_for_a_paper import NEW, assert_like, visits_of_patients

from p2pcodistill import load_table_model
from p2pcodistill.cli.commands import main
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.training.config.sum_terms import NO_GUARANTEE
from p2pcodistill.training.regression.cohort import agree_on_thresholds, describe_cohort
from p2pcodistill.training.trainer.exact.fit import ExactFit

pytestmark = pytest.mark.usefixtures("shared_plots")


def trial() -> pd.DataFrame:
    """One patient has ECOG 3, and outside of Berlin, two have had the drug."""
    frame = patients({"berlin": 120, "lima": 80, "tokyo": 80})
    frame["ecog"] = [*frame.index[:-1] % 2, 3]
    return frame.assign(arm=np.where((frame.index > 60) & (frame.index < 122), "drug", "usual"))


def test_all_stop_before_a_changed_fit_and_mark_it_once_they_have_allowed_it(tmp_path: Path) -> None:
    frame, failures = trial(), dict[str, Exception]()
    task = {"label_column": "died", "classes": [0, 1], "features": ["age", "arm", "ecog"]}
    sites = Sites(tmp_path, frame, task, on_failure=failures.__setitem__)
    sites.copies.run()
    assert [*map(str, failures.values())] == [Naming('may_change = ["arm", "ecog"]', "min_rows")] * 3
    assert not any("newton" in event.title for _, event in sites.events["sum-taken"])

    sites.frame = frame[:-1]  # the columns have been summed with this patient
    run_again(sites)
    assert str(failures["tokyo"]) == Naming("difference", "restore")

    sites.frame = frame
    sites.tables["sums"] = SumsConfig(may_change=("arm", "ECOG"))
    run_again(sites)
    model = tmp_path / "lima/model"
    expected = smf.logit("died ~ age + ecog", frame.assign(ecog=frame["ecog"].clip(0, 1))).fit(disp=0)
    assert_like(model, expected, {"age": "age", "ecog": "ecog"})
    table = pd.read_csv(model / "coefficients.csv", index_col="term")
    assert [*table["change"].dropna().index] == ["arm", "ecog"]
    assert load_table_model(model).coef_[0] == pytest.approx(table["penalised_coefficient"][["age", "ecog"]])
    for path in (model / "forest.svg", tmp_path / "lima/table1.html"):
        assert re.findall(r"(\w+)‡", path.read_text()) == ["arm", "ecog"]


def test_without_the_rule_on_pairs_only_single_terms_need_enough_people() -> None:
    frame = trial().rename(columns={"died": "y"})[["site", "y", "age", "ecog"]]
    frame["sex"] = np.where(frame.index % 4 == 0, "f", "m")
    frame.loc[201, "sex"] = "f"  # the only woman with ECOG 1
    assert not studies_of(frame, "binomial", rule="terms", may_change=())["lima"].changes
    with pytest.raises(DataError, match='thresholds = "terms"'):
        studies_of(frame, "binomial", may_change=("age",))
    with pytest.raises(DataError, match=r'\["arm"\]'):
        studies_of(frame.assign(arm=trial()["arm"]), "binomial", rule="terms", may_change=())


def test_one_site_that_asks_for_pairs_decides_and_one_of_an_earlier_release_stops_all() -> None:
    rows = columns_of(trial()[["site", "age"]])
    for strict in ("pairs", SumsConfig().thresholds):
        for cohort in together(
            [describe_cohort(rows, [], 5, rule=each) for each in ("terms", strict, "terms")]
        ):
            assert cohort.thresholds.checks_pairs and cohort.thresholds.checks_jointly == bool(strict)
    with pytest.raises(ConfigError, match=r"not all members have .* 0\.5\.0"):
        together([describe_cohort(rows, [], 5), agree_on_thresholds(True, [], 5, b"", "0.4.0")])


def test_changed_thresholds_are_refused_on_a_restart_and_hold_in_a_new_stage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pcodistill.training.regression.forest.draw_forest", lambda *_arguments: None)
    frame = patients({"berlin": 90, "lima": 90}).assign(asthma=lambda f: (f.index % 10 == 0) * 1)
    failures = dict[str, Exception]()
    sites = Sites(
        tmp_path, frame, {"label_column": "age", "features": ["asthma"]}, on_failure=failures.__setitem__
    )
    sites.copies.run()
    for changed in (SumsConfig(min_rows=2), SumsConfig(thresholds="terms"), SumsConfig(min_rows=20)):
        sites.tables["sums"] = changed
        run_again(sites)
        assert str(failures.pop("lima")) == Naming("min_rows = 5", "no key thresholds", "continue")
    sites.tables["global_model"] = GlobalModelConfig(wait_s=60, stage=2)
    sites.copies.go_on()
    run_again(sites)
    assert str(failures["lima"]) == Naming("'asthma'", "20 people")


@pytest.mark.parametrize("rule", ["terms", None])
def test_a_run_makes_the_sums_that_the_page_lists_and_no_others(
    rule: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pcodistill.training.regression.forest.draw_forest", lambda *_arguments: None)
    frame = visits_of_patients().assign(day=lambda f: 20240101 + f.index % 28)
    frame["day"] += 22 * frame["died"]  # which nearly separates the outcomes
    frame.loc[frame["id"] < 3, "ward"] = "south"
    frame.loc[::3, "dose"] = frame.loc[::4, "age"] = frame.loc[1, "day"] = np.nan
    frame.loc[2, "day"] += 0.4 if rule else 0
    frame.loc[frame.index[-1], "ward"] = "prison"
    task = {
        "features": ["age", "dose", "day", "ward", "grade"],
        "group_column": "id",
        "site_intercepts": True,
    }
    events = fit(
        tmp_path,
        frame,
        LOGISTIC | task | {"penalty": 1},
        may_change=("*",),
        thresholds=rule,
        tells_precision=bool(rule),
    )
    made = {re.sub(r"-\d+", "", event.title.split("-", 2)[2]) for _, event in events["part-published"]}
    made = {
        re.sub("-(sizes|flags|padded|terms|verdict|votes|grids-.*)$", "", name) for name in made
    }  # the steps of one test of cells

    page = (Path(__file__).parents[4] / "docs/reference/promises.md").read_text()
    rows = page.partition("| sum of a regression |")[2].partition("\n\n")[0].splitlines()[2:]
    rows = [row for row in rows if ("| without " if rule else "| with ") not in row]
    made = {re.sub("^refusal-.*", "refusal", name) for name in made}
    assert made == {name for row in rows for name in re.findall("`(.+?)`", row.split("|")[1])}


def test_new_writes_the_choice_of_thresholds_and_a_site_is_told_and_may_be_stricter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    trial().to_csv("a.csv", index=False)
    assert main(f"{NEW} --label-column days".split()) == 0
    assert 'thresholds = "terms"' in Path("t/t.run.toml").read_text()
    for flags, is_open in (("--name b", True), ("--name c --set sums.thresholds=pairs", False)):
        assert main(f"accept t/t.run.toml --data a.csv {flags}".split()) == 0
        said = " ".join(capsys.readouterr().err.split())
        assert ("work out the row" in said) == is_open and NO_GUARANTEE in said
        assert "how precise" in said


@pytest.mark.parametrize(
    ("page", "words"),
    [
        (
            "README.md",
            "sums can reveal a person, as when two runs differ by one record. Only differential privacy",
        ),
        ("docs/explanations/what-leaves-a-site.md", NO_GUARANTEE),
    ],
    ids=["readme", "manual"],
)
def test_the_manual_promises_no_more_than_accept(page: str, words: str) -> None:
    text = (Path(__file__).parents[4] / page).read_text()
    assert words in " ".join(re.sub(r"\*|\[|\]\(.*?\)", "", text).split())


def test_a_stricter_stage_stops_before_it_would_move_one_patient(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ExactFit, "fit", ExactFit.describe)
    task = {"label_column": "y", "classes": [0, 1], "features": ["x", "ward"]}
    failures = dict[str, Exception]()
    sites = Sites(tmp_path, wards(), task, on_failure=failures.__setitem__, thresholds="terms")
    sites.copies.run()
    monkeypatch.undo()
    sites.tables["sums"] = SumsConfig(min_rows=10, thresholds="terms")
    sites.tables["global_model"] = GlobalModelConfig(wait_s=60, stage=2)
    sites.copies.go_on()
    run_again(sites)
    assert [*map(str, failures.values())] == [Naming("'ward' is left out", "earlier sum", "restore")] * 3
    assert "north" not in (tmp_path / "berlin/table1.csv").read_text()
