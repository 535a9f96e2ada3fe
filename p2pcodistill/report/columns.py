"""A table that is described once, by its columns, and shown in a terminal, as Markdown, or in a page (`html/table.html`).

A terminal drops columns if there is no room, and never breaks a number.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from rich import box
from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.constrain import Constrain
from rich.table import Table
from rich.text import Text

MAX_CAPTION_CHARACTERS = 100
"""Longer lines are hard to read, however wide the terminal is."""
MAX_NAME_CHARACTERS = 24
"""Longer names are wrapped before a column is dropped."""
_GAP, _EDGE = 2, 1
"""Characters after each column, and before the first."""


@dataclass(frozen=True, slots=True)
class Column:
    """A heading and a cell for each row."""

    heading: str
    cells: Sequence[str]
    is_text: bool = False
    """Whether cells may wrap over several lines; numbers may not."""
    leaves: int | None = None
    """Columns with the lowest number are dropped first if there is no room; None: never dropped."""

    @property
    def has_values(self) -> bool:
        """Whether it holds anything but dashes."""
        return any(character.isalnum() for cell in self.cells for character in cell)

    @property
    def min_width(self) -> int:
        """Characters needed to break no number, and no name of usual length."""
        parts = (
            part
            for text in (self.heading, *self.cells)
            for part in (text.split() if self.is_text else text.splitlines())
        )
        width = max(map(cell_len, parts), default=0)
        return min(width, MAX_NAME_CHARACTERS) if self.is_text else width


@dataclass(frozen=True, slots=True)
class FittedTable:
    """As many of `columns` as fit, in their order, with `caption` below. Columns that may be dropped also are if they have
    no values. A gap follows each row whose index is in `ends`."""

    title: str
    columns: Sequence[Column]
    caption: str = ""
    ends: frozenset[int] = frozenset()

    @property
    def headings(self) -> list[str]:
        """Of all columns that have values, each on one line."""
        return [re.sub(r"-\n|\n(?=/)", "", of.heading).replace("\n", " ") for of in self._with_values()]

    @property
    def rows(self) -> list[tuple[str, ...]]:
        """The cells below the `headings`."""
        return list(zip(*(column.cells for column in self._with_values()), strict=True))

    @property
    def text_columns(self) -> list[int]:
        """The indices of the `headings` that have no numbers below them."""
        return [index for index, column in enumerate(self._with_values()) if column.is_text]

    def markdown(self) -> str:
        """All columns that have values, and `caption`, without the title."""
        caption = [self.caption.replace("*", "\\*"), ""] if self.caption else []
        return "\n".join([*caption, markdown_table(self.headings, self.rows)])

    def _with_values(self) -> list[Column]:
        return [column for column in self.columns if column.leaves is None or column.has_values]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        shown = self._with_values()
        leaving = sorted((column for column in shown if column.leaves is not None), key=_leaves)
        while leaving and _width(shown) > options.max_width:
            shown.remove(leaving.pop(0))
        yield self._draw(shown, has_room=_width(shown) <= options.max_width)
        if self.caption:
            yield Constrain(Text(self.caption), min(options.max_width, MAX_CAPTION_CHARACTERS))

    def _draw(self, columns: Sequence[Column], *, has_room: bool) -> Table:
        table = Table(
            title=Text(self.title, style="bold"),
            title_justify="left",
            box=box.SIMPLE_HEAD,
            padding=(0, 1, 0, 0),
            pad_edge=False,
        )
        for column in columns:
            if column.is_text:
                lines = (line for text in (column.heading, *column.cells) for line in text.splitlines())
                is_narrow = (
                    max(map(cell_len, lines), default=0) <= column.min_width
                )  # so other columns wrap first
                table.add_column(Text(column.heading), overflow="fold", no_wrap=is_narrow and has_room)
            else:
                table.add_column(Text(column.heading), justify="right", no_wrap=True)
        for index, row in enumerate(zip(*(column.cells for column in columns), strict=True)):
            table.add_row(*map(Text, row), end_section=index in self.ends)
        return table


def _width(columns: Sequence[Column]) -> int:
    return sum(column.min_width + _GAP for column in columns) + _EDGE


def _leaves(column: Column) -> int:
    return column.leaves or 0


def markdown_table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A Markdown table; cells may hold any text."""
    lines = [" | ".join(map(_markdown_cell, row)) for row in (headings, *rows)]
    lines = [f"| {line} |" for line in lines]
    return "\n".join([lines[0], "|---" * len(headings) + "|", *lines[1:]]) + "\n"


def _markdown_cell(text: str) -> str:
    return text.replace("|", "\\|").replace("\n", " ")
