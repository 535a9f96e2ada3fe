"""Finds the order of a column's categories at one site: in their names, or else in the order that the site has declared."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

MAX_STEPS = 12
"""A column with more categories is no scale."""
_WORDS = (
    "none, minimal, slight, mild, moderate, marked, severe, very severe, critical",
    "none, very low, low, normal, medium, intermediate, moderate, high, very high",
    "very poor, poor, fair, good, very good, excellent",
    "well, moderate, poor, undifferentiated",
    "none, small, medium, large",
    "never, former, current",
    "never, rarely, sometimes, often, always",
    "underweight, normal, overweight, obese",
)
_ROMAN = ("0", "i", "ii", "iii", "iv", "v", "vi")
_NUMBERED = re.compile(
    r"(?P<prefix>(?:stage|grade|class|nyha|asa|ecog) ?|[tng])?(?P<sign>[<≤>≥]?)[=(\[]? ?"
    r"(?:(?P<roman>iv|vi?|i{1,3})(?P<letter>[abc]?)|(?P<number>\d{1,4}(?:\.\d{1,2})?)(?P<more>\D.*)?)"
)
"""As in `2`, `stage iiib`, `t1a`, `<50`, `50-59` and `(18,40]`."""
_RANKS_PER_UNIT = 1000


@dataclass(frozen=True, slots=True)
class Declared:
    """A column's categories in the order of the site's file if they are `listed` there, or else in that of a factor."""

    names: Sequence[str] = ()
    is_listed: bool = False


@dataclass(frozen=True, slots=True)
class Steps:
    """The `ranks` of the categories that have a place in a column's order. The `public` names do not come from rows, so
    a site can tell them however few people they have."""

    ranks: dict[str, int] = field(default_factory=dict)
    public: Sequence[str] = ()


def steps_of(names: Collection[str], frequent: Collection[str], declared: Declared) -> Steps:
    """For a column that has these `names` at the site. Only the `frequent` and the listed names decide on its scale.

    Names go before the declared order, which may have its reference in front.
    """
    listed = declared.names if declared.is_listed else ()
    deciding = [name for name in listed or frequent if name]
    if len(deciding) > MAX_STEPS:
        return Steps()
    numbered = [found for name in deciding if (found := _NUMBERED.fullmatch(name))]
    if 2 * len(numbered) > len(deciding):
        public = listed or sorted({name for found in numbered for name in _others_like(found)})
        matches = filter(None, map(_NUMBERED.fullmatch, {*names, *public}))
        return Steps({found[0]: _rank_of(found) for found in matches}, public)
    *_, second, best = sorted(
        (words.split(", ") for words in _WORDS), key=lambda scale: len({*scale} & {*deciding})
    )
    num_found, num_second = (len({*scale} & {*deciding}) for scale in (best, second))
    if num_found > max(num_second, len(deciding) / 2) and (not listed or num_found == len(deciding)):
        return Steps({name: rank for rank, name in enumerate(best)}, listed or best)
    if 2 < len(declared.names) <= MAX_STEPS and [*declared.names] != sorted(declared.names):
        return Steps({name: rank for rank, name in enumerate(declared.names)}, listed)
    return Steps()


def _rank_of(found: re.Match[str]) -> int:
    """Equal numbers are ordered by their sign or letter."""
    number = _ROMAN.index(found["roman"]) if found["roman"] else float(found["number"])
    suffix = found["letter"] or found["more"] or ""
    within = {"<": 0, "≤": 0, ">": 5, "≥": 5}.get(found["sign"], {"a": 2, "b": 3, "c": 4}.get(suffix, 1))
    return round(number * _RANKS_PER_UNIT) + within


def _others_like(found: re.Match[str]) -> list[str]:
    """The names of a scale that has this name as one of its plain steps."""
    if found["roman"]:
        return [(found["prefix"] or "") + each for each in _ROMAN]
    steps = [(found["prefix"] or "") + str(each) for each in range(MAX_STEPS)]
    return steps if found[0] in steps else []
