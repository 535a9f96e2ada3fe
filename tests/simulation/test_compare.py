"""`p2pcodistill compare`: how rows are dealt, and what it reports."""

import csv
import io
import json
import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from helpers import tiny_models
from helpers.jobs_here import in_process
from helpers.played_jobs import play_jobs
from helpers.wording import Naming

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.cli import main
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.errors import UserError
from p2pcodistill.simulation.comparison.dealing import Dealing, SitePartition, Unit, deal
from p2pcodistill.simulation.comparison.run import ComparisonRequest, compare
from p2pcodistill.simulation.comparison.units import SplitColumns, read_units
from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.model import ScenarioConfig

UNITS = [Unit([{"id": index, "label": index % 10}], label=str(index % 10)) for index in range(1000)]


def all_rows(site: SitePartition) -> list[dict[str, int]]:
    return site.train + site.validation + site.test


def test_a_dirichlet_draw_deals_every_row_once_and_skews_the_labels() -> None:
    def largest_share(alpha: float) -> float:
        sites = deal(UNITS, Dealing(4, alpha), keeps_test=True).values()
        assert sorted(row["id"] for site in sites for row in all_rows(site)) == list(range(1000))
        counts = [Counter(row["label"] for row in all_rows(site)) for site in sites]
        return float(np.mean([max(count[label] for count in counts) / 100 for label in range(10)]))

    assert largest_share(0.1) > 0.7 > 0.35 > largest_share(100.0)


def test_sites_get_their_sizes() -> None:
    sites = deal(UNITS, Dealing(sizes=(500, 100, 20)), keeps_test=False).values()
    assert [(len(all_rows(site)), len(site.test)) for site in sites] == [(500, 0), (100, 0), (20, 0)]


@pytest.mark.parametrize(
    ("dealing", "named"),
    [(Dealing(sizes=(900, 200)), "--sizes"), (Dealing(64, 0.01), "--sites"), (Dealing(), "2 to 64")],
)
def test_what_cannot_be_dealt_is_refused(dealing: Dealing, named: str) -> None:
    with pytest.raises(UserError, match=named):
        deal(UNITS, dealing, keeps_test=True)


@pytest.fixture
def patients(tmp_path: Path) -> Path:
    """One hospital only has healthy patients, and one mostly ill ones."""
    random, path = np.random.default_rng(0), tmp_path / "patients.csv"
    with path.open("w", newline="") as file:
        writer = csv.writer(file, delimiter=";")
        writer.writerow(["Hospital", "patient", "fever", "label"])
        for hospital, num_rows, ill_share in (("St. Mary's", 240, 0.0), ("north", 120, 0.9)):
            for index in range(num_rows):
                is_ill = random.random() < ill_share
                fever = f"{37 + 2 * is_ill + random.normal(0, 0.5):.1f}".replace(".", ",")
                writer.writerow([hospital, index // 3, fever, ("well", "ill")[is_ill]])
    return path


def test_a_patient_stays_on_one_side_and_the_site_column_is_not_learnt(patients: Path) -> None:
    units = read_units([patients], TableFormat(), SplitColumns(site="hospital", group="patient"))
    sites = deal(units, Dealing(), keeps_test=True)
    assert [*sites] == ["St.-Mary-s", "north"]
    for site in sites.values():
        assert {row["patient"] for row in site.test}.isdisjoint(row["patient"] for row in site.train)
        assert [*site.train[0]] == ["patient", "fever", "label"]


def test_the_command_reports_each_arm_at_each_site(
    patients: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "task.toml"
    file.write_text(
        '[task]\nname = "table"\nclasses = ["well", "ill"]\ngroup_column = "patient"\n'
        "[training]\nnum_steps = 50\nlearning_rate = 0.1\nbatch_size = 16\n"
    )
    arguments = [
        "compare",
        str(file),
        str(patients),
        "--site-column",
        "hospital",
        "--runs",
        str(tmp_path / "runs"),
    ]
    assert in_process(main, arguments) == 0
    results = json.loads(next(tmp_path.glob("runs/compare-*/comparison.json")).read_text())
    assert (results["metric"], [*results["values"]]) == ("accuracy", ["St.-Mary-s", "north", "all sites"])
    overall = {arm: values[0] for arm, values in results["values"]["all sites"].items()}
    assert [*overall] == ["alone", "fedavg", "global-model", "own-model", "pooled"]
    assert overall["global-model"] > max(0.9, overall["alone"])
    sites = [by_arm for row, by_arm in results["log_losses"].items() if row != "all sites"]
    assert all(of["own-model"] != of["global-model"] for of in sites)
    num_wins, told = sum(of["own-model"] < of["alone"] for of in sites), capsys.readouterr().out
    assert (
        "too few rows" in told and f"beats training alone at {num_wins} of 2 sites in log loss, and" in told
    )


def test_a_file_that_extends_another_has_its_arms_searched(
    patients: Path,
    tmp_path: Path,
) -> None:
    (tmp_path / "task.toml").write_text(
        '[task]\nname = "table"\nclasses = ["well", "ill"]\ngroup_column = "patient"\n[training]\nnum_steps = 30\n'
    )
    (file := tmp_path / "searched.toml").write_text(
        'extends = "task.toml"\n[[arms]]\nname = "pooled"\nkind = "pooled"\n'
        '[[search.grid]]\nkey = "training.learning_rate"\nvalues = [1e-9, 0.3]\n'
    )
    stream = io.StringIO()
    comparison = ComparisonRequest(file, [patients], Dealing(), site_column="hospital")
    assert in_process(compare, comparison, run_root=tmp_path / "runs", stream=stream) == 0
    assert "pooled has the best of 2 trials: training.learning_rate = 0.3" in stream.getvalue()
    results = json.loads(next(tmp_path.glob("runs/compare-*/comparison.json")).read_text())
    assert results["values"]["all sites"]["pooled"][0] > 0.9


def test_a_stopped_comparison_does_not_advise_a_resumption_that_would_test_no_model(
    patients: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = f"import os, signal; os.kill(os.getppid(), {signal.SIGINT:d}); signal.pause()"
    play_jobs(monkeypatch, tmp_path / "job.py", program)
    (file := tmp_path / "task.toml").write_text('[task]\nname = "table"\nclasses = ["well", "ill"]\n')
    comparison, stream = ComparisonRequest(file, [patients], Dealing(), site_column="hospital"), io.StringIO()
    assert compare(comparison, run_root=tmp_path / "runs", stream=stream) == 128 + signal.SIGINT
    assert "anew" in stream.getvalue().splitlines()[-1] and "--resume" not in stream.getvalue()


def test_an_arm_with_a_global_model_takes_faults_and_keys_of_its_own() -> None:
    fault = {"kind": "slow-down", "sites": ["a"], "factor": 3.0, "at_step": 1}
    table = {"name": "slow", "kind": "global-model", "faults": [fault], "global_model": {"wait_s": 5.0}}
    arm = parse_model(ArmConfig, table, source="test")
    assert (arm.kind, arm.global_model, len(arm.faults or ())) == ("codistilled", {"wait_s": 5.0}, 1)


def test_test_data_without_a_column_are_refused_before_anything_trains(
    patients: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "task.toml").write_text('[task]\nname = "table"\nclasses = ["well", "ill"]\n')
    (tmp_path / "test.csv").write_text("fever,outcome\n37.0,well\n39.5,ill\n")
    files = [str(tmp_path / "task.toml"), str(patients), "--test", str(tmp_path / "test.csv")]
    assert main(["compare", *files, "--sizes", "100", "50", "--runs", str(tmp_path / "runs")]) == 2
    assert "no column 'label'" in capsys.readouterr().err
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize(
    ("task", "corrects"),
    [
        ({"name": "table", "classes": [0, 1]}, False),
        ({"name": "token-classification", "pretrained": "some/model", "entities": ["DRUG"]}, False),
        ({"name": "text-classification", "pretrained": "some/model", "classes": ["a", "b"]}, True),
    ],
)
def test_the_task_decides_on_the_correction_for_label_shift_alike_at_sites_and_in_arms(
    task: dict[str, Any], corrects: bool
) -> None:
    site = {"name": "a", "task": task}
    assert parse_model(NodeConfig, site, source="test").global_model is None
    for table, expected in (({}, corrects), ({"corrects_label_shift": not corrects}, not corrects)):
        config = parse_model(NodeConfig, site | {"global_model": table}, source="test")
        arm = {"name": "ours", "kind": "global-model", "global_model": table}
        scenario = parse_model(
            ScenarioConfig,
            {"name": "s", "sites": [{"name": "a"}, {"name": "b"}], "task": task, "arms": [arm]},
            source="test",
        )
        for found in (config.global_model, scenario.of_arm(scenario.arms[0]).global_model):
            assert found is not None and found.may_correct_label_shift == expected


@pytest.mark.parametrize(
    ("tables", "intervals"),
    [({}, (25, 15)), ({"codistillation": {"exchange_interval_steps": 40}}, (40, 40))],
)
def test_a_text_classifier_exchanges_more_often_with_a_global_model_unless_the_file_says(
    tables: dict[str, Any], intervals: tuple[int, int]
) -> None:
    task = {"name": "text-classification", "pretrained": "some/model", "classes": ["a", "b"]}
    site = {"name": "a", "task": task, **tables}
    at_sites = [parse_model(NodeConfig, site | more, source="test") for more in ({}, {"global_model": {}})]
    arms = [{"name": kind, "kind": kind} for kind in ("codistilled", "global-model")]
    sites = [{"name": "a"}, {"name": "b"}]
    scenario = parse_model(ScenarioConfig, site | {"sites": sites, "arms": arms}, source="test")
    for configs in (at_sites, map(scenario.of_arm, scenario.arms)):
        assert tuple(config.codistillation.exchange_interval_steps for config in configs) == intervals


def test_what_every_model_finds_in_the_test_rows_is_said_once(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    (file := tmp_path / "task.toml").write_text(
        '[task]\nname = "table"\nclasses = ["well", "ill"]\ncategories = { ward = [] }\n[training]\nnum_steps = 3\n'
        '[[arms]]\nname = "alone"\nkind = "alone"\n'
    )
    (data := tmp_path / "data.csv").write_text("ward,label\n" + "north,well\nsouth,ill\n" * 50)
    (test := tmp_path / "test.csv").write_text("ward,label\nnorth,well\nwest,ill\n")
    comparison = ComparisonRequest(file, [data], Dealing(sizes=(60, 40)), test=[test])
    assert in_process(compare, comparison, run_root=tmp_path / "runs", stream=io.StringIO()) == 0
    assert sum("a category or gap in 'ward'" in message for message in caplog.messages) == 1


def test_an_exact_fit_is_shown_by_its_log_loss_with_one_note_on_a_column_and_no_advice_from_common_rows(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    (file := tmp_path / "task.toml").write_text(
        '[task]\nname = "table"\nclasses = [0, 1]\n[sums]\n'
        '[[arms]]\nname = "alone"\nkind = "alone"\n[[arms]]\nname = "global-model"\nkind = "global-model"\n'
    )
    chol = np.random.default_rng(0).normal(240, 40, 160).round()
    rows = "".join(f"{value},{int(value + 30 * (row % 3) > 270)}\n" for row, value in enumerate(chol))
    (data := tmp_path / "data.csv").write_text(f"chol,label\n{rows}")
    (test := tmp_path / "test.csv").write_text("chol,label\n" + "0,0\n0,1\n240,0\n260,1\n" * 10)
    comparison, told = ComparisonRequest(file, [data], Dealing(sizes=(100, 60)), test=[test]), io.StringIO()
    assert in_process(compare, comparison, run_root=tmp_path / "runs", stream=told) == 0
    assert sum("'chol'" in message for message in caplog.messages) == 1
    assert told.getvalue() == Naming("log loss", "same rows")
    for untrue in ("at this site", "not reached", "times as long", "all steps"):
        assert untrue not in told.getvalue()
    assert "never reached" not in next(tmp_path.glob("runs/compare-*/latest/report.html")).read_text()


@pytest.mark.in_ci("save_encoder")
@pytest.mark.parametrize("save_encoder", [tiny_models.save_encoder, tiny_models.save_sentence_encoder])
def test_without_a_step_the_global_model_is_the_pooled_one_and_fedavg_is_refused(
    tmp_path: Path, save_encoder: Callable[[Path], Path]
) -> None:
    texts, file = tmp_path / "texts.csv", tmp_path / "task.toml"
    texts.write_text("text,label\n" + "".join(f"{'ab'[n % 2] * 4} {n},{'ab'[n % 2]}\n" for n in range(300)))
    encoder = save_encoder(tmp_path / "encoder")
    file.write_text(
        f'[task]\nname = "text-classification"\npretrained = "{encoder}"\nclasses = ["a", "b"]\n'
        "[training]\nnum_steps = 0\n[sums]\n"
    )
    comparison, told = ComparisonRequest(file, [texts], Dealing(sizes=(200, 100))), io.StringIO()
    assert in_process(compare, comparison, run_root=tmp_path / "runs", stream=told) == 0
    page = next(tmp_path.glob("runs/compare-*/latest/report.html")).read_text()
    for untrue in ("not reached", "never reached", "times as long", "% of the steps", "0.0 steps/s"):
        assert untrue not in told.getvalue() and untrue not in page
    results = json.loads(next(tmp_path.glob("runs/compare-*/comparison.json")).read_text())
    accuracies, losses = results["values"]["all sites"], results["log_losses"]["all sites"]
    assert "fedavg" not in accuracies and accuracies["global-model"][0] > 0.9
    assert losses["global-model"] == pytest.approx(losses["pooled"], abs=1e-3)

    file.write_text(file.read_text() + '[[arms]]\nname = "average"\nkind = "fedavg"\n')
    with pytest.raises(UserError, match="'average' only learns by steps"):
        compare(comparison, run_root=tmp_path / "refused", stream=io.StringIO())


def test_a_sites_own_validation_rows_judge_its_own_head(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The small site labels the other way round, so its head is bad on the rows of all. Another site has a single
    validation row, and those of a fourth have no labels."""
    rows = [
        [site, f"{'ab'[n % 2] * 4} {n}", labels[n % 2]]
        for site, labels, num_rows in (
            ("large", "ab", 400),
            ("small", "ba", 100),
            ("tiny", "ab", 15),
            ("gaps", "ab", 100),
        )
        for n in range(num_rows)
    ]
    units = [Unit([{"index": index}], site=row[0]) for index, row in enumerate(rows)]
    for unlabelled in deal(units, Dealing(), keeps_test=True)["gaps"].validation:
        rows[unlabelled["index"]][2] = ""
    (texts := tmp_path / "texts.csv").write_text("\n".join(["site,text,label", *map(",".join, rows)]))
    encoder = tiny_models.save_encoder(tmp_path / "encoder")
    (file := tmp_path / "task.toml").write_text(
        f'[task]\nname = "text-classification"\npretrained = "{encoder}"\nclasses = ["a", "b"]\n'
        "[training]\nnum_steps = 2\nbatch_size = 8\nlearning_rate = 1e-9\n[sums]\n"
        '[[arms]]\nname = "all"\nkind = "global-model"\n'
    )
    comparison = ComparisonRequest(file, [texts], Dealing(), site_column="site")
    assert in_process(compare, comparison, run_root=tmp_path / "runs", stream=io.StringIO()) == 0
    losses = json.loads(next(tmp_path.glob("runs/compare-*/comparison.json")).read_text())["log_losses"]
    assert losses["small"]["own-model"][0] < losses["small"]["all"][0] / 2
    assert "own-model" in losses["tiny"] and "own-model" in losses["gaps"]
    assert [each.split()[4] for each in caplog.messages if "at a real site" in each] == ["gaps", "tiny"]
