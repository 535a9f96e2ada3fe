"""One site's rows in memory: which it trains on, and which it is evaluated on. A cell takes four bytes, or for an exact
fit a number eight, and is never copied.

Axes of arrays: N rows, D columns of numbers, C columns of categories.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.errors import DataError
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.examples import half_of, split_examples, spread_evenly
from p2pcodistill.training.data.kept_split import NEW_SPLIT, KeptSplit
from p2pcodistill.training.data.overlap import MIN_DISTINCT_SHARE, copies_beyond_chance, keep_apart, shared
from p2pcodistill.training.data.validation import VALIDATION_SHARE, split_validation
from p2pcodistill.training.tasks.table.encoding import Encoder, Floats, Rows
from p2pcodistill.training.tasks.table.features import Features
from p2pcodistill.training.tasks.table.screening import LeftOut
from p2pcodistill.training.tasks.table.sources import labelled_tables

_SAMPLE_ROWS = 100_000
_COMPARED_ROWS, _MIN_UNIQUE_ROWS, _MIN_UNIQUE_COLUMNS = 10_000, 200, 4
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)


@dataclass(frozen=True, slots=True)
class SiteRows:
    """`train` has the indices of those `rows` that the site trains on."""

    rows: Rows
    train: NDArray[np.uint32]
    held_out: Rows
    categories: dict[str, dict[int, str]]
    """See `Encoder.categories`."""
    left_out: LeftOut
    """What of the site's data is not in `rows`."""

    @property
    def groups(self) -> NDArray[np.uint64] | None:
        """The keys of the rows that it trains on in any `group_column`."""
        return None if self.rows.groups_N is None else self.rows.groups_N[self.train]


def load_site_rows(
    config: TableConfig, features: Features, *, is_exact: bool = False, split: KeptSplit = NEW_SPLIT
) -> SiteRows:
    """Read and split the rows. Without `held_out`, one in eight is held out, from each class, and with all its copies or the
    rest of its group. With `is_exact`, numbers are in float64. Raises DataError, which names the file and the fix."""
    encoder = Encoder(features, config, is_exact=is_exact)
    (rows, keys_N), left_out = _read(config.data, config, features, encoder), encoder.left_out
    source = ", ".join(map(str, config.data)) or "the example"
    is_declared = bool(config.classes or config.exposure_column) or config.measured_columns == ()
    if not is_declared and _has_two_values(rows.labels_N):
        raise DataError(
            f"{source}: {config.label_column!r} has only one or two values, so it is a class: list them in task.classes"
        )
    sample = keys_N[spread_evenly(_SAMPLE_ROWS, len(rows)).numpy()]
    tells_apart = bool(config.group_column) or len(np.unique(sample)) >= MIN_DISTINCT_SHARE * len(sample)
    plain_keys_N = keys_N if config.held_out else None
    if not tells_apart:
        keys_N = _mixed(np.add(keys_N, np.arange(len(rows), dtype=np.uint64)))
    is_trained_N = np.ones(len(rows), bool)
    if plain_keys_N is not None:
        given, given_keys_N = _read(config.held_out, config, features, encoder)
        find, compared = shared, (plain_keys_N, given_keys_N)
        if find(*compared).any() and not (
            config.group_column or _are_unique(rows, plain_keys_N, tells_apart)
        ):
            find = copies_beyond_chance
            compared = _with_labels(plain_keys_N, rows), _with_labels(given_keys_N, given)
        staying, held = keep_apart(
            find, *compared, config.held_out, by=config.group_column, is_private=split.is_private
        )
        held_out = given.take(held[spread_evenly(config.max_held_out_examples, len(held)).numpy()])
        is_trained_N[:] = False
        is_trained_N[staying] = True
    else:
        chosen = split.held_out(keys_N, _choose_held_out(rows, keys_N, config))
        held_out, is_trained_N[chosen] = rows.take(chosen), False
    held_out = held_out.take(half_of(len(held_out), config.held_out_half, held_out.groups_N))
    train = np.arange(len(rows), dtype=np.uint32)[is_trained_N]
    if config.num_shards > 1 or config.max_examples:
        train = split_examples(config, train, labels=rows.labels_N, hashes=keys_N).train
    return SiteRows(rows, train, held_out, encoder.categories, left_out)


def _read(
    paths: Sequence[Path], config: TableConfig, features: Features, encoder: Encoder
) -> tuple[Rows, NDArray[np.uint64]]:
    """The rows, and the key of each one's group or content."""
    # These grow in place, where joining arrays at the end would need twice the memory.
    numbers, codes, labels, times, keys = (bytearray() for _ in range(5))
    for part in encoder.labelled(labelled_tables(paths, config), config.group_column):
        numbers += part.numbers_ND.tobytes()
        codes += part.codes_NC.tobytes()
        labels += part.labels_N.tobytes()
        times += b"" if part.times_N is None else part.times_N.tobytes()
        keys += (_content_keys(part) if part.groups_N is None else part.groups_N).tobytes()
    labels_N = np.frombuffer(labels, encoder.dtype)
    if not len(labels_N):
        raise DataError(f"{', '.join(map(str, paths))}: there are no rows: add some, or name other files")
    numbers_ND = np.frombuffer(numbers, encoder.dtype).reshape(len(labels_N), len(features.numbers))
    codes_NC = np.frombuffer(codes, np.int32).reshape(len(labels_N), len(features.categories))
    times_N = np.frombuffer(times, encoder.dtype) if config.follow_up_column else None
    keys_N = np.frombuffer(keys, np.uint64)
    return Rows(numbers_ND, codes_NC, labels_N, times_N, keys_N if config.group_column else None), keys_N


def _content_keys(part: Rows) -> NDArray[np.uint64]:
    """They are of the numbers in float32, so that the same rows are held out whatever the precision."""
    numbers_BD = part.numbers_ND if part.times_N is None else np.column_stack([part.numbers_ND, part.times_N])
    return _keys_of(_words_of(numbers_BD, part.codes_NC))


def _words_of(numbers_BD: Floats, codes_BC: NDArray[np.int32]) -> NDArray[np.uint32]:
    return np.hstack([(numbers_BD.astype(np.float32) + 0).view(np.uint32), codes_BC.view(np.uint32)])


def _keys_of(words_BW: NDArray[np.uint32]) -> NDArray[np.uint64]:
    places_W = np.arange(1, words_BW.shape[1] + 1, dtype=np.uint64) << np.uint64(32)
    return _mixed(_mixed(words_BW.astype(np.uint64) + places_W).sum(axis=1, dtype=np.uint64))


def _with_labels(keys_N: NDArray[np.uint64], rows: Rows) -> NDArray[np.uint64]:
    return keys_N + _mixed(rows.labels_N.astype(np.float32).view(np.uint32).astype(np.uint64))


def _are_unique(rows: Rows, keys_N: NDArray[np.uint64], tells_apart: bool) -> bool:
    """Whether rows never agree by chance: those that differ at all differ in each half of their columns. If no two
    agree, one half is enough."""
    sample = spread_evenly(_COMPARED_ROWS, len(rows)).numpy()
    distinct = rows.take(sample[np.unique(keys_N[sample], return_index=True)[1]])
    words_BW = _words_of(distinct.numbers_ND, distinct.codes_NC)
    shares = [len(np.unique(_keys_of(words_BW[:, half::2]))) / len(distinct) for half in (0, 1)]
    if len(distinct) == len(sample) and words_BW.shape[1] > 1 and max(shares) == 1:
        return True
    has_enough = words_BW.shape[1] >= _MIN_UNIQUE_COLUMNS and (
        tells_apart or len(distinct) >= _MIN_UNIQUE_ROWS
    )
    return has_enough and min(shares) >= 0.99


def _mixed(numbers: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Spreads numbers evenly, the same on every machine."""
    for _ in range(2):
        numbers = numbers * _MULTIPLIER
        numbers ^= numbers >> np.uint64(29)
    return numbers


def _has_two_values(labels_N: Floats) -> bool:
    return bool(((labels_N == labels_N.min()) | (labels_N == labels_N.max())).all())


def _choose_held_out(rows: Rows, keys_N: NDArray[np.uint64], config: TableConfig) -> NDArray[np.int64]:
    # To split takes many bytes a row. So of a large table, only groups with small keys take part, which are a random sample.
    share = config.max_held_out_examples / VALIDATION_SHARE / len(rows)
    candidates = np.flatnonzero(keys_N < np.uint64(share * 2**64)) if share < 0.5 else np.empty(0, np.int64)
    if len(np.unique(keys_N[candidates])) < 1 / VALIDATION_SHARE:
        candidates = np.arange(len(rows))
    labels = rows.labels_N[candidates].astype(np.int64) if config.classes else None
    return candidates[split_validation(keys_N[candidates], labels, max_rows=config.max_held_out_examples)[1]]
