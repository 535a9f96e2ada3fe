"""Counts and tables as plain text."""

from p2pcodistill.core.words import aligned_lines, counted


def test_only_one_is_singular() -> None:
    assert [counted(count, "row") for count in (0, 1, 1200.0)] == ["0 rows", "1 row", "1,200 rows"]


def test_text_is_aligned_to_the_left_and_numbers_to_the_right() -> None:
    rows = [("site", "rows"), ("berlin", "7"), ("rome", "")]
    assert aligned_lines(rows) == ["site    rows", "berlin  7", "rome"]
    assert aligned_lines(rows, numbers_from=1) == ["site    rows", "berlin     7", "rome"]
    assert aligned_lines([]) == []
