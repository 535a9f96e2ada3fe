"""The terms of a regression, which follow from the pooled cohort and are the same at every site.

After the intercept come the columns of numbers, then a term for the gaps of those that have enough, then the categories but
each column's reference. All are centred and numbers are standardised, so the intercept is that of the average row. A gap in
numbers counts as the mean, and a category without a term as the average of the others.

Axes of arrays are those of `likelihood`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple, Self

import numpy as np
from pydantic import FiniteFloat, model_validator

from p2pcodistill.config.strict import StrictModel
from p2pcodistill.errors import ConfigError
from p2pcodistill.regression.cohort import GAP, OTHER, Cohort, Columns
from p2pcodistill.regression.summing import Array


class Scale(StrictModel):
    """A column of numbers. With a deviation of 0, it is left out; with a `gap_share` of 0, its gaps have no term."""

    mean: FiniteFloat = 0.0
    deviation: FiniteFloat = 0.0
    gap_share: FiniteFloat = 0.0


class Term(NamedTuple):
    """A term is (value - `centre`) / `unit`, where the value of a `category` is 1 or 0. The intercept has no `column`."""

    column: str
    category: str | None
    centre: float
    unit: float

    @property
    def name(self) -> str:
        """As in `age`, `ward=north` or `age=(Missing)`."""
        if self.category is None:
            return self.column or "(Intercept)"
        return f"{self.column}={shown(self.category)}"


def shown(category: str) -> str:
    """The name of a category for readers."""
    return category or "(Missing)"


class Design(StrictModel):
    """How rows become the terms of a regression."""

    family: Literal["gaussian", "binomial", "multinomial", "poisson", "cox"]
    numbers: dict[str, Scale]
    categories: dict[str, tuple[tuple[str, FiniteFloat], ...]]
    """For each column, its categories with their shares of the rows. The first is the reference."""
    label: Scale = Scale(deviation=1.0)

    @model_validator(mode="after")
    def _check_label(self) -> Self:
        if self.label.deviation <= 0:
            raise ConfigError("the deviation of the label has to be positive")
        return self

    @property
    def terms(self) -> list[Term]:
        """In the order of the parameters."""
        terms = [] if self.family == "cox" else [Term("", None, 0.0, 1.0)]
        terms += [Term(name, None, each.mean, each.deviation) for name, each in self.numbers.items()]
        terms += [
            Term(name, GAP, each.gap_share, 1.0) for name, each in self.numbers.items() if each.gap_share
        ]
        return terms + [
            Term(name, level, share, 1.0)
            for name, levels in self.categories.items()
            for level, share in levels[1:]
        ]

    def matrix(self, rows: Columns) -> Array:
        """The terms_ND of `rows`."""
        terms = self.terms
        terms_ND, places = np.zeros((len(rows), len(terms)), order="F"), self.places(rows)
        for term_N, term in zip(terms_ND.T, terms, strict=True):
            if not term.column:
                term_N[:] = 1
            elif term.column in self.categories:
                levels = [level for level, _ in self.categories[term.column]]
                place_N = places[term.column]
                term_N[:] = ((place_N == levels.index(str(term.category))) - term.centre) * (place_N >= 0)
            elif term.category is not None:
                term_N[:] = np.isnan(rows.numbers[term.column]) - term.centre
            elif term.unit:
                term_N[:] = np.nan_to_num((rows.numbers[term.column].astype(float) - term.centre) / term.unit)
        return terms_ND

    def places(self, rows: Columns) -> dict[str, Array]:
        """For each column, the place of each row's category among `categories`; -1 if it has none, not even `OTHER`."""
        places = {}
        for name, levels in self.categories.items():
            known, coded = {level: place for place, (level, _) in enumerate(levels)}, rows.categories[name]
            lookup = [known.get(level, known.get(OTHER, -1)) for level in coded.names]
            places[name] = np.array(lookup, np.int64)[coded.index_N]
        return places

    def ridge(self, num_outputs: int) -> Array:
        """The penalty's quadratic form ridge_PP. It is that of a term for every category and of an output for each of
        several classes, so predictions do not depend on which is the reference."""
        terms = self.terms
        ridge_DD = np.diag([float(bool(term.column)) for term in terms])
        for name, levels in self.categories.items():
            places = [place for place, term in enumerate(terms) if term.column == name]
            ridge_DD[np.ix_(places, places)] -= 1 / max(1, len(levels))
        return np.kron(np.eye(num_outputs) - (num_outputs > 1) / (num_outputs + 1), ridge_DD)

    def to_own_units(self, *, keeps_scale: bool = False) -> Array:
        """The matrix_DD that turns parameters into coefficients in the columns' own units, but for the label's mean."""
        terms = self.terms
        factor_D = np.array([1 / term.unit if term.unit else 0.0 for term in terms])
        matrix_DD = np.diag(np.ones(len(terms)) if keeps_scale else factor_D)
        if self.family != "cox":
            matrix_DD[0] -= factor_D * [term.centre for term in terms]
        return matrix_DD if keeps_scale else self.label.deviation * matrix_DD

    def coefficients(self, parameters_KD: Array) -> Array:
        """The coefficients_KD in the columns' own units."""
        coefficients_KD: Array = parameters_KD @ self.to_own_units().T
        coefficients_KD[:, 0] += self.label.mean
        return coefficients_KD


def design_of(
    cohort: Cohort, family: str, numbers: Sequence[str], label: str, references: Mapping[str, str]
) -> tuple[Design, list[str]]:
    """The design with these columns of `numbers` and all categories of `cohort`, and notes on what has no term of its own.

    `label` counts if it is a number. A column that is not in `references` has its most frequent category as the reference.
    """
    notes, scales, min_rows = [], {}, cohort.min_rows
    for name in numbers:
        column = cohort.numbers[name]
        mean, deviation = (float(each_G[0]) for each_G in column.mean_and_deviation())
        num_gaps = cohort.num_rows - int(column.count_G[0])
        scales[name] = Scale()
        if column.is_thin(min_rows):
            notes.append(
                f"{name!r} is left out: fewer than {min_rows} rows have a value, or another than the usual one"
            )
            continue
        if not deviation:
            notes.append(f"{name!r} has the same value in all rows, and no coefficient")
        if 0 < num_gaps < min_rows:
            notes.append(f"{name!r} has fewer than {min_rows} gaps, which count as its mean")
        gap_share = num_gaps / cohort.num_rows if num_gaps >= min_rows else 0.0
        scales[name] = Scale(mean=mean, deviation=deviation, gap_share=gap_share)
    categories = {}
    for name, levels in cohort.categories.items():
        counts = {level: int(count_G[0]) for level, count_G in levels.items() if count_G[0] >= min_rows}
        if num_rare := cohort.num_rare[name]:
            fate = f"taken together as {OTHER}" if OTHER in counts else "counted as the average of the others"
            notes.append(
                f"{name!r}: {num_rare} of its categories have fewer than {min_rows} rows, and are {fate}"
            )
        usual = max(counts, key=lambda level: (level not in (GAP, OTHER), counts[level]), default=OTHER)
        reference = references[name] if references.get(name) in counts else usual
        if len(counts) < 2:
            notes.append(f"{name!r} has fewer than two categories with {min_rows} rows, and no coefficient")
        elif references.get(name, reference) != reference:
            notes.append(
                f"{name!r} has too few rows with {references[name]!r}, so the reference is {shown(usual)!r}"
            )
        ordered = sorted(counts, key=lambda level: (level != reference, level in (GAP, OTHER)))
        categories[name] = tuple((level, counts[level] / sum(counts.values())) for level in ordered)
    design = Design.model_validate({"family": family, "numbers": scales, "categories": categories})
    if family == "gaussian":
        mean, deviation = (float(each_G[0]) for each_G in cohort.numbers[label].mean_and_deviation())
        design = design.model_copy(update={"label": Scale(mean=mean, deviation=deviation)})
    return design, notes
