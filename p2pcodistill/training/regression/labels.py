"""How a site spells and orders its columns and categories. Sums only know them in lower case, and sorted."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from p2pcodistill.training.regression.cohort import GAP, JOINER, OTHER
from p2pcodistill.training.regression.design import shown

_NUMBER = re.compile(r"((?:^-)?\d{1,30}(?:\.\d{1,30})?)")
_TRUTHS = {"false": "No", "true": "Yes"}
"""For the cells of a logical column, which have no spelling of their own."""


@dataclass(frozen=True, slots=True)
class Labels:
    """All keys are names in the cohort. What has no entry is printed by that name, and after the others."""

    columns: Mapping[str, str] = field(default_factory=dict)
    """In the order of printing."""
    categories: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    orders: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """The place of each category, in the columns that have an order, declared by the site or as a scale."""
    units: Mapping[str, str] = field(default_factory=dict)
    whole: frozenset[str] = frozenset()
    """The columns that only have whole numbers at this site."""

    def column(self, name: str) -> str:
        """A column's name with its unit, as in `SBP (mmHg)`."""
        spelt = self.columns.get(name, name)
        return f"{spelt} ({self.units[name]})" if name in self.units else spelt

    def category(self, column: str, name: str) -> str:
        """A category that only other sites have gets the capitals that all of this site's have."""
        if JOINER in name:
            members = self.ordered_categories(column, name.split(JOINER))
            *first, last = known = [self.category(column, each) for each in members if each != shown(GAP)]
            text = f"{', '.join(first)} or {last}" if first else last
            return text if len(known) == len(members) else f"{text} (incl. missing)"
        own = self.categories.get(column, {})
        if name in _TRUTHS and own.get(name, name) == name and not self.orders.get(column):
            return _TRUTHS[name]
        if name in (GAP, OTHER, shown(GAP)) or name in own:
            return own.get(name) or shown(name)
        cased = [text for text in own.values() if text.lower() != text.upper()]
        for change in (str.upper, str.capitalize, str.title):
            if cased and all(text == change(text) for text in cased):
                return change(name)
        return name

    def ordered_columns(self, names: Iterable[str]) -> list[str]:
        """`names` in the site's order."""
        places = {name: place for place, name in enumerate(self.columns)}
        return sorted(names, key=lambda name: (places.get(name, len(places)), name))

    def ordered_categories(self, column: str, names: Iterable[str]) -> list[str]:
        """`names` in the declared order, or else by alphabet with 2 before 10. Rare categories and gaps come last. A
        joint category stands where its first member would."""
        places = self.orders.get(column, {})

        def key(name: str) -> tuple[bool, bool, int, list[float | str]]:
            if JOINER in name:
                return min(map(key, name.split(JOINER)))
            parts = _NUMBER.split(self.category(column, name).casefold())
            natural = [float(part) if index % 2 else part for index, part in enumerate(parts)]
            is_unnamed = name != name.lower()  # the names of the data are in lower case
            return (
                is_unnamed or name == GAP,
                name in (GAP, shown(GAP)),
                places.get(name, len(places)),
                natural,
            )

        return sorted(names, key=key)
