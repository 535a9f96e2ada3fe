"""Variants of a slow test that CI leaves to `make soak`.

With the mark `each_value_once`, CI runs each value of each `parametrize` once, and not all their combinations.
With the mark `in_ci`, it only runs the cases with the given ids.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any

import pytest

MARK = "each_value_once"


def in_soak(*cases: object) -> list[Any]:
    """These parameters of a test, marked `soak`. A tuple has the values of several arguments."""
    return [
        pytest.param(*case if isinstance(case, tuple) else [case], marks=pytest.mark.soak) for case in cases
    ]


def covering(cases: Sequence[Sequence[str]]) -> set[int]:
    """The numbers of a few `cases` that together have each value in each position, and the values about equally often."""
    values = [{*enumerate(case)} for case in cases]
    lacking, uses, chosen = set().union(*values), Counter(), set()
    while lacking:
        number = max(
            range(len(cases)),
            key=lambda each: (len(values[each] & lacking), -sum(uses[value] for value in values[each])),
        )
        chosen.add(number)
        uses.update(values[number])
        lacking -= values[number]
    return chosen


@pytest.hookimpl(tryfirst=True)  # before `-m` deselects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    functions = defaultdict(list)
    for item in items:
        if (named := item.get_closest_marker("in_ci")) and item.callspec.id not in named.args:
            item.add_marker(pytest.mark.soak)
        if item.get_closest_marker(MARK) and not item.get_closest_marker("soak"):
            functions[item.nodeid.partition("[")[0]].append(item)
    for cases in functions.values():
        chosen = covering([item.callspec._idlist for item in cases])
        for number in {*range(len(cases))} - chosen:
            cases[number].add_marker(pytest.mark.soak)
