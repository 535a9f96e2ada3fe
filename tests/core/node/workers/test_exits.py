"""What follows an exit of the workers, at a real node and in the simulator."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pcodistill.core.node.workers.exits import ExitJudge, GroupEnd

REFUSAL = '  File "train.py", line 3, in <module>\np2pcodistill.errors.ConfigError: pass num_steps'


@pytest.fixture
def spec(tmp_path: Path) -> Any:
    return SimpleNamespace(
        **{f"{name}_path": tmp_path / name for name in ("error", "machine_error", "begin_again")}
    )


@pytest.mark.parametrize(
    ("signal", "is_machine_at_fault", "outcome"),
    [
        (None, False, "failed"),
        ("SIGABRT", False, "failed"),
        ("SIGKILL", False, "crashed"),
        (None, True, "crashed"),
    ],
)
def test_an_error_of_the_library_prevents_a_restart_only_if_it_would_repeat(
    spec: Any, signal: str | None, is_machine_at_fault: bool, outcome: str
) -> None:
    if is_machine_at_fault:
        spec.machine_error_path.touch()
    end = GroupEnd(1, "the last words", signal, long_tail=REFUSAL)
    verdict = ExitJudge(Path("group.log")).judge(spec, end, is_stopped=False, restart_in_s=2.0)
    assert verdict.outcome == outcome
    assert (verdict.why, verdict.event.restart_in_s) == (
        ("pass num_steps", None) if outcome == "failed" else ("", 2.0)
    )


def test_workers_begin_again_only_once_for_the_same_reason(spec: Any) -> None:
    exits, verdicts = ExitJudge(Path("group.log")), []
    for reason in ("one", "another", "another"):
        spec.begin_again_path.write_text(reason)
        verdicts.append(exits.judge(spec, GroupEnd(1, ""), is_stopped=False, restart_in_s=None))
    assert [each.outcome for each in verdicts] == ["begin again", "begin again", "failed"]
    assert all(each.ends_attempt for each in verdicts) and verdicts[-1].why == "another"
