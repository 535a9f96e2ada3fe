"""The benchmark of privacy gives sites the rows that it says, and scores on none of them."""

from __future__ import annotations

import pytest

from benchmarks.privacy import deal
from p2pcodistill.errors import DataError

ROWS = [{"text": str(number), "label": str(number % 2)} for number in range(6000)]


@pytest.mark.parametrize("labels", ["like", "skewed"])
def test_no_row_is_dealt_twice(labels: str) -> None:
    sites, unused = deal(ROWS, labels, seed=0)

    assert [*map(len, sites), len(unused)] == [1500] * 4
    assert len({row["text"] for part in (*sites, unused) for row in part}) == len(ROWS)
    if labels == "skewed":
        assert [sum(row["label"] == "1" for row in site) for site in sites] == [1275, 750, 225]
    with pytest.raises(DataError, match="needs more than 2250 rows"):
        deal(ROWS[:4000], labels, seed=0)
