"""The command that a node prints when its workers refuse a second training."""

from pathlib import Path

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.cli.new_run import advising_new_run, earlier_training_lines
from p2pcodistill.core.telemetry.node_events import EarlierTrainingFound
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import AttemptBegun, EarlierTrainingAhead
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


AFTER_CTRL_C = EarlierTrainingAhead(["lagos"], was_interrupted=True)


@pytest.mark.parametrize(
    ("launches", "changed", "names_ctrl_c", "names_script"),
    [
        ([AFTER_CTRL_C, AttemptBegun(2, False, "first")], "berlin", True, False),
        ([AttemptBegun(1, True, "second")], "berlin", False, True),
        ([AttemptBegun(2, False, "second"), AttemptBegun(2, True, "second")], "berlin", False, True),
        (
            [AttemptBegun(2, False, "second"), AFTER_CTRL_C, AttemptBegun(3, False, "second")],
            "berlin",
            True,
            False,
        ),
        ([], "lagos", True, True),
    ],
)
def test_the_warning_of_earlier_training_only_names_possible_causes(
    launches, changed, names_ctrl_c, names_script
):
    state = SiteState()
    for event in (AttemptBegun(1, False, "first"), *launches, EarlierTrainingFound([changed], False)):
        state.update(to_record(event))
    warning = earlier_training_lines(state, ["node"], NodeConfig(name="berlin"), Path())[0]
    cause = warning.partition(". ")[0]
    assert ("Ctrl-C" in cause, "script" in cause) == (names_ctrl_c, names_script)
    assert ("this site" if changed == "berlin" else changed) in cause
