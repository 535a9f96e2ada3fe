"""Counts the sites that have each key, although they do not know each other's keys.

Each site adds its keys to three cells of a table. A cell of the total that holds only one key gives it back, and taking it
out of its other cells frees more: an invertible Bloom lookup table (Goodrich and Mitzenmacher 2011).
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable
from typing import TypeAlias

import numpy as np

from p2pcodistill.training.regression.summing import Array, Summing, add_up

Key: TypeAlias = tuple[int, int, int, int]
"""Four numbers from 0 to `MAX_IN_KEY`."""
MAX_IN_KEY = (1 << 24) - 1
_WIDTHS = (512, 4096, 32768)
"""A table gives back a little over twice its width in keys. If that is not all, the next one is tried."""
MAX_KEYS = 2 * _WIDTHS[-1]


def hashed(text: str) -> tuple[int, int]:
    """Two numbers for a key, which stand for `text`."""
    digest = hashlib.blake2b(text.encode(errors="replace"), digest_size=6).digest()
    return int.from_bytes(digest[:3]), int.from_bytes(digest[3:])


def key_of_number(place: int, value: float) -> Key:
    """For a `value` in the column at `place`."""
    packed = struct.pack(">d", value + 0.0)
    return place, int.from_bytes(packed[:3]), int.from_bytes(packed[3:6]), int.from_bytes(packed[6:])


def number_of(key: Key) -> float:
    """The inverse of `key_of_number`."""
    return float(struct.unpack(">d", key[1].to_bytes(3) + key[2].to_bytes(3) + key[3].to_bytes(2))[0])


def tally(name: str, keys: Iterable[Key]) -> Summing[dict[Key, int] | None]:
    """How many sites have each key, in the keys' order, given this site's `keys`. None for far more than `MAX_KEYS`."""
    own = {*keys}
    for width in _WIDTHS:
        cells = np.zeros((3 * width, 7), np.int64)
        for key in own:
            places, check = _places_of(key, width)
            cells[places] += [1, *key, check, 0]  # the last column is unused, but part of the sum
        (total,) = yield from add_up(f"{name}-{width}", cells)
        if (found := _peel(total.astype(np.int64), width)) is not None:
            return dict(sorted(found.items()))
    return None


def _places_of(key: tuple[int, ...], width: int) -> tuple[list[int], int]:
    digest = hashlib.blake2b(repr([*map(int, key)]).encode(), digest_size=12).digest()
    *numbers, check = (int.from_bytes(digest[start : start + 3]) for start in range(0, 12, 3))
    return [row * width + number % width for row, number in enumerate(numbers)], check


def _peel(cells: Array, width: int) -> dict[Key, int] | None:
    found: dict[Key, int] = {}
    waiting = np.flatnonzero(cells[:, 0]).tolist()
    while waiting and len(found) <= len(cells):
        place = waiting.pop()
        num_sites, *sums, _ = cell = cells[place].tolist()
        if num_sites <= 0 or any(each % num_sites for each in sums):
            continue
        first, second, third, fourth, check = (each // num_sites for each in sums)
        key = first, second, third, fourth
        places, expected = _places_of(key, width)
        if check == expected and place in places:
            found[key] = num_sites
            cells[places] -= cell
            waiting += places
    return None if cells.any() else found
