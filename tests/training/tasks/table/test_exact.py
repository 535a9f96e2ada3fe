"""The task `table` with `[sums]`: sites fit it exactly over masked sums in virtual time, and use what they have saved."""

from __future__ import annotations

import json
import shutil
from collections import defaultdict
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as smf
import torch
from helpers.jobs_here import in_process
from helpers.lone_sites import spec_of, train_alone
from helpers.wording import Naming

from p2pcodistill import load_table_model
from p2pcodistill.assembly.config import FormerMembers, NodeConfig
from p2pcodistill.cli.commands import main
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.runfolder import CONFIG_FILE
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.status import GlobalModelState, shortfalls_of
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.own_parts import OwnParts
from p2pcodistill.federated.sums.summing import SumSetup
from p2pcodistill.own_model.recommendation import forget
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.virtual.exact_student import ExactStudent
from p2pcodistill.training.commands.describe import print_table_one
from p2pcodistill.training.trainer.exact.fit import ExactFit, run_exactly
from p2pcodistill.training.trainer.loop import Training

pytestmark = pytest.mark.usefixtures("shared_plots")

SIZES = {"berlin": 400, "lima": 60, "tokyo": 140}
LOGISTIC = {"label_column": "died", "classes": [0, 1], "features": ["age", "ward"], "penalty": 0}
FORMULA = "age + C(ward, Treatment('north'))"


def patients(sizes: dict[str, int] = SIZES, seed: int = 0) -> pd.DataFrame:
    """Lima has older patients with a higher risk, and only Berlin has the ward =west."""
    random, site = np.random.default_rng(seed), np.repeat([*sizes], [*sizes.values()])
    age = random.normal(60 + 5 * (site == "lima"), 10).round()
    ward = random.choice(["north", "east", "=west"], len(site), p=[0.5, 0.3, 0.2])
    ward[(site != "berlin") & (ward == "=west")] = "north"
    risk = 0.06 * (age - 60) + 0.7 * (ward == "east") + 1.5 * (site == "lima") - 1
    died = (random.logistic(size=len(site)) < risk).astype(int)
    days, visits = np.ceil(random.exponential(20 * np.exp(-risk))), random.poisson(np.exp(1 + risk / 2))
    return pd.DataFrame(
        {"site": site, "age": age, "ward": ward, "died": died, "days": days, "visits": visits}
    )


class Sites:
    """Each has its rows of `frame`, and a run folder in `folder`. `events` are kept by their names, each with its site."""

    def __init__(
        self,
        folder: Path,
        frame: pd.DataFrame,
        task: dict[str, Any],
        faults: Sequence[dict[str, Any]] = (),
        on_failure: Any = None,
        **sums: Any,
    ) -> None:
        self.folder, self.frame, self._task, self._names = folder, frame, task, sorted({*frame["site"]})
        self.tables: dict[str, Any] = {
            "sums": SumsConfig(**sums),
            "global_model": GlobalModelConfig(wait_s=60),
        }
        self.events: dict[str, list[Any]] = defaultdict(list)
        self.copies = Copies(
            build_topology("full", self._names),
            self._student,
            **self.tables,
            faults=[parse_model(FaultConfig, fault, source="test") for fault in faults],
            on_event=lambda _time_s, site, event: self.events[event.name].append((site, event)),
            on_failure=on_failure,
            forget=lambda name: shutil.rmtree(folder / name),
            drop_checkpoints=lambda _name: None,
        )

    def _student(self, name: str, join: Any) -> ExactStudent:
        folder, data = self.folder / name, self.folder / f"{name}.csv"
        (folder / "training").mkdir(parents=True, exist_ok=True)
        self.frame[self.frame["site"] == name].to_csv(data, index=False)
        table = {"name": "table", "data": [str(data)], **self._task}
        task = parse_model(NodeConfig, {"name": name, "task": table, "sums": {}}, source="test").task
        (folder / CONFIG_FILE).write_text(json.dumps({"task": task.model_dump(mode="json")}))
        spec = spec_of({"name": "table"}, folder).model_copy(
            update={"site": name, "task": task, **self.tables}
        )
        return ExactStudent(spec, join, self._names, lambda: self.copies.now_s)


def further_warnings(sites: Sites) -> list[tuple[str, Any]]:
    """All but the advice that the higher risk of Lima's `patients` calls for."""
    return [
        (site, event) for site, event in sites.events["worker-warned"] if "site_intercepts" not in event.why
    ]


def fit(*arguments: Any, **sums: Any) -> dict[str, list[Any]]:
    """The events of such `Sites`, when they have finished."""
    sites = Sites(*arguments, **sums)
    sites.copies.run()
    return sites.events


def assert_pooled(folder: Path, sites: Sequence[str], frame: pd.DataFrame) -> None:
    """These sites have one model, which is the logistic regression of the rows of `frame`."""
    assert len({(folder / site / "model/model.safetensors").read_bytes() for site in sites}) == 1
    expected = smf.logit(f"died ~ {FORMULA}", frame).fit(disp=0)
    model = load_table_model(folder / sites[0] / "model")
    assert model.predict_proba(frame)[:, 1] == pytest.approx(expected.predict(), abs=1e-7)


@pytest.fixture(scope="module")
def fitted(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, list[Any]]]:
    folder = tmp_path_factory.mktemp("fitted")
    return folder, fit(folder, patients(), LOGISTIC)


def test_all_end_with_the_model_of_the_pooled_rows_and_send_only_sums(fitted: tuple[Path, dict]) -> None:
    folder, events = fitted
    assert_pooled(folder, [*SIZES], patients())
    assert 4 < sum(site == "lima" for site, _ in events["sum-taken"]) <= 28
    assert [(site, event.why) for site, event in events["worker-warned"]] == [
        ("lima", Naming("site_intercepts"))
    ]
    assert not events["frame-published"]
    described = json.loads((folder / "lima/model/global-model.json").read_text())
    assert {event.digest for _, event in events["global-model-finished"]} == {described["digest"]}
    assert [*described["members"]] == [*SIZES]


def test_the_coefficients_are_in_the_columns_own_units(fitted: tuple[Path, dict]) -> None:
    folder, expected = fitted[0] / "tokyo", smf.logit(f"died ~ {FORMULA}", patients()).fit(disp=0)
    table = pd.read_csv(folder / "model/coefficients.csv", index_col="term")
    found = table.loc[["(Intercept)", "ward==west", "ward=east", "age"]]

    assert found["odds_ratio"].tolist() == pytest.approx(np.exp(expected.params).tolist(), rel=1e-6)
    assert found["odds_ratio_low"].tolist() == pytest.approx(
        np.exp(expected.conf_int()[0]).tolist(), rel=1e-4
    )
    assert found["p_value"].tolist() == pytest.approx(expected.pvalues.tolist(), abs=1e-5)
    assert table.loc["ward=north", ["odds_ratio", "note"]].tolist() == [1, "reference"]
    assert table.loc["ward==west", ["category", "reference"]].tolist() == ["'=west", "north"]  # no formula
    assert (
        "=west" in (folder / "model/forest.svg").read_text() and (folder / "model/forest.png").stat().st_size
    )
    model = load_table_model(folder)
    assert [*model.feature_names_in_] == ["age", "ward"] and [*model.coef_names_] == [
        "age",
        "ward==west",
        "ward=east",
    ]
    assert [*model.intercept_, *model.coef_[0]] == pytest.approx(
        expected.params.iloc[[0, 3, 1, 2]].tolist(), rel=1e-6
    )
    cohort = pd.read_csv(folder / "table1.csv")
    assert cohort.iloc[0, :6].tolist() == [
        "rows",
        "n",
        "600",
        *map(str, patients()["died"].value_counts()),
        "140",
    ]


def test_an_unlike_site_is_sent_to_a_model_of_its_own(fitted: tuple[Path, dict]) -> None:
    folder, events = fitted
    compared = dict(events["models-compared"])["lima"]
    assert (compared.recommended, compared.num_rows, compared.num_folds) == ("own", 60, 10)
    new = patients({"lima": 3000}, seed=1)
    own, common = (
        load_table_model(folder / "lima" / name).predict_proba(new)[:, 1] for name in ("own-model", "model")
    )
    assert abs(own.mean() - new["died"].mean()) < 0.4 * abs(common.mean() - new["died"].mean())
    assert load_table_model(folder / "lima/baseline").predict(new).shape == (3000,)


def test_a_threshold_is_given_or_found(
    fitted: tuple[Path, dict], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run, data, out = str(fitted[0] / "berlin"), tmp_path / "new.csv", tmp_path / "out.csv"
    patients({"berlin": 2000}, seed=1).to_csv(data, index=False)

    def evaluate(*flags: str, model: str = run) -> dict[str, Any]:
        capsys.readouterr()
        assert main(["evaluate", model, str(data), "--json", *flags]) == 0
        return dict(json.loads(capsys.readouterr().out))

    found = evaluate("--sensitivity", "0.9")
    assert evaluate()["sensitivity"] < 0.5 and found["sensitivity"] == pytest.approx(0.9, abs=0.06)
    assert evaluate("--sensitivity", "0.9", model=f"{run}/own-model")["threshold"] != found["threshold"]
    assert 0.8 <= evaluate("--sensitivity", "0.8", "--validation", str(data))["sensitivity"] < 0.83
    assert main(["predict", run, str(data), "--out", str(out), "--threshold", str(found["threshold"])]) == 0
    predicted = pd.read_csv(out)
    assert predicted["prediction"][predicted["died"] == 1].mean() == pytest.approx(found["sensitivity"])
    shutil.copytree(f"{run}/model", tmp_path / "model")
    assert main(["evaluate", str(tmp_path / "model"), str(data), "--sensitivity", "0.9"]) == 2
    assert "name labelled rows in --validation" in capsys.readouterr().err


def test_files_are_held_against_the_pooled_rows(
    fitted: tuple[Path, dict], caplog: pytest.LogCaptureFixture
) -> None:
    model, new = load_table_model(fitted[0] / "lima"), patients(seed=1)
    model.predict(new)
    assert not caplog.text
    model.predict(new.assign(age=new["age"] + 2.5 * new["age"].std()).replace({"east": "ost"}))
    assert "'age'" in caplog.text and "category or gap in 'ward'" in caplog.text
    with pytest.raises(DataError, match=r"'age' .* another unit"):
        model.predict(new.assign(age=2.2 * new["age"]))


def test_survival(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    frame = patients({"berlin": 200, "lima": 60})
    fit(
        tmp_path,
        frame,
        LOGISTIC | {"time_column": "days", "categories": {"ward": ["east", "north", "=west"]}},
    )
    terms = pd.get_dummies(frame[["age", "ward"]], dtype=float).drop(columns="ward_east")
    expected = sm.PHReg(frame["days"], terms, status=frame["died"], strata=frame["site"], ties="efron").fit()
    model = load_table_model(tmp_path / "lima")

    assert model.coef_ == pytest.approx(expected.params, rel=1e-6)
    assert model.predict(frame[["age", "ward"]]) == pytest.approx(
        np.exp((terms - terms.mean()) @ expected.params), rel=1e-5
    )
    assert "hazard_ratio_low" in pd.read_csv(tmp_path / "lima/model/coefficients.csv")
    assert main(["evaluate", str(tmp_path / "lima"), str(tmp_path / "berlin.csv"), "--json"]) == 0
    assert 0.6 < json.loads(capsys.readouterr().out)["c_index"] < 0.8
    frame.loc[3, "days"] = np.nan
    with pytest.raises(DataError, match=r"no time .*berlin.csv, row 5"):
        fit(tmp_path / "again", frame, LOGISTIC | {"time_column": "days"})


@pytest.mark.parametrize(("family", "metric"), [("poisson", "poisson_deviance"), ("gaussian", "rmse")])
def test_counts_and_numbers(
    family: str, metric: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    frame = patients({"berlin": 200, "lima": 60})
    fit(
        tmp_path,
        frame,
        {"label_column": "visits", "features": ["age", "ward"], "penalty": 0, "family": family},
    )
    expected = smf.glm(f"visits ~ {FORMULA}", frame, family=getattr(sm.families, family.title())()).fit()

    assert load_table_model(tmp_path / "lima").predict(frame) == pytest.approx(expected.predict(), rel=1e-6)
    assert (
        main(["evaluate", *(str(tmp_path / name) for name in ("lima", "berlin.csv", "lima.csv")), "--json"])
        == 0
    )
    found = json.loads(capsys.readouterr().out)[metric]
    assert (found**2 if metric == "rmse" else found) == pytest.approx(expected.deviance / len(frame))


def test_a_small_site_adds_nothing_and_gets_the_models(tmp_path: Path) -> None:
    frame = patients(SIZES | {"lima": 9})
    events = fit(tmp_path, frame, LOGISTIC, min_rows=10)
    assert_pooled(tmp_path, [*SIZES], frame[frame["site"] != "lima"])
    assert (tmp_path / "lima/own-model").is_dir()
    assert "lacks the rows of lima" in dict(events["worker-warned"])["berlin"].why


@pytest.mark.parametrize("restart_s", [2.0, 70.0, None])
def test_a_member_that_is_killed_between_two_sums_is_awaited_until_it_is_retired(
    restart_s: float | None, tmp_path: Path
) -> None:
    faults = [{"kind": "kill", "sites": ["tokyo"], "at_s": 0.45}]
    faults += [{"kind": "restart", "sites": ["tokyo"], "at_s": restart_s}] if restart_s else []
    frame = patients()
    sites = Sites(tmp_path, frame, LOGISTIC, faults)
    if not restart_s:
        sites.copies.network.clock.call_at(5.0, lambda: sites.copies.revoke("tokyo", keeps_contribution=True))
    sites.copies.run()

    names = [*SIZES] if restart_s else ["berlin", "lima"]
    assert_pooled(tmp_path, names, frame[frame["site"].isin(names)])
    taken = [event for site, event in sites.events["sum-taken"] if site == "berlin"]
    assert any("tokyo" in event.members for event in taken)
    assert {event.number for event in taken} == ({0} if restart_s else {0, 1})
    assert len(sites.events["training-started"]) == (4 if restart_s else 5)  # retiring restarts the others


@pytest.mark.parametrize("way_on", ["correct", "allow"])
def test_sites_stop_at_each_others_codes_units_and_spellings(tmp_path: Path, way_on: str) -> None:
    right = patients({"berlin": 200, "lima": 60}).assign(smoker=np.arange(260) % 2)
    frame, task, failures = right.copy(), LOGISTIC | {"features": ["age", "ward", "smoker"]}, {}
    is_lima = frame["site"] == "lima"
    frame.loc[is_lima, "age"], frame.loc[is_lima, "ward"] = 12 * frame["age"], frame["ward"].str[0]
    frame["smoker"] += is_lima
    sites = Sites(tmp_path, frame, task, (), failures.__setitem__, may_change=("*",))
    sites.copies.run()
    named = Naming(
        "'age' seems", "'smoker' has the codes 0 and 1 at 1 site", "'ward' seems", "task.may_differ"
    )
    assert {site: str(error) for site, error in failures.items()} == {"berlin": named, "lima": named}
    assert not [*tmp_path.glob("*/model"), *tmp_path.glob("*/table1.*")]
    warnings = [event.why for site, event in sites.events["worker-warned"] if site == "lima"]
    assert "'age' is" in warnings[0] and "'ward' has other categories" in warnings[-1]

    if way_on == "correct":
        sites.frame = right
    else:
        task["may_differ"] = ["age", "ward", "smoker"]
    failures.clear()
    sites.copies.go_on()
    sites.copies.run()
    assert not failures and len([*tmp_path.glob("*/model")]) == 2


@pytest.mark.parametrize("factor", [1, 0.1])
def test_a_column_that_only_differs_with_the_labels_is_not_taken_for_another_unit(
    factor: float, tmp_path: Path
) -> None:
    random = np.random.default_rng(0)
    died = np.repeat([0, 1, 0, 1], [150, 150, 294, 6])
    frame = pd.DataFrame({"site": np.repeat(["berlin", "lima"], [300, 300]), "died": died})
    frame["crp"] = random.lognormal(2.5 * died, 0.5).round(2) * np.where(frame["site"] == "lima", factor, 1)
    with nullcontext() if factor == 1 else pytest.raises(DataError, match="'crp' seems to have other units"):
        fit(tmp_path, frame, LOGISTIC | {"features": ["crp"], "penalty": 1})


def test_the_fit_is_made_anew_after_a_revocation_and_in_a_new_stage(tmp_path: Path) -> None:
    frame = patients({"berlin": 100, "lima": 60, "tokyo": 60})
    sites, rest = Sites(tmp_path, frame, LOGISTIC), frame[frame["site"] != "tokyo"]
    sites.copies.run()
    sites.tables["former"] = FormerMembers(revoked=("tokyo",), withdrawals=("tokyo",))
    sites.copies.revoke("tokyo")
    sites.copies.run()
    assert_pooled(tmp_path, ["berlin", "lima"], rest)
    assert json.loads((tmp_path / "lima/model/global-model.json").read_text())["left_out"] == {
        "tokyo": "it is revoked"
    }

    first = sites.events["global-model-finished"][-1][1].digest
    sites.frame = pd.concat([rest, patients({"lima": 50}, seed=1)])
    sites.tables["global_model"] = GlobalModelConfig(wait_s=60, stage=2)
    sites.copies.go_on()
    sites.copies.run()
    assert_pooled(tmp_path, ["berlin", "lima"], sites.frame)
    assert not further_warnings(sites)
    described = json.loads((tmp_path / "lima/model/global-model.json").read_text())
    assert described["lineage"] == [{"stage": 1, "digest": first}]


def faults_at_the_end(sites: Sites) -> dict[str, str]:
    """What makes a site's last end one with a status other than 0."""
    joined = dict(sites.events["global-model-joined"])
    return {
        site: why
        for site, end in dict(sites.events["global-model-finished"]).items()
        for why, is_fault in shortfalls_of(GlobalModelState(joined[site], finished=end), site)
        if is_fault
    }


@pytest.mark.parametrize(("names", "faulty"), [("abcd", "abcd"), ("abcde", "ab")])
def test_of_groups_that_fit_apart_only_a_majority_ends_well(names: str, faulty: str, tmp_path: Path) -> None:
    cut = {"kind": "partition", "sites": ["a", "b"], "from_sites": [*names[2:]], "at_s": 0.0}
    sizes = dict.fromkeys(names, 50) | ({"e": 9} if "e" in names else {})  # which adds nothing, but is there
    sites = Sites(tmp_path, patients(sizes), LOGISTIC, [cut], min_rows=10, min_members=2)
    sites.copies.run()
    assert len({end.digest for _, end in sites.events["global-model-finished"]}) == 2
    faults = faults_at_the_end(sites)
    assert faults.keys() == {*faulty} and "p2pcodistill continue" in faults["a"]

    for name in "cd":
        sites.copies.revoke(name, keeps_contribution=True)
    sites.copies.run()
    assert not faults_at_the_end(sites).keys() & {"a", "b"}


def test_a_member_that_is_retired_during_the_last_sum_causes_no_second_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites, publish = Sites(tmp_path, patients(), LOGISTIC), OwnParts._publish

    def publish_in_vain(own: OwnParts, sum_id: Any, *more: Any) -> bool:
        return not (own.name == "tokyo" and sum_id.name.endswith("parameters")) and publish(
            own, sum_id, *more
        )

    monkeypatch.setattr(OwnParts, "_publish", publish_in_vain)
    sites.copies.network.clock.call_at(10.0, lambda: sites.copies.revoke("tokyo", keeps_contribution=True))
    sites.copies.run()
    assert dict(sites.events["sum-taken"])["lima"].members == []  # no thresholds were tested for two
    assert (tmp_path / "lima/own-model").is_dir()
    assert {event.number for _, event in sites.events["sum-taken"]} == {0}
    assert_pooled(tmp_path, ["berlin", "lima"], patients())


def test_a_retired_member_stays_in_the_fit_until_that_is_made_anew(tmp_path: Path) -> None:
    frame = patients({"berlin": 100, "lima": 60, "tokyo": 60})
    sites = Sites(tmp_path, frame, LOGISTIC)
    sites.copies.run()
    num_sums = len(sites.events["sum-taken"])
    sites.tables["former"] = FormerMembers(retired=("tokyo",))
    sites.copies.revoke("tokyo", keeps_contribution=True)
    sites.copies.run()
    assert_pooled(tmp_path, ["berlin", "lima"], frame)
    assert len(sites.events["sum-taken"]) == num_sums and not further_warnings(sites)
    assert sites.events["global-model-finished"][-1][1].retired == ["tokyo"]

    sites.tables["global_model"] = GlobalModelConfig(wait_s=60, stage=2)
    sites.copies.go_on()
    sites.copies.run()
    assert "lacks the rows of tokyo" in dict(sites.events["worker-warned"])["lima"].why
    assert sites.events["global-model-finished"][-1][1].left_out == {"tokyo": "it has retired"}


def test_rows_that_change_during_the_fit_begin_it_again(tmp_path: Path) -> None:
    faults = [
        {"kind": kind, "sites": ["lima"], "at_s": at_s} for kind, at_s in (("kill", 0.45), ("restart", 5.0))
    ]
    sites = Sites(tmp_path, patients({"berlin": 100, "lima": 60}), LOGISTIC, faults)
    more = pd.concat([sites.frame, patients({"lima": 30}, seed=1)])
    sites.copies.network.clock.call_at(1.0, setattr, sites, "frame", more)
    sites.copies.run()
    assert_pooled(tmp_path, ["berlin", "lima"], more)


def test_old_totals_are_never_taken_for_other_rows_in_silence(tmp_path: Path) -> None:
    sites = Sites(tmp_path, patients({"berlin": 100, "lima": 60}), LOGISTIC)

    def befall_lima(*kinds: str) -> None:
        for kind in kinds:
            sites.copies.network.apply(
                parse_model(FaultConfig, {"kind": kind, "sites": ["lima"], "at_s": 1.0}, source="test")
            )
        sites.copies.run()

    sites.copies.run()
    befall_lima("replace")
    assert_pooled(tmp_path, ["berlin", "lima"], sites.frame)
    ((site, warning),) = further_warnings(sites)
    assert site == "lima" and warning.why == Naming("lost", "run folder")
    sites.frame = patients({"berlin": 100, "lima": 70})
    with pytest.raises(DataError, match=r"rows have changed .* `p2pcodistill continue"):
        befall_lima("kill", "restart")


def test_sites_whose_columns_differ_are_told_and_fit_once_that_is_corrected(tmp_path: Path) -> None:
    frame, failures = patients({"berlin": 100, "lima": 60}), {}
    wrong = frame.assign(ward=frame["ward"].where(frame["site"] == "berlin", "1"))
    sites = Sites(tmp_path, wrong, LOGISTIC, on_failure=failures.__setitem__)
    sites.copies.run()
    assert str(failures.pop("berlin")) == Naming("not all members", "'ward'", "categories")
    assert str(failures.pop("lima")) == Naming("not all members", "'ward'", "numbers")

    sites.frame = frame
    for site in sites.copies.network.sites.values():
        site.start()
    sites.copies.run()
    assert_pooled(tmp_path, ["berlin", "lima"], frame)


def test_a_member_with_privacy_does_not_make_the_others_send_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def setup(*arguments: Any, num_rows: float) -> SumSetup:
        return SumSetup(*arguments, is_private=num_rows < 70, num_rows=num_rows)

    monkeypatch.setattr("p2pcodistill.simulation.copies.SumSetup", setup)
    failures: dict[str, Exception] = {}
    task = {key: LOGISTIC[key] for key in ("label_column", "classes", "features")}
    sites = Sites(tmp_path, patients(), task, on_failure=failures.__setitem__)
    sites.copies.run()
    assert all(word in str(failures["berlin"]) for word in ("[privacy], lima", "[sums], berlin", "accept"))
    assert not sites.events["frame-published"] and not (tmp_path / "berlin/model").exists()


def test_compare_finds_the_global_model_equal_to_the_pooled_one(tmp_path: Path) -> None:
    patients({"berlin": 200, "lima": 100}).drop(columns="visits").to_csv(tmp_path / "all.csv", index=False)
    task = 'name = "table"\nlabel_column = "died"\nclasses = [0, 1]\ntime_column = "days"\npenalty = 1'
    (tmp_path / "task.toml").write_text(f"[sums]\n[task]\n{task}\n")
    files = [str(tmp_path / name) for name in ("task.toml", "all.csv")]
    assert (
        in_process(main, ["compare", *files, "--site-column", "site", "--runs", str(tmp_path / "runs")]) == 0
    )
    found = json.loads(next((tmp_path / "runs").glob("compare-*/comparison.json")).read_text())
    by_arm = found["values"]["all sites"]
    assert found["metric"] == "c_index" and "fedavg" not in by_arm
    assert by_arm["global-model"] == pytest.approx(by_arm["pooled"], abs=0.02) and by_arm["pooled"][0] > 0.6


def test_the_cohort_is_described_without_a_fit_and_again_after_a_correction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(ExactFit, "fit", ExactFit.describe)
    frame = patients({"berlin": 100, "lima": 60}).rename(columns={"age": "age at index"})  # which is no id
    task = {"label_column": "died", "classes": [0, 1], "ignored_columns": ["site"], "may_differ": ["days"]}
    sites = Sites(tmp_path, frame, task)
    for num_rows in (160, 130):
        sites.frame = frame[:num_rows]
        for site in sites.copies.network.sites.values() if num_rows < 160 else ():
            site.kill()
            site.start()
        sites.copies.run()
        print_table_one(tmp_path / "berlin")
        assert capsys.readouterr().out.splitlines()[2].split()[:3] == ["rows", "n", str(num_rows)]
    assert sum(event.title.endswith("columns") for _, event in sites.events["sum-taken"]) == 2 * 2
    assert not (tmp_path / "berlin/model").exists()


def test_a_lone_site_fits_its_own_rows_even_if_it_has_one_class(tmp_path: Path) -> None:
    patients({"lima": 12}).assign(died=0).to_csv(tmp_path / "a.csv", index=False)
    task = {
        "name": "table",
        "data": [str(tmp_path / "a.csv")],
        "label_column": "died",
        "classes": [0, 1],
        "features": ["age"],
    }
    spec = spec_of(task, tmp_path).model_copy(update={"sums": SumsConfig(), "num_students": 0})
    spec.training_folder.mkdir()
    assert run_exactly(Training(spec, torch.device("cpu"), None), spec, only_describes=False)
    assert 0 < load_table_model(tmp_path / "model").predict_proba({"age": [60]})[0, 1] < 0.05


def test_a_stored_regression_still_predicts_the_same(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder, row = Path(__file__).with_name("stored-regression"), {"age": [70], "ward": ["East"]}
    assert load_table_model(folder).predict_proba(row)[0, 1] == pytest.approx(0.6422007, abs=1e-6)
    assert main(["own-model", str(folder)]) == 2 and "add DATA and --out" in capsys.readouterr().err
    shutil.copytree(folder, tmp_path / "model")
    (tmp_path / "model/model.safetensors").write_bytes((folder / "model.safetensors").read_bytes()[:-8])
    with pytest.raises(ConfigError, match="copy the whole folder again"):
        load_table_model(tmp_path / "model")


@pytest.mark.parametrize(
    ("tables", "told"),
    [
        ({"task": {"penalty": 0}}, r"task.penalty .* \[sums\]"),
        ({"sums": {}, "task": {"time_column": "days"}}, "two values .* classes"),
        (
            {"sums": {}, "task": {"family": "poisson", "classes": [0, 1]}},
            "the other keys describe 'binomial'",
        ),
        ({"sums": {}, "task": {"site_intercepts": True, "hidden_sizes": [4]}}, "is for regressions"),
    ],
)
def test_keys_that_cannot_be_followed_are_refused(tables: dict[str, Any], told: str) -> None:
    with pytest.raises(ConfigError, match=told):
        parse_model(
            NodeConfig, {"name": "a", **tables, "task": {"name": "table", **tables["task"]}}, source="a.toml"
        )


@pytest.mark.parametrize(("num_steps", "is_doubted"), [(150, True), (900, False)])
def test_training_by_steps_is_doubted_if_the_mean_risk_is_off(
    num_steps: int, is_doubted: bool, tmp_path: Path
) -> None:
    frame = patients({"berlin": 3000}).assign(
        died=lambda f: (np.random.default_rng(0).random(len(f)) < 0.03).astype(int)
    )
    frame.to_csv(tmp_path / "a.csv", index=False)
    task = {
        "name": "table",
        "data": [str(tmp_path / "a.csv")],
        "label_column": "died",
        "classes": [0, 1],
        "features": ["age"],
    }
    training = train_alone(task, tmp_path, num_steps=num_steps)
    doubt = training.learner.offers.doubt_convergence(training.model)
    assert ("has not converged" in doubt) if is_doubted else doubt is None
    assert not hasattr(load_table_model(tmp_path / "model"), "coef_")


def own_model(*arguments: Any) -> int:
    return main(["own-model", *map(str, arguments)])


def test_the_command_makes_the_own_model_that_the_node_would_have_made(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    sites = Sites(tmp_path, patients(), LOGISTIC)
    sites.copies.run()
    lima, spec = tmp_path / "lima", sites.copies.students["lima"]._training.learner.spec
    (lima / "group.json").write_text(spec.model_dump_json())
    files = [lima / "recommendation.json", *(lima / "own-model").iterdir()]
    made = [file.read_bytes() for file in files]
    forget(lima / "own-model", lima / "recommendation.json")

    assert own_model(lima) == 0 and "use the personalised model" in capsys.readouterr().out
    assert [file.read_bytes() for file in files] == made
    assert own_model(lima, "--steps", 5) == 2 and "makes no steps" in capsys.readouterr().err
    patients(seed=1).to_csv(tmp_path / "lima.csv", index=False)
    assert own_model(lima) == 2 and "rows have changed" in capsys.readouterr().err
    (lima / "training/other-sites.safetensors").write_bytes(b"broken")
    assert own_model(lima) == 2 and "run its node again" in capsys.readouterr().err


@pytest.mark.in_ci("logistic", "cox")
@pytest.mark.parametrize(
    "task",
    [
        LOGISTIC,
        {"label_column": "visits", "family": "poisson", "features": ["age", "ward"]},
        {"label_column": "visits", "features": ["age", "ward"]},
        LOGISTIC | {"time_column": "days"},
    ],
    ids=["logistic", "poisson", "linear", "cox"],
)
def test_a_site_that_has_only_received_a_regression_makes_its_own(
    task: dict[str, Any], tmp_path: Path
) -> None:
    fit(tmp_path, patients({"berlin": 400, "tokyo": 140}), task)
    received = shutil.move(tmp_path / "berlin/model", tmp_path / "received")
    patients({"lima": 150}, seed=1).to_csv(tmp_path / "new.csv", index=False)

    assert own_model(received, tmp_path / "new.csv", "--out", tmp_path / "ours") == 0

    told = json.loads((tmp_path / "ours/recommendation.json").read_text())
    assert (told["num_rows"], told["num_folds"]) == (150, 10)
    # Lima's risk is higher throughout, which makes no difference to Cox's model.
    assert told["losses"]["own"] < (1.01 if "time_column" in task else 0.9) * told["losses"]["global"]
    assert told["losses"]["own"] < 1.01 * told["losses"]["lone"]
    assert load_table_model(tmp_path / "ours/own-model").coef_.shape == load_table_model(received).coef_.shape
