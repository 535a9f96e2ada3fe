"""Shows how each column of a site's tables is read, and what is doubtful about it. This needs no numpy."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import closing
from itertools import islice

from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.core.words import counted
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.columns import is_short, listed, shorten
from p2pcodistill.training.data.labels import ClassFinder
from p2pcodistill.training.tasks.data_summary import ColumnOverview
from p2pcodistill.training.tasks.table.categories import unlisted_category
from p2pcodistill.training.tasks.table.doubts import doubts_of_categories, doubts_of_numbers, gives_away
from p2pcodistill.training.tasks.table.features import Features, find_features, first_rows
from p2pcodistill.training.tasks.table.samples import MIN_ROWS_OF_IDS, Sample
from p2pcodistill.training.tasks.table.sources import labelled_tables

_MAX_ROWS, _MAX_CELLS = 5000, 300_000
_MAX_SHOWN_COLUMNS, _MAX_SHOWN_DOUBTS, _MAX_SHOWN_CATEGORIES = 200, 30, 4
_MIN_ROWS_TO_SHOW = 5
"""A rarer category may be somebody's name, which no message shows."""


class _FirstRows:
    """The first rows that have a label: the `samples` of the columns, and their `cells` beside the `labels`."""

    def __init__(self, features: Features, config: TableConfig) -> None:
        names, label_column, classes = features.names, config.label_column, ClassFinder(config.classes)
        self.samples = {name: Sample() for name in names}
        self.cells: dict[str, list[Hashable]] = {name: [] for name in names}
        self.labels: list[float] = []
        num_rows = max(MIN_ROWS_OF_IDS, min(_MAX_ROWS, _MAX_CELLS // len(names)))
        with closing(first_rows([label_column, *names], config)) as rows:
            for table, row, (cell, *values) in islice(rows, num_rows):
                label = (
                    classes.find(table, cell, row, label_column)
                    if config.classes
                    else table.as_number(cell, row, label_column)
                )
                if label is None or not math.isfinite(label):
                    continue
                self.labels.append(label)
                for name, value in zip(names, values, strict=True):
                    sample, num_numbers = self.samples[name], len(self.samples[name].numbers)
                    has_value = sample.add(table, value, row, name)
                    if name in features.categories:
                        self.cells[name].append(sample.texts[-1] if has_value else None)
                    else:
                        self.cells[name].append(
                            sample.numbers[-1] if len(sample.numbers) > num_numbers else None
                        )
            self.are_all = next(rows, None) is None


def describe_columns(config: TableConfig) -> ColumnOverview:
    """The columns of `config.data`, judging by the first rows. Raises DataError for what training would refuse in them."""
    features = find_features(config)
    first = _FirstRows(features, config)
    tables = [*labelled_tables(config.data, config)]
    spelt = {simplified(name): name for table in reversed(tables) for name in table.names}
    doubts = [
        f"{table.source} has values but no name in column {number}, which is left out: name it"
        for table in tables
        for number in table.unnamed
    ]
    doubts += [
        f"task.format.{key} names {name!r}, which is no column ({listed([*spelt.values()], like=name)}): correct it"
        for key in ("values", "units")
        for name in getattr(config.format, key)
        if simplified(name) not in spelt
    ]
    roles = {simplified(config.group_column or ""): "the group of each row"}
    roles[simplified(config.time_column or "")] = "the time of each row"
    roles[simplified(config.exposure_column or "")] = "the exposure of each row"
    roles[simplified(config.label_column)] = f"the label: {_describe_label(first.labels, config)}"
    width, lines = min(30, max(map(len, spelt.values()))), []
    for name, shown in spelt.items():
        found = [*_doubts(name, features, first, config)] if name in first.samples else []
        doubts += [f"{shown!r} {doubt}" for doubt in found]
        role = _describe(name, features, first) if name in first.samples else roles.get(name, "not used")
        lines.append(f"{'?' if found else ' '} {shorten(shown):{width}}  {role}")
    rows = f"{'its' if first.are_all else 'the first'} {len(first.labels):,} rows with a label"
    return ColumnOverview(
        [f"columns, judging by {rows}:", *_some(lines, _MAX_SHOWN_COLUMNS, "columns")],
        _some(doubts, _MAX_SHOWN_DOUBTS, "doubts"),
    )


def _some(lines: list[str], most: int, what: str) -> list[str]:
    return lines if len(lines) <= most else [*lines[:most], f"and {len(lines) - most:,} more {what}"]


def _doubts(name: str, features: Features, first: _FirstRows, config: TableConfig) -> Iterator[str]:
    sample = first.samples[name]
    is_declared = name in map(simplified, [*config.categories, *config.scales])
    if not sample.texts and first.are_all:
        yield "has no values: fill it in, or leave it out at all sites with task.ignored_columns"
    if name not in features.categories:
        yield from doubts_of_numbers(name, sample, is_declared=is_declared)
    elif not features.categories[name]:
        yield from doubts_of_categories(name, sample, is_declared=is_declared)
    if gives_away(first.cells[name], first.labels, has_classes=bool(config.classes)):
        yield (
            f"alone tells {config.label_column!r} in nearly every row: if it is only known afterwards, leave it out with "
            "task.ignored_columns"
        )


def _describe(name: str, features: Features, first: _FirstRows) -> str:
    sample = first.samples[name]
    num_gaps = len(first.labels) - len(sample.texts)
    gaps = f"; {counted(num_gaps, 'gap')}" if num_gaps else ""
    if name not in features.categories:
        return _describe_numbers(sample.numbers) + gaps
    counts: Counter[str] = Counter()
    spelt: dict[str, str] = {}
    for text, count in Counter(sample.texts).most_common():
        counts[spelt.setdefault(unlisted_category(text), text.strip())] += count
    shown = [
        text
        for text, count in counts.most_common(_MAX_SHOWN_CATEGORIES)
        if count >= _MIN_ROWS_TO_SHOW and is_short(text)
    ]
    more = ", ..." if len(shown) < len(counts) else ""
    some = f": {', '.join(shown)}{more}" if shown else ""
    return f"{len(counts):,} categor{'y' if len(counts) == 1 else 'ies'}{some}{gaps}"


def _describe_numbers(numbers: list[float]) -> str:
    distinct = sorted({*numbers})
    if len(distinct) <= _MAX_SHOWN_CATEGORIES:
        return f"numbers: {', '.join(f'{number:.10g}' for number in distinct) or 'none'}"
    return f"numbers from {distinct[0]:.10g} to {distinct[-1]:.10g}"


def _describe_label(labels: list[float], config: TableConfig) -> str:
    if not config.classes:
        return _describe_numbers(labels)
    counts = Counter(labels)
    return ", ".join(f"{name} in {counts[index]:,} rows" for index, name in enumerate(config.classes))
