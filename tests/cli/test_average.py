"""The flag of a way and `--wait` are all that a user sets."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from p2pcodistill import cli
from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cli.commands import _parser
from p2pcodistill.cli.node import _node_config
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import ConfigError


def config_of(*flags: str) -> NodeConfig:
    peer = f"tokyo=#{Identity.generate().public}"
    return _node_config(_parser().parse_args(["node", "--name", "berlin", *flags, "--peers", peer]))[0]


def test_the_flag_sets_the_share_and_a_site_that_was_told_nothing_hears_of_it() -> None:
    table = config_of("--average", "--task", "images", "--set", 'task.classes=["a","b"]').codistillation
    assert (table.averaging_share, table.burn_in_steps) == ("auto", 0)
    assert config_of().could_average and not config_of().codistillation.averaging_share
    for flags in (["--average"], ["--set", "codistillation.averaging_share=0"], ["--set", "global_model={}"]):
        assert not config_of(*flags).could_average


def test_it_is_not_passed_over_beside_a_global_model() -> None:
    with pytest.raises(ConfigError, match=r"--average.*\[global_model\]"):
        config_of("--average", "--set", "global_model={}")


@pytest.mark.parametrize(
    ("flags", "keys"),
    [
        ("--global-model", "--set global_model={}"),
        ("--outer-optimizer nesterov", "--set global_model.outer_optimizer=nesterov"),
        ("--global-model --outer-optimizer orthogonal", "--set global_model.outer_optimizer=orthogonal"),
    ],
)
def test_the_flags_of_a_global_model_spell_its_keys(flags: str, keys: str) -> None:
    one, other = (config_of(*words.split(), "--wait", "90") for words in (flags, keys))
    assert (one.global_model, one.codistillation) == (other.global_model, other.codistillation)
    assert one.global_model.wait_s == 90


@pytest.mark.parametrize(
    ("flags", "expected"), [("--global-model", "nesterov"), ("--outer-optimizer orthogonal", "orthogonal")]
)
def test_they_keep_the_other_keys_of_a_file(flags: str, expected: str, tmp_path: Path) -> None:
    (file := tmp_path / "berlin.toml").write_text('[global_model]\nouter_optimizer = "nesterov"\nwait_s = 5')
    config = config_of(str(file), *flags.split())
    assert (config.global_model.outer_optimizer, config.global_model.wait_s) == (expected, 5)
    assert not config.codistillation.min_exchanges, "only --wait is consent to more exchanges"


@pytest.mark.parametrize("flags", ["--global-model", "--outer-optimizer nesterov"])
def test_two_ways_are_refused(flags: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"--average.*{flags.split()[0]}"):
        config_of("--average", *flags.split())
    (file := tmp_path / "berlin.toml").write_text('codistillation.averaging_share = "auto"')
    with pytest.raises(ConfigError, match=r"averaging_share.*remove one"):
        config_of(str(file), *flags.split())


def test_the_check_tells_sites_with_unlike_ways_apart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    Identity.generate().save(Path("berlin.key"))
    node = "node --name berlin --listen tcp://127.0.0.1:0 --script train.py --check "
    node += f"--peers tokyo=#{Identity.generate().public}"
    lines = set()
    for way in ("", "--global-model", "--outer-optimizer nesterov", "--outer-optimizer orthogonal"):
        assert cli.main([*node.split(), *way.split()]) == 0
        lines.add(capsys.readouterr().out.partition("the same at every site")[2])
    assert len(lines) == 4


def test_only_the_lead_chooses_a_global_model(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (script := tmp_path / "train.py").touch()

    def new(run: str, *flags: str) -> int:
        return cli.main(["new", str(tmp_path / run), "--lead", "berlin", "--script", str(script), *flags])

    def node(run: str, *flags: str) -> NodeConfig:
        return _node_config(_parser().parse_args(["node", str(tmp_path / run / "berlin.toml"), *flags]))[0]

    assert new("one", "--outer-optimizer", "orthogonal") == new("each") == 0
    assert node("one").global_model == node("one", "--global-model").global_model
    assert node("one").global_model.outer_optimizer == "orthogonal"
    with pytest.raises(ConfigError, match=r"global_model\.outer_optimizer"):
        node("one", "--outer-optimizer", "nesterov")
    with pytest.raises(ConfigError, match="leave out --global-model"):
        node("each", "--global-model")
    assert new("both", "--global-model", "--no-global-model") == 2
    assert "exclude each other" in capsys.readouterr().err


def test_wait_sets_the_key_of_the_sites_way() -> None:
    assert config_of("--wait", "90").codistillation.wait_s == 90 and not config_of().codistillation.wait_s
    config = config_of("--wait", "90", "--set", "global_model={}")
    assert config.global_model.wait_s == 90 and not config.codistillation.wait_s
    with pytest.raises(ConfigError, match=r"\[global_model\], wait_s"):
        config_of("--set", "codistillation.wait_s=9", "--set", "global_model={}")


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", 0),
        ("--set global_model.wait_s=90", 0),
        ("--wait 0", 0),
        ("--wait 90", 30),
        ("--set codistillation.min_exchanges=12", 12),
        ("--wait 90 --set codistillation.min_exchanges=0", 0),
        ("--wait 90 --set codistillation.exchange_interval_steps=50", 0),
    ],
)
def test_only_the_new_flag_or_key_is_a_members_consent_to_more_exchanges(flags: str, expected: int) -> None:
    assert config_of("--set", "global_model={}", *flags.split()).codistillation.min_exchanges == expected


@pytest.mark.parametrize("text", ["10m", "nan", "inf", "train.toml"])
def test_wait_takes_seconds(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises((SystemExit, ConfigError)) as refusal:
        config_of("--wait", text)
    assert "number of seconds" in capsys.readouterr().err + str(refusal.value)


@pytest.mark.parametrize("kind", ["classifier", "pretraining", "script"])
def test_new_writes_it_in_place_of_a_global_model(kind: str, tmp_path: Path) -> None:
    assert cli.main(["new", str(tmp_path / "trial"), "--kind", kind, "--average"]) == 0
    table = tomllib.loads((tmp_path / "trial/north.toml").read_text())
    assert (
        table["codistillation"] == {"averaging_share": "auto", "wait_s": 600}
        and not {"global_model", "sums"} & table.keys()
    )
