"""Remembers which rows a site has added to sums, since two totals give away their difference.

Rows are seen through *views*, such as all of them, those of one class, or one column. A view has a key for each person,
which changes with that person's rows. Only counts of the keys' last bits are kept. So a change is never taken for larger
than it is, and the file stays small.

The file is the msgpack array `[1, versions]`. A version has the last bits (uint16) and their counts (uint32) by view.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, TypeAlias

import msgpack
import numpy as np
from numpy.typing import NDArray

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.errors import DataError

Keys: TypeAlias = NDArray[np.uint64]
_VERSION = 1
_NUM_BINS = 1 << 16
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)


def keys_of(contents: Iterable[bytes | str]) -> Keys:
    """A key for each of these `contents`."""
    encoded = (each.encode(errors="replace") if isinstance(each, str) else each for each in contents)
    return np.frombuffer(b"".join(hashlib.blake2b(each, digest_size=8).digest() for each in encoded), "<u8")


def mixed(numbers: Keys) -> Keys:
    """Keys in which every bit depends on all bits of the `numbers`."""
    for _ in range(3):
        numbers = (numbers ^ (numbers >> np.uint64(32))) * _MULTIPLIER + np.uint64(1)
    return numbers ^ (numbers >> np.uint64(32))


def by_person(keys_N: Keys, groups_N: NDArray[Any] | None) -> Keys:
    """One key for all rows of each group, in whatever order they come. Without `groups_N`, each row is a person."""
    if groups_N is None:
        return keys_N
    groups, person_N = np.unique(groups_N, return_inverse=True)
    keys = np.zeros(len(groups), np.uint64)
    np.add.at(keys, person_N, keys_N)
    return mixed(keys)


class AddedRows:
    """The versions of a site's rows that it has added for this `purpose`, in its `training_folder`, over all stages.

    Raises DataError if the file is damaged, and OSError.
    """

    def __init__(self, training_folder: Path, purpose: str) -> None:
        self._path = training_folder / f"added-{purpose}.rows"
        self._versions = _read(self._path)

    def changes(self, views: Mapping[str, Keys]) -> list[dict[str, int]]:
        """For each earlier version: in each view that both have, how many people are new, gone or changed."""
        changes: list[dict[str, int]] = [{} for _ in self._versions]
        for name, keys in views.items() if changes else ():
            now = _counts_of(keys)
            for version, change in zip(self._versions, changes, strict=True):
                if name in version:
                    change[name] = _num_changed(_unpacked(*version[name]), now)
        return changes

    def note(self, views: Mapping[str, Keys]) -> None:
        """Remember these rows. Rank 0 calls this before a part that depends on them leaves the site."""
        version = {name: _packed(_counts_of(keys)) for name, keys in views.items()}
        if version not in self._versions:
            self._versions.append(version)
            write_durably(self._path, msgpack.packb([_VERSION, self._versions]))


def _counts_of(keys: Keys) -> NDArray[np.int64]:
    return np.bincount((keys % np.uint64(_NUM_BINS)).astype(np.int64), minlength=_NUM_BINS)


def _num_changed(before: NDArray[np.int64], now: NDArray[np.int64]) -> int:
    """A person whose rows have changed is gone and new at once, and counts once."""
    return int(max((now - before).clip(0).sum(), (before - now).clip(0).sum()))


def _packed(counts: NDArray[np.int64]) -> list[bytes]:
    bins = np.flatnonzero(counts)
    return [bins.astype("<u2").tobytes(), counts[bins].astype("<u4").tobytes()]


def _unpacked(bins: bytes, counts: bytes) -> NDArray[np.int64]:
    unpacked = np.zeros(_NUM_BINS, np.int64)
    unpacked[np.frombuffer(bins, "<u2")] = np.frombuffer(counts, "<u4")
    return unpacked


def _read(path: Path) -> list[dict[str, list[bytes]]]:
    try:
        number, versions = msgpack.unpackb(path.read_bytes())
        for version in versions:
            for view in version.values():
                _unpacked(*view)
        if number == _VERSION:
            return list(versions)
    except FileNotFoundError:
        return []
    except ValueError, TypeError, AttributeError:
        pass
    raise DataError(
        f"{path} is damaged, or of a newer release: restore it, or delete it if this site's rows have not changed since "
        "it last added them"
    )
