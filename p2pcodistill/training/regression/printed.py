"""A model's coefficients as a paper prints them: labelled, in the site's order, as ratios, and rounded."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

from p2pcodistill.training.regression.cohort import GAP, OTHER
from p2pcodistill.training.regression.design import Term
from p2pcodistill.training.regression.estimates import RATIOS, REFERENCE, Coefficient
from p2pcodistill.training.regression.labels import Labels

INTERVAL = "95% CI"
MAX_LINES = 120
"""A plot or a report shows no more."""
_MAX_LOG_RATIO = 30.0
_MAX_NAME_CHARS = 100
_PLAIN_NAMES = {GAP: "Missing", OTHER: "Other"}


@dataclass(frozen=True, slots=True)
class Line:
    """A heading has only a `label`. The lines that belong to it have a greater `depth`."""

    label: str
    depth: int = 0
    estimate: str = ""
    """With its interval, or a few words on why there is none."""
    p_value: str = ""
    ends: tuple[float, float, float] | None = None
    """The estimate and the ends of its interval, as numbers. For a reference, all three are equal."""
    is_reference: bool = False


def measure_of(family: str) -> str:
    """What the estimates of this family of regressions are."""
    return RATIOS.get(family, "difference")


def printed_lines(
    coefficients: Sequence[Coefficient], family: str, labels: Labels, classes: Sequence[str]
) -> list[Line]:
    """The lines of all `coefficients` but intercepts. Of more than two `classes`, each counts against the first."""
    lines = []
    for outcome, of_outcome in groupby(coefficients, key=lambda each: each.outcome):
        if outcome is not None:
            lines.append(Line(f"{outcome} vs {classes[0]}"))
        by_column: dict[str, dict[str | None, Coefficient]] = {}
        for each in of_outcome:
            if each.term.column:
                by_column.setdefault(each.term.column, {})[each.term.category] = each
        for column in labels.ordered_columns(by_column):
            lines += _of_column(column, by_column[column], family in RATIOS, labels, int(outcome is not None))
    return lines


def _of_column(
    column: str, terms: dict[str | None, Coefficient], is_ratio: bool, labels: Labels, depth: int
) -> Iterator[Line]:
    number = terms.get(None)
    if number is None:
        yield Line(labels.column(column), depth)
    else:
        label, step = _label_and_step(number.term, labels)
        yield _line(label, depth, number, step, is_ratio)
    for category in labels.ordered_categories(column, [name for name in terms if name is not None]):
        label = _PLAIN_NAMES.get(category) or labels.category(column, category)
        yield _line(
            label if number is None else f"{label} vs recorded", depth + 1, terms[category], 1, is_ratio
        )


def _label_and_step(term: Term, labels: Labels) -> tuple[str, float]:
    """A number's line is for the largest power of ten within two deviations, so that all lines can be seen; whole numbers
    are never divided."""
    name, mean, deviation = labels.columns.get(term.column, term.column), term.centre, term.unit
    if len(name) > _MAX_NAME_CHARS:  # or the plot would cut off what the line is for
        name = name[: _MAX_NAME_CHARS - 1] + "…"
    if deviation <= 0:
        return name, 1.0
    step, low = float(10.0 ** math.floor(math.log10(2 * deviation))), math.floor(mean)
    if term.column in labels.whole:
        # Of all whole numbers with this mean, only its two neighbours vary so little.
        if math.isclose(deviation**2, (mean - low) * (low + 1 - mean), rel_tol=1e-6):
            return f"{name}, {low + 1} vs {low}", 1.0
        step = max(step, 1.0)
    amount = f"{step:,.0f}" if 1 <= step < 1e9 else f"{step:g}"
    return f"{name}, per {amount} {labels.units.get(term.column, '')}".rstrip(), step


def _line(label: str, depth: int, each: Coefficient, step: float, is_ratio: bool) -> Line:
    if each.value is None:
        return Line(label, depth, each.note.partition(":")[0])
    value, low, high = (
        step * (each.value if end is None else end) for end in (each.value, each.low, each.high)
    )
    if is_ratio:
        value, low, high = (
            math.exp(max(-_MAX_LOG_RATIO, min(_MAX_LOG_RATIO, end))) for end in (value, low, high)
        )
    if each.note == REFERENCE:
        return Line(label, depth, f"{value:g} (reference)", ends=(value, low, high), is_reference=True)
    decimals = 1 - math.floor(math.log10(high - low or abs(value) or 1))
    shown = [
        _ratio(end, decimals - 1) if is_ratio else _difference(end, decimals) for end in (value, low, high)
    ]
    return Line(label, depth, "{} ({} to {})".format(*shown), _p_value(each.p_value), (value, low, high))


def _ratio(number: float, decimals: int) -> str:
    """Two decimals, or more to tell the ends of a narrow interval apart; and at least two significant digits."""
    if not 1e-3 <= number < 1e3:
        return "<0.001" if number < 1 else ">1,000"
    return f"{number:.{max(decimals, 0 if number >= 100 else 1 if number >= 10 else 2 if number >= 0.1 else 3)}f}"


def _difference(number: float, decimals: int) -> str:
    return f"{number:,.{max(0, decimals)}f}" if decimals <= 6 and abs(number) < 1e12 else f"{number:.2e}"


def _p_value(p_value: float | None) -> str:
    if p_value is None:
        return ""
    return "<0.001" if p_value < 0.001 else ">0.999" if p_value > 0.999 else f"{p_value:.3f}"
