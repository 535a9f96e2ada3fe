"""What the views show of an exact regression: its estimates, its forest plot and Table 1. This imports no matplotlib."""

from __future__ import annotations

import base64
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from markupsafe import Markup

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.words import printable
from p2pcodistill.federated.sums.events import RegressionFitted
from p2pcodistill.federated.sums.report import estimate_lines
from p2pcodistill.report.html.page import render
from p2pcodistill.report.part import ReportPart
from p2pcodistill.training.regression.paper_table import (
    TABLE_ONE_FILE,
    read_table_one,
    table_one_html,
    terminal_lines,
)

_FOREST_FILE = "model/forest.png"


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

    @property
    def html(self) -> Markup:
        """The sections with which the page begins."""
        return Markup(render(Path(__file__).with_name("regression.html"), regression=self))

    def lines(self) -> list[str]:
        """For a terminal, with an empty line after each part."""
        lines = []
        if self.fitted is not None:
            lines += [printable(self.fitted.in_words, max_characters=1000), *estimate_lines(self.fitted), ""]
        if self.table_one:
            lines += ["Table 1", *terminal_lines(self.table_one), ""]
        return lines


class TaskReport(ReportPart):
    """See `ReportPart`."""

    def regression(self, folder: Path, state: SiteState) -> RegressionResults:
        """Of the task `table`."""
        return RegressionResults.read(folder, state)
