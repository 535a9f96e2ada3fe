"""Finds the cells of a table that too few people are in, without telling anybody how many.

A member knows its own rows, and can subtract them from a total. So a cell is *few* if it has from 1 to `min_rows` - 1 people
at all sites together, or at all sites but one.

A first sum settles the cells in which sites have enough people by themselves. Three members, chosen by lot, compare the
other counts in three more sums. The *dealer* hides each count under a pad, and the *holder* learns the padded count. Both
multiply by factors that only they know, and add shuffled terms that cancel where the count equals a small number. The
*judge* alone sees these terms, and publishes whether any is 0. Two of the three could learn the counts together. With only
two sites, the counts are summed as they are.

Axes of arrays: N rows, C cells, B blocks (the rows of all sites but one, for each site), T small numbers, S sets of rows.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Mapping
from dataclasses import dataclass, field, fields

import numpy as np

from p2pcodistill.training.regression.summing import Array, SumAnewError, Summing, add_up

ROWS_PER_PARAMETER = 3
"""With fewer, a model comes close to repeating its rows. DataSHIELD has the same default."""
ASK_FOR_JOINT_CHECKS = 'each site adds thresholds = "pairs" to [sums] in its own file'
_DEALER, _HOLDER, _JUDGE = _ROLES = range(3)
_PRIME = (1 << 31) - 1
_PAD_BITS, _KEY_WORDS = 48, 5
"""The total of two pads is exact in float64."""
_MAX_NUMBERS = 1 << 21
"""In one sum."""
_BATCH_ROWS = 1 << 14
_MAX_COMPARED = 1 << 12
"""Larger counts are compared in larger units."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """What all members learn of some cells. `size_C` is rough, and only counts sites that have enough people in a cell."""

    is_few_C: Array
    is_empty_C: Array
    size_C: Array
    is_few_at_a_site_C: Array
    num_enough_C: Array
    """How many sites have enough people by themselves."""

    def __getitem__(self, chosen: Array | slice | int) -> Verdict:
        return Verdict(*(getattr(self, each.name)[chosen] for each in fields(self)))


@dataclass(frozen=True, slots=True)
class Contest:
    """Cells of which one is to be chosen. This site has `counts_C` people in them, and knows which `was_chosen_C` before. No
    two totals differ by more than `max_lead`."""

    counts_C: Array
    was_chosen_C: Array
    may_win_C: Array
    max_lead: float


@dataclass(frozen=True, slots=True)
class Thresholds:
    """One site's side of these tests. `place` is its rank by lot among the `num_sites` that add; None if it adds nothing.
    Its `secret` has to be new for each series of sums, and the same if that series is run again."""

    min_rows: int = 1
    num_sites: int = 1
    place: int | None = 0
    secret: bytes = field(default=b"", repr=False)
    checks_pairs: bool = True
    """Whether any site asks that pairs of a regression's terms have enough people, too."""
    checks_jointly: bool = True
    """Whether all sites have agreed to the sums that check combinations and separation. If not, each checks its own rows,
    and only tells whether it refuses to go on."""
    tells_precision: bool = True
    """The same for the sums that look for `marks`."""

    @property
    def has_readers(self) -> bool:
        """Whether there are other members, from whom a few people have to be hidden."""
        return self.num_sites > 1 and self.min_rows > 1

    def judge(self, name: str, counts_C: Array, *, subtracts_C: Array | bool = True) -> Summing[Verdict]:
        """The verdict on cells in which this site has `counts_C` people. Each test of a series needs its own `name`.

        Cells without `subtracts_C` are only held against all sites together: that is enough if no total has more of a cell
        than its count. Raises SumAnewError if a member has lost its secret meanwhile.
        """
        least, counts_C = self.min_rows, np.asarray(counts_C, np.int64)
        if not len(counts_C):
            return Verdict(np.zeros(0, bool), np.zeros(0, bool), np.zeros(0), np.zeros(0, bool), np.zeros(0))
        has_enough_C = counts_C >= least
        size_C = has_enough_C * least * 2.0 ** np.floor(np.log2(np.maximum(counts_C / least, 1)))
        part = np.stack([has_enough_C, size_C, self._blurred(name, (counts_C > 0) & ~has_enough_C)])
        num_enough_C, size_C, flags_C = yield from self._add(f"{name}-sizes", part)
        subtracts_C = np.broadcast_to(subtracts_C & (self.num_sites > 1), counts_C.shape)
        is_open_C = (flags_C > 0) & (num_enough_C < 1 + subtracts_C)
        is_few_C = is_open_C.copy()
        if self.num_sites == 2:  # a few at one of two sites are a few for the other
            is_open_C &= ~subtracts_C
        if self.num_sites > 1 and is_open_C.any():
            is_left_out_CB = subtracts_C[is_open_C, None] & (np.arange(self.num_sites) == self.place)
            counts_CB = np.minimum(counts_C[is_open_C, None], least) * ~is_left_out_CB
            is_few_C[is_open_C] = yield from self._is_among(name, counts_CB, np.arange(1, least))
        return Verdict(is_few_C, (num_enough_C == 0) & (flags_C == 0), size_C, flags_C > 0, num_enough_C)

    def has_enough(self, name: str, counts_C: Array, *, subtracts: bool = False) -> Summing[Array]:
        """Which cells have `min_rows` people at all sites together, even if any member `subtracts` its own. Nobody learns
        whether the other cells have any."""
        is_counted_B = np.arange(self.num_sites) != self.place if subtracts else True
        counts_CB = np.minimum(counts_C[:, None], self.min_rows) * is_counted_B
        is_short_C = yield from self._is_among(name, counts_CB, np.arange(self.min_rows))
        return np.logical_not(is_short_C)

    def is_refused(self, name: str, refuses: bool) -> Summing[bool]:
        """Whether any site `refuses` the sums from `name` on. Nobody is told which site. Unless one does, all add zeros."""
        return bool((yield from self.is_anywhere(f"refusal-{name}", np.array([refuses])))[0])

    def is_anywhere(self, name: str, flags_C: Array) -> Summing[Array]:
        """Which of the `flags_C` any site has set."""
        if not len(flags_C):
            return np.zeros(0, bool)
        return np.asarray((yield from self._add(f"{name}-flags", self._blurred(name, flags_C))) > 0)

    def has_a_few(self, name: str, counts_CS: Array) -> Summing[Array]:
        """For each cell, whether any of its sets is few. Unlike `judge`, this tells no sizes, nor which set."""
        if not len(counts_CS):
            return np.zeros(0, bool)
        if self.num_sites < len(_ROLES):  # each block is one site, whose counts the other would see
            is_few_CS = (counts_CS > 0) & (counts_CS < self.min_rows)
            return (yield from self.is_anywhere(f"{name}-0", np.asarray(is_few_CS.any(axis=1))))
        counts_CSB = counts_CS[:, :, None] * (np.arange(self.num_sites) != self.place)
        counts_CB = np.minimum(counts_CSB, self.min_rows).reshape(len(counts_CS), -1)
        return (yield from self._is_among(name, counts_CB, np.arange(1, self.min_rows)))

    def at_most(self, size_C: Array) -> Array:
        """How many people cells can have whose rough sizes are `size_C`."""
        return np.asarray(2 * size_C + self.num_sites * self.min_rows)

    def choose_largest(self, name: str, contests: Mapping[str, Contest]) -> Summing[dict[str, int]]:
        """In each contest, a cell that was chosen before, or else the one with the most people. Only comparisons are told:
        from the counts, those of the few people in no cell would follow."""
        flags = [each.was_chosen_C for each in contests.values()]
        was_chosen = iter((yield from self.is_anywhere(name, np.concatenate([[], *flags]))))
        left = {}
        for key, each in contests.items():
            earlier = [place for place in range(len(each.counts_C)) if next(was_chosen)]
            left[key] = earlier or np.flatnonzero(each.may_win_C).tolist()
        for number in itertools.count():
            duels = [(key, of[at : at + 2]) for key, of in left.items() for at in range(0, len(of) - 1, 2)]
            if not duels:
                break
            leads = np.array([np.diff(contests[key].counts_C[pair]) for key, pair in duels])
            max_leads = np.array([[contests[key].max_lead] for key, _ in duels])
            units = np.ceil(max_leads / _MAX_COMPARED)
            positive_T = np.arange(1, int((max_leads / units).max()) + self.num_sites + 1)
            rounded = np.rint(leads / units).astype(np.int64)
            is_ahead = yield from self._is_among(f"{name}-{number}", rounded, positive_T)
            for (key, (first, second)), second_wins in zip(duels, is_ahead, strict=True):
                left[key].remove(first if second_wins else second)
        return {key: places[0] for key, places in left.items()}

    def _blurred(self, name: str, flags_C: Array) -> Array:
        """Of any magnitude, so that the total hardly tells how many sites have set a flag."""
        powers_C = 40 * _random(self.secret, f"{name} flags", flags_C.shape, 30) / 2**30
        return np.asarray(np.floor(2.0**powers_C) * flags_C)

    def _is_among(self, name: str, counts_CB: Array, small_T: Array) -> Summing[Array]:
        """For each cell, whether the total of any of its blocks is one of the numbers `small_T`."""
        if self.num_sites < len(_ROLES):
            total_CB = yield from self._add(f"{name}-counts", counts_CB)
            return np.asarray(np.isin(total_CB, small_T).any(axis=1))
        step, found = max(1, _MAX_NUMBERS // (counts_CB.shape[1] * len(small_T))), []
        for start in range(0, len(counts_CB), step):
            batch = f"{name}-{start // step}"
            found.append((yield from self._compare(batch, counts_CB[start : start + step], small_T)))
        return np.concatenate(found)

    def _compare(self, name: str, counts_CB: Array, small_T: Array) -> Summing[Array]:
        part = np.concatenate([np.zeros(_KEY_WORDS, np.int64), counts_CB.ravel()])
        pads = _random(self.secret, f"{name} pads", part.shape, _PAD_BITS)
        if self.place == _DEALER:
            pads[:_KEY_WORDS] %= 1 << 26  # the key, which the holder's pads have to cover
        if self.place in (_DEALER, _HOLDER):
            part += pads
        total = (yield from self._add(f"{name}-padded", part)).astype(np.int64)

        shape = len(counts_CB), counts_CB.shape[1] * len(small_T)
        terms = np.zeros(shape, np.int64)
        if self.place in (_DEALER, _HOLDER):
            known = pads if self.place == _DEALER else total - pads
            key, known_CB1 = known[:_KEY_WORDS].astype("<i8").tobytes(), known[_KEY_WORDS:, None]
            summands = -(known_CB1 + small_T) if self.place == _DEALER else known_CB1 + 0 * small_T
            order = _random(key, "order", shape, _PAD_BITS).argsort(axis=1, kind="stable")
            factors = 1 + _random(key, "factors", shape, _PAD_BITS) % (_PRIME - 1)
            terms = np.take_along_axis(summands.reshape(shape) % _PRIME, order, axis=1) * factors % _PRIME
        elif self.place == _JUDGE:
            terms = _random(self.secret, f"{name} terms", shape, _PAD_BITS)
        total = (yield from self._add(f"{name}-terms", terms)).astype(np.int64)

        is_zero_C = ((total - terms) % _PRIME == 0).any(axis=1) & (self.place == _JUDGE)
        return np.asarray((yield from self._add(f"{name}-verdict", is_zero_C)) > 0)

    def _add(self, name: str, part: Array) -> Summing[Array]:
        totals = []
        for start in range(0, part.size, _MAX_NUMBERS):
            title = f"{name}-{start // _MAX_NUMBERS}" if start else name
            num_placed, total = yield from add_up(
                title, self.place is not None, part.ravel()[start : start + _MAX_NUMBERS]
            )
            if num_placed != self.num_sites:
                raise SumAnewError
            totals.append(total)
        return np.concatenate(totals).reshape(part.shape)


def count_people(cell_N: Array, num_cells: int, groups_N: Array | None) -> Array:
    """The counts_C of the people who have a row in each cell. A row in the cell -1 is in none."""
    is_in_N = cell_N >= 0
    cells = cell_N[is_in_N].astype(np.int64)
    if groups_N is not None:
        cells = np.unique(groups_N[is_in_N] * num_cells + cells) % num_cells
    return np.bincount(cells, minlength=num_cells)


def count_overlaps(is_in_NS: Array, groups_N: Array | None) -> Array:
    """For each two sets of rows, the counts_SS of the people who have a row that is in both."""
    counts_SS = np.zeros((is_in_NS.shape[1],) * 2, np.int64)
    if groups_N is None:
        for start in range(0, len(is_in_NS), _BATCH_ROWS):
            batch = is_in_NS[start : start + _BATCH_ROWS].astype(np.float32)
            counts_SS += (batch.T @ batch).astype(np.int64)
        return counts_SS
    order_N = np.argsort(groups_N, kind="stable")
    for place, counts_S in enumerate(counts_SS):
        if len(rows := order_N[is_in_NS[order_N, place]]):
            starts = np.flatnonzero(np.diff(groups_N[rows], prepend=-1))
            counts_S[:] = np.logical_or.reduceat(is_in_NS[rows], starts).sum(axis=0)
    return counts_SS


def _random(secret: bytes, purpose: str, shape: tuple[int, ...], num_bits: int) -> Array:
    """Whole numbers of `num_bits`, which nobody can foresee without the `secret`."""
    stream = hashlib.shake_256(secret + purpose.encode()).digest(8 * int(np.prod(shape)))
    return (np.frombuffer(stream, "<u8") >> np.uint64(64 - num_bits)).astype(np.int64).reshape(shape)
