"""Which category a cell stands for."""

from __future__ import annotations

import re
import unicodedata
from collections import defaultdict
from collections.abc import Callable, Sequence

from p2pcodistill.assembly.config.tasks.table_format import category_of
from p2pcodistill.training.data.labels import Answers
from p2pcodistill.training.data.values import ANSWERS, ANSWERS_IF_ASKED, answer_of, spelling_of

SPELLING = 2
"""How categories that are not listed are spelt before they are hashed; see `unlisted_category`."""
_MAX_CODE_DIGITS = 10
_KEPT_AS_TEXT = re.compile(r"""\s*(?:="([^"]+)"|'(\d+))\s*""")
"""How exports keep Excel from dropping leading zeros."""


def unlisted_category(text: str, spelling: int = SPELLING) -> str:
    """The category of `text`, whatever its case, spaces, invisible characters and full stop. Yes is `true` in every
    language, and no is `false`. In `spelling` 1, which stored models may have, only case, spaces and leading zeros go."""
    if spelling == 1:
        return category_of(text)
    if not text.isprintable():
        text = "".join(
            each for each in text if each.isspace() or unicodedata.category(each) not in ("Cc", "Cf")
        )
    plain = spelling_of(kept[1] or kept[2] if (kept := _KEPT_AS_TEXT.fullmatch(text)) else text)
    plain = plain[:-1] if plain[-1:] == "." and plain[-2:-1].isalpha() else plain
    return plain if (answer := answer_of(plain)) is None else str(answer).lower()


def listed_categories(values: Sequence[str]) -> tuple[str, ...]:
    """The `values` of a column in `task.categories`, in an order that does not depend on leading zeros."""
    return tuple(sorted({*map(spelling_of, values)}, key=lambda value: (category_of(value), value)))


class ListedCategories:
    """Finds a cell among the `listed_categories` of a column. 01 is 1, and yes is true, unless both are listed."""

    def __init__(self, values: Sequence[str]) -> None:
        self._values, self._answers = values, Answers(values)
        self._alike: dict[str, list[str]] = defaultdict(list)
        for value in values:
            self._alike[category_of(value)].append(value)

    def find(self, text: str) -> str | None:
        """The listed category; None if there is none."""
        plain = spelling_of(text)
        alike = self._alike.get(category_of(plain), [])
        if plain in alike or len(alike) == 1:
            return plain if plain in alike else alike[0]
        index = self._answers.index_of(plain)
        return None if index is None else self._values[index]


def trained_answer(category: str, is_trained: Callable[[str], bool]) -> str | None:
    """The same answer, in the spelling in which a model has learnt both yes and no; None if there is none."""
    if (answer := answer_of(category, is_asked=True)) is None:
        return None
    pairs = (pair for pair in (*ANSWERS, *ANSWERS_IF_ASKED, ("j", "false")) if all(map(is_trained, pair)))
    return next((yes if answer else no for yes, no in pairs), None)


def trained_code(category: str, is_trained: Callable[[str], bool]) -> str | None:
    """The only code that a model has learnt and that differs from `category` in its leading zeros; otherwise None."""
    if not category.isdecimal():
        return None
    codes = {(category.lstrip("0") or "0").zfill(width) for width in range(_MAX_CODE_DIGITS + 1)}
    trained = [*filter(is_trained, codes)]
    return trained[0] if len(trained) == 1 else None
