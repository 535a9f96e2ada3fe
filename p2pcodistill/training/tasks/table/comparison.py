"""Holds the rows that a saved model is used on against what it was trained on.

Axes of arrays: B rows, D columns of numbers, M the same with any label that is a number, C columns of categories.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.errors import DataError, escaped
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.tasks.table.categories import trained_answer, trained_code
from p2pcodistill.training.tasks.table.drift import MIN_TELLING_VALUES, MIN_VALUES, Drift
from p2pcodistill.training.tasks.table.features import Features

_MIN_COMPARED_ROWS = 30
"""Smaller files are held against training together."""
_MAX_WARNINGS = 30
_MAX_CATEGORIES = 12
"""More are rather names, of which new rows have others."""


@dataclass(frozen=True, slots=True)
class Trained:
    """What a saved model knows of its training: the `moments_3M` of its numbers (see `statistics`), and whether it has
    learnt anything of a category, given the column, the category and its code."""

    moments_3M: NDArray[np.float64]
    has_category: Callable[[str, str, int], bool]


class ColumnComparison:
    """Collects warnings while an `Encoder` reads. Raises DataError for a file whose codes, units or spellings an exact
    fit would not pool with those of training."""

    def __init__(self, features: Features, config: TableConfig, trained: Trained) -> None:
        self._trained, self._names = trained, list(features.numbers)
        self._lets_differ = config.lets_differ
        self._given = {*map(simplified, config.scales)}
        """The columns whose moments were not measured, and so prove nothing."""
        is_comparable = not (config.classes or config.exposure_column)  # a count depends on its exposure
        has_label = is_comparable and trained.moments_3M.shape[1] > len(self._names)
        self._label = simplified(config.label_column) if has_label else None
        self._drift: Drift | None = None
        self._sources: list[object] = []
        self._warnings: dict[str, None] = {}
        self._unknown: dict[str, set[int]] = {name: set() for name in features.categories}
        self._num_unknown: Counter[str] = Counter()
        self._gap_codes: dict[str, int] = {}
        self._counts: dict[str, Counter[int]] = {name: Counter() for name in features.categories}
        """By column and code, the rows of the present sources."""

    def as_trained(self, column: str, spellings: Sequence[str], code_of: Callable[[str], int]) -> str:
        """The category that the model knows for a cell with these `spellings`; the first of them if it knows none."""

        def is_trained(category: str) -> bool:
            return self._trained.has_category(column, category, code_of(category))

        if found := next(filter(is_trained, spellings), None) or trained_answer(spellings[0], is_trained):
            return found
        if found := trained_code(spellings[0], is_trained):
            self._warnings[
                f"codes in {column!r} have other leading zeros than in training, and count as those: if they are other "
                "codes, leave these cells empty"
            ] = None
        return found or spellings[0]

    def meet(self, column: str, category: str, code: int) -> None:
        """Tell of a category before its first row is added."""
        if not category:
            self._gap_codes[column] = code
        if not self._trained.has_category(column, category, code):
            self._unknown[column].add(code)

    def add(
        self,
        source: object,
        numbers_BD: NDArray[np.floating],
        codes_BC: NDArray[np.int32],
        labels_B: NDArray[np.floating] | None,
    ) -> None:
        """Count encoded rows of the table `source`."""
        if source not in self._sources[-1:]:
            if self._drift is not None and self._drift.num_rows >= _MIN_COMPARED_ROWS:
                self._end_sources()
            self._sources.append(source)
        names = self._names
        if labels_B is not None and self._label is not None:
            names, numbers_BD = [*names, self._label], np.column_stack([numbers_BD, labels_B])
        self._drift = self._drift or Drift(names, self._trained.moments_3M[:, : len(names)])
        self._drift.add(numbers_BD)
        for (name, unknown), codes_B in zip(self._unknown.items(), codes_BC.T, strict=True):
            self._num_unknown[name] += sum(map(unknown.__contains__, codes_B.tolist())) if unknown else 0
            self._counts[name].update(codes_B[codes_B != self._gap_codes.get(name)].tolist())

    def warn(self) -> None:
        """Log the warnings, and begin anew."""
        self._end_sources()
        warnings = [*self._warnings] + [
            f"{count} row(s) have a category or gap in {name!r} that the model was not trained on: check its spelling, "
            "or map it in task.format.values"
            for name, count in (+self._num_unknown).items()
        ]
        for warning in warnings[:_MAX_WARNINGS]:
            warn(warning)
        if len(warnings) > _MAX_WARNINGS:
            warn(f"and {len(warnings) - _MAX_WARNINGS} more such warnings")
        self._warnings.clear()
        self._num_unknown.clear()

    def _end_sources(self) -> None:
        drift, sources, self._drift, self._sources = self._drift, self._sources, None, []
        if drift is not None:
            source = f"{sources[0]} and {len(sources) - 1} more" if sources[1:] else str(sources[0])
            for name, what in [*drift.contradictions(), *self._other_spellings()]:
                if not (self._lets_differ(name) or name in self._given):
                    raise DataError(
                        f"{source}: {name!r} {what}: correct its values, map them in task.format.values, or if they are "
                        "right, list the column in task.may_differ"
                    )
            self._warnings |= dict.fromkeys(f"{escaped(source)}: {warning}" for warning in drift.warnings())

    def _other_spellings(self) -> Iterator[tuple[str, str]]:
        """The columns with a few categories, at most half of which the model knows. It begins to count anew."""
        for name, counts in self._counts.items():
            usual = {code for code, count in counts.items() if count >= MIN_TELLING_VALUES}
            usual = usual or ({*counts} if counts.total() >= MIN_VALUES else set())
            num_new = len(usual & self._unknown[name])
            if len(counts) <= _MAX_CATEGORIES and 2 * num_new >= len(usual) > 0:
                yield name, f"has categories that the model was not trained on ({num_new} of {len(usual)})"
            counts.clear()
