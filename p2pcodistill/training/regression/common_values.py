"""Finds the categories, and the usual values of numbers, that enough people have. Rare ones are in no sum, not even hashed.

A site tells a value if it has enough people with it by itself. Its other values go into buckets, and are only told if their
bucket has enough people at all sites together. The names of a scale that do not come from rows are told in any case; see
`scales`. A last sum has the order of the categories that are told.

Axes of arrays: N rows, V values of a column.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.training.regression.columns import Coded, Columns
from p2pcodistill.training.regression.scales import Declared, steps_of
from p2pcodistill.training.regression.summing import Array, Summing
from p2pcodistill.training.regression.tally import MAX_KEYS, Key, hashed, key_of_number, number_of, tally
from p2pcodistill.training.regression.thresholds import Thresholds, count_people

MAX_NAME_BYTES = 1000
_NUM_BUCKETS = 512
_CROWDED_SHARE, _MAX_SIEVES = 1 / 16, 4
"""If a larger share of a column's buckets is full, many are so by chance, and their values are dealt into new buckets."""
_USUAL_SHARE = 0.25
"""A site's most frequent number is usual if it has this share of the rows, and the next if it has as much of the rest."""
_PACKED_BYTES = 5
"""So many bytes of a name go into one number. Its total over all sites is exact in float64."""


@dataclass(frozen=True, slots=True)
class Category:
    """A category that `num_sites` have told, by its `key`. `spelled` is its name if this site is among them, else empty."""

    key: Key
    num_sites: int
    spelled: bytes

    @property
    def is_gap(self) -> bool:
        """Whether its name is empty."""
        return not self.key[1]

    @property
    def digits(self) -> list[int]:
        """This site's part of the sum that spells the name."""
        return [
            int.from_bytes(self.spelled[start : start + _PACKED_BYTES], "little")
            for start in range(0, self.key[1], _PACKED_BYTES)
        ]

    def name_from(self, total: Array) -> str:
        """The name, from the total of the `digits`."""
        numbers = [round(digit / self.num_sites) % 256**_PACKED_BYTES for digit in total.tolist()]
        spelled = b"".join(number.to_bytes(_PACKED_BYTES, "little") for number in numbers)
        return spelled[: self.key[1]].decode(errors="replace")


@dataclass(frozen=True, slots=True)
class CommonValues:
    """By column: the `usual` numbers, the `categories`, and each row's index among these; their number for the others.
    `ranks` has the order of the categories by their indices, in the columns in which no two sites contradict each other."""

    usual: dict[str, tuple[float, ...]]
    categories: dict[str, list[Category]]
    index_N: dict[str, Array]
    ranks: dict[str, dict[int, int]]


def require_short_names(own: Columns) -> None:
    """Raise DataError if a category is too long to be summed."""
    for column, coded in own.categories.items():
        if any(len(_spelled(name)) > MAX_NAME_BYTES for name in coded.names):
            raise DataError(
                f"a value in {column!r} has over {MAX_NAME_BYTES} bytes, too many for a category: shorten it, or list the "
                "column in task.ignored_columns"
            )


def find_common_values(
    own: Columns, thresholds: Thresholds, declared: Mapping[str, Declared]
) -> Summing[CommonValues]:
    """Those of all sites, of which this one adds the rows `own`, and has `declared` the categories of some columns.

    Raises DataError if there are too many.
    """
    columns, ranks, told = dict(own.categories), dict[Key, int](), set[Key]()
    for place, (name, coded) in enumerate(own.categories.items() if len(own) else ()):
        has_enough_V = count_people(coded.index_N, len(coded.names), own.groups_N) >= thresholds.min_rows
        frequent = [*itertools.compress(coded.names, has_enough_V)]
        steps = steps_of(coded.names, frequent, declared.get(name, Declared()))
        columns[name] = Coded(coded.index_N, [*dict.fromkeys([*coded.names, *steps.public])])
        ranks |= {_key_of(place, each): rank for each, rank in steps.ranks.items()}
        told |= {_key_of(place, each) for each in steps.public}
    held = [
        ([_key_of(place, name) for name in coded.names], coded.index_N)
        for place, coded in enumerate(columns.values())
    ]
    held += [_usual_of(place, values_N) for place, values_N in enumerate(own.numbers.values(), len(held))]
    rare = list[set[Key]]()
    for keys, index_N in held:
        counts = dict(zip(keys, count_people(index_N, len(keys), own.groups_N).tolist(), strict=True))
        told |= {key for key, count in counts.items() if count >= thresholds.min_rows}
        rare.append({key for key, count in counts.items() if count and key not in told})
    # After the columns' own keys comes one for each column in which a site has further values.
    flags = [(len(held) + place, 0, 0, 0) for place, keys in enumerate(rare) if keys]
    found = yield from _tally("values", [*told, *flags])
    sieved = [place for place in range(len(held)) if found.pop((len(held) + place, 0, 0, 0), 0)]
    left = {place: rare[place] - found.keys() for place in sieved if thresholds.num_sites > 1}
    if (yield from _sieve(left, held, own, thresholds)):
        told.update(*left.values())
        found |= yield from _tally("more-values", set[Key]().union(*left.values()))
    by_column: list[list[Key]] = [[] for _ in held]
    for key in sorted(found):
        by_column[key[0]].append(key)
    common = CommonValues({}, {}, {}, {})
    claims = yield from _claims_of({key: ranks[key] for key in told & ranks.keys()}, bool(columns))
    for (name, coded), (own_keys, index_N), keys in zip(columns.items(), held, by_column, strict=False):
        claimed = {index: of for index, key in enumerate(keys) if (of := claims.get((key[0], *key[2:])))}
        is_agreed = all(len(of) == 1 for of in claimed.values())
        common.ranks[name] = {index: of[0] for index, of in claimed.items()} if is_agreed else {}
        spelled = {
            key: _spelled(each) for key, each in zip(own_keys, coded.names, strict=True) if key in told
        }
        common.categories[name] = [Category(key, found[key], spelled.get(key, b"")) for key in keys]
        places = {key: place for place, key in enumerate(keys)}
        common.index_N[name] = np.array([places.get(key, len(keys)) for key in own_keys], np.int64)[index_N]
    for name, keys in zip(own.numbers, by_column[len(own.categories) :], strict=True):
        common.usual[name] = tuple(map(number_of, keys))
    return common


def _tally(name: str, keys: Iterable[Key]) -> Summing[dict[Key, int]]:
    """How many sites have each key."""
    if (counts := (yield from tally(name, keys))) is None:
        raise DataError(
            f"the sites have over {MAX_KEYS:,} categories, too many for an exact fit: leave out columns with many "
            "categories, or remove [sums] to train by steps"
        )
    return counts


def _claims_of(ranks: Mapping[Key, int], has_categories: bool) -> Summing[dict[tuple[int, ...], list[int]]]:
    """The ranks that any sites give a category, by its column's place and its hash."""
    claims: dict[tuple[int, ...], list[int]] = {}
    if has_categories:
        keys = [(place, rank, first, second) for (place, _, first, second), rank in ranks.items()]
        for place, rank, *name in (yield from _tally("ranks", keys)):
            claims.setdefault((place, *name), []).append(rank)
    return claims


def _sieve(
    left: dict[int, set[Key]], held: Sequence[tuple[list[Key], Array]], own: Columns, thresholds: Thresholds
) -> Summing[bool]:
    """Take the values in buckets with too few people out of `left`. Returns whether any site may have some left."""
    places, has_full = [*left], dict[int, bool]()
    for number in range(_MAX_SIEVES):
        if not places:
            break
        buckets = [{key: _bucket_of(key, number) for key in left[place]} for place in places]
        counts = []
        for place, bucket in zip(places, buckets, strict=True):
            keys, index_N = held[place]
            bucket_V = np.array([*(bucket.get(key, -1) for key in keys), -1])
            counts.append(count_people(bucket_V[index_N], _NUM_BUCKETS, own.groups_N))
        is_full = yield from thresholds.has_enough(f"buckets-{number}", np.concatenate(counts))
        crowded = []
        for place, bucket, is_full_C in zip(places, buckets, is_full.reshape(len(places), -1), strict=True):
            left[place] = {key for key in bucket if is_full_C[bucket[key]]}
            has_full[place] = bool(is_full_C.any())
            if is_full_C.mean() > _CROWDED_SHARE:
                crowded.append(place)
        places = crowded
    return any(has_full.values())


def _bucket_of(key: Key, salt: int) -> int:
    return int.from_bytes(hashlib.blake2b(repr((salt, key)).encode(), digest_size=4).digest()) % _NUM_BUCKETS


def _spelled(name: str) -> bytes:
    return name.encode(errors="replace")


def _key_of(place: int, name: str) -> Key:
    return place, len(_spelled(name)), *hashed(name)


def _usual_of(place: int, values_N: Array) -> tuple[list[Key], Array]:
    """The keys of the site's usual numbers, and each row's index among them, or -1."""
    values_V, counts_V = np.unique(values_N[~np.isnan(values_N)], return_counts=True)
    keys: list[Key] = []
    index_N, num_left = np.full(len(values_N), -1, np.int8), counts_V.sum()
    for most in np.argsort(-counts_V, kind="stable")[:2]:
        if counts_V[most] < _USUAL_SHARE * num_left:
            break
        index_N[values_N == values_V[most]], num_left = len(keys), num_left - counts_V[most]
        keys.append(key_of_number(place, float(values_V[most])))
    return keys, index_N
