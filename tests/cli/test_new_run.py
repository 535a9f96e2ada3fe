"""The command that a node prints when its workers refuse a second training."""

from pathlib import Path

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cli.new_run import advising_new_run
from p2pcodistill.errors import GroupError, SecondTrainingError


@pytest.mark.parametrize(
    ("words", "keys", "command"),
    [
        (["--peers", "a=#b"], {}, "--peers 'a=#b' --run run-2"),
        (["--run", "trial-9", "--average"], {"run": "trial-9"}, "--average --run trial-10"),
        (
            ["--run=x", "--run-folder", "out"],
            {"run": "x", "run_folder": Path("out")},
            "--run x-2 --run-folder out-x-2",
        ),
        (["--run", "a", "--", "--run", "b"], {"run": "a"}, "--run a-2 -- --run b"),
        (["site.toml"], {"run": "x" * 60}, f"site.toml --run {'x' * 56}-2"),
    ],
)
def test_the_command_has_a_new_run_and_a_new_folder(words, keys, command):
    config = NodeConfig(name="berlin", **keys)
    with (
        pytest.raises(GroupError) as raised,
        advising_new_run(["node", *words], config, Path(), lambda: True),
    ):
        raise GroupError(str(SecondTrainingError("it has finished", "run-2")))
    assert str(raised.value).splitlines()[-1] == f"  p2pcodistill node {command}"


def test_other_failures_get_no_such_advice():
    with (
        pytest.raises(GroupError, match=r"^no GPU$"),
        advising_new_run([], NodeConfig(name="a"), Path(), lambda: False),
    ):
        raise GroupError("no GPU")
