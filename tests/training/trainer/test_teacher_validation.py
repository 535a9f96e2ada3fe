"""The fit can have validation data of its own, and leaves no trace in a training while the teachers rest."""

import pytest
import torch
from gpu.test_tasks import TABLES, WORDS
from safetensors.torch import load_file
from simulation.test_virtual_scenario import scenario

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.validation.repeats import RepeatDetector, tensors_in
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.simulation.data import prepare_data
from p2pcodistill.simulation.files import write_scenario
from p2pcodistill.simulation.jobs import make_jobs
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.virtual.job import run_job
from p2pcodistill.simulation.virtual.specs import spec_of
from p2pcodistill.training.trainer.learner import Learner


def learner_of(task):
    table = {"name": "berlin", "listen": "tcp://127.0.0.1:5600", "task": task, "training": {"batch_size": 4}}
    return Learner(spec_of(parse_model(NodeConfig, table, source="test")), torch.device("cpu"))


def rows_of(offers):
    batches = map(offers.read_held_out, torch.arange(offers.num_held_out)[:, None])
    return [str([each.tolist() for each in tensors_in(batch)]) for batch in batches]


@pytest.mark.parametrize("name", sorted(TABLES.keys() - {"custom", "language-model"}))
def test_each_example_is_either_evaluated_or_fitted_on(name, tmp_path):
    task = {"name": name, **TABLES[name](tmp_path)}
    whole = learner_of(task)
    halved = learner_of(task | {"held_out_half": "first"})
    assert sorted(rows_of(halved.offers) + rows_of(halved.fit_offers)) == sorted(rows_of(whole.fit_offers))
    assert halved.fit_offers.num_held_out == whole.offers.num_held_out // 2
    assert halved.offers.num_examples == whole.offers.num_examples


@pytest.mark.parametrize("name", ["table", "text-classification"])
def test_a_patient_is_in_one_half_only(name, tmp_path):
    task = {"name": name, **TABLES[name](tmp_path), "group_column": "patient", "held_out_half": "first"}
    for key, first in (("data", 0), ("held_out", 100)):
        rows = [f"{row // 4},{row % 7},{WORDS[row // 4 % 2]}\n" for row in range(first, first + 40)]
        (tmp_path / f"{key}.csv").write_text("patient,text,label\n" + "".join(rows))
        task[key] = [str(tmp_path / f"{key}.csv")]
    learner = learner_of(task)
    evaluated = set(learner.offers.held_out_groups or learner.task._site.held_out.groups_N)
    assert len(evaluated) == 5 and learner.offers.num_held_out == learner.fit_offers.num_held_out == 20


def test_text_is_halved_in_passages(tmp_path):
    file = tmp_path / "held-out.txt"
    file.write_text("".join(32 * letter for letter in "abcdef")[:-1] + "\n")
    keys = {"held_out": [str(file)], "max_held_out_bytes": 192, "held_out_half": "second"}
    learner = learner_of(TABLES["language-model"](tmp_path, **keys))
    evaluated = set(learner.predict(learner.model).labels_N.tolist())
    inputs, _ = learner.fit_offers.read_held_out(torch.arange(learner.fit_offers.num_held_out))
    fitted = set(inputs.flatten().tolist())
    assert len(fitted) == 3 and evaluated - set(b"\n") == set(b"abcdef") - fitted


def test_what_cannot_be_halved_is_refused():
    with pytest.raises(DataError, match="held_out_half"):
        learner_of({"name": "images", "max_held_out_examples": 1, "held_out_half": "first"})
    with pytest.raises(ConfigError, match="held_out_half"):
        learner_of({"name": "custom", "task": "rings:Rings", "held_out_half": "first"})


def test_the_first_pass_over_a_text_is_known_although_its_short_windows_recur(tmp_path, monkeypatch):
    monkeypatch.setattr(torch, "set_num_threads", lambda _: None)
    table = scenario(arms=[{"name": "pair", "kind": "codistilled"}], links=[], faults=[])
    table["task"]["window_tokens"] = 2
    table["training"] |= {"batch_size": 200, "num_steps": 100}  # a pass takes 50 steps
    config = parse_model(ScenarioConfig, table, source="test")
    config = write_scenario(config, prepare_data(config), tmp_path)
    found, are_fresh = set(), RepeatDetector.are_fresh

    def noting(repeats):
        found.add((repeats.reported_passes < 1, is_fresh := are_fresh(repeats)))
        return is_fresh

    monkeypatch.setattr(RepeatDetector, "are_fresh", noting)
    run_job(*make_jobs(config), config, tmp_path)
    assert found == {(True, True), (False, False)}


def test_a_site_whose_teacher_rests_ends_with_the_bits_of_a_lone_site(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pcodistill.core.validation.teacher_weights.ODDS", (1e-9,))
    monkeypatch.setattr(torch, "set_num_threads", lambda _: None)
    task = {
        "name": "text-classification",
        "held_out_half": "first",
        **TABLES["text-classification"](tmp_path),
    }
    table = scenario(
        data={"paths": task.pop("data")},
        task=task,
        training={"num_steps": 12, "batch_size": 4},
        codistillation={"exchange_interval_steps": 4, "averaging_share": 0.0},
        arms=[{"name": kind, "kind": kind} for kind in ("codistilled", "alone")],
        links=[],
        faults=[],
    )
    config = write_scenario(parse_model(ScenarioConfig, table, source="test"), None, tmp_path)
    for job in make_jobs(config):
        run_job(job, config, tmp_path)
    assert "teachers-weighed" in (tmp_path / "codistilled-seed0/tokyo/events.jsonl").read_text()
    alone, rested = (
        load_file(file) for file in tmp_path.glob("*-seed0/tokyo/model/**/adapter_model.safetensors")
    )
    torch.testing.assert_close(alone, rested, rtol=0, atol=0)
