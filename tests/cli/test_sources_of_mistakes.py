"""A wrong key is blamed on the flag or the file that gave it."""

import contextlib

import pytest

from p2pcodistill.cli.commands import main


@pytest.mark.parametrize(
    ("command", "more_of_the_file", "source"),
    [
        ("node site.toml --set training.num_step=3", "", "--set"),
        ("node site.toml --set trainig.num_steps=3", "", "--set"),
        ("node site.toml --set training={num_step=3}", "", "--set"),
        ("node site.toml --set training.num_steps=many", "", "--set"),
        ("node site.toml --set training.num_step=3 --check", "", "--set"),
        ("node site.toml --task vision", "", "--task"),
        ("node site.toml --set training.num_steps=3", "bach_size = 2", "site.toml"),
        ("privacy site.toml --set training.num_step=3", "", "--set"),
        ("simulate site.toml --set num_sites=2 --set training.num_step=3", "", "--set"),
        ("compare site.toml --sizes 9 9 --set trainig.num_steps=3", "", "--set"),
    ],
)
def test_a_mistake_names_its_source(command, more_of_the_file, source, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("p2pcodistill.cli.node._importing_quickly", contextlib.nullcontext)
    (tmp_path / "site.toml").write_text(f'name = "berlin"\n[training]\nseed = 1\n{more_of_the_file}\n')
    assert main(command.split()) == 2
    told = capsys.readouterr().err
    assert [each for each in ("--set", "--task", "site.toml") if f"{each}: " in told] == [source]
