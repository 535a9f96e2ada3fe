"""Lets a test assert what a message names, and leave the rest of its wording free."""

import re


class Naming:
    """Equal to any text of which one line has all `parts`, in this order. Like `pytest.approx`, it also works inside lists
    and dataclasses. A part never matches within a longer word or number, so "2" is not found in "20" or in "2.5"."""

    def __init__(self, *parts: object) -> None:
        self._parts = [str(part) for part in parts]
        assert self._parts and all(self._parts), "it would be equal to any text"
        self._pattern = re.compile(".*".join(map(_whole, self._parts)))

    def __eq__(self, text: object) -> bool:
        return isinstance(text, str) and self._pattern.search(text) is not None

    def __repr__(self) -> str:
        return f"Naming({', '.join(map(repr, self._parts))})"


def _whole(part: str) -> str:
    before = r"(?<!\d[.,])" if part[0].isdigit() else ""
    after = r"(?![.,]\d)" if part[-1].isdigit() else ""
    start, end = (r"\b" if character.isalnum() else "" for character in (part[0], part[-1]))
    return before + start + re.escape(part) + end + after
