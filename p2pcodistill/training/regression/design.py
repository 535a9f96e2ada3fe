"""The terms of a regression, which follow from the pooled cohort and are the same at every site.

After the intercept come the columns of numbers, then a term for the gaps of those that have enough, then the categories but
each column's reference. All are centred and numbers are standardised, so the intercept is that of the average row. A gap in
numbers counts as the mean, unless its column has a `fill`. A new category counts like the rare ones, or else as the average
of the others.

Axes of arrays are those of `likelihood`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, Self

import numpy as np
from pydantic import Field, FiniteFloat, model_validator

from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.regression.cohort import GAP, JOINER, ODD, OTHER, Cohort
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.grids import recoded
from p2pcodistill.training.regression.summing import Array

OUTCOME = "(Outcome)"
LEFT_OUT = "is left out"
ROUNDED = "a few values rounded"
_CONSTANT = "it is the same in all rows"
_MAX_JOINED = 4


class Scale(StrictModel):
    """A column of numbers. With a deviation of 0, it is left out; with a `gap_share` of 0, its gaps have no term, and
    count as the `fill` if there is one."""

    mean: FiniteFloat = 0.0
    deviation: FiniteFloat = 0.0
    gap_share: FiniteFloat = 0.0
    fill: FiniteFloat | None = None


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


class Change(NamedTuple):
    """`what` becomes of a column, and `why`. It `needs_consent` if the column is lost, or rows get another's name."""

    what: str
    why: str
    needs_consent: bool = True


class Design(StrictModel):
    """How rows become the terms of a regression."""

    family: Literal["gaussian", "binomial", "multinomial", "poisson", "cox"]
    numbers: dict[str, Scale]
    categories: dict[str, tuple[tuple[str, FiniteFloat], ...]]
    """For each column, its categories with their shares of the rows. The first is the reference."""
    label: Scale = Scale(deviation=1.0)
    merged: dict[str, dict[str, str]] = Field(default_factory=dict)
    """For each column with categories that are taken together, the name of each among `categories`."""
    codes: dict[str, tuple[FiniteFloat, FiniteFloat]] = Field(default_factory=dict)
    """The columns of numbers in which each value counts as the nearer of these two."""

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
                fill, values_N = self.numbers[term.column].fill, rows.numbers[term.column].astype(float)
                values_N = recoded(values_N, self.codes.get(term.column))
                values_N[np.isnan(values_N)] = term.centre if fill is None else fill
                term_N[:] = np.nan_to_num((values_N - term.centre) / term.unit)
        return terms_ND

    def places(self, rows: Columns) -> dict[str, Array]:
        """For each column, the place of each row's category among `categories`; -1 if it has none, not even `OTHER`."""
        places = {}
        for name in self.categories:
            known = self.places_by_name(name)
            coded = rows.categories[name]
            lookup = [known.get(level, known.get(OTHER, -1)) for level in coded.names]
            places[name] = np.array(lookup, np.int64)[coded.index_N]
        return places

    def places_by_name(self, column: str) -> dict[str, int]:
        """The same for the names that `column` is known to have."""
        known = {level: place for place, (level, _) in enumerate(self.categories[column])}
        return known | {level: known.get(joint, -1) for level, joint in self.merged.get(column, {}).items()}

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


@dataclass(slots=True)
class DesignTerms:
    """What gets a term: the columns of `numbers`, each with whether its gaps do, and the groups of `categories`."""

    numbers: dict[str, bool]
    categories: dict[str, list[tuple[str, ...]]]
    causes: dict[str, set[str]] = field(default_factory=dict)
    """For each column that has lost terms, the columns along with which these would have picked out a few people."""
    codes: dict[str, tuple[float, float]] = field(default_factory=dict)
    fills: dict[str, float] = field(default_factory=dict)
    """What gaps without a term count as."""
    reasons: dict[str, str] = field(default_factory=dict)
    """Why columns are left out, if it is not for a cell."""

    @classmethod
    def of(cls, cohort: Cohort, numbers: Sequence[str], *, by_class: bool) -> DesignTerms:
        """All that the `cohort` tells of these `numbers` and of its categories. With `by_class`, only the categories that
        it tells in each class, since a gradient has these figures."""
        terms = cls(
            {}, {}, {name: {*others} for name, others in cohort.withheld.items()}, reasons={**cohort.reasons}
        )
        for name in numbers:
            column = cohort.numbers[name]
            if not column.is_thin(cohort.min_rows):
                terms.numbers[name] = column.count_G[0] < cohort.num_rows and not column.has_few_gaps
        for name, levels in cohort.categories.items():
            terms.categories[name] = [(level,) for level, count_G in levels.items() if count_G[0]]
            if by_class and len(cohort.by_class[name]) < len(terms.categories[name]):
                terms.categories[name] = [*cohort.by_class[name]]
                terms.blame(name, [OUTCOME])
        return terms

    def leave_out(self, column: str, causes: Iterable[str]) -> None:
        """Leave out a column of numbers because of the columns `causes`."""
        del self.numbers[column]
        self.blame(column, causes)

    def blame(self, column: str, causes: Iterable[str]) -> None:
        """Note that `column` has lost a term because of the columns `causes`."""
        self.causes.setdefault(column, set()).update(causes)


def design_of(
    cohort: Cohort,
    family: str,
    numbers: Sequence[str],
    label: str,
    references: Mapping[str, str],
    terms: DesignTerms,
) -> tuple[Design, dict[str, Change]]:
    """The design with the `terms` of these `numbers` and of the categories of `cohort`, and the columns that it changes.

    `label` counts if it is a number. A column that is not in `references` has its most frequent category as the reference.
    """
    changes: dict[str, Change | None] = {}
    scales = dict.fromkeys(numbers, Scale())
    for name in numbers:
        if name in terms.numbers:
            column, has_gap_term = cohort.numbers[name], terms.numbers[name]
            gap_share = (cohort.num_rows - column.count_G[0]) / cohort.num_rows
            mean_G, deviation_G = column.for_model(cohort.num_rows).mean_and_deviation()
            scales[name] = Scale(
                mean=float(mean_G[0]),
                deviation=float(deviation_G[0]),
                gap_share=float(gap_share) if has_gap_term else 0.0,
                fill=terms.fills.get(name),
            )
        changes[name] = _change_of_numbers(name, cohort, terms, scales[name])
    categories, merged = {}, {}
    for name, groups in terms.categories.items():
        levels, host, ranks = cohort.categories[name], cohort.hosts.get(name), cohort.ranks.get(name, {})
        counts: dict[str, int] = {}
        joint: dict[str, str] = {}
        for group in groups:
            members = _members_of(group, name, cohort)
            title = _joined(members, is_ordered=all(level in (GAP, *ranks) for level in group))
            counts[title] = sum(int(levels[level][0]) for level in group)
            joint |= dict.fromkeys([*members, OTHER] if host in group else members, title)
        usual = max(sorted(counts), key=lambda level: (level not in (GAP, OTHER), counts[level]))
        reference = joint.get(references[name], usual) if name in references else usual
        ordered = sorted(counts, key=lambda level: (level != reference, level in (GAP, OTHER), level))
        categories[name] = tuple((level, counts[level] / cohort.num_rows) for level in ordered)
        if others := {level: title for level, title in joint.items() if level != title}:
            merged[name] = others
        changes[name] = _change_of_categories(
            name, cohort, terms, [title for title in counts if title not in joint]
        )
        if not changes[name] and name in references and references[name] not in joint:
            changes[name] = Change(
                f"has the reference {shown(usual)!r}", f"no row has {references[name]!r}", False
            )
    design = Design.model_validate(
        {
            "family": family,
            "numbers": scales,
            "categories": categories,
            "merged": merged,
            "codes": terms.codes,
        }
    )
    if family == "gaussian":
        mean, deviation = (float(each_G[0]) for each_G in cohort.numbers[label].mean_and_deviation())
        design = design.model_copy(update={"label": Scale(mean=mean, deviation=deviation)})
    return design, {name: change for name, change in changes.items() if change}


def _members_of(group: Sequence[str], column: str, cohort: Cohort) -> list[str]:
    """The names in a `group` of the cohort's categories, in their order or else the most frequent first; then the gaps."""
    counts, ranks = cohort.categories[column], cohort.ranks.get(column, {})

    def key(level: str) -> tuple[object, ...]:
        return level == GAP, level == OTHER, level not in ranks, ranks.get(level), -counts[level][0], level

    return [name for level in sorted(group, key=key) for name in cohort.members_of(column, level)]


def _joined(members: Sequence[str], *, is_ordered: bool) -> str:
    """A scale is short enough for all of its names."""
    if len(members) == 1:
        return members[0]
    if len(members) > _MAX_JOINED and not is_ordered:
        members = [*members[: _MAX_JOINED - 1], f"{len(members) - _MAX_JOINED + 1} MORE"]
    return JOINER.join(map(shown, members))


def _why(name: str, cohort: Cohort, terms: DesignTerms) -> str:
    if name in terms.reasons:
        return terms.reasons[name]
    causes = [
        "the outcome" if each == OUTCOME else repr(each)
        for each in sorted(terms.causes.get(name, set()) - {name})
    ]
    if len(causes) > _MAX_JOINED:
        causes[_MAX_JOINED - 1 :] = ["further columns"]
    along = f" along with {', '.join(causes)}" if causes else ""
    return f"it picks out fewer than {cohort.min_rows} people{along}"


def _change_of_numbers(name: str, cohort: Cohort, terms: DesignTerms, scale: Scale) -> Change | None:
    column = cohort.numbers[name]
    if name not in terms.numbers:
        return Change(LEFT_OUT, _why(name, cohort, terms))
    if not scale.deviation:
        return Change(LEFT_OUT, _CONSTANT, False)
    done = []
    if name in terms.codes:
        done.append(
            "its rare values counted as the nearer of {:g} and {:g}".format(*sorted(terms.codes[name]))
        )
    needs_consent = name in terms.codes
    if scale.fill is not None:
        done.append(
            f"its gaps counted as {'the mean, about ' if column.fill is None else ''}{scale.fill:.8g}"
        )
        needs_consent |= column.fill is not None or not column.has_few_gaps
    if name in cohort.rounding_steps:
        needs_consent |= cohort.is_rounded_coarsely(name)
        return Change(f"has {', and '.join([*done, ROUNDED])}", ODD, needs_consent)
    return Change(f"has {', and '.join(done)}", _why(name, cohort, terms), needs_consent) if done else None


def _change_of_categories(
    name: str, cohort: Cohort, terms: DesignTerms, joined: Sequence[str]
) -> Change | None:
    done = [f"the joint category {title!r}" for title in joined]
    if name in cohort.hosts or cohort.categories[name][OTHER][0]:
        done.append(f"its rare categories or gaps counted as {shown(cohort.hosts.get(name, OTHER))!r}")
    if len(terms.categories[name]) < 2:
        return Change(LEFT_OUT, _why(name, cohort, terms) if done else _CONSTANT, bool(done))
    return Change(f"has {', and '.join(done)}", _why(name, cohort, terms)) if done else None
