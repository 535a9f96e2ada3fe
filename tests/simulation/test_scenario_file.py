"""Scenario files that extend others: how they are merged, and which are refused."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.scenario.file import load_scenario_table, scenario_digest
from p2pcodistill.simulation.scenario.loading import load_scenario

BASE = """
name = "small"
mode = "virtual"
seeds = [0, 1]
sites = [{ name = "a" }, { name = "b" }]

[training]
num_steps = 100
learning_rate = 0.01

[[arms]]
name = "pair"
kind = "codistilled"
codistillation = { burn_in_steps = 10, weight = 0.5 }

[[arms]]
name = "alone"
kind = "alone"
"""


def write(folder: Path, **files: str) -> Path:
    for name, content in files.items():
        (folder / f"{name}.toml").write_text(content)
    return folder


def test_a_digest_is_of_what_the_files_say(tmp_path: Path) -> None:
    path = write(tmp_path, base=BASE, variant='extends = "base.toml"') / "variant.toml"
    digest = scenario_digest(path)
    write(tmp_path, base="# of two sites\n" + BASE)
    assert scenario_digest(path) == digest
    write(tmp_path, base=BASE.replace("weight = 0.5", "weight = 1.5"))
    assert scenario_digest(path) != digest
    assert scenario_digest(path, ["codistillation.weight=1"]) != scenario_digest(path)
    assert scenario_digest(path, data=[tmp_path]) != scenario_digest(path)


def test_a_variant_says_only_what_differs(tmp_path: Path) -> None:
    write(
        tmp_path,
        base=BASE,
        variant="""
            extends = "base.toml"
            name = "large"
            seeds = [7]
            training.num_steps = 900
            arms = [
                { name = "pair", codistillation = { burn_in_steps = 90 } },
                { name = "pooled", kind = "pooled" },
            ]
        """,
    )
    scenario = load_scenario(tmp_path / "variant.toml", ["training.batch_size=8"])
    assert (scenario.name, scenario.mode, scenario.seeds) == ("large", "virtual", (7,))
    training = scenario.training
    assert (training.num_steps, training.learning_rate, training.batch_size) == (900, 0.01, 8)
    assert [(arm.name, arm.kind) for arm in scenario.arms] == [
        ("pair", "codistilled"),
        ("alone", "alone"),
        ("pooled", "pooled"),
    ]
    pair = scenario.of_arm(scenario.arms[0]).codistillation
    assert (pair.burn_in_steps, pair.weight) == (90, 0.5)
    assert load_scenario(tmp_path / "base.toml").training.num_steps == 100


def test_a_variant_of_a_variant(tmp_path: Path) -> None:
    (tmp_path / "inner").mkdir()
    write(tmp_path, base=BASE, one='extends = "base.toml"\nseeds = [1]\nname = "one"')
    write(tmp_path / "inner", two='extends = "../one.toml"\nname = "two"')
    table = load_scenario_table(tmp_path / "inner" / "two.toml")
    assert (table["name"], table["seeds"], table["mode"]) == ("two", [1], "virtual")
    assert "extends" not in table


def test_of_several_files_later_ones_override_earlier_ones(tmp_path: Path) -> None:
    write(
        tmp_path,
        base=BASE,
        sizes="[training]\nnum_steps = 5000\n[task]\nhidden_size = 1024",
        variant='extends = ["base.toml", "sizes.toml"]\n[task]\nnum_layers = 3',
    )
    scenario = load_scenario(tmp_path / "variant.toml")
    assert (scenario.training.num_steps, scenario.training.learning_rate) == (5000, 0.01)
    task = scenario.task.model_dump()
    assert (task["hidden_size"], task["num_layers"]) == (1024, 3)


def test_a_variant_leaves_out_arms_and_the_claims_that_name_them(tmp_path: Path) -> None:
    base = """
        [[arms]]
        name = "pooled"
        kind = "pooled"

        [[claims]]
        text = "of arms that stay"
        arm = "pair"
        measure = "final-loss"

        [[claims]]
        text = "against one that goes"
        arm = "pair"
        measure = "loss-difference"
        against = ["alone", "pooled"]

        [[claims]]
        text = "towards one that goes"
        arm = "pair"
        measure = "gap-closed"
        against = ["alone"]
        towards = "pooled"
    """
    write(
        tmp_path,
        base=BASE + base,
        variant='extends = "base.toml"\nwithout_arms = ["pooled"]',
        again='extends = "variant.toml"\narms = [{ name = "pooled", kind = "pooled", num_sites = 1 }]',
    )
    scenario = load_scenario(tmp_path / "variant.toml")
    assert [arm.name for arm in scenario.arms] == ["pair", "alone"]
    assert [claim.text for claim in scenario.claims] == ["of arms that stay"]
    assert len(load_scenario(tmp_path / "base.toml").claims) == 3
    assert [arm.num_sites for arm in load_scenario(tmp_path / "again.toml").arms] == [None, None, 1]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ('extends = "gone.toml"', "variant.toml extends gone.toml: no such file: .*gone.toml"),
        (
            "extends = 3",
            r"extends .*path.* not 3",
        ),
        ("extends = []", r"extends takes the path of .*, not \[\]"),
        ('extends = ["base.toml", 3]', r"extends takes the path of .*, not \['base.toml', 3\]"),
        ('extends = "variant.toml"', "extends leads back to .*variant.toml"),
        ('extends = "back.toml"', "variant.toml extends back.toml: .*back.toml: extends leads back"),
        ('extends = "base.toml"\narms = [{ name = "other" }]', r"arms.2.kind"),
        ('extends = "base.toml"\narms = [3]', r"arms.2"),
        ('extends = "base.toml"\ntraining = 3', "training"),
        (
            'extends = "base.toml"\nwithout_arms = ["pooled"]',
            r"without_arms .* pair, alone, not \['pooled'\]",
        ),
        (
            'extends = "base.toml"\nwithout_arms = "pair"',
            "without_arms .* not 'pair'",
        ),
        ('num_sites = 2\nwithout_arms = ["pair"]', "without_arms"),
    ],
)
def test_variants_that_make_no_sense_are_refused_in_one_line(
    tmp_path: Path, content: str, message: str
) -> None:
    write(tmp_path, base=BASE, back='extends = "variant.toml"', variant=content)
    with pytest.raises(ConfigError, match=message) as caught:
        load_scenario(tmp_path / "variant.toml")
    assert "\n" not in str(caught.value)
