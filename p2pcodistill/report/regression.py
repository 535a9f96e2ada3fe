"""What the views show of an exact regression: its estimates, its forest plot and Table 1. This imports no matplotlib."""

from __future__ import annotations

import base64
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from rich.cells import cell_len, set_cell_size

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.words import printable
from p2pcodistill.federated.sums.events import RegressionFitted
from p2pcodistill.training.regression.paper_table import (
    TABLE_ONE_FILE,
    read_table_one,
    table_one_html,
    terminal_lines,
)

_FOREST_FILE = "model/forest.png"
_MAX_LABEL_CELLS = 48


@dataclass(frozen=True, slots=True)
class RegressionResults:
    """Those in a site's run folder. What is not there, as after `--describe` or in a log of 0.2.0, is None or empty."""

    fitted: RegressionFitted | None
    table_one: list[list[str]]
    forest: bytes

    @classmethod
    def read(cls, folder: Path, state: SiteState) -> RegressionResults:
        """Of the site with this run folder and `state`."""
        table_one, forest = [], b""
        with suppress(OSError, ValueError):
            table_one = read_table_one(folder / TABLE_ONE_FILE)
        # After `--describe`, which counts no step, the folder may have the model of other rows.
        if state.regression is not None or state.step:
            with suppress(OSError):
                forest = (folder / _FOREST_FILE).read_bytes()
        return cls(state.regression, table_one, forest)

    @property
    def forest_address(self) -> str:
        """The picture, for a page that loads nothing."""
        return f"data:image/png;base64,{base64.b64encode(self.forest).decode()}"

    def table_one_html(self, *, compares_site: bool = False) -> str:
        """See the function of this name, which escapes all cells."""
        return table_one_html(self.table_one, compares_site=compares_site)

    def lines(self) -> list[str]:
        """For a terminal, with an empty line after each part."""
        lines = []
        if self.fitted is not None:
            lines += [printable(self.fitted.in_words, max_characters=1000), *estimate_lines(self.fitted), ""]
        if self.table_one:
            lines += ["Table 1", *terminal_lines(self.table_one), ""]
        return lines


def estimate_lines(fitted: RegressionFitted, max_lines: int | None = None) -> list[str]:
    """The estimates in columns below their headings, in at most `max_lines`; none if those hold no estimate."""
    rows = fitted.rows
    if max_lines is not None and 1 + len(rows) + bool(fitted.num_more) > max_lines:
        rows = rows[: max(0, max_lines - 2)]
    if not rows:
        return []
    cells = [("", fitted.heading, "p" if fitted.has_tests else "")]
    cells += [
        ("  " * depth + printable(label), printable(estimate), printable(p))
        for depth, label, estimate, p in rows
    ]
    label_width = min(_MAX_LABEL_CELLS, max(cell_len(row[0]) for row in cells))
    width = max(len(row[1]) for row in cells)
    lines = [
        f"{_fitted(label, label_width)}  {estimate:<{width}}  {p:>6}".rstrip() for label, estimate, p in cells
    ]
    num_more = fitted.num_more + len(fitted.rows) - len(rows)
    return [*lines, f"and {num_more} more lines; model/coefficients.csv has all"] if num_more else lines


def _fitted(label: str, width: int) -> str:
    """`label` in so many cells. It loses its middle, since its end says what the estimate is for."""
    if cell_len(label) > width:
        end = label[-(width // 3) :]
        label = f"{set_cell_size(label, width - 1 - cell_len(end))}…{end}"
    return set_cell_size(label, width)
