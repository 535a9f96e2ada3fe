"""Which of a table's rows a model is fitted to or measured on: gaps leave rows out, and impossible values are refused.

Axes of arrays: B rows, M columns of the model.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.left_out import LeftOutRows

_MAX_NAMED_ROWS, _MAX_NAMED_COLUMNS = 8, 5


@dataclass(slots=True)
class LeftOut:
    """The rows that a gap has left out: those without a label, and with `complete_cases` those that lack anything else."""

    num_unlabelled: int = 0
    num_incomplete: int = 0
    gaps_by_column: Counter[str] = field(default_factory=Counter)
    """Of the incomplete rows."""
    groups: set[int] = field(default_factory=set)
    """The keys of the incomplete rows in any `group_column`."""

    @property
    def num_people(self) -> int:
        """A row without a label need not say whose it is, and counts as a person."""
        return self.num_unlabelled + (len(self.groups) or self.num_incomplete)

    @property
    def columns_in_words(self) -> str:
        """The columns with the most gaps, as in `'bmi' 47, 'age' 3`."""
        most = self.gaps_by_column.most_common(_MAX_NAMED_COLUMNS)
        more = ", ..." if len(self.gaps_by_column) > len(most) else ""
        return ", ".join(f"{name!r} {count:,}" for name, count in most) + more


class Screening:
    """One pass over tables with the model's `columns`. With `requires_counts`, a label has to be a count."""

    def __init__(self, columns: Sequence[str], config: TableConfig, *, requires_counts: bool) -> None:
        self._config, self._requires_counts = config, requires_counts
        self._columns = [*columns, *filter(None, [config.follow_up_column])]
        self._unlabelled, self._num_labelled = LeftOutRows(config.format), 0
        self._num_wrong: Counter[tuple[str, str]] = Counter()
        self._wrong_places: dict[tuple[str, str], list[str]] = defaultdict(list)
        """Both by what is wrong with the rows, and how to mend it."""
        self.left_out = LeftOut()

    def keep(
        self,
        table: Table,
        rows: Sequence[int],
        labels_B: NDArray[np.floating],
        times_B: NDArray[np.floating] | None,
        is_gap_BM: NDArray[np.bool_],
        is_blank_B: NDArray[np.bool_],
    ) -> NDArray[np.bool_]:
        """Which of these `rows` of `table` count. A row that `is_blank_B` and has no label is that of another form."""
        config = self._config
        is_kept_B: NDArray[np.bool_] = ~np.isnan(labels_B)
        for place in np.flatnonzero(~is_kept_B).tolist():
            self._unlabelled.add(table, rows[place], config.label_column, is_example=not is_blank_B[place])
        self.left_out.num_unlabelled += int((~is_kept_B & ~is_blank_B).sum())
        self._num_labelled += int(is_kept_B.sum())

        def refuse(is_wrong_B: NDArray[np.bool_], what: str, fix: str) -> None:
            if len(wrong := np.flatnonzero(is_wrong_B & is_kept_B)):
                self._num_wrong[what, fix] += len(wrong)
                places = self._wrong_places[what, fix]
                places += [table.place(rows[int(place)]) for place in wrong[: _MAX_NAMED_ROWS - len(places)]]

        if self._requires_counts:
            refuse(
                (labels_B < 0) | (labels_B != np.floor(labels_B)),
                f"a negative or broken number in {config.label_column!r}, which is no count",
                "correct them; for a rate, give the count, and its denominator as task.exposure_column",
            )
        if times_B is not None:
            column, is_gap_BM = config.follow_up_column, np.column_stack([is_gap_BM, np.isnan(times_B)])
            if config.time_column:
                refuse(times_B < 0, f"a negative time in {column!r}", "correct or remove them")
            else:
                refuse(times_B <= 0, f"an exposure of 0 or less in {column!r}", "correct or remove them")
            if not config.complete_cases:
                refuse(
                    np.isnan(times_B),
                    f"no {'time' if config.time_column else 'exposure'} in {column!r}",
                    "fill it in, or leave such rows out with task.complete_cases = true",
                )
        if config.complete_cases:
            is_gap_BM = is_gap_BM & is_kept_B[:, None]
            self.left_out.gaps_by_column += dict(
                zip(self._columns, is_gap_BM.sum(axis=0).tolist(), strict=True)
            )
            self.left_out.num_incomplete += int(is_gap_BM.any(axis=1).sum())
            is_kept_B = is_kept_B & ~is_gap_BM.any(axis=1)
        return is_kept_B

    def finish(self, source: str) -> None:
        """Log what was left out of `source`. Raises DataError, which names the rows, if some cannot be used."""
        if self._num_wrong:
            raise DataError(". ".join(map(self._describe_wrong, self._num_wrong)))
        self._unlabelled.finish(self._num_labelled)
        if not (count := self.left_out.num_incomplete):
            return
        columns = self.left_out.columns_in_words
        if count == self._num_labelled:
            raise DataError(
                f"{source}: every row has a gap ({columns}), so there is no complete case: leave out such columns at all "
                "sites, or set task.complete_cases = false"
            )
        warn(
            f"left out: {count} of {self._num_labelled} rows of {source} have gaps ({columns}), and task.complete_cases "
            "is set"
        )

    def _describe_wrong(self, fault: tuple[str, str]) -> str:
        (what, fix), count, places = fault, self._num_wrong[fault], self._wrong_places[fault]
        file = places[0].rpartition(", ")[0]
        named = ", ".join([places[0], *(place.removeprefix(f"{file}, ") for place in places[1:])])
        more = f" and {count - len(places):,} more" if count > len(places) else ""
        return f"{count:,} row(s) have {what} ({named}{more}): {fix}"
