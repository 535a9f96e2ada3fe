"""Finds combinations of terms of 0 and 1 that pick out a few people, as 1 - box1 - box2 - box3 picks out whoever ticks no
box. The products of such a combination with the other terms would be the rows of these people.

Each site proposes the combinations that are 0 in nearly all rows, and the exceptions are held against the `thresholds`.
A site first searches its own rows, which usually settles the matter before any product is summed. What no single site can
see shows in these terms' block of the fit's first Hessian, from which each member subtracts its own, as a curious one
would. A table with any other weights would be a further equation for the sites' parts.

Unless all sites have agreed to tell combinations, each only refuses to go on if one of those that it finds may be few.

Axes of arrays: N rows, S sets of rows, of which the first has all, R combinations, G groups (all rows, then each class).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.likelihood import gram
from p2pcodistill.training.regression.summing import Array, Summing, add_up, fits, symmetric, upper
from p2pcodistill.training.regression.tally import hashed, tally
from p2pcodistill.training.regression.thresholds import ASK_FOR_JOINT_CHECKS, ROWS_PER_PARAMETER, Thresholds

_MAX_FACTOR = 100
_MAX_SQUARE = 4
"""Of a combination's value in an exception: it is -2 for somebody who ticks all of three boxes."""


def find_combinations(
    name: str,
    own: Columns,
    sets: Sequence[tuple[str, Array]],
    thresholds: Thresholds,
    stratum_N: Array | None = None,
    first_hessian: Callable[[Array], Array] | None = None,
    num_further_visits: int = 0,
) -> Summing[tuple[list[list[int]], Array]]:
    """The places in `sets` that each proposed combination has, and this site's people_RG among its exceptions.

    Each of the `sets` is a column's name, and the rows of `own` in which its term is 1. With a `stratum_N`, only these
    rows count, and a combination may have another constant at each site. Given the site's `first_hessian` as a function
    of the terms, its total is searched, instead of the site's rows. The other sites have `num_further_visits` more
    rows than people. Raises DataError if a site refuses.
    """
    min_rows = thresholds.min_rows
    columns = np.array([column for column, _ in sets])
    min_columns = 1 if first_hessian and stratum_N is not None else 2
    if len({*columns}) < min_columns or min_rows == 1:
        return [], np.zeros((0, 1 + own.num_classes))
    is_in_NS = np.array([np.ones(len(own), bool), *(is_in_N for _, is_in_N in sets)]).T
    hessian_SS = first_hessian(is_in_NS.astype(float)) if first_hessian else None
    if stratum_N is not None:
        own = own.take(stratum_N)
        is_in_NS = is_in_NS[stratum_N]

    def values_of(factors_S: Array) -> Array:
        values_N: Array = is_in_NS[:, factors_S != 0] @ factors_S[factors_S != 0]
        return values_N if stratum_N is None or not len(own) else values_N - np.median(values_N)

    def is_rule(values_N: Array) -> bool:
        """With one sign, the exceptions are a category of their own, which may be few in a class."""
        return bool(own.people_in(values_N != 0) < min_rows or values_N.min() * values_N.max() == 0)

    def columns_in(factors_S: Array) -> set[str]:
        return {*columns[factors_S[1:] != 0].tolist()}

    def may_be_few(factors_S: Array) -> bool:
        values_N = values_of(factors_S)
        people_G = own.people_by_group(values_N != 0)
        is_few_G = (people_G > 0) & (people_G < min_rows)
        if hessian_SS is None:
            return bool(is_few_G.any())
        if not people_G[0] or np.count_nonzero(factors_S[1:]) < 2:
            return False
        # The weight of the site's own exceptions shows how many the others have.
        weight = factors_S @ hessian_SS @ factors_S / (values_N @ values_N)
        rest = factors_S @ rest_SS @ factors_S
        most = min_rows - 0.5
        if len(columns_in(factors_S)) > 2:  # pairs of columns have been judged by their people
            if is_few_G[0]:
                return True
            if stratum_N is not None:  # at a site with more events, a row weighs more: p(1 - p) is up to 1/4
                weight = max(weight, 0.25)
            most = (most + num_further_visits) * _MAX_SQUARE
        return bool(rest < most * weight and (is_few_G[0] or rest > 1e-6 * weight))

    if hessian_SS is not None:
        (half,) = yield from add_up(f"{name}-table", upper(hessian_SS) * fits(hessian_SS))
        rest_SS = symmetric(half, len(hessian_SS)) - hessian_SS
        proposed = [*_nearly_zero(rest_SS, np.inf)]
    else:
        # The rows of one person weigh 1 together.
        weights_N = np.ones(len(own)) if own.groups_N is None else 1 / np.bincount(own.groups_N)[own.groups_N]
        gram_SS = gram(is_in_NS, weights_N)
        # What holds by chance in a small site, or only among rare terms, would describe single rows.
        is_common_S = np.minimum(gram_SS[0], gram_SS[0, 0] - gram_SS[0]) >= min_rows
        is_large = own.num_people >= ROWS_PER_PARAMETER * np.linalg.matrix_rank(gram_SS, hermitian=True)
        proposed = [
            factors_S
            for factors_S in _nearly_zero(gram_SS, _MAX_SQUARE * min_rows)
            if is_large and factors_S[is_common_S].any() and is_rule(values_of(factors_S))
        ]
    proposed = [each for each in proposed if len(columns_in(each)) >= min_columns]
    if not thresholds.checks_jointly:
        doubtful = sorted({column for each in filter(may_be_few, proposed) for column in columns_in(each)})
        if (yield from thresholds.is_refused(name, bool(doubtful))):
            raise DataError(
                f"nothing more is summed, since a combination of {', '.join(map(repr, doubtful)) or 'columns'} may pick "
                f"out fewer than {min_rows} people (sums.min_rows). To check that together, {ASK_FOR_JOINT_CHECKS}: the "
                "members then learn which categories follow from others"
            )
        return [], np.zeros((0, 1 + own.num_classes))
    keys = [
        (*hashed(str(factors_S.tolist())), place, int(factors_S[place]) + _MAX_FACTOR)
        for factors_S in proposed
        for place in np.flatnonzero(factors_S).tolist()
    ]
    if (told := (yield from tally(name, keys))) is None:
        raise DataError("too many columns nearly follow from others for an exact fit: leave some out")
    found: dict[tuple[int, int], Array] = defaultdict(lambda: np.zeros(1 + len(sets), np.int64))
    for first, second, place, factor in told:
        found[first, second][place] = factor - _MAX_FACTOR
    people_RG = np.array([own.people_by_group(values_of(each) != 0) for each in found.values()])
    people_RG = people_RG.reshape(-1, 1 + own.num_classes)
    return [np.flatnonzero(factors_S[1:]).tolist() for factors_S in found.values()], people_RG


def _nearly_zero(gram_SS: Array, limit: float) -> Iterator[Array]:
    """Whole factors_S whose combination has a sum of squares below `limit`. Each term is regressed on the earlier ones,
    and the coefficients are rounded from the last to the first (Babai's nearest plane)."""
    rounding = max(1e-6, 1e-10 * gram_SS.max())
    shares_SS = np.zeros_like(gram_SS)
    squares_S = np.zeros(len(gram_SS))
    for term in range(len(gram_SS)):
        rest = gram_SS[term:, term] - shares_SS[term:] @ (squares_S * shares_SS[term])
        if rest[0] < limit and gram_SS[term, term] > rounding:
            factors_S = (np.arange(len(gram_SS)) == term).astype(np.int64)
            left_S = shares_SS[term].copy()
            while len(far := np.flatnonzero(np.abs(left_S) > 0.501)):
                factors_S[far[-1]] = -round(left_S[far[-1]])
                left_S += factors_S[far[-1]] * shares_SS[far[-1]]
            if rest[0] + squares_S @ left_S**2 < limit and np.abs(factors_S).max() <= _MAX_FACTOR:
                yield factors_S
        if rest[0] > rounding:
            squares_S[term] = rest[0]
            shares_SS[term:, term] = rest / rest[0]
