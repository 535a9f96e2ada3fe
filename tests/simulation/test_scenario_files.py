"""Every file in `simulations/` loads as a scenario. Those in virtual time also run, reduced to a few steps."""

from __future__ import annotations

import io
import json
import random
from pathlib import Path

import pytest
import tomli_w
from helpers.jobs_here import in_process

from p2pcodistill.simulation.processes.run import simulate
from p2pcodistill.simulation.scenario.file import load_scenario_table
from p2pcodistill.simulation.scenario.groups import listed_scenarios
from p2pcodistill.simulation.scenario.loading import load_scenario

FILES = listed_scenarios(Path(__file__).parents[2] / "simulations")
CUT_SHORT = ("table1_churn", "fig3_images", "regularisation", "minor_changes")
"""Scenarios of which one arm is run, too."""


@pytest.mark.parametrize("file", FILES.values(), ids=list(FILES))
def test_every_scenario_file_loads_and_says_how_to_run_it(file: Path) -> None:
    scenario = load_scenario(file)
    assert scenario.name == file.stem
    assert scenario.description
    assert f"simulate {file.stem}" in file.read_text()


@pytest.mark.parametrize("name", CUT_SHORT)
def test_scenarios_of_claims_have_seeds_and_sources(name: str) -> None:
    scenario = load_scenario(FILES[name])
    assert len(scenario.seeds) >= 3
    assert any(claim.is_judged and claim.source for claim in scenario.claims)
    assert scenario.report.curves and scenario.report.bars
    distilled_steps = scenario.training.num_steps - scenario.codistillation.burn_in_steps
    assert distilled_steps >= 10 * scenario.codistillation.exchange_interval_steps


@pytest.mark.parametrize("name", CUT_SHORT)
def test_scenarios_of_claims_run_for_a_few_steps(
    name: str,
    tmp_path: Path,
) -> None:
    scenario = load_scenario(FILES[name])
    arm = next(arm.name for arm in scenario.arms if arm.kind == "codistilled")
    shortened = tmp_path / "simulations" / f"{name}.toml"
    shortened.parent.mkdir()
    shortened.write_text(without_claims(FILES[name].read_text(), arm))
    overrides = [
        "seeds=[7]",
        "training.num_steps=6",
        "training.batch_size=16",
        "training.warmup_steps=0",
        "training.learning_rate_drops=[]",
        "training.weight_decay_changes=[]",
        "training.evaluation_interval_steps=3",
        "training.report_interval_steps=3",
        "training.checkpoint_interval_steps=6",
        "codistillation.burn_in_steps=2",
        "codistillation.exchange_interval_steps=2",
        *(["task.num_generated_examples=2000"] if scenario.task.name == "clicks" else []),
    ]
    root, stream = tmp_path / "runs", io.StringIO()
    assert in_process(simulate, shortened, overrides=overrides, run_root=root, stream=stream) == 0
    summary = json.loads((tmp_path / "runs" / "latest" / "summary.json").read_text())
    (of_arm,) = summary["comparison"]["arms"]
    assert of_arm["name"] == arm
    assert of_arm["num_steps"] == 6
    assert of_arm["final_loss"]["mean"] > 0


@pytest.mark.parametrize("name", ["fig3_cifar100", "large_batch_long"])
def test_long_trials_give_a_figure_for_every_claim(name: str, tmp_path: Path) -> None:
    table = load_scenario_table(FILES[name]) | {"seeds": [7], "report": {}}
    for training in (table["training"], *(arm.get("training", {}) for arm in table["arms"])):
        training |= {"num_steps": 4, "batch_size": 4, "warmup_steps": 0, "report_interval_steps": 2}
        for key in training.keys() & {"learning_rate_drops", "weight_decay_changes"}:
            training[key] = [[step, value] for step, (_, value) in enumerate(training[key], start=1)]
    table["codistillation"] |= {"burn_in_steps": 1, "exchange_interval_steps": 1}
    table["claims"] = [claim | {"beyond_spread": False} for claim in table["claims"]]  # with one seed
    if name == "fig3_cifar100":
        table["data"] |= {"paths": ["train.bin"], "held_out": ["test.bin"]}
        for file in ("train.bin", "test.bin"):
            records = (
                bytes([0, label]) + random.Random(f"{file} {label}").randbytes(3072) for label in range(20)
            )
            (tmp_path / file).write_bytes(b"".join(records))
    else:
        table["data"] = {"max_bytes_per_site": 2000, "max_held_out_bytes": 2000}
        del table["search"]["grid"][0]["values"][1:]
    (tmp_path / "short.toml").write_text(tomli_w.dumps(table))
    assert in_process(simulate, tmp_path / "short.toml", run_root=tmp_path, stream=io.StringIO()) == 0
    claims = json.loads((tmp_path / "latest/summary.json").read_text())["comparison"]["claims"]
    assert [claim["text"] for claim in claims if claim["figure"]] == [
        claim["text"] for claim in table["claims"]
    ]


def without_claims(text: str, arm: str) -> str:
    """The scenario with only this arm, and without a search."""
    parts = text.split("\n\n")
    kept = [
        part
        for part in parts
        if not part.startswith(("[[claims]]", "# Two trials", "# Four trials", "[search]"))
        and (not part.startswith("[[arms]]") or f'name = "{arm}"' in part)
    ]
    return "\n\n".join(kept)
