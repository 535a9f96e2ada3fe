"""`make test` keeps to its time as tests are added, and has real nodes in each way."""

import re
from pathlib import Path

import pytest
from helpers import slowness


def test_the_slowest_tests_are_left_out_until_the_rest_fits(monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = {"a::long": 1.2, "a::half": 0.5, "b::most": 0.9, "b::short": 0.1}
    assert slowness.too_slow(seconds) == {"a::long"}
    monkeypatch.setattr(slowness, "BUDGET_S", 1.0)
    assert slowness.too_slow(seconds) == {"a::long", "b::most"}


def test_each_way_has_a_test_with_real_nodes() -> None:
    text = "".join(file.read_text() for file in Path(__file__).with_name("integration").glob("test_*.py"))
    ways = set(re.findall(r'@pytest\.mark\.smoke\("(.+)"\)', text))
    assert ways == {"codistillation", "averaging", "global model", "sums"}
