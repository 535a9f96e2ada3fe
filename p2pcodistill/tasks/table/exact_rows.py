"""A site's rows and its `[task]` as the package `regression` takes them.

Axes of arrays: N rows, D columns of numbers, C columns of categories.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from p2pcodistill.config.table_format import simplified
from p2pcodistill.config.tasks.table import TableConfig
from p2pcodistill.errors import DataError
from p2pcodistill.regression.cohort import Coded, Columns
from p2pcodistill.regression.study import Question
from p2pcodistill.regression.summing import Array
from p2pcodistill.tasks.table.categories import listed_categories
from p2pcodistill.tasks.table.data import Rows, SiteRows, load_site_rows
from p2pcodistill.tasks.table.encoding import AMBIGUOUS
from p2pcodistill.tasks.table.features import Features

LABEL, TIME = "(Label)", "(Time)"
"""Stand for columns that sites may call differently. The names of features are in lower case."""


@dataclass(frozen=True, slots=True)
class ExactRows:
    """The `rows` that a site adds to the fit. Unless it has rows that are `held_out` in any case, it adds all, and
    cross-validates. With a `group_column`, `groups_N` has the keys of those that it validates on."""

    config: TableConfig
    features: Features
    rows: Columns
    groups_N: Array | None
    held_out: Columns | None

    @classmethod
    def of(cls, config: TableConfig, features: Features, site: SiteRows) -> ExactRows:
        """From the rows that the task has read. Raises DataError for labels or times that the model cannot have."""
        read = with_time(features, config)
        if read is not features:
            site = load_site_rows(config, read)
        uses_all = not config.held_out and config.num_shards == 1 and not config.max_examples
        rows = site.rows if uses_all else site.rows.take(site.train)
        source = ", ".join(map(str, config.data)) or "the example"
        return cls(
            config,
            features,
            labelled_columns(rows, read, site.categories, config, source),
            site.all_groups if uses_all else site.held_out_groups,
            None
            if uses_all
            else labelled_columns(site.held_out, read, site.categories, config, "task.held_out"),
        )

    def question(self, *, is_shared: bool) -> Question:
        """What the site's file asks for. The first category that it lists for a column is the reference."""
        config = self.config
        return Question(
            config.chosen_family,
            self.features.numbers,
            LABEL,
            config.classes,
            TIME if config.time_column else None,
            {
                simplified(name): listed_categories(values[:1])[0]
                for name, values in config.categories.items()
                if values
            },
            config.penalty,
            config.site_intercepts,
            is_shared,
        )

    @property
    def settings(self) -> list[str]:
        """A phrase for all that has to be the same at every site."""
        config, references = self.config, self.question(is_shared=True).references
        return [
            f"the family {config.chosen_family}",
            f"the classes {[*map(simplified, config.classes)]}",
            f"task.penalty = {config.penalty}" if config.penalty is not None else "no task.penalty",
            f"task.site_intercepts = {str(config.site_intercepts).lower()}",
            *(f"the column {name!r} with numbers" for name in self.features.numbers),
            *(
                f"the column {name!r} with categories"
                + (f", of which {references[name]!r} is listed first" if values else "")
                for name, values in self.features.categories.items()
            ),
        ]

    @property
    def digest(self) -> str:
        """Changes with the rows that the site adds."""
        return _digest_of(self.rows)

    @property
    def validation_digest(self) -> str:
        """Changes with the rows that it validates on."""
        return _digest_of(self.rows if self.held_out is None else self.held_out)

    def name_of(self, column: str) -> str:
        """What this site calls a column of `rows`."""
        return {LABEL: self.config.label_column, TIME: self.config.time_column}.get(column) or column


def with_time(features: Features, config: TableConfig) -> Features:
    """The columns to read: `features`, and any `time_column` as the last one of numbers."""
    if config.time_column is None:
        return features
    return features.model_copy(update={"numbers": (*features.numbers, simplified(config.time_column))})


def columns_of(
    numbers_ND: Array, codes_NC: Array, features: Features, names: Mapping[str, Mapping[int, str]]
) -> Columns:
    """Encoded rows without labels. `names` has the category of each code."""
    categories = {}
    for name, codes_N in zip(features.categories, codes_NC.T, strict=True):
        codes, index_N = np.unique(codes_N, return_inverse=True)
        categories[name] = Coded(index_N, [names[name].get(code, AMBIGUOUS) for code in codes.tolist()])
    numbers = dict(zip(features.numbers, numbers_ND.T, strict=True))
    return Columns(numbers, categories, np.zeros(len(numbers_ND), np.int64))


def labelled_columns(
    rows: Rows, read: Features, names: Mapping[str, Mapping[int, str]], config: TableConfig, source: str
) -> Columns:
    """Encoded rows with the columns `with_time`. Raises DataError for labels or times that the model cannot have."""
    found = columns_of(rows.numbers_ND, rows.codes_NC, read, names)
    numbers = dict(found.numbers)
    if ambiguous := [name for name, coded in found.categories.items() if AMBIGUOUS in coded.names]:
        raise DataError(
            f"{source}: {ambiguous[0]!r} has too many categories to tell them apart: raise task.num_buckets at all sites, "
            "list them in task.categories, or leave the column out"
        )
    if config.time_column is not None:
        numbers[TIME] = require_times(numbers.pop(read.numbers[-1]), config, source)
    if config.classes:
        return Columns(numbers, found.categories, rows.labels_N.astype(np.int64), len(config.classes))
    if config.family == "poisson" and (
        num_wrong := int(((rows.labels_N < 0) | (rows.labels_N % 1 != 0)).sum())
    ):
        raise DataError(
            f"{source}: {num_wrong} row(s) have a negative or broken number in {config.label_column!r}, which is no count: "
            'correct them, or remove task.family = "poisson"'
        )
    return Columns(numbers | {LABEL: rows.labels_N}, found.categories, found.class_N)


def require_times(times_N: Array, config: TableConfig, source: str) -> Array:
    """`times_N`. Raises DataError if some are missing or negative."""
    if num_wrong := int((~(times_N >= 0)).sum()):
        raise DataError(
            f"{source}: {num_wrong} row(s) have no time or a negative one in {config.time_column!r}: fill it in, or "
            "remove them"
        )
    return times_N


def _digest_of(rows: Columns) -> str:
    names = [[*rows.numbers], {name: each.names for name, each in rows.categories.items()}]
    digest = hashlib.sha256(repr(names).encode())
    for values_N in (
        rows.class_N,
        *rows.numbers.values(),
        *(each.index_N for each in rows.categories.values()),
    ):
        digest.update(np.ascontiguousarray(values_N).data)
    return digest.hexdigest()[:32]
