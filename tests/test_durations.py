"""`make test` keeps to its time as tests are added, and has real nodes in each way."""

import math
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from helpers import durations
from helpers.durations import Phase


def calls(**seconds: float) -> list[Phase]:
    return [Phase(f"a.py::{name}", "call", each, 1.0) for name, each in seconds.items()]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """With nothing stored yet."""
    monkeypatch.setattr(durations, "ROOT", tmp_path)
    monkeypatch.setattr(durations, "FILE", tmp_path / "durations.toml")
    durations.FILE.write_text("files = {}")
    durations.stored.cache_clear()
    yield tmp_path
    durations.stored.cache_clear()


def test_the_slowest_tests_are_left_out_until_the_rest_fits(monkeypatch: pytest.MonkeyPatch) -> None:
    phases = calls(long=1.2, most=0.9, **{"many[1]": 0.6, "many[2]": 0.6})
    assert durations.tables_of(phases) == {"a.py": {"long": 1.2, "quick": 2.1}}
    monkeypatch.setattr(durations, "BUDGET_S", 2.0)
    assert durations.tables_of(phases) == {"a.py": {"long": 1.2, "most": 0.9, "quick": 1.2}}


def test_a_new_test_is_quick_unless_its_file_has_a_slow_fixture(folder: Path) -> None:
    fixture = [Phase("b.py::first", "setup", 4.0, 1.0), Phase("b.py::second", "call", 0.1, 1.0)]
    durations.store(durations.tables_of([*calls(long=2.0, short=0.5), *fixture]), "")

    quick = ["a.py::short", "a.py::new", "new.py::long"]
    slow = ["a.py::long[new::case]", "b.py::second", "b.py::new", "tests/integration/new.py::new"]
    assert [*filter(durations.is_slow, quick + slow)] == slow
    assert durations.expected_s(quick) == {"a.py": 0.5, "new.py": math.inf}
    assert durations.expected_s(["a.py::long[1]", "a.py::long[2]", "a.py::short"]) == {"a.py": 2.5}


def test_a_partial_run_keeps_the_other_files_unless_they_are_gone(folder: Path) -> None:
    (folder / "kept.py").touch()
    durations.store({"a.py": {"old": 3.0}, "kept.py": {"quick": 1.0}, "gone.py": {"quick": 1.0}}, "")
    durations.store(durations.tables_of(calls(renamed=2.0)), "")

    assert durations.stored() == {"a.py": {"renamed": 2.0}, "kept.py": {"quick": 1.0}}


def test_each_way_has_a_test_with_real_nodes() -> None:
    text = "".join(file.read_text() for file in Path(__file__).with_name("integration").glob("test_*.py"))
    ways = set(re.findall(r'@pytest\.mark\.smoke\("(.+)"\)', text))
    assert ways == {"codistillation", "averaging", "global model", "sums"}
