"""Some checks of `make gpu-check` that start real nodes, on the CPU.

The bundle's test runs another habit and a cost, and `follow_readme.py` the check `readme`.
"""

import json

import pytest

from benchmarks.gpu_check import __main__ as gpu_check
from benchmarks.gpu_check.habits import trial


@pytest.mark.parametrize(
    "name", ["quiet", *(pytest.param(name, marks=pytest.mark.soak) for name in ("autocast-cache", "readme"))]
)
def test_a_check_passes(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    status, printed = gpu_check.main(["--tiny", name]), capsys.readouterr()
    assert status == 0, printed
    assert sum(json.loads(line)["passed"] is True for line in printed.out.splitlines()) >= 4


def test_a_script_that_fails_is_shown(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(trial, "_SCRIPT", ("-m", "benchmarks.no_such_script"))
    assert gpu_check.main(["--tiny", "lstm"]) == 1
    printed = capsys.readouterr()
    assert json.loads(printed.out)["passed"] is False and "no_such_script" in printed.err
