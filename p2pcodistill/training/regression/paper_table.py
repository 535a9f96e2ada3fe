"""Lays out `table1.csv` as a journal prints it, in HTML that keeps its look when it is pasted. This needs no numpy."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Sequence
from html import escape
from itertools import groupby
from pathlib import Path

from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.words import aligned_lines
from p2pcodistill.errors import escaped

TABLE_ONE_FILE, TABLE_ONE_PAGE = "table1.csv", "table1.html"
MEAN, COUNT = "mean (SD)", "n (%)"
"""The kinds of rows, with which the cells in the column `figure` end. A count follows its category and a colon."""
PEOPLE = "people"
"""The name of a row of the kind `n` below that of the rows, if people have several."""
WITHHELD, MERGED, CHANGED = "*", "†", "‡"
"""The first mark stands in place of a figure, the second after the kind of a row, and the third after a column's name."""
_FOOTNOTES = {
    WITHHELD: "Withheld, because too few people have the figure, or because such a figure would follow from it.",
    MERGED: "Includes rows with a missing value or a rare category, which are too few to be shown separately.",
    CHANGED: "Changed in the regression, or left out of it, as the caption of the forest plot says.",
}
_NUM_SITE_COLUMNS = 2
_PLAIN_NAMES = {"(Missing)": "Missing", "(Other)": "Other"}
_GUARD = re.compile(r"(?:^|(?<=;))'(?=[\s\"]*[=+\-@＝＋－＠])")
"""The apostrophe that keeps a spreadsheet from running a text."""
_RULE = "1px solid currentColor"

Rows = Sequence[Sequence[str]]


def read_table_one(path: Path) -> list[list[str]]:
    """The header and the rows of a `TABLE_ONE_FILE`. Raises OSError, and ValueError if it is no such table."""
    with path.open(encoding="utf-8-sig", newline="") as file:
        try:
            rows = [[_GUARD.sub("", cell) for cell in row] for row in csv.reader(file)]
        except csv.Error as error:
            raise ValueError(str(error)) from None
    if len(rows) < 2 or len(rows[0]) < 3 + _NUM_SITE_COLUMNS or any(len(row) != len(rows[0]) for row in rows):
        raise ValueError(f"{path} is not a Table 1")
    return rows


def _footnotes_of(rows: Rows) -> list[str]:
    """A line for each mark that `rows` have."""
    is_used = {
        WITHHELD: any(WITHHELD in row[2:] for row in rows),
        MERGED: any(row[1].endswith(MERGED) for row in rows),
        CHANGED: any(CHANGED in row[0] for row in rows),
    }
    return [f"{mark} {text}" for mark, text in _FOOTNOTES.items() if is_used[mark]]


def terminal_lines(rows: Rows) -> list[str]:
    """All columns of `rows` for a terminal, and what they mean."""
    cells = [[*map(escaped, row)] for row in rows]
    return [
        *aligned_lines(cells, numbers_from=2),
        "",
        "SMD: the standardised mean difference between this site and the rest.",
        *_footnotes_of(rows),
    ]


def table_one_html(rows: Rows, *, compares_site: bool = False) -> str:
    """A `<table>` of the pooled cohort, overall and by class. One that `compares_site` has this site in place of classes."""
    last = len(rows[0]) - _NUM_SITE_COLUMNS
    places = [2, *range(last, len(rows[0]))] if compares_site else range(2, last)
    chosen = [[row[0], row[1], *(row[place] for place in places)] for row in rows]
    names, counts, *body = chosen
    notes = _footnotes_of(chosen)
    if body and body[0][:2] == [PEOPLE, "n"]:
        notes.insert(0, f"The figures are of {counts[2]} records from {body.pop(0)[2]} people.")
    headings = [
        escape(name if 3 <= place < last else name[0].upper() + name[1:])
        + (f"<br>(n&nbsp;=&nbsp;{escape(count)})" if count else "")
        for place, name, count in zip(places, names[2:], counts[2:], strict=True)
    ]
    lines = [
        _row("th", "Characteristic", headings, f"border-top:{_RULE};border-bottom:{_RULE};font-weight:bold")
    ]
    laid_out = [*_laid_out(body)]
    for number, (label, is_indented, cells) in enumerate(laid_out, 1):
        # Word processors drop the padding of pasted cells, but keep spaces.
        label = "&nbsp;" * (4 if is_indented else 0) + escape(label)
        style = f"border-bottom:{_RULE if number == len(laid_out) else 0}"
        lines.append(_row("td", label, [escape(cell) for cell in cells or [""] * len(places)], style))
    lines += [
        f'<tr><td colspan="{1 + len(places)}" style="font-size:85%;text-align:left;white-space:normal;border:0;'
        f'padding:2px 8px">{escape(note)}</td></tr>'
        for note in notes
    ]
    return '<table style="border-collapse:collapse;width:auto">\n' + "\n".join(lines) + "\n</table>"


def write_table_one_page(rows: Rows, path: Path) -> None:
    """Write the table of the pooled cohort as a page of its own. Raises OSError."""
    page = (
        '<!DOCTYPE html>\n<html lang="en">\n<meta charset="utf-8">\n<title>Table 1</title>\n'
        f'<body style="font:10pt Arial, Helvetica, sans-serif">\n{table_one_html(rows)}\n</body>\n</html>\n'
    )
    write_whole(path, page.encode(errors="replace"))


def _laid_out(body: Rows) -> Iterator[tuple[str, bool, Sequence[str]]]:
    """The label of each line, whether it is indented, and its figures. Categories stand below their column's name."""
    for column, grouped in groupby(body, key=lambda row: row[0]):
        rows = [*grouped]
        categories = [row[1].rpartition(f": {COUNT}")[0] for row in rows]
        has_mean = rows[0][1] == MEAN
        is_yes_or_no = categories in ([""], ["1"], ["1", "(Missing)"])
        if has_mean or is_yes_or_no:
            yield f"{column}, {MEAN if has_mean else COUNT}{_mark_of(rows[0])}", False, rows[0][2:]
            rows, categories = rows[1:], categories[1:]
        else:
            yield f"{column}, {COUNT}", False, ()
        for row, category in zip(rows, categories, strict=True):
            label = _PLAIN_NAMES.get(category, category) + (f", {COUNT}" if has_mean else "")
            yield label + _mark_of(row), True, row[2:]


def _mark_of(row: Sequence[str]) -> str:
    return MERGED if row[1].endswith(MERGED) else ""


def _row(tag: str, label: str, cells: Sequence[str], style: str) -> str:
    style = f"padding:2px 8px;vertical-align:bottom;{style}"
    figures = "".join(
        f'<{tag} style="{style};text-align:right;white-space:nowrap">{cell}</{tag}>' for cell in cells
    )
    return f'<tr><{tag} style="{style};text-align:left">{label}</{tag}>{figures}</tr>'
