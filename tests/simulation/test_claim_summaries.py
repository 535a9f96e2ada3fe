"""The page of claims shows the stored summaries, and a summary says truly which settings and which code it is of."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from benchmarks import origin
from p2pcodistill import __version__
from p2pcodistill.simulation.report.claims import Settled
from p2pcodistill.simulation.report.comparison import ArmComparison, ArmRow
from p2pcodistill.simulation.report.verdicts import spread_of
from p2pcodistill.simulation.run_record import write_run_record
from p2pcodistill.simulation.scenario.file import load_scenario_table, scenario_digest
from p2pcodistill.simulation.scenario.loading import load_scenario
from simulations import reproduce
from tools import claims


def scenario(name: str) -> dict[str, Any]:
    return load_scenario_table(reproduce.FILES[name])


def test_the_page_shows_the_summaries() -> None:
    text = claims.PAGE.read_text()
    assert text == claims.with_claims(text, claims.stored()), "run `make docs`"
    assert [name for name in claims.tables() if f"<!-- claims: {name} -->" not in text] == []


def test_a_cell_holds_at_most_one_figure() -> None:
    rows = [row for table in claims.tables().values() for row in table["rows"]]
    crowded = [cell for row in rows for cell in row if len(claims.keys_in([cell])) > 1]
    assert crowded == [], "give each figure a row or a column of its own in tools/claims.toml"


def test_each_table_gives_the_compute_of_each_row() -> None:
    for name, table in claims.tables().items():
        for _, *cells in table["rows"]:
            by_column = dict(zip(table["columns"], cells, strict=True))
            costs = [cell for column, cell in by_column.items() if column.startswith("compute")]
            assert costs, f"the table {name} has no column for the compute"
            assert all(float(cost) > 0 for cost in costs)


def test_no_scenario_has_changed_since_its_summary() -> None:
    summaries = claims.stored()
    assert summaries.keys() <= {*reproduce.CLAIMS, *reproduce.WITH_OWN_DATA}
    stale = [
        name
        for name, runs in summaries.items()
        if {run.settings for run in runs} != {reproduce.settings_digest(scenario(name))}
    ]
    assert stale == [], f'run `make reproduce ARGS="{" ".join(stale)}"`'


def test_the_page_has_every_claim_of_the_papers_and_every_claim_that_failed() -> None:
    rows = [row for table in claims.tables().values() for row in table["rows"]]
    lacking = []
    for name, runs in claims.stored().items():
        shown = {key for row in rows if row[0] == name for key in claims.keys_in(row)}
        by_key = {reproduce.claim_key(claim): claim for claim in scenario(name)["claims"]}
        assert len(by_key) == len(scenario(name)["claims"]), f"two claims of {name} have the same key"
        for key, claim in by_key.items():
            if not {"at_most", "at_least"} & claim.keys():
                continue
            verdicts = {run.claims[key]["verdict"] for run in runs if key in run.claims}
            is_needed = "et al." in claim.get("source", "") or verdicts - {"reproduced", "a tie"}
            has_losses = claim["measure"] == "loss-difference" and {claim["arm"], *claim["against"]} <= shown
            if is_needed and key not in shown and not has_losses:
                lacking.append((name, key))
    assert lacking == []


def test_the_claims_of_the_papers_are_in_the_table_that_their_verdicts_allow() -> None:
    summaries = claims.stored()
    for table, wrong in (("paper-shown", "contradicted"), ("paper-not-shown", "reproduced")):
        for name, *cells in claims.tables()[table]["rows"]:
            for key in claims.keys_in(cells):
                outcome = claims.run_of(cells, summaries[name]).claims[key]
                assert outcome["verdict"] != wrong or abs(outcome["mean"]) <= outcome["half_range"], key


def test_a_row_never_mixes_two_runs() -> None:
    run = claims.stored()["two_phase"][0]
    new, old = (replace(run, arms={"alone": {}, arm: {}}) for arm in ("fitted", "pooled"))
    assert claims.run_of(["{alone}"], [new, old]) is new
    assert claims.run_of(["{alone}", "{pooled}"], [new, old]) is old
    with pytest.raises(LookupError, match="make reproduce"):
        claims.run_of(["{fitted}", "{pooled}"], [new, old])


def test_settings_and_bounds_make_a_summary_stale_and_wording_does_not() -> None:
    table = scenario("two_phase")
    digest = reproduce.settings_digest(table)
    table["description"] = table["report"]["title"] = table["claims"][0]["text"] = "Other words"
    assert reproduce.settings_digest(table) == digest
    table["claims"][0]["at_most"] = 0.9
    assert reproduce.settings_digest(table) != digest
    table = scenario("two_phase")
    table["codistillation"]["burn_in_steps"] += 1  # from the file that it extends
    assert reproduce.settings_digest(table) != digest


class Simulations:
    """Stands in for `p2pcodistill simulate` of `unlabelled`, with the records that a real run writes."""

    def __init__(self, runs: Path) -> None:
        self.folder = runs / "unlabelled-20260101-100000"
        self.commit, self.finishes = "aaaaaaa", True

    def __call__(self, command: Sequence[str] = ()) -> int:
        file = Path(command[4]) if "--runs" in command else reproduce.FILES["unlabelled"]
        self.folder.mkdir(exist_ok=True)
        (self.folder / "scenario.toml").write_text("")
        write_run_record(self.folder, 2, scenario_digest(file))
        if not self.finishes:
            return 130
        config, figures = load_scenario(file), {"0": -0.5, "1": -0.3, "2": -0.1}
        rows = [ArmRow(arm.name, (0,), True, spread_of([1.5]), None, 1, 1.0, 0.0) for arm in config.arms]
        settled = Settled(config.claims[0], "codistilled", figures, spread_of(figures.values()), "reproduced")
        record = ArmComparison({}, rows, None, [settled], {}).to_record()
        (self.folder / "summary.json").write_text(json.dumps({"comparison": record}))
        (self.folder / "result.md").write_text("")
        return 0

    def summary(self) -> claims.Summary:
        return claims.Summary(**json.loads((self.folder.parent / "unlabelled.json").read_text())[0])


@pytest.fixture
def simulations(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Simulations:
    simulations = Simulations(tmp_path)
    monkeypatch.setattr(reproduce, "RUNS", tmp_path)
    monkeypatch.setattr(reproduce, "SUMMARIES", tmp_path)
    monkeypatch.setattr(reproduce, "current_commit", lambda: simulations.commit)
    monkeypatch.setattr(subprocess, "call", simulations)
    return simulations


def test_a_run_replaces_figures_and_version_on_the_page(
    simulations: Simulations, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert reproduce.main(["unlabelled"]) == 0
    summary = simulations.summary()
    assert summary.settings == reproduce.settings_digest(scenario("unlabelled"))
    (key,) = summary.claims
    assert summary.figure(key, num_seeds=3) == "-0.300 ± 0.200"
    row = ["unlabelled", "loss {with-unlabelled}"]
    monkeypatch.setattr(claims, "tables", lambda: {"one": {"columns": ["result"], "rows": [row]}})
    page = claims.with_claims("<!-- claims: one -->\n<!-- end of claims -->", {"unlabelled": [summary]})
    assert f"| loss 1.500 | `unlabelled`, {__version__} |" in page
    older = replace(summary, version="0.0.1")
    assert "| `unlabelled`, 0.0.1 |" in claims.with_claims(page, {"unlabelled": [older]})


def test_arms_that_are_not_repeated_keep_their_figures(simulations: Simulations, tmp_path: Path) -> None:
    def commits_after(commit: str, *options: str) -> list[str]:
        simulations.commit = commit
        assert reproduce.main(["unlabelled", *options]) == 0
        shutil.rmtree(simulations.folder)
        return [run["commit"] for run in json.loads((tmp_path / "unlabelled.json").read_text())]

    (claim,) = scenario("unlabelled")["claims"]
    arms = [claim["arm"], *claim["against"]]
    assert commits_after("a") == ["a"]
    whole = simulations.summary()
    assert commits_after("b", "--arms", *arms) == ["b", "a"]
    part = simulations.summary()
    assert {*arms} == part.arms.keys() < whole.arms.keys()
    assert part.settings == whole.settings
    assert part.command == f'make reproduce ARGS="unlabelled --arms {" ".join(arms)}"'
    assert commits_after("c", "--arms", *arms) == ["c", "a"]
    assert commits_after("a") == ["c", "a"], "the old run is only read again"
    assert commits_after("d") == ["d"]


def test_some_arms_read_the_data_of_the_whole_scenario(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reproduce, "RUNS", tmp_path)
    monkeypatch.setattr(subprocess, "call", lambda command: 130)
    assert reproduce.main(["table1_fine_tuning", "--arms", "alone", "fitted"]) == 130
    (path,) = load_scenario_table(tmp_path / "table1_fine_tuning.toml")["data"]["held_out"]
    assert (tmp_path / path).resolve() == origin.ROOT.resolve() / "data/sst2/dev.tsv"


@pytest.mark.usefixtures("simulations")
@pytest.mark.parametrize(("arm", "advice"), [("fited", "choose from alone, "), ("fitted", "their baselines")])
def test_useless_arms_are_refused(arm: str, advice: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        reproduce.main(["unlike_sites", "--arms", arm])
    assert advice in capsys.readouterr().err


def test_a_summary_names_the_commits_that_trained_and_no_later_one(simulations: Simulations) -> None:
    simulations.finishes = False
    assert reproduce.main(["unlabelled"]) == 130
    simulations.commit, simulations.finishes = "bbbbbbb", True
    assert reproduce.main(["unlabelled"]) == 0
    simulations.commit = "ccccccc"
    assert reproduce.main(["unlabelled"]) == 0
    assert simulations.summary().commit == "aaaaaaa, then bbbbbbb"


@pytest.mark.parametrize("has_finished", [True, False])
def test_a_run_of_unknown_code_gets_no_summary(
    simulations: Simulations, has_finished: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    simulations.finishes = has_finished
    simulations()
    simulations.finishes = True
    assert reproduce.main(["unlabelled"]) == 0
    assert not (tmp_path / "unlabelled.json").exists()
    assert "no summary of unlabelled" in capsys.readouterr().err


def test_changes_to_the_package_are_told_with_the_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(origin, "ROOT", tmp_path)
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))
    assert "outside a git checkout" in origin.current_commit()
    git = ["git", "-C", str(tmp_path), "-c", "user.name=a", "-c", "user.email=a@example.org"]
    subprocess.run([*git, "init", "-q"], check=True)
    subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", "Begin"], check=True)
    commit = origin.current_commit()
    (tmp_path / "summary.json").write_text("")
    assert origin.current_commit() == commit
    assert origin.current_commit("*.json") == f"{commit} with uncommitted changes"
    (tmp_path / "p2pcodistill").mkdir()
    (tmp_path / "p2pcodistill/new.py").write_text("")
    assert origin.current_commit() == f"{commit} with uncommitted changes"
