"""A result's table: as a data frame, as HTML and as text. Names come from users and peers, and stay text."""

from __future__ import annotations

import html
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pcodistill.core.words import aligned_lines
from p2pcodistill.errors import ConfigError, escaped
from p2pcodistill.metrics.scores import show


def import_pandas() -> Any:
    """Raises ConfigError if it is missing."""
    try:
        import pandas  # type: ignore[import-untyped]
    except ImportError:
        raise ConfigError("a data frame needs pandas: pip install pandas") from None
    return pandas


def read_csv(path: Path, *, numbers_from: str | None = None) -> Any:
    """A table that a run has written, as a data frame. The columns from `numbers_from` up to the last but one have numbers,
    and the others text."""
    frame = import_pandas().read_csv(path, dtype=str, keep_default_na=False, encoding="utf-8-sig")
    for name in frame.loc[:, numbers_from:].columns[:-1] if numbers_from else ():
        frame[name] = [float(cell or math.nan) for cell in frame[name]]
    return frame


@dataclass(frozen=True, slots=True)
class ResultTable:
    """`rows` has the cells of each row by its name, and then by column. `index` says what the rows are."""

    title: str
    index: str
    rows: Mapping[str, Mapping[str, float | int | bool | None]]
    notes: Sequence[str] = ()

    @property
    def _columns(self) -> list[str]:
        return [*dict.fromkeys(name for cells in self.rows.values() for name in cells)]

    def to_frame(self) -> Any:
        """Empty cells are NaN. Raises ConfigError without pandas."""
        pandas = import_pandas()
        columns = {
            name: [math.nan if (cell := row.get(name)) is None else cell for row in self.rows.values()]
            for name in self._columns
        }
        return pandas.DataFrame(columns, index=pandas.Index([*self.rows], name=self.index))

    def to_html(self) -> str:
        """The classes keep MathJax from reading `$` as the start of a formula."""

        def element(tag: str, text: str) -> str:
            return f"<{tag}>{html.escape(escaped(text))}</{tag}>"

        head, *body = self._texts()
        rows = [
            element("th", first) + "".join(element("td", cell) for cell in cells) for first, *cells in body
        ]
        return (
            f'<div class="tex2jax_ignore mathjax_ignore">{element("p", self.title)}<table class="dataframe">'
            f"<thead><tr>{''.join(element('th', name) for name in head)}</tr></thead>"
            f"<tbody>{''.join(f'<tr>{row}</tr>' for row in rows)}</tbody></table>"
            f"{''.join(element('p', note) for note in self.notes)}</div>"
        )

    def __str__(self) -> str:
        lines = aligned_lines([[*map(escaped, row)] for row in self._texts()], numbers_from=1)
        return "\n".join([escaped(self.title), *lines, *map(escaped, self.notes)])

    def _texts(self) -> list[list[str]]:
        columns = self._columns
        rows = [
            [name, *(_text(cells.get(column)) for column in columns)] for name, cells in self.rows.items()
        ]
        return [[self.index, *columns], *rows]


def _text(cell: float | int | bool | None) -> str:
    if isinstance(cell, bool):
        return "yes" if cell else ""
    if isinstance(cell, int):
        return f"{cell:,}"
    return "-" if cell is None or math.isnan(cell) else show(cell)
