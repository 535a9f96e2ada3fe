"""The length of a run, from a sum of the members' rows."""

import io
import json
import random
import re
from pathlib import Path

import numpy as np
import pytest
import tomli_w
from helpers.jobs_here import in_process
from helpers.tiny_models import write_rows
from helpers.wording import Naming

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    StepMeasured,
    TaskDescribed,
    TrainingEnded,
    TrainingStarted,
)
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model import launching
from p2pcodistill.federated.global_model.events import GlobalModelFinished
from p2pcodistill.federated.sums.events import ConvergenceJudged, LengthChosen, SumAwaited
from p2pcodistill.federated.sums.report import convergence_in_words
from p2pcodistill.metrics.convergence import Curve
from p2pcodistill.metrics.paired import RowLosses
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.processes.run import simulate
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.virtual.specs import spec_of
from p2pcodistill.simulation.virtual.training_job import ReferenceStudent
from p2pcodistill.training.config.length import steps_for
from p2pcodistill.training.trainer.from_sums.convergence import Convergence

CLASSIFIER = {"name": "text-classification", "pretrained": "a/b", "classes": ["x", "y"], "data": ["t.csv"]}
NETWORK = {"name": "table", "label_column": "label", "classes": ["0", "1"], "hidden_sizes": [16]}
TRAINING = {"num_steps": 5, "num_passes": 2, "batch_size": 10, "checkpoint_interval_steps": 5}


def config_of(task, **tables):
    return parse_model(NodeConfig, {"name": "a", "task": task, **tables}, source="site.toml")


def test_only_a_file_with_sums_and_no_length_derives_one():
    assert config_of(CLASSIFIER).training.num_passes == 0
    assert config_of(CLASSIFIER, sums={}, training={"num_steps": 300}).training.num_passes == 0
    derived = config_of(CLASSIFIER, sums={}).training
    assert [steps_for(derived, rows, 64, 15) for rows in (40, 3750, 3850, 8750)] == [300, 300, 315, 690]
    with pytest.raises(ConfigError, match=r"add the table \[sums\]"):
        config_of(CLASSIFIER, training={"num_passes": 3})


def test_a_private_site_keeps_the_steps_that_its_noise_is_made_for():
    tables = {"global_model": {}, "sums": {}, "privacy": {"epsilon": 3, "unit": "row", "num_units": 1000}}
    for training in ({}, {"num_passes": 3}):
        config = config_of(CLASSIFIER | {"held_out": ["v.csv"]}, training=training, **tables)
        assert (config.training.num_steps, config.training.num_passes) == (100, 0)


def table_of(folder, name, num_rows, noise=0.3, num_columns=2, offsets=None):
    chance, rows, offset = random.Random(name), [], (offsets or {}).get(name.partition("-")[0], 0)
    for _ in range(num_rows):
        row = {f"x{column}": chance.gauss() for column in range(num_columns)}
        rows.append(row | {"label": int(row["x0"] + offset + noise * chance.gauss() > 0)})
    return str(write_rows(folder / f"{name}.jsonl", rows))


def run(folder, sites, faults=(), *, num_held_out=40, task=NETWORK, corrects=False, step_time_s=1.0, **data):
    """`sites` has the rows and the `[training]` of each. Returns their events, and when the last one has ended."""
    specs, events = {}, {name: [] for name in sites}
    folder.mkdir(exist_ok=True)
    for name, (num_rows, training) in sites.items():
        files = {
            "data": [table_of(folder, name, num_rows, **data)],
            "held_out": [table_of(folder, f"{name}-held-out", num_held_out, **data)],
        }
        config = config_of(
            task | files,
            name=name,
            training=training,
            sums={"min_members": 2},
            global_model={"wait_s": 30, "own_model_share": 0, "corrects_label_shift": corrects},
            codistillation={"exchange_interval_steps": 5},
        )
        tables = {"sums": config.sums, "global_model": config.global_model}
        specs[name] = spec_of(config, folder / name).model_copy(update=tables)
        specs[name].training_folder.mkdir(parents=True)
    copies = Copies(
        build_topology("full", list(sites)),
        lambda name, join: ReferenceStudent(specs[name], join, clock=lambda: 0.0),
        codistillation=config.codistillation,
        step_time_s=step_time_s,
        faults=[FaultConfig(kind=kind, sites=(site,), at_s=at_s) for kind, site, at_s in faults],
        on_event=lambda _time_s, site, event: events[site].append(event),
        **tables,
    )
    copies.run()
    return events, copies.now_s


def all_of(events, kind):
    return [event for event in events if isinstance(event, kind)]


def test_all_make_the_steps_that_follow_from_all_rows_also_after_a_kill_or_if_late(tmp_path):
    sites = {"a": (200, TRAINING), "b": (30, TRAINING | {"batch_size": 5}), "late": (500, TRAINING)}
    events, _ = run(tmp_path, sites, [("join", "late", 45.0), ("kill", "b", 62.0), ("restart", "b", 66.0)])
    for told in events.values():
        assert all_of(told, LengthChosen) == [LengthChosen(35, 35 * 15 / 230, 230, 2)]
        assert all_of(told, GlobalModelFinished)[-1].steps == dict.fromkeys(sites, 35)
        assert all_of(told, StepMeasured)[-1].learning_rate == pytest.approx(3e-3 / 35)


def test_a_site_that_gives_its_length_keeps_it_and_lets_nobody_wait(tmp_path):
    events, _ = run(tmp_path, {"a": (100, TRAINING), "b": (100, {"num_steps": 7, "batch_size": 10})})
    assert all_of(events["a"], GlobalModelFinished)[-1].steps == {"a": 20, "b": 7}
    assert not all_of(events["a"] + events["b"], SumAwaited)
    assert [all_of(told, TaskDescribed)[0].facts[-1] for told in events.values()] == [
        Naming("first 5 steps", "0.5 times"),
        Naming("7 steps", "0.7 times", "training.num_steps", "training.batch_size"),
    ]


def test_a_site_that_stays_alone_goes_by_its_own_rows(tmp_path):
    events, _ = run(tmp_path, {"a": (100, TRAINING), "b": (100, TRAINING)}, [("join", "b", 500.0)])
    assert all_of(events["a"], LengthChosen) == [LengthChosen(20, 2.0, 100, 1)]
    assert all_of(events["a"], SumAwaited)[0] == SumAwaited("length", ["b"], 30.0, [])
    assert all_of(events["a"], TrainingEnded)[0].finished


def test_all_arms_of_a_scenario_make_the_same_steps(tmp_path):
    table = {
        "name": "length",
        "mode": "virtual",
        "sites": [
            {"name": name, "data": [table_of(tmp_path, name, rows)]} for name, rows in (("a", 30), ("b", 110))
        ],
        "data": {"held_out": [table_of(tmp_path, "held-out", 40)]},
        "task": NETWORK,
        "training": TRAINING,
        "codistillation": {"exchange_interval_steps": 5},
        "sums": {},
        "arms": [{"name": kind, "kind": kind} for kind in ("alone", "fedavg", "global-model", "pooled")],
    }
    (path := tmp_path / "length.toml").write_text(tomli_w.dumps(table))
    assert in_process(simulate, path, run_root=tmp_path / "runs", stream=io.StringIO()) == 0
    ends = [
        (record["step"], record["finished"])
        for log in (tmp_path / "runs" / "latest").resolve().rglob("events.jsonl")
        for record in map(json.loads, log.read_text().splitlines())
        if record["event"] == TrainingEnded.name
    ]
    assert ends == [(15, True)] * 7
    again = {"corrects": Path("latest"), "run_root": tmp_path / "runs", "stream": (told := io.StringIO())}
    assert in_process(simulate, path, **again) == 0 and "begin anew" not in told.getvalue()


def steps_of(num_steps, learning_rate):
    return {"num_steps": num_steps, "batch_size": 20, "learning_rate": learning_rate}


@pytest.mark.parametrize(
    ("verdict", "num_rows", "training", "data", "advice"),
    [
        ("improving", 200, steps_of(40, 2e-2), {}, "p2pcodistill continue a.toml"),
        (
            "overfitted",
            20,
            steps_of(40, 5e-2),
            {"noise": 1.0, "num_columns": 8},
            "training.num_steps = 10",
        ),
        ("level", 200, steps_of(40, 1e-6), {}, "is 0.[67]"),
    ],
)
def test_the_end_says_whether_the_run_was_too_short_or_too_long(
    tmp_path, verdict, num_rows, training, data, advice
):
    events, _ = run(tmp_path, dict.fromkeys("ab", (num_rows, training)), num_held_out=150, **data)
    (judged,), (other,) = (all_of(told, ConvergenceJudged) for told in events.values())
    assert judged == other and (judged.verdict, judged.num_rows, judged.num_sites) == (verdict, 300, 2)
    last_losses = [all_of(told, Evaluated)[-1].val_loss for told in events.values()]
    assert judged.losses[-1] == pytest.approx(sum(last_losses) / 2, rel=1e-4)
    assert judged.steps == [0, 10, 20, 30, 40]
    assert re.search(advice, convergence_in_words(judged, "a.toml"))


def run_unlike(folder, num_steps, faults=(), **training):
    """Two sites whose labels differ for the same row. One is much slower."""
    sites = dict.fromkeys("ab", (300, steps_of(num_steps, 3e-2) | training))
    data = {"offsets": {"a": 0.6, "b": -0.6}, "num_held_out": 400}
    return run(folder, sites, faults, step_time_s={"a": 1.0, "b": 3.0}, **data)[0]


def test_unlike_sites_are_not_told_that_they_have_overfitted(tmp_path):
    (judged,) = all_of(run_unlike(tmp_path, 40)["a"], ConvergenceJudged)
    assert (judged.verdict, judged.num_sites) == ("improving", 2)


def test_a_point_has_the_loss_of_a_run_that_ends_there_also_after_a_kill_before_the_others_answer(tmp_path):
    training = {"learning_rate_schedule": "constant", "checkpoint_interval_steps": 5}
    events = run_unlike(tmp_path / "whole", 20, [("kill", "a", 28.0), ("restart", "a", 29.0)], **training)
    assert [started.start_step for started in all_of(events["a"], TrainingStarted)] == [0, 10]
    ends = [all_of(told, Evaluated)[-1] for told in run_unlike(tmp_path / "half", 10, **training).values()]
    (judged,) = all_of(events["a"], ConvergenceJudged)
    assert judged.losses[2] == pytest.approx(sum(end.val_loss for end in ends) / 2, rel=2e-3)


def test_measuring_changes_no_bit_of_the_model(tmp_path, monkeypatch):
    measured = run_unlike(tmp_path / "measured", 20)["a"]
    monkeypatch.setattr(Convergence, "before_step", lambda *_: None)
    unmeasured = run_unlike(tmp_path / "unmeasured", 20)["a"]
    assert all_of(measured, ConvergenceJudged) and not all_of(unmeasured, ConvergenceJudged)
    assert all_of(measured, GlobalModelFinished) == all_of(unmeasured, GlobalModelFinished)


def test_members_of_different_lengths_are_judged_together(tmp_path):
    sites = {"a": (100, steps_of(60, 2e-2)), "b": (100, steps_of(20, 2e-2))}
    events, _ = run(tmp_path, sites, step_time_s={"a": 1.0, "b": 6.0})
    assert all_of(events["a"], ConvergenceJudged)[0].num_sites == 2


def test_members_that_have_trained_one_after_the_other_get_no_verdict(tmp_path):
    for told in run_unlike(tmp_path, 20, [("join", "b", 44.0)]).values():
        assert all_of(told, GlobalModelFinished)[-1].steps["b"] > 0
        assert not all_of(told, ConvergenceJudged)


def test_a_restart_keeps_the_measured_losses_and_a_member_that_is_gone_is_not_awaited(tmp_path):
    faults = [("kill", "b", 26.0), ("restart", "b", 29.0), ("kill", "gone", 8.0), ("restart", "gone", 400.0)]
    events, _ = run(tmp_path, dict.fromkeys(("a", "b", "gone"), (100, steps_of(40, 2e-2))), faults)
    for name in "ab":
        assert all_of(events[name], ConvergenceJudged)[0].num_sites == 2
        assert not [wait for wait in all_of(events[name], SumAwaited) if "gone" in wait.members]
    assert all_of(events["gone"], TrainingEnded)[-1].finished


def test_the_steps_of_a_later_stage_are_not_advised_as_those_of_a_run():
    judged = ConvergenceJudged("overfitted", [0, 10, 20, 30, 40], [0.5, 0.4, 0.5, 0.6, 0.7], 300, 2, 2, False)
    words = convergence_in_words(judged)
    assert "the stage before" in words and "num_steps" not in words


def test_a_change_within_the_noise_of_the_rows_gets_no_verdict():
    chance = np.random.default_rng(0)
    for num_rows, verdict in ((20, "unclear"), (2000, "improving")):
        noise_N = chance.normal(size=num_rows)
        earlier = RowLosses(1.1 + noise_N - noise_N.mean())
        assert Curve.of([*[earlier] * 4, RowLosses(np.ones(num_rows))]).judge() == verdict


@pytest.fixture
def shifts(monkeypatch):
    """The last correction for label shift of each site, by its number of rows."""
    noted, correct = {}, Codistiller.correct

    def note_shift(codistiller, logits):
        noted[codistiller.sums.num_rows] = codistiller.logit_shift
        return correct(codistiller, logits)

    monkeypatch.setattr(Codistiller, "correct", note_shift)
    return noted


def require_right_shifts(shifts, folder, sites, tolerance):
    """Returns the class counts of all `sites`."""
    own = {
        num_rows: np.bincount(
            [json.loads(line)["label"] for line in (folder / f"{name}.jsonl").read_text().splitlines()]
        )
        for name, (num_rows, _) in sites.items()
    }
    pooled_K = sum(own.values())
    for num_rows, own_K in own.items():
        expected_K = np.log((own_K + 1) / (num_rows + 2)) - np.log(pooled_K / pooled_K.sum())
        assert shifts[num_rows].numpy() == pytest.approx(expected_K, abs=tolerance)
    return pooled_K.tolist()


BRIEF = {"num_steps": 15, "batch_size": 5, "checkpoint_interval_steps": 5}


def test_members_tell_the_class_frequencies_of_their_sum_and_correct_as_with_their_own(
    tmp_path, monkeypatch, shifts
):
    told, rarities = [], launching.class_rarities

    def note_counts(counts):
        told.append([*counts])
        return rarities(counts)

    monkeypatch.setattr(launching, "class_rarities", note_counts)
    sites = {"a": (200, BRIEF), "b": (9, BRIEF)}
    run(tmp_path, sites, [("kill", "b", 9.0), ("restart", "b", 11.0)], corrects=True)
    first, second = require_right_shifts(shifts, tmp_path, sites, 0.1)
    assert told == [[first, second - 4 + 2.5]] * 3, (
        "the four rows that b has of one class only count as a few"
    )


def test_the_classes_of_a_site_that_has_begun_alone_count_once(tmp_path, shifts):
    sites = {"a": (200, BRIEF), "b": (90, BRIEF), "c": (110, BRIEF)}
    faults = [("join", "b", 40.0), ("join", "c", 40.0)]
    run(tmp_path, sites, faults, corrects=True, offsets={"a": 1.5, "b": -1.5, "c": -1.5})
    require_right_shifts(shifts, tmp_path, sites, 0.2)


def test_a_site_that_has_begun_alone_and_was_restarted_is_not_awaited_in_the_sums_of_later_ones(tmp_path):
    faults = [("kill", "a", 68.0), ("restart", "a", 69.0), ("join", "b", 72.0)]
    events, _ = run(tmp_path, dict.fromkeys("ab", (100, BRIEF)), faults, corrects=True)
    assert [started.start_step for started in all_of(events["a"], TrainingStarted)] == [0, 5]
    assert not all_of(events["b"], SumAwaited)
