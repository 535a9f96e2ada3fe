"""Scenarios with claims: `make reproduce` runs them and can be resumed, and each has a variant for a GPU."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from p2pcodistill.simulation.run_record import write_run_record
from p2pcodistill.simulation.scenario.file import scenario_digest
from p2pcodistill.simulation.scenario.loading import load_scenario
from simulations import reproduce

ROOT = Path(__file__).parents[2]
SIMULATIONS = ROOT / "simulations"
VARIANTS = {
    "cheaper_teachers",
    "fine_tuning",
    "fine_tuning_all_weights",
    "fine_tuning_four",
    "fine_tuning_links",
    "fine_tuning_random_start",
    "fine_tuning_unlike",
    "large_batch",
    "large_batch_lag",
    "large_batch_long",
    "private_data_alone",
    "private_data_outer",
    "private_data_shrunk",
    "private_data_unlike",
    "private_data_words",
    "shared_predictions",
    "shared_predictions_models",
    "shared_predictions_unlike",
    "topologies_four",
    "unlike_sites",
    "versus_averaging_ring",
    "versus_averaging_unlike",
}
"""Scenarios that run on a GPU as they are."""


@pytest.mark.parametrize("name", reproduce.CLAIMS)
def test_each_has_the_seeds_that_a_spread_needs_and_figures(name: str) -> None:
    scenario = load_scenario(reproduce.FILES[name])
    assert len(scenario.seeds) >= 3
    assert scenario.report.curves and scenario.report.bars
    assert scenario.mode == "virtual"


@pytest.mark.parametrize("name", sorted(set(reproduce.CLAIMS) - VARIANTS))
def test_each_has_a_variant_for_a_gpu_that_says_whether_anybody_tried_it(name: str) -> None:
    file = SIMULATIONS / "gpu" / f"{name}.toml"
    variant, small = load_scenario(file), load_scenario(reproduce.FILES[name])
    assert variant.group.device == "cuda"
    assert variant.name == f"{name}_gpu"
    assert variant.claims == small.claims
    assert variant.training.num_steps > small.training.num_steps
    own_rate = variant.training.learning_rate
    rates = [variant.of_arm(arm).training.learning_rate / own_rate for arm in variant.arms]
    assert all(0.4 <= rate <= 3 for rate in rates), "no arm trains at a rate that is for laptops"
    assert ("# Untried" in file.read_text()) != ("# Tried" in file.read_text())


def test_what_is_complete_is_not_run_again_and_what_was_stopped_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[list[str]] = []

    def call(command: list[str]) -> int:
        calls.append(command)
        return 0

    monkeypatch.setattr(reproduce, "RUNS", tmp_path)
    monkeypatch.setattr(subprocess, "call", call)
    begin = [sys.executable, "-m", "p2pcodistill", "simulate"]
    assert reproduce.run("two_phase") == 0
    assert calls.pop() == [*begin, str(reproduce.FILES["two_phase"]), "--runs", str(tmp_path)]
    (tmp_path / "two_phase-20260103-100000").mkdir()  # stopped before there was a scenario to go on with
    for name in (
        "two_phase-20260101-100000",
        "two_phase-20260102-100000",
        "private_data_shrunk-20260103-100000",
    ):
        (tmp_path / name).mkdir()
        (tmp_path / name / "scenario.toml").write_text("")
        scenario = scenario_digest(reproduce.FILES[name.partition("-")[0]])
        write_run_record(tmp_path / name, 2, scenario)
    newest = tmp_path / "two_phase-20260102-100000"
    (newest / "result.md").write_text("## Two phases\n")
    assert reproduce.latest_run("private_data") is None, "another scenario whose name begins alike"
    assert reproduce.main(["two_phase"]) == 0
    assert calls == [[*begin, "--resume", str(newest)]], "which runs what is missing, if anything"
    assert (tmp_path / "RESULTS.md").read_text() == "## Two phases\n"


def test_a_scenario_that_has_changed_since_is_run_anew(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    calls: list[list[str]] = []
    monkeypatch.setattr(reproduce, "RUNS", tmp_path)
    monkeypatch.setattr(subprocess, "call", lambda command: calls.append(command) or 0)
    for number, scenario in enumerate(("as it was", None)):
        folder = tmp_path / f"two_phase-2026010{number + 1}-100000"
        folder.mkdir()
        (folder / "scenario.toml").write_text("")
        if scenario is not None:
            write_run_record(folder, 2, scenario)
    assert reproduce.run("two_phase") == 0
    assert calls.pop()[4:] == [str(reproduce.FILES["two_phase"]), "--runs", str(tmp_path)]
    assert "no run in" in capsys.readouterr().out
    write_run_record(
        folder.with_name("two_phase-20260101-100000"), 2, scenario_digest(reproduce.FILES["two_phase"])
    )
    assert reproduce.run("two_phase") == 0
    assert calls.pop()[4:] == ["--resume", str(tmp_path / "two_phase-20260101-100000")], (
        "the one that is of it"
    )
    assert capsys.readouterr().out == ""


def test_a_failure_ends_it_and_an_unknown_name_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(reproduce, "RUNS", tmp_path)
    monkeypatch.setattr(subprocess, "call", lambda command: 2)
    assert reproduce.main(["two_phase", "topologies"]) == 2
    assert "two_phase ended with status 2; the same command resumes it" in capsys.readouterr().err
    with pytest.raises(SystemExit):
        reproduce.main(["three_phase"])
    assert "no such scenario: three_phase" in capsys.readouterr().err
