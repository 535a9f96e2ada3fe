"""Chooses a shared regression's terms so that none picks out a few people, alone or in one of the `combinations`.

Each term stands for the *sets* of rows that it can tell from the others, which are held against the `thresholds`. If a site
asks for it, so are the overlaps of each two sets and those with the outcome: a Hessian has each product of two terms,
weighted by the rows' predictions, so if a product is 0 in all rows but one, a few Newton steps tell that row.

Where a cell is few, the set with the least to lose gives way: a category is taken together with another, gaps lose their
term, rare codes count as usual ones, or a column is left out. Gaps come last, since they often go with the others.

Axes of arrays: N rows, S sets, L categories of a column.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.cohort import GAP, Cohort
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.combinations import find_combinations
from p2pcodistill.training.regression.design import OUTCOME, DesignTerms
from p2pcodistill.training.regression.grids import recoded
from p2pcodistill.training.regression.merging import taken_together
from p2pcodistill.training.regression.summing import Array, Summing
from p2pcodistill.training.regression.thresholds import count_overlaps


class _Kind(Enum):
    CATEGORY, GAPS, VALUES, OUTCOME = (auto() for _ in range(4))


@dataclass(frozen=True, slots=True)
class _Set:
    """Rows of a `column`: those of its `place`th group of categories, its gaps, or those in which its number counts. If it
    `has_values`, totals have more of its rows than how many they are."""

    column: str
    kind: _Kind
    is_in_N: Array
    place: int = 0
    has_values: bool = False
    is_gap: bool = False
    is_coded: bool = True
    """False for measurements, whose term is nothing like 1 in these rows and 0 in the others."""


def clear_small_cells(
    own: Columns,
    cohort: Cohort,
    terms: DesignTerms,
    family: str,
    label: str,
    stratum_N: Array | None,
    first_hessian: Callable[[Array], Array],
    approve: Callable[[int], Summing[bool]],
) -> Summing[None]:
    """Change `terms` until no cell is few. This site adds the rows `own`; `label` counts if it is a column of numbers.

    If each site has a baseline of its own, `stratum_N` says which rows have a bearing on the slopes. Raises DataError if
    too few such rows have an outcome. See `find_combinations` for the `first_hessian`. No products of terms are summed
    unless `approve`, which is given the round's number, has left the terms as they are.
    """
    if cohort.min_rows == 1:
        yield from approve(0)
        return
    yield from _leave_out_copies(own, cohort, terms)
    # Intercepts by site weight each site's products differently, in each block of the first Hessian. Together with a fit
    # without them, these are enough equations for the parts of a few sites, which must then pick nobody out by themselves.
    num_equations = 1 + max(1, math.comb(own.num_classes, 2))
    shows_parts = stratum_N is not None and family not in ("gaussian", "cox")
    shows_parts &= cohort.num_sites - 1 <= num_equations
    for number in itertools.count():
        sets = [*_outcomes_of(own, cohort, family, label), *_sets_of(own, cohort, terms)]
        if not sets:
            yield from approve(number)
            return
        is_few_SS, size_S = yield from _few_overlaps(
            f"pairs-{number}", own, cohort, sets, stratum_N, shows_parts
        )
        if not is_few_SS.any():
            search = partial(_few_combinations, own, cohort, sets, stratum_N, shows_parts)
            if not (few := (yield from search(f"combinations-own-{number}", None))):
                if not (yield from approve(number)):
                    continue
                few = yield from search(f"combinations-pooled-{number}", first_hessian)
            for places in few:
                if not is_few_SS[places].any():
                    of_terms = [at for at in places if sets[at].kind is not _Kind.OUTCOME]
                    least = min(of_terms, key=lambda at: (not sets[at].is_gap, size_S[at]))
                    is_few_SS[least, least] = True
                    terms.blame(sets[least].column, (sets[at].column for at in places))
        if not is_few_SS.any():
            return
        is_known_S = np.array([not each.is_gap for each in sets])
        if (among_known_SS := is_few_SS & np.outer(is_known_S, is_known_S)).any():
            is_few_SS = among_known_SS
        _give_way(terms, cohort, sets, is_few_SS, size_S)


def _few_overlaps(
    name: str, own: Columns, cohort: Cohort, sets: Sequence[_Set], stratum_N: Array | None, shows_parts: bool
) -> Summing[tuple[Array, Array]]:
    """Whether each set, or the overlap of two, is_few_SS; and the rough size_S of the sets."""
    is_outcome_S = np.array([each.kind is _Kind.OUTCOME for each in sets])
    has_values_S = np.array([each.has_values for each in sets])
    first, second = (np.triu_indices if cohort.thresholds.checks_pairs else np.diag_indices)(len(sets))
    subtracts = ~is_outcome_S[first] | has_values_S[first] | has_values_S[second] | (first == second)
    is_in_NS = np.array([each.is_in_N for each in sets]).T
    blocks = [count_overlaps(is_in_NS, own.groups_N)]
    if stratum_N is not None:  # a term that is the same in all of a site's rows drops out there
        varies_S = is_outcome_S | ~is_in_NS[stratum_N].all(axis=0)
        blocks.append(count_overlaps(is_in_NS & stratum_N[:, None] & varies_S, own.groups_N))
    verdict = yield from cohort.thresholds.judge(
        name,
        np.concatenate([counts_SS[first, second] for counts_SS in blocks]),
        subtracts_C=np.tile(subtracts, len(blocks)),
    )
    is_few_SS = np.zeros((len(sets), len(sets)), bool)
    is_few_SS[first, second] = is_few_SS[second, first] = verdict.is_few_C.reshape(len(blocks), -1).any(0)
    if is_few_SS.diagonal()[is_outcome_S].any():
        raise DataError(
            f"fewer than {cohort.min_rows} people (sums.min_rows) have an outcome at the sites where it varies: add "
            "rows, or remove task.site_intercepts"
        )
    is_few_SS[np.ix_(is_outcome_S, is_outcome_S)] = False
    singles = verdict[np.flatnonzero(first == second)]
    # Rows that are centred by site give a further equation for the sites' totals of each column, or one for each class.
    shows_values_S = (
        has_values_S & (stratum_N is not None) & (singles.num_enough_C <= max(2, own.num_classes))
    )
    is_few_SS |= np.diag(singles.is_few_at_a_site_C & ~is_outcome_S & (shows_parts | shows_values_S))
    return is_few_SS, singles.size_C + cohort.min_rows


def _few_combinations(
    own: Columns,
    cohort: Cohort,
    sets: Sequence[_Set],
    stratum_N: Array | None,
    shows_parts: bool,
    name: str,
    first_hessian: Callable[[Array], Array] | None,
) -> Summing[list[list[int]]]:
    """The places of the `sets` in each combination that is few."""
    places = [place for place, each in enumerate(sets) if each.is_coded]
    if first_hessian:
        places = [at for at in places if sets[at].kind is not _Kind.OUTCOME and not sets[at].has_values]
    chosen = [(sets[place].column, sets[place].is_in_N) for place in places]
    num_further_visits = cohort.num_rows - cohort.num_people - (len(own) - own.num_people)
    found, people_RG = yield from find_combinations(
        name, own, chosen, cohort.thresholds, stratum_N, first_hessian, num_further_visits
    )
    verdict = yield from cohort.thresholds.judge(name, people_RG[:, 0])
    is_few_R = verdict.is_few_at_a_site_C if shows_parts else verdict.is_few_C
    few = [[places[at] for at in each] for each in itertools.compress(found, is_few_R)]
    return [each for each in few if sets[each[-1]].kind is not _Kind.OUTCOME]


def _leave_out_copies(own: Columns, cohort: Cohort, terms: DesignTerms) -> Summing[None]:
    """The difference of two columns that are equal in all rows but a few would pick these out."""
    names = [name for name in terms.numbers if not cohort.numbers[name].has_two_values]
    pairs, counts = [*itertools.combinations(names, 2)], []
    for first, second in pairs:
        one_N, other_N = own.numbers[first], own.numbers[second]
        differs_N = (one_N != other_N) & ~(np.isnan(one_N) & np.isnan(other_N))
        counts.append(own.people_in(differs_N))
    verdict = yield from cohort.thresholds.judge("copies", np.array(counts))
    for first, second in itertools.compress(pairs, verdict.is_few_C):
        if first in terms.numbers and second in terms.numbers:
            terms.leave_out(second, [first])


def _outcomes_of(own: Columns, cohort: Cohort, family: str, label: str) -> Iterator[_Set]:
    """No total of Cox's model is over the censored rows alone."""
    for index in range(family == "cox", own.num_classes):
        yield _Set(OUTCOME, _Kind.OUTCOME, own.class_N == index)
    if not own.num_classes:
        for value in (usual := cohort.numbers[label].usual):
            is_in_N = own.numbers[label] != value
            yield _Set(OUTCOME, _Kind.OUTCOME, is_in_N, has_values=True, is_coded=len(usual) > 1)


def _sets_of(own: Columns, cohort: Cohort, terms: DesignTerms) -> Iterator[_Set]:
    for name, has_gap_term in terms.numbers.items():
        column = cohort.numbers[name]
        values_N = recoded(own.numbers[name], terms.codes.get(name))
        has_N = ~np.isnan(values_N)
        has_values = not column.has_two_values and name not in terms.codes
        is_filled = not has_gap_term and column.fill is not None
        if has_gap_term:
            yield _Set(name, _Kind.GAPS, ~has_N, is_gap=True)
        if column.count_G[0] < cohort.num_rows and not is_filled:
            yield _Set(name, _Kind.VALUES, has_N, has_values=has_values, is_coded=False)
        for value in column.usual:
            counts_gaps = not has_gap_term and value != column.fill
            is_in_N = np.where(has_N, values_N != value, counts_gaps)
            yield _Set(name, _Kind.VALUES, is_in_N, 0, has_values, is_coded=len(column.usual) > 1)
    for name, groups in terms.categories.items():
        if len(groups) > 1:
            places = {level: place for place, group in enumerate(groups) for level in group}
            group_L = np.array([places.get(level, -1) for level in cohort.categories[name]])
            group_N = group_L[cohort.level_N(name, own.categories[name])]
            for place, group in enumerate(groups):
                yield _Set(name, _Kind.CATEGORY, group_N == place, place, is_gap=group == (GAP,))


def _give_way(
    terms: DesignTerms, cohort: Cohort, sets: Sequence[_Set], is_few_SS: Array, size_S: Array
) -> None:
    """Remove sets until no overlap is few; first those with the most such overlaps for the rows that they tell apart."""
    of_column = defaultdict(list)
    for index, each in enumerate(sets):
        of_column[each.column, each.kind].append(index)
    cost_S = size_S.astype(float)
    for (column, kind), indices in of_column.items():
        if kind is _Kind.OUTCOME:
            cost_S[indices] = np.inf
        elif kind is _Kind.VALUES:
            cost_S[indices] = size_S.max() if sets[indices[0]].has_values else size_S[indices].min()
        elif kind is _Kind.CATEGORY and len(terms.categories[column]) == 2:
            cost_S[indices] = size_S[indices].min()
    num_few_S, chosen = is_few_SS.sum(axis=1), defaultdict(list)
    while num_few_S.any():
        index = int((num_few_S / cost_S).argmax())
        each, gone = sets[index], [index]
        partners = [sets[other].column for other in np.flatnonzero(is_few_SS[index]).tolist()]
        if each.kind is _Kind.VALUES:
            coded = [at for at in of_column[each.column, each.kind] if sets[at].is_coded]
            if coded and is_few_SS[coded[0], coded[1]] and each.column not in terms.codes:
                first, second, *_ = cohort.numbers[each.column].usual  # only a few people have neither
                terms.codes[each.column] = first, second
                break
            terms.leave_out(each.column, partners)
            gone = [*of_column[each.column, _Kind.VALUES], *of_column[each.column, _Kind.GAPS]]
        elif each.kind is _Kind.GAPS:
            terms.numbers[each.column] = False
            terms.blame(each.column, partners)
        else:
            chosen[each.column].append(each.place)
            terms.blame(each.column, partners)
            if len(terms.categories[each.column]) == 2:
                gone = of_column[each.column, _Kind.CATEGORY]
        num_few_S -= is_few_SS[:, gone].sum(axis=1)
        num_few_S[gone], is_few_SS[gone], is_few_SS[:, gone] = 0, False, False
    for name, places in chosen.items():
        counts = cohort.categories[name]
        size_L = np.array([sum(counts[level][0] for level in group) for group in terms.categories[name]])
        terms.categories[name] = taken_together(
            terms.categories[name], places, size_L, cohort.meaning_of(name)
        )
