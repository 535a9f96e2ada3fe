"""Docstrings of the standard library are labelled texts that need no download."""

from __future__ import annotations

import pytest

from p2pcodistill.errors import DataError
from p2pcodistill.training.data.docstrings import read_docstrings


def test_each_docstring_has_the_index_of_its_package() -> None:
    found = list(read_docstrings(["json", "wsgiref", "queue"]))
    assert {index for _, index in found} == {0, 1, 2}
    assert any("put" in text for text, index in found if index == 2)
    assert len({text for text, _ in found}) == len(found)


def test_a_package_that_does_not_exist_is_named() -> None:
    with pytest.raises(DataError, match="has no package 'positive'"):
        list(read_docstrings(["json", "positive"]))
