"""Which combinations of a test's parameters run in CI."""

import itertools

import pytest
from helpers.variants import covering


@pytest.mark.parametrize("axes", [("ab", "ab"), ("ab", "uvwxyz"), ("abcd", "xy", "123")])
def test_each_value_runs_in_as_few_cases_as_possible(axes: tuple[str, ...]) -> None:
    cases = [*itertools.product(*axes)]
    chosen = [cases[number] for number in covering(cases)]
    assert [{*values} for values in zip(*chosen, strict=True)] == [{*axis} for axis in axes]
    assert len(chosen) == max(map(len, axes))
