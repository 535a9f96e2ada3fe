"""The rows of RESULTS.md, as `rows.toml` words them. A row has the only copy of its figure's bound."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Row:
    """One figure in a table. The first lines of `rows.toml` explain the fields."""

    figure: str
    field: str
    what: str
    unit: str = ""
    factor: float = 1
    at_least: float | None = None
    at_most: float | None = None
    equals: bool | int | None = None
    headline: str = ""

    @property
    def bound(self) -> str:
        """In words; empty if there is none."""
        if self.equals is not None:
            return self.written(self.equals)
        if self.at_least is None:
            return "" if self.at_most is None else f"at most {self.written(self.at_most)}"
        if self.at_most is None:
            return f"at least {self.written(self.at_least)}"
        return self.written([self.at_least, self.at_most])

    def holds(self, value: float | None) -> bool:
        """Whether the value is within the bound. None, for a goal that was never reached, is within no bound."""
        if value is None:
            return not self.bound
        return (
            (self.equals is None or value == self.equals)
            and (self.at_least is None or value >= self.at_least)
            and (self.at_most is None or value <= self.at_most)
        )

    def written(self, value: float | list[float] | None, spread: float | None = None) -> str:
        """A value with its unit, and with the digits that it has. Of a list, the range."""
        if value is None:
            return "never reached"
        if isinstance(value, bool):
            return "yes" if value else "no"
        ends = (min(value), max(value)) if isinstance(value, list) else (value,)
        unit = self.unit if self.unit in ("", "%") else f" {self.unit}"
        spread_text = "" if spread is None else f" ± {self._number(spread)}"
        return " to ".join(map(self._number, ends)) + unit + spread_text

    def value_in(self, line: Mapping[str, Any]) -> Any:
        """Of the line that a benchmark printed for `figure`. Raises KeyError if that has no such field."""
        value: Any = line
        for name in self.field.split("."):
            value = value[name]
        return value

    def _number(self, value: float) -> str:
        return f"{value * self.factor * (100 if self.unit == '%' else 1):z,.10g}"


def tables() -> dict[str, list[Row]]:
    """The rows, by the name of their table."""
    worded = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    rows: dict[str, list[Row]] = {name: [] for name in worded}
    for name, table in worded.items():
        shared = {key: value for key, value in table.items() if not isinstance(value, dict)}
        for key in (key for key in table if key not in shared):
            figure, _, field = key.partition(".")
            rows[name].append(Row(figure, field or "value", **(shared | table[key])))
    return rows


def name_of(line: Mapping[str, Any]) -> str:
    """The name that rows and summaries have for a printed line: its figure, and its case if it has one."""
    return f"{line['figure']} {line.get('case', '')}".strip()
