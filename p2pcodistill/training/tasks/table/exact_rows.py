"""A site's rows and its `[task]` as the package `regression` takes them.

Axes of arrays: N rows, D columns of numbers, C columns of categories.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.regression.columns import Coded, Columns
from p2pcodistill.training.regression.study import Question
from p2pcodistill.training.regression.summing import Array
from p2pcodistill.training.tasks.table.categories import listed_categories
from p2pcodistill.training.tasks.table.data import SiteRows, load_site_rows
from p2pcodistill.training.tasks.table.encoding import AMBIGUOUS, Rows
from p2pcodistill.training.tasks.table.features import Features

LABEL, TIME = "(Label)", "(Time)"
"""Stand for columns that sites may call differently. The names of features are in lower case. `TIME` is the time
of Cox's model, or the exposure of a count."""
_NEGLIGIBLE_DEVIATIONS = 1e-4


@dataclass(frozen=True, slots=True)
class ExactRows:
    """The `rows` that a site adds to the fit. Unless it has rows that are `held_out` in any case, it adds all, and
    cross-validates. With a `group_column`, `groups_N` has the keys of those that it validates on."""

    config: TableConfig
    features: Features
    rows: Columns
    groups_N: Array | None
    held_out: Columns | None
    num_left_out: int = 0
    """The rows that a gap keeps out of the fit."""
    num_people_left_out: int = 0
    """The people whose rows these are."""

    @classmethod
    def of(cls, config: TableConfig, features: Features, site: SiteRows | None = None) -> ExactRows:
        """From the rows of the `site` if they were read with all their digits, or else from its files. Raises DataError for
        rows that the model cannot have."""
        if site is None or site.rows.numbers_ND.dtype != np.float64:
            site = load_site_rows(config, features, is_exact=True)
        uses_all = not config.held_out and config.num_shards == 1 and not config.max_examples
        rows = site.rows if uses_all else site.rows.take(site.train)
        source = ", ".join(map(str, config.data)) or "the example"
        # Rows that are left out belong to no shard. They are dealt in turn, so that all shards together count each once.
        left_out = range(site.left_out.num_unlabelled + site.left_out.num_incomplete)
        shards = config.shards or range(config.num_shards)
        num_left_out = sum(len(left_out[shard :: config.num_shards]) for shard in shards)
        added = labelled_columns(rows, features, site.categories, config, source)
        if rows.groups_N is not None:
            added = replace(added, groups_N=np.unique(rows.groups_N, return_inverse=True)[1])
        groups_N, held_out = rows.groups_N, None
        if not uses_all:
            groups_N = site.held_out.groups_N
            held_out = labelled_columns(site.held_out, features, site.categories, config, "task.held_out")
        num_people = min(num_left_out, site.left_out.num_people)
        return cls(config, features, added, groups_N, held_out, num_left_out, num_people)

    def name_of(self, column: str) -> str:
        """What the site's file calls a column of `rows`."""
        return {LABEL: self.config.label_column, TIME: self.config.follow_up_column}.get(column) or column

    def question(self, *, is_shared: bool) -> Question:
        """What the site's file asks for. The first category that it lists for a column is the reference."""
        config = self.config
        return Question(
            config.chosen_family,
            self.features.numbers,
            LABEL,
            config.classes,
            TIME if config.follow_up_column else None,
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
            *(["a task.exposure_column"] if config.exposure_column else []),
            *(["task.complete_cases = true"] if config.complete_cases else []),
            *(
                f"the column {name!r} in task.may_differ"
                for name in (*self.rows.numbers, *self.rows.categories)
                if config.lets_differ(self.name_of(name))
            ),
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
    rows: Rows, features: Features, names: Mapping[str, Mapping[int, str]], config: TableConfig, source: str
) -> Columns:
    """Encoded rows with their labels and times. Raises DataError if categories cannot be told apart."""
    found = columns_of(rows.numbers_ND, rows.codes_NC, features, names)
    numbers = dict(found.numbers)
    if ambiguous := [name for name, coded in found.categories.items() if AMBIGUOUS in coded.names]:
        raise DataError(
            f"{source}: {ambiguous[0]!r} has too many categories to tell them apart: raise task.num_buckets at all sites, "
            "list them in task.categories, or leave the column out"
        )
    if rows.times_N is not None:
        numbers[TIME] = rows.times_N
    if config.classes:
        return Columns(numbers, found.categories, rows.labels_N.astype(np.int64), len(config.classes))
    return Columns(numbers | {LABEL: rows.labels_N}, found.categories, found.class_N)


def _digest_of(rows: Columns) -> str:
    names = [[*rows.numbers], {name: each.names for name, each in rows.categories.items()}]
    digest = hashlib.sha256(repr(names).encode())
    for values_N in (
        rows.class_N,
        *map(_in_needed_precision, rows.numbers.values()),
        *(each.index_N for each in rows.categories.values()),
    ):
        digest.update(np.ascontiguousarray(values_N).data)
    return digest.hexdigest()[:32]


def _in_needed_precision(values_N: Array) -> Array:
    """In float32 unless that would change a fit. Stored runs have digests of such numbers, and go on with them."""
    rounded_N, known_N = values_N.astype(np.float32), values_N[~np.isnan(values_N)]
    deviation = known_N.std() if len(known_N) and np.ptp(known_N) else np.inf
    return (
        values_N if (np.abs(rounded_N - values_N) > _NEGLIGIBLE_DEVIATIONS * deviation).any() else rounded_N
    )
